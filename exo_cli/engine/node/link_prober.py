"""Measurement of this node's links to its peers."""

import errno
import socket
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import NamedTuple

import trio

from exo_cli.engine.core.events import By
from exo_cli.engine.core.protocol.commands import Command, ReportRefusal, Submission
from exo_cli.engine.core.protocol.messages import Ack, BandwidthTestOffer, CommandResult, LinkProbe, Message
from exo_cli.engine.core.scheduler.link_tracker import LinkTracker, Measurement, ProbeStatus, TrackedLink
from exo_cli.engine.net.addresses import DATA_PORT_OFFSET, split_address
from exo_cli.engine.net.bandwidth import TEST_SECONDS, measure_bandwidth
from exo_cli.engine.node.event_loop import EventLoop
from exo_cli.engine.node.link_monitor import LinkMonitor
from exo_cli.engine.system.random_ids import random_id

POLL_SECONDS = 0.5
_PING_SECONDS = 1.0
_CONNECT_SECONDS = 1.5  # allows one SYN retransmission
_RTT_SAMPLES = 6
_TRANSPORT_ERRORS = (trio.BrokenResourceError, trio.TooSlowError)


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
    """Runs the probes that `LinkTracker` schedules, and submits its reports and the refused peers."""

    def __init__(
        self, event_loop: EventLoop, submit: Callable[[Submission], Awaitable[CommandResult]], monitor: LinkMonitor
    ) -> None:
        """Also poll `monitor`, and report its faults as edges."""
        self._event_loop, self._replica, self._submit = event_loop, event_loop.replica, submit
        self._monitor, self._is_reporting = monitor, False
        self._tracker = LinkTracker(self._replica.node_id)
        self._bandwidth_lock = trio.Lock()  # concurrent transfers would compete for links and the CPU
        self._settled = trio.Event()
        self._logged_refusals: set[ReportRefusal] = set()

    async def run(self) -> None:
        replica, tracker = self._replica, self._tracker
        async with trio.open_nursery() as nursery:
            while True:
                await trio.sleep(POLL_SECONDS)
                self._monitor.poll(nursery, tracker.record_traffic)
                if not replica.is_member:
                    continue
                for link in tracker.take_due(replica.state, trio.current_time()):
                    nursery.start_soon(self._update, link)
                tracker.set_faults(self._monitor.health.faults(trio.current_time()))
                if self._is_reporting:
                    continue
                report = tracker.pending_report(replica.state)
                if report or {*self._event_loop.network.refusals.values()} != self._logged_refusals:
                    self._is_reporting = True
                    nursery.start_soon(self._send_reports, report)  # a bad link must not delay its own diagnosis
                if not report and tracker.is_settled and self._monitor.health.is_settled:
                    self._settled.set()

    async def _send_reports(self, report: Command | None) -> None:
        await self._report_refusals()
        if report:
            await self._report(report)
        self._is_reporting = False

    @property
    def is_connected(self) -> bool:
        """Whether this node is master, or a member whose heartbeats and full-size packets reach the master."""
        replica, state = self._replica, self._replica.state
        master = replica.membership.peers.get(state.master)
        if replica.is_master or not replica.is_member or master is None:
            return replica.is_master
        # A heartbeat from before this node joined would not list it as unreachable either.
        is_heard = master.head >= state.nodes[replica.node_id].since_index and master.unreachable_peers is not None
        is_heard &= replica.membership.is_reachable_from(state.master, replica.node_id, trio.current_time())
        return is_heard and self._monitor.health.has_delivered(state.master)

    async def _report(self, command: Command) -> CommandResult:
        by = By(node=self._replica.node_id)
        return await self._submit(Submission(command_id=random_id("x"), by=by, command=command))

    async def _report_refusals(self) -> None:
        refusals = {*self._event_loop.network.refusals.values()}
        self._logged_refusals &= refusals
        for refusal in refusals - self._logged_refusals:
            if (await self._report(refusal)).status == "committed":
                self._logged_refusals.add(refusal)

    async def measure_all(self) -> None:
        """Measure every link again, and wait until the state reflects the results."""
        self._tracker.invalidate()
        self._monitor.health.recheck()
        if self._settled.is_set():
            self._settled = trio.Event()
        await self._settled.wait()

    async def _update(self, link: TrackedLink) -> None:
        result: Measurement | ProbeStatus
        try:
            result = await self._measure(link) if link.needs_measurement else await self._probe_reachability(link)
        except _TRANSPORT_ERRORS:
            result = ProbeStatus.BUSY
        except OSError as error:
            is_local = error.errno in {errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM}
            result = ProbeStatus.BUSY if is_local else ProbeStatus.FAILED
        except (_WrongPeerError, ValueError):  # includes an invalid address or response
            result = ProbeStatus.FAILED
        members, state, now = self._replica.membership, self._replica.state, trio.current_time()
        is_alive = members.is_alive(link.sink, now) or members.is_indirectly_reachable(link.sink, state, now)
        self._tracker.record(link, result, now, is_peer_alive=is_alive)

    async def _probe_reachability(self, link: TrackedLink) -> ProbeStatus:
        with suppress(*_TRANSPORT_ERRORS):
            await self._request(link, LinkProbe(), _PING_SECONDS)
            return ProbeStatus.OK
        await self._connect(link)
        return ProbeStatus.BUSY

    async def _measure(self, link: TrackedLink) -> Measurement | ProbeStatus:
        first, host = await self._connect(link), split_address(link.address)[0]
        await self._request(link, LinkProbe())  # outside the lock, so that a stalled peer does not delay the others
        async with self._bandwidth_lock:
            try:
                offer = await self._request(link, LinkProbe(bandwidth_host=host))
                if not isinstance(offer, BandwidthTestOffer):
                    return ProbeStatus.OK
                bytes_per_second = await measure_bandwidth(host, offer)
            except _TRANSPORT_ERRORS:
                return ProbeStatus.OK  # the peer answered the ping, so the link must not stay broken
            handshake = min(first, await self._connect(link, _RTT_SAMPLES))
        endpoints = self._replica.facts.endpoints
        interface = next((entry.interface for entry in endpoints if entry.host == handshake.local_host), None)
        blocked_port = None if bytes_per_second else offer.port
        return Measurement(round(handshake.seconds, 6), bytes_per_second, interface, blocked_port)

    async def _connect(self, link: TrackedLink, count: int = 1) -> _Handshake:
        return await trio.to_thread.run_sync(_time_handshakes, link.address, count, abandon_on_cancel=True)

    async def _request(self, link: TrackedLink, probe: LinkProbe, seconds: float = TEST_SECONDS) -> Message:
        response = await self._event_loop.network.request_at(link.address, probe, seconds, data=True)
        if response.source != link.sink or not isinstance(response.body, Ack | BandwidthTestOffer):
            raise _WrongPeerError
        return response.body
