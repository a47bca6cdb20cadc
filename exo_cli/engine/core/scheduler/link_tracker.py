"""The edges that one node reports: when it measures each link, and which changes are logged.

Whether a link works is the verdict of `LinkHealth`, which also yields the node's link conditions. An edge is a
link's entry in the cluster state. It leads from a source node to one address of a sink node, the peer.
A test is one attempt to measure a link. A link's rate is its speed in bytes per second.
"""

from collections.abc import Iterator, Mapping
from dataclasses import asdict, dataclass
from enum import Enum, auto

from exo_cli.engine.core.events import Event, TopologyEdgeCreated, TopologyEdgeDeleted
from exo_cli.engine.core.health import ConditionKind
from exo_cli.engine.core.links import candidate_endpoints
from exo_cli.engine.core.protocol.commands import ReportLinks, ReportNode
from exo_cli.engine.core.scheduler.link_diagnosis import LinkFault
from exo_cli.engine.core.scheduler.link_traffic import Traffic
from exo_cli.engine.core.state import State
from exo_cli.engine.core.topology import Edge, Impairment, address_host, edge_key

MIN_BACKOFF_SECONDS, MAX_BACKOFF_SECONDS = 2.0, 30.0
BLOCKED_RETEST_SECONDS = 10.0
STALLED_RING_SECONDS = 3.0
_MATERIAL_RATIO = 1.5
_RTT_NOISE_SECONDS = 0.0002
_RATE_CHANGE_SECONDS = 10.0
_MIN_REMEASURE_SECONDS, _MAX_REMEASURE_SECONDS = 15.0, 2000.0
_DUE_NOW, _TEST_RUNNING = float("-inf"), float("inf")  # special values of `next_test_at`
_NEVER = _ALREADY_RETESTED = float("inf")
_IMPAIRMENTS: Mapping[ConditionKind, Impairment] = {
    ConditionKind.LINK_MTU: "mtu",
    ConditionKind.LINK_LOSSY: "lossy",
    ConditionKind.LINK_SLOW: "slow",
}


class ProbeStatus(Enum):
    """Why a test has no measurement."""

    OK = auto()  # The peer answered, but the transfer failed.
    BUSY = auto()  # Its kernel answered, but its node did not.
    FAILED = auto()  # No connection was made.
    WRONG_PEER = auto()  # The address is invalid or another node's, which a TCP handshake cannot tell.


@dataclass(frozen=True, slots=True)
class Measurement:
    """The measured fields of an `Edge`."""

    rtt_seconds: float
    bytes_per_second: int | None
    interface: str | None = None
    blocked_port: int | None = None


@dataclass(slots=True)
class TrackedLink:
    """The measurement of one peer address. `edge` is None until there is a result.

    `blocked_tests` counts the consecutive measurements that could not connect to a ring port. `saturated_rate` is
    the speed of the latest traffic, if that filled the link. Once traffic has lowered the edge's speed from
    `former_rate`, the link is measured at `remeasure_at`, at doubling intervals, until it recovers.
    """

    sink: str
    address: str
    edge: Edge | None = None
    needs_measurement: bool = True
    next_test_at: float = _DUE_NOW
    has_failed: bool = False
    blocked_tests: int = 0
    backoff_seconds: float = MIN_BACKOFF_SECONDS
    fault: LinkFault | None = None
    saturated_rate: int | None = None
    former_rate: int = 0
    rate_changed_at: float = float("-inf")
    remeasure_at: float = _NEVER
    remeasure_seconds: float = _MIN_REMEASURE_SECONDS


