"""The I/O of `LinkHealth`: path probes, greetings and TCP counters."""

import logging
import struct
from collections.abc import Callable
from contextlib import suppress

import trio

from exo_cli.engine.core.consensus.link_health import GREETING_SECONDS, LinkHealth
from exo_cli.engine.core.protocol.messages import Ack, InvalidMessageError, LinkProbe
from exo_cli.engine.core.scheduler.link_diagnosis import SLOW_BYTES_PER_SECOND, PathProbe
from exo_cli.engine.core.scheduler.link_traffic import TcpCounters, Traffic, summarize_traffic
from exo_cli.engine.net.addresses import split_address
from exo_cli.engine.net.path_probe import probe_path
from exo_cli.engine.net.tcp_stats import read_tcp_counters
from exo_cli.engine.node.conditions import ConditionBoard
from exo_cli.engine.node.discovery import MAX_BEACON_SECONDS, Discovery
from exo_cli.engine.node.event_loop import EventLoop

TRAFFIC_SECONDS = 3.0
_MAX_CONCURRENT_PROBES = 8
_LOG = logging.getLogger(__name__)


class LinkMonitor:
    """Reports this node's link conditions, whether or not it is a member. It has no timer: its owner calls `poll`."""

    def __init__(self, event_loop: EventLoop, discovery: Discovery, board: ConditionBoard) -> None:
        self._event_loop, self._discovery, self._board = event_loop, discovery, board
        self.health = LinkHealth(event_loop.replica.node_id)
        self._limiter = trio.CapacityLimiter(_MAX_CONCURRENT_PROBES)
        self._counters: dict[str, dict[int, TcpCounters]] = {}
        self._counted_at = self._next_count_at = self._next_beacon_at = float("-inf")
        discovery.on_beacon(self._record_beacon)

    def poll(self, nursery: trio.Nursery, on_traffic: Callable[[str, Traffic, float], None]) -> None:
        """Start what is due, and report the conditions. `on_traffic` later gets (host, traffic, time)."""
        replica, health, now = self._event_loop.replica, self.health, trio.current_time()
        follower = replica.follower
        joining = () if replica.is_member else (*follower.link.seeds, follower.link.master_address)
        sought = (*joining, *follower.lost_addresses, *follower.discovered_addresses)
        health.update(replica.state, replica.facts, replica.membership, sought, now)
        for probe in health.take_probes(now):
            nursery.start_soon(self._probe, probe)
        for address, greeting in health.take_greetings(now):
            nursery.start_soon(self._greet, address, greeting)
        if now >= self._next_beacon_at and health.needs_beacons:
            self._next_beacon_at = now + GREETING_SECONDS
            self._discovery.send_beacon()
        if now >= self._next_count_at and (hosts := health.hosts):
            self._next_count_at = float("inf")
            nursery.start_soon(self._count_traffic, hosts, on_traffic)
        self._board.report("links", *health.list_conditions(now))

    def _record_beacon(self, address: str) -> None:
        self.health.record_beacon(address, trio.current_time(), 1.5 * MAX_BEACON_SECONDS)

    async def _probe(self, probe: PathProbe) -> None:
        sample = None
        with suppress(ValueError):  # a peer supplied the address
            host, port = split_address(probe.address)
            arguments = host, port + probe.port_offset, probe.handshakes
            sample = await trio.to_thread.run_sync(
                probe_path, *arguments, abandon_on_cancel=True, limiter=self._limiter
            )
        self.health.record(probe, sample, trio.current_time())

    async def _greet(self, address: str, greeting: LinkProbe) -> None:
        with suppress(trio.BrokenResourceError, trio.TooSlowError, InvalidMessageError):
            response = await self._event_loop.network.request_at(address, greeting, GREETING_SECONDS, data=True)
            # A node that is still joining has no cluster yet, and is rejected.
            if isinstance(response.body, Ack) or not self._event_loop.replica.is_member:
                self.health.record_contact(response.source, LinkProbe(address=address), trio.current_time())

    async def _count_traffic(self, hosts: set[str], on_traffic: Callable[[str, Traffic, float], None]) -> None:
        try:
            counters = await trio.to_thread.run_sync(read_tcp_counters, hosts)
        except (OSError, struct.error) as error:
            _LOG.warning("cannot read TCP statistics, so link speeds do not follow traffic: %s", error)
            self._counters, self._next_count_at = {}, trio.current_time() + 3600
            return
        now = trio.current_time()
        for host in counters.keys() & self._counters.keys():
            traffic = summarize_traffic(self._counters[host], counters[host], now - self._counted_at)
            if traffic.is_retransmitting or (traffic.is_saturated and traffic.bytes_per_second < SLOW_BYTES_PER_SECOND):
                self.health.suspect(host, now)
            on_traffic(host, traffic, now)
        self._counters, self._counted_at, self._next_count_at = counters, now, now + TRAFFIC_SECONDS
