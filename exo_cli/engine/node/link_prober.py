"""The I/O of link probing: path probes, greetings, bandwidth tests and TCP counters.

A *path* is one address of a peer, and an *edge* is a measured link in the cluster's topology. A *greeting* shows this
node to be alive to a peer that misses its heartbeats. A *refusal* names a peer with another protocol version.
"""

import logging
import socket
import struct
import time
from contextlib import suppress
from typing import NamedTuple

import trio

from exo_cli.engine.core.consensus.link_health import GREETING_SECONDS, LinkHealth
from exo_cli.engine.core.events import By
from exo_cli.engine.core.health import Condition
from exo_cli.engine.core.protocol.commands import Command, ReportRefusal, Submission
from exo_cli.engine.core.protocol.messages import (
    Ack,
    BandwidthTestOffer,
    CommandResult,
    InvalidMessageError,
    LinkProbe,
    Message,
)
from exo_cli.engine.core.scheduler.link_diagnosis import SLOW_BYTES_PER_SECOND, PathProbe
from exo_cli.engine.core.scheduler.link_tracker import LinkTracker, Measurement, ProbeStatus, TrackedLink
from exo_cli.engine.core.scheduler.link_traffic import TcpCounters, summarize_traffic
from exo_cli.engine.log.journal import LINK_CONDITIONS_ENTRY
from exo_cli.engine.net.addresses import DATA_PORT_OFFSET, split_address
from exo_cli.engine.net.bandwidth import TEST_SECONDS, measure_bandwidth
from exo_cli.engine.net.path_probe import probe_path
from exo_cli.engine.net.tcp_stats import read_tcp_counters
from exo_cli.engine.node.conditions import ConditionBoard
from exo_cli.engine.node.discovery import MAX_BEACON_SECONDS, Discovery
from exo_cli.engine.node.event_loop import EventLoop
from exo_cli.engine.system.random_ids import random_id

POLL_SECONDS = 0.5
TRAFFIC_SECONDS = 3.0
_MAX_CONCURRENT_PROBES = 8
_CONNECT_SECONDS = 1.5  # allows one SYN retransmission
_RTT_SAMPLES = 6
_COUNTERS_RETRY_SECONDS = 3600
_TRANSPORT_ERRORS = (trio.BrokenResourceError, trio.TooSlowError)
_LOG = logging.getLogger(__name__)


class _WrongPeerError(Exception):
    """Another node answered at the address."""


class _Handshake(NamedTuple):
    seconds: float
    local_host: str


def _time_handshakes(address: str, count: int) -> _Handshake:
    """Return the fastest of `count` TCP handshakes. The peer's kernel answers them, however busy its node is."""
    host, port = split_address(address)
    family, _, _, _, target = socket.getaddrinfo(host, port + DATA_PORT_OFFSET, type=socket.SOCK_STREAM)[0]
    handshakes = []
    for _ in range(count):
        with socket.socket(family) as connection:
            connection.settimeout(_CONNECT_SECONDS)
            started_at = time.perf_counter()
            connection.connect(target)
            handshakes.append(_Handshake(time.perf_counter() - started_at, connection.getsockname()[0]))
    return min(handshakes)