class LinkTracker:
    """Tracks one node's outgoing links. A link is measured when it appears, recovers or stalls a ring."""

    def __init__(self, node_id: str) -> None:
        self._node_id = node_id
        # The key is the peer's node ID, its incarnation (which changes when the peer restarts) and its address.
        self._links: dict[tuple[str, int, str], TrackedLink] = {}
        self._includes_loopback = False
        self._own_addresses: set[str] = set()
        # When each local runner began to connect to its ring, by runner ID and attempt number (None if not logged).
        self._connecting_since: dict[tuple[str, int | None], float] = {}

    @property
    def is_settled(self) -> bool:
        """Whether every link has a fault, failed its latest test, was found blocked twice in a row, or is measured."""
        return all(
            link.fault or link.has_failed or link.blocked_tests > 1 or not link.needs_measurement
            for link in self._links.values()
        )

    def invalidate(self) -> None:
        """Measure all links again, including those over loopback, which are otherwise skipped."""
        self._links = {}
        self._includes_loopback = True

    def take_due(self, state: State, now: float) -> list[TrackedLink]:
        """Sync the tracked links with the state, and return those to measure now. Each is due again after `record`."""
        self._sync_links(state)
        self._retest_stalled_rings(state, now)

        # Skip faulty links: the test would fail, or use up all the bandwidth of a slow link.
        unmeasured = (link for link in self._links.values() if link.needs_measurement and link.fault is None)
        due = [link for link in unmeasured if link.next_test_at <= now]
        for link in due:
            link.next_test_at = _TEST_RUNNING
        return due

    def _sync_links(self, state: State) -> None:
        """Track exactly the current targets. If this node's addresses change, so may its routes: forget all results."""
        own_node = state.nodes.get(self._node_id)
        addresses = {endpoint.address for endpoint in own_node.facts.endpoints} if own_node else set[str]()
        reusable_links = self._links if addresses == self._own_addresses else {}
        self._own_addresses = addresses
        self._links = {}
        for key in self._list_targets(state):
            sink, _incarnation, address = key
            self._links[key] = reusable_links.get(key) or TrackedLink(sink, address)

    def set_faults(self, faults: Mapping[tuple[str, str], LinkFault]) -> None:
        """Apply the faults that `LinkHealth` has found, by (sink, address). A link that recovers is measured again."""
        for link in self._links.values():
            had_fault = link.fault is not None
            link.fault = faults.get((link.sink, link.address))
            if had_fault and link.fault is None:
                link.needs_measurement = True
                link.backoff_seconds = MIN_BACKOFF_SECONDS
                if link.next_test_at != _TEST_RUNNING:
                    link.next_test_at = _DUE_NOW

    def record_traffic(self, host: str, traffic: Traffic, now: float) -> None:
        """Update the speed of the healthy links to a host from the latest interval of real traffic."""
        for link in self._links.values():
            if address_host(link.address) == host and link.fault is None:
                _update_rate_from_traffic(link, traffic, now)

    def _retest_stalled_rings(self, state: State, now: float) -> None:
        """Retest the links to the next rank if a local runner is slow to connect, as it would be behind a new firewall.

        An instance's ranks connect to each other in a ring. Each start (attempt) of a runner causes at most one retest.
        """
        previous_since = self._connecting_since
        self._connecting_since = {}  # Rebuilding it forgets the runners that are no longer connecting.
        for instance in state.instances.values():
            shard = instance.shard_on_node(self._node_id)
            runner = state.runners.get(shard.runner_id) if shard else None
            if shard is None or runner is None or runner.status.type != "RunnerConnecting":
                continue
            next_node_id = instance.node_ids[(shard.rank + 1) % shard.world_size]
            since = previous_since.get((shard.runner_id, runner.attempt), now)
            should_retest = since != _ALREADY_RETESTED and now - since >= STALLED_RING_SECONDS
            self._connecting_since[shard.runner_id, runner.attempt] = _ALREADY_RETESTED if should_retest else since
            if should_retest:
                for link in self._links.values():
                    if link.sink == next_node_id:
                        link.needs_measurement = True

    def _list_targets(self, state: State) -> Iterator[tuple[str, int, str]]:
        """Yield the (sink, its incarnation, address) of each link to measure."""
        for sink, node in state.nodes.items():
            for endpoint in candidate_endpoints(state, self._node_id, sink):
                is_loopback = address_host(endpoint.address).startswith(("127.", "::1"))
                is_logged = edge_key(self._node_id, sink, endpoint.address) in state.edges
                if self._includes_loopback or is_logged or not is_loopback:
                    yield sink, node.incarnation, endpoint.address

    def record(self, link: TrackedLink, result: Measurement | ProbeStatus, now: float) -> None:
        """Apply a test's result to a link, and schedule its next test. A `ProbeStatus` means nothing was measured."""
        blank_edge = Edge(source=self._node_id, sink=link.sink, address=link.address)
        link.has_failed = result in {ProbeStatus.FAILED, ProbeStatus.WRONG_PEER}  # The test did not reach the peer.
        if isinstance(result, ProbeStatus):
            _record_unmeasured(link, result, blank_edge, now)
        else:
            _record_measurement(link, result, blank_edge, now)

    def pending_report(self, state: State) -> ReportLinks | None:
        """Return a report if the logged edges differ materially from the probes, as after a rollback, or else None."""
        edges = (self._build_edge(link) for link in self._links.values())
        report = ReportLinks(edges=tuple(edge for edge in edges if edge is not None))
        return report if decide_link_report(state, report) else None

    def _build_edge(self, link: TrackedLink) -> Edge | None:
        """Return the edge to report for a link: its measurement, marked with its fault. None if it has neither."""
        if (fault := link.fault) is None:
            return link.edge
        edge = link.edge or Edge(source=self._node_id, sink=link.sink, address=link.address)
        updates: dict[str, object] = {"is_broken": fault.is_fatal, "impairment": _IMPAIRMENTS.get(fault.kind)}
        if fault.bytes_per_second:
            updates["bytes_per_second"] = fault.bytes_per_second
        return edge.model_copy(update=updates)