class LinkProber:
    """Runs what `LinkHealth` and `LinkTracker` schedule, and reports link conditions, edges and refused peers."""

    def __init__(self, event_loop: EventLoop, discovery: Discovery, board: ConditionBoard) -> None:
        self._event_loop = event_loop
        self._replica = event_loop.replica
        self._discovery = discovery
        self._board = board
        self.health = LinkHealth(self._replica.node_id)  # Detects faults, such as packet loss, on the paths to peers.
        self._tracker = LinkTracker(self._replica.node_id)  # Keeps the latency and bandwidth of each link.
        self._limiter = trio.CapacityLimiter(_MAX_CONCURRENT_PROBES)
        self._bandwidth_lock = trio.Lock()  # concurrent transfers would compete for links and the CPU
        self._counters: dict[str, dict[int, TcpCounters]] = {}  # The last TCP sample, by remote IP and socket ID.
        self._sampled_at = self._next_sample_at = self._next_beacon_at = float("-inf")
        self._settled = trio.Event()  # Set once all links are measured and the results are in the cluster state.
        self._is_report_in_flight = False
        self._logged_refusals: set[ReportRefusal] = set()
        # Identifies the link conditions that were last written to the journal. It is None before the first write.
        self._journaled_condition_keys: set[tuple[str, ...]] | None = None
        discovery.on_beacon(self._record_beacon)

    async def run(self) -> None:
        async with trio.open_nursery() as nursery:
            while True:
                await trio.sleep(POLL_SECONDS)
                self._poll_health(nursery, trio.current_time())
                if self._replica.is_member:
                    self._poll_edges(nursery, trio.current_time())

    def _poll_health(self, nursery: trio.Nursery, now: float) -> None:
        """Start the due probes, greetings, beacon and traffic sample, and report link faults, even before joining."""
        replica = self._replica
        health = self.health
        health.update(replica.state, replica.facts, replica.membership, replica.sought_addresses, now)
        health.record_heartbeats(self._event_loop.network.routes.list_live_links(now))
        for probe in health.pop_due_probes(now):
            nursery.start_soon(self._probe_path, probe)
        for address, greeting in health.pop_due_greetings(now):
            nursery.start_soon(self._greet, address, greeting)
        if now >= self._next_beacon_at and health.needs_beacons:
            self._next_beacon_at = now + GREETING_SECONDS
            self._discovery.send_beacon()
        if now >= self._next_sample_at and (hosts := health.hosts):
            self._next_sample_at = float("inf")  # `_sample_traffic` schedules the next sample when it ends.
            nursery.start_soon(self._sample_traffic, hosts)
        self._report_conditions(health.list_conditions(now))

    def _report_conditions(self, conditions: list[Condition]) -> None:
        """Post the link conditions, and journal any change on the board: without a master, that is the only record."""
        self._board.report("links", *conditions)
        conditions = list(self._board.conditions)
        keys = {condition.key for condition in conditions}
        if keys != self._journaled_condition_keys:
            self._journaled_condition_keys = keys
            fields = {f"condition_{number}": each.model_dump(mode="json") for number, each in enumerate(conditions)}
            self._event_loop.diagnostics.journal.record(LINK_CONDITIONS_ENTRY, **fields)

    def _poll_edges(self, nursery: trio.Nursery, now: float) -> None:
        """Start the due link measurements, give the tracker the known link faults, and report changes to the master.

        A report has the changed edges (measured links) and refusals (peers with another protocol version). Once every
        measurement is finished and reported, the callers of `measure_all` are woken.
        """
        state = self._replica.state
        tracker = self._tracker
        for link in tracker.take_due(state, now):
            nursery.start_soon(self._test, link)
        tracker.set_faults(self.health.faults(now))
        if self._is_report_in_flight:
            return
        edge_report = tracker.pending_report(state)
        have_refusals_changed = set(self._event_loop.network.refusals.values()) != self._logged_refusals
        if edge_report or have_refusals_changed:
            self._is_report_in_flight = True  # `_send_reports` clears this flag when it ends.
            nursery.start_soon(self._send_reports, edge_report)  # in the background: a bad link may block it
        if not edge_report and tracker.is_settled and self.health.is_settled:  # Every probe has a result.
            self._settled.set()

    async def _send_reports(self, report: Command | None) -> None:
        await self._report_refusals()
        if report:
            await self._report(report)
        self._is_report_in_flight = False

    @property
    def is_connected(self) -> bool:
        """Whether this node is master, or a member whose heartbeats and full-size packets reach the master."""
        replica = self._replica
        state = replica.state
        master = replica.membership.peers.get(state.master)
        if replica.is_master:
            return True
        if not replica.is_member or master is None:
            return False
        # The evidence is the master's latest heartbeat, which has its log head and the members that it cannot reach.
        if master.head < state.nodes[replica.node_id].since_index:
            return False  # That heartbeat predates this node's join, so it could not list this node.
        if master.unreachable_peers is None:
            return False  # No heartbeat has arrived yet.
        is_heard_by_master = replica.membership.is_reachable_from(state.master, replica.node_id, trio.current_time())
        return is_heard_by_master and self.health.has_delivered(state.master)

    async def _report(self, command: Command) -> CommandResult:
        by = By(node=self._replica.node_id)
        return await self._event_loop.submit(Submission(command_id=random_id("x"), by=by, command=command))

    async def _report_refusals(self) -> None:
        """Submit each refusal that is not logged yet, and forget those that have ended."""
        refusals = {*self._event_loop.network.refusals.values()}
        self._logged_refusals &= refusals
        for refusal in refusals - self._logged_refusals:
            result = await self._report(refusal)
            if result.status == "committed":
                self._logged_refusals.add(refusal)

    async def measure_all(self) -> None:
        """Measure every link again, and wait until the state reflects the results."""
        self._tracker.invalidate()
        self.health.recheck()
        if self._settled.is_set():
            self._settled = trio.Event()
        await self._settled.wait()

    def _record_beacon(self, address: str) -> None:
        self.health.record_beacon(address, trio.current_time(), 1.5 * MAX_BEACON_SECONDS)

    async def _probe_path(self, probe: PathProbe) -> None:
        """Probe one path in a thread and record the sample, which is None if the probe could not be sent."""
        sample = None
        with suppress(ValueError):  # the address came from a peer, and may be invalid
            host, port = split_address(probe.address)
            arguments = host, port + probe.port_offset, probe.handshakes
            sample = await trio.to_thread.run_sync(
                probe_path, *arguments, abandon_on_cancel=True, limiter=self._limiter
            )
        self.health.record(probe, sample, trio.current_time())

    async def _greet(self, address: str, greeting: LinkProbe) -> None:
        """Ping the data socket at `address` to show that this node is alive. An answer shows that the peer is alive."""
        with suppress(trio.BrokenResourceError, trio.TooSlowError, InvalidMessageError):
            response = await self._event_loop.network.request_at(address, greeting, GREETING_SECONDS, data=True)
            # Peers reject the requests of a node that has not joined yet, so until then a rejection also counts.
            if isinstance(response.body, Ack) or not self._replica.is_member:
                # `record_contact` takes a probe that describes the peer, whereas `greeting` describes this node.
                self.health.record_contact(response.source, LinkProbe(address=address), trio.current_time())

    async def _sample_traffic(self, hosts: set[str]) -> None:
        """Record the TCP traffic to each host since the last sample, and have lossy or slow links probed."""
        try:
            counters = await trio.to_thread.run_sync(read_tcp_counters, hosts)
        except (OSError, struct.error) as error:
            _LOG.warning("cannot read TCP statistics, so link speeds do not follow traffic: %s", error)
            self._counters = {}
            self._next_sample_at = trio.current_time() + _COUNTERS_RETRY_SECONDS
            return
        now = trio.current_time()
        for host in counters.keys() & self._counters.keys():
            traffic = summarize_traffic(self._counters[host], counters[host], now - self._sampled_at)
            is_slow = traffic.is_saturated and traffic.bytes_per_second < SLOW_BYTES_PER_SECOND
            if traffic.is_retransmitting or is_slow:
                self.health.suspect(host, now)
            self._tracker.record_traffic(host, traffic, now)
        self._counters = counters
        self._sampled_at = now
        self._next_sample_at = now + TRAFFIC_SECONDS

    async def _test(self, link: TrackedLink) -> None:
        """Measure a link, and give the tracker the measurement or the reason why there is none."""
        result: Measurement | ProbeStatus
        try:
            result = await self._measure(link)
        except _TRANSPORT_ERRORS:
            result = ProbeStatus.BUSY  # the peer's kernel accepted a connection, but its node did not answer
        except _WrongPeerError, ValueError, socket.gaierror:  # includes an invalid address or response
            result = ProbeStatus.WRONG_PEER
        except OSError:
            result = ProbeStatus.FAILED
        self._tracker.record(link, result, trio.current_time())

    async def _measure(self, link: TrackedLink) -> Measurement | ProbeStatus:
        """Measure a link's latency and bandwidth. Return OK if the peer answers, but the bandwidth test cannot run."""
        # Check that the peer accepts a connection and answers a ping before taking the lock, so that a stalled peer
        # does not delay the others.
        first_handshake = await self._connect(link)
        host, _ = split_address(link.address)
        await self._request(link, LinkProbe())
        async with self._bandwidth_lock:
            try:
                offer = await self._request(link, LinkProbe(bandwidth_host=host))
                if not isinstance(offer, BandwidthTestOffer):
                    return ProbeStatus.OK
                bytes_per_second = await measure_bandwidth(host, offer)
            except _TRANSPORT_ERRORS:
                return ProbeStatus.OK  # the peer answered the ping, so the link must not stay broken
            later_handshake = await self._connect(link, count=_RTT_SAMPLES)
        fastest = min(first_handshake, later_handshake)  # Its duration is the link's latency.
        endpoints = self._replica.facts.endpoints
        interface = next((entry.interface for entry in endpoints if entry.host == fastest.local_host), None)
        blocked_port = None if bytes_per_second else offer.port  # no rate means that the test's port is unreachable
        return Measurement(round(fastest.seconds, 6), bytes_per_second, interface, blocked_port)

    async def _connect(self, link: TrackedLink, count: int = 1) -> _Handshake:
        return await trio.to_thread.run_sync(_time_handshakes, link.address, count, abandon_on_cancel=True)

    async def _request(self, link: TrackedLink, probe: LinkProbe) -> Message:
        response = await self._event_loop.network.request_at(link.address, probe, TEST_SECONDS, data=True)
        if response.source != link.sink or not isinstance(response.body, Ack | BandwidthTestOffer):
            raise _WrongPeerError
        return response.body