def _record_unmeasured(link: TrackedLink, status: ProbeStatus, blank_edge: Edge, now: float) -> None:
    """Apply a test that ended without a measurement, and schedule a retry with exponential backoff."""
    if status is ProbeStatus.OK:  # The peer answered, so the link works, although its speed is unknown.
        link.edge = blank_edge.model_copy(update={"is_broken": False})
    elif status is ProbeStatus.WRONG_PEER:
        link.edge = blank_edge.model_copy(update={"is_broken": True})
    link.next_test_at = now + link.backoff_seconds
    link.backoff_seconds = min(MAX_BACKOFF_SECONDS, 2 * link.backoff_seconds)


def _record_measurement(link: TrackedLink, measurement: Measurement, blank_edge: Edge, now: float) -> None:
    """Store a measurement as the link's edge, and schedule another test if the measurement found a blocked port."""
    is_blocked = bool(measurement.blocked_port)
    link.blocked_tests = link.blocked_tests + 1 if is_blocked else 0
    if link.blocked_tests == 1:  # Packet loss can fail one test, so confirm the blocked port before storing it.
        link.next_test_at = now
        return
    link.edge = blank_edge.model_copy(update=asdict(measurement))
    link.needs_measurement = is_blocked  # A blocked port is retested until it opens.
    link.backoff_seconds = MIN_BACKOFF_SECONDS
    link.next_test_at = now + (BLOCKED_RETEST_SECONDS if is_blocked else MIN_BACKOFF_SECONDS)


def _update_rate_from_traffic(link: TrackedLink, traffic: Traffic, now: float) -> None:
    """Update a link's rate from one interval of real traffic. After a drop, have the link remeasured periodically."""
    previous_saturated_rate = link.saturated_rate
    link.saturated_rate = traffic.bytes_per_second if traffic.is_saturated else None
    if link.edge is None or link.edge.bytes_per_second is None:
        return
    old_rate = link.edge.bytes_per_second
    _remeasure_until_recovered(link, old_rate, traffic, now)
    new_rate = _estimate_rate(traffic, old_rate, previous_saturated_rate)
    is_large_change = max(new_rate, old_rate) > min(new_rate, old_rate) * _MATERIAL_RATIO
    if is_large_change and now - link.rate_changed_at >= _RATE_CHANGE_SECONDS:  # The time limit prevents flapping.
        link.edge = link.edge.model_copy(update={"bytes_per_second": new_rate})
        link.rate_changed_at = now
        # In case the rate dropped, store the peak rate to recover to, and start the timer for the next remeasurement.
        link.former_rate = max(link.former_rate, old_rate)
        link.remeasure_at = now + link.remeasure_seconds


def _estimate_rate(traffic: Traffic, old_rate: int, previous_saturated_rate: int | None) -> int:
    """Return a link's new rate. Any traffic can raise it, but only two saturated intervals in a row can lower it."""
    if traffic.is_saturated and previous_saturated_rate:
        return max(traffic.bytes_per_second, previous_saturated_rate)
    return max(traffic.bytes_per_second, old_rate)


def _remeasure_until_recovered(link: TrackedLink, rate: int, traffic: Traffic, now: float) -> None:
    """Have a link remeasured at doubling intervals, until its `rate` recovers or the interval grows too long."""
    is_near_former_rate = rate * _MATERIAL_RATIO >= link.former_rate  # `former_rate` is the peak before the drop.
    should_give_up = link.remeasure_seconds > _MAX_REMEASURE_SECONDS
    if is_near_former_rate or should_give_up:  # Forget the peak, and stop remeasuring.
        link.former_rate = 0
        link.remeasure_at = _NEVER
        link.remeasure_seconds = _MIN_REMEASURE_SECONDS
    elif traffic.is_saturated:  # This traffic already shows the link's rate, so postpone the remeasurement.
        link.remeasure_at = now + link.remeasure_seconds
    elif now >= link.remeasure_at:
        link.needs_measurement = True
        link.remeasure_seconds *= 2
        link.remeasure_at = now + link.remeasure_seconds


def decide_link_report(state: State, report: ReportLinks) -> tuple[Event, ...]:
    """Log the edges that changed materially, ignoring those to addresses that their sink no longer has."""
    events: list[Event] = []
    for reported in report.edges:
        endpoints = candidate_endpoints(state, reported.source, reported.sink)
        remote = next((entry for entry in endpoints if entry.address == reported.address), None)
        if remote is None:
            continue
        logged = state.edges.get(edge_key(reported.source, reported.sink, reported.address))
        has_findings = reported.rtt_seconds is not None or reported.is_broken or reported.impairment
        if logged is None and not has_findings:
            continue  # Nothing is known yet, and such an edge would rank below every measured link.
        edge = _merge_edge(state, logged, reported, is_sink_preferred=remote.is_preferred)
        if logged is None or _is_material_change(logged, edge):
            events.append(TopologyEdgeCreated(edge=edge))
    return tuple(events)


def _merge_edge(state: State, logged: Edge | None, reported: Edge, *, is_sink_preferred: bool) -> Edge:
    """Return the edge to log: the latest measurement of the link, updated with the health that was just reported."""
    is_report_measured = reported.rtt_seconds is not None
    measured = reported if is_report_measured or logged is None else logged
    source_endpoints = state.nodes[measured.source].facts.endpoints
    is_source_preferred = any(entry.is_preferred for entry in source_endpoints if entry.interface == measured.interface)
    updates = {
        "is_broken": reported.is_broken,
        "impairment": reported.impairment,
        # A health check that finds a link slow also estimates its rate. That estimate overrides an older measurement.
        "bytes_per_second": reported.bytes_per_second or measured.bytes_per_second,
        "is_preferred": is_sink_preferred or is_source_preferred,
    }
    return measured.model_copy(update=updates)


def stale_edge_events(state: State, report: ReportNode) -> list[Event]:
    """Return the deletions of the edges to addresses that a node no longer has."""
    addresses = {endpoint.address for endpoint in report.facts.endpoints}
    incoming = (edge for edge in state.edges.values() if edge.sink == report.node_id)
    return [TopologyEdgeDeleted(edge=edge) for edge in incoming if addresses and edge.address not in addresses]


def _is_material_change(old: Edge, new: Edge) -> bool:
    low_rate, high_rate = sorted(edge.bytes_per_second or 0 for edge in (old, new))
    low_rtt, high_rtt = sorted(edge.rtt_seconds or 0.0 for edge in (old, new))
    return (
        (old.is_broken, old.is_preferred, old.interface) != (new.is_broken, new.is_preferred, new.interface)
        or old.impairment != new.impairment
        or bool(old.blocked_port) != bool(new.blocked_port)
        or high_rate > low_rate * _MATERIAL_RATIO
        or high_rtt > low_rtt * _MATERIAL_RATIO + _RTT_NOISE_SECONDS
    )
