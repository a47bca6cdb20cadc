"""One node's diagnosis of its links: which network paths it probes, and which faults it finds.

A path is one address of a peer. A bad link can stop heartbeats, the log and joining, so the diagnosis needs none of
them. Lost peers and the addresses that the node tries to join are probed too. A *greeting* is a small request that
shows this node to be alive to a peer that does not receive its heartbeats. A *black hole* is a path that drops
full-size packets but delivers small ones (`LINK_MTU`). A *sign of life* is any evidence that a peer is running: a
heartbeat, a greeting, a discovery beacon or another member's word. A *condition* is a fault as reported to the cluster.

On each poll, call `update` and `record_heartbeats`, send the due probes and greetings, and pass what arrives to
`record` and `record_contact`. The `faults` then mark the edges of the `LinkTracker`, and `list_conditions` has one for
each peer to which no path is healthy.
"""

from collections.abc import Iterable, Iterator, Set
from dataclasses import dataclass, field
from math import inf

from exo_cli.engine.core.consensus.failure_detector import (
    HEARTBEAT_INTERVAL_SECONDS,
    LOST_SECONDS,
    SUSPECT_SECONDS,
    FailureDetector,
)
from exo_cli.engine.core.health import MAX_DETAIL_CHARS, Condition, ConditionKind
from exo_cli.engine.core.links import candidate_endpoints
from exo_cli.engine.core.protocol.messages import LinkProbe
from exo_cli.engine.core.scheduler.link_diagnosis import LinkFault, PathDiagnosis, PathProbe, PathSample
from exo_cli.engine.core.state import State
from exo_cli.engine.core.topology import NodeFacts, address_host

UNKNOWN_NODE = "unknown"
"""The `node_id` of a condition if the node at an address has never answered."""
GREETING_SECONDS = 2.0
CONTACT_SECONDS = 20.0
"""How long a sign of life keeps a peer's faults reported."""
_KEEP_PROBING_SECONDS = 60.0
"""How long a peer that is not a member is still probed after its last sign of life."""
_INDIRECT_DELAY_SECONDS = SUSPECT_SECONDS + HEARTBEAT_INTERVAL_SECONDS
"""How long another member may still report a peer as reachable after it has died."""
_TAKE_OVER_REPORT_SECONDS = LOST_SECONDS / 2  # well before the conditions in a peer's last heartbeat expire
_BLACK_HOLE_REPORT_SECONDS = LOST_SECONDS
_NEVER = inf
_MAX_PEERS = 256
_MILDEST_FIRST = (ConditionKind.LINK_SLOW, ConditionKind.LINK_LOSSY, ConditionKind.LINK_MTU, ConditionKind.LINK_REFUSED)


@dataclass(slots=True)
class _Peer:
    """Another node, and the paths to it.

    Attributes:
        contact_at: Its last sign of life, which counts until `alive_until`.
        connected_at: Its last sign of life that needed a connection, unlike a beacon or another member's word.
        heartbeat_at: The last poll at which its heartbeats were arriving.
        probe_until: When to stop probing it, unless it is a member.
        inbound_black_hole_until: Until when to report a black hole that the peer has found toward this node.
    """

    node_id: str
    name: str
    probe_until: float
    paths: dict[str, PathDiagnosis] = field(default_factory=dict[str, PathDiagnosis])
    addresses: tuple[str, ...] = ()
    contact_at: float = -inf
    alive_until: float = -inf
    connected_at: float = -inf
    heartbeat_at: float = -inf
    has_heartbeats: bool = False
    next_greeting_at: float = _NEVER
    inbound_black_hole_until: float = -inf

    def record_sign_of_life(self, at: float, valid_seconds: float = CONTACT_SECONDS) -> None:
        self.contact_at = max(self.contact_at, at)
        self.alive_until = at + valid_seconds
        self.probe_until = max(self.alive_until, at + _KEEP_PROBING_SECONDS)

    def record_connection(self, now: float) -> None:
        self.connected_at = now
        self.record_sign_of_life(now)

    def record_inbound_black_hole(self, now: float) -> None:
        """Handle a greeting in which the peer says that its full-size packets do not reach this node.

        The peer normally reports this black hole to the cluster in its heartbeats. If those heartbeats have stopped,
        this node takes over the report. Each further such greeting extends the report.
        """
        if self.find_fault(now) is not None:
            return  # this node reports what its own probes have found instead
        has_taken_over_report = now < self.inbound_black_hole_until
        have_heartbeats_stopped = now - self.heartbeat_at > _TAKE_OVER_REPORT_SECONDS
        if has_taken_over_report or have_heartbeats_stopped:
            self.inbound_black_hole_until = now + _BLACK_HOLE_REPORT_SECONDS

    def record_probe(self, probe: PathProbe, sample: PathSample | None, now: float) -> None:
        """Update the diagnosis of the probed path, and adjust how this peer is probed and reported from now on."""
        path = self.paths[probe.address]
        path.record(probe, sample, now)
        if self.find_fault(now) is not None:
            self.inbound_black_hole_until = -inf  # report this fault instead of a black hole that the peer has found
        elif path.fault:
            path.postpone(now)  # another path may work, so probe this faulty path less often
        if path.fault and path.fault.kind is ConditionKind.LINK_MTU:
            # Probing normally ends when a peer stays silent. A black hole may cause that silence, so keep probing.
            self.probe_until = now + _KEEP_PROBING_SECONDS

    def recheck_if_heartbeats_changed(self, poll_time: float) -> None:
        """Probe every path again if the peer's heartbeats have stopped or resumed since the previous poll."""
        had_heartbeats = self.has_heartbeats
        self.has_heartbeats = self.heartbeat_at == poll_time  # a poll that sees heartbeats stores its exact time
        if had_heartbeats != self.has_heartbeats:
            for path in self.paths.values():
                path.recheck()

    def list_faults(self, now: float) -> dict[str, LinkFault]:
        """Return the faults to report, by address.

        A peer with no recent sign of life may just be down, so its faults are omitted. A black hole (`LINK_MTU`) is
        reported even then, because the black hole may be what blocks the signs of life.
        """
        return {
            address: path.fault
            for address, path in self.paths.items()
            if path.fault and (now < self.alive_until or path.fault.kind is ConditionKind.LINK_MTU)
        }

    def update_paths(self, own_hosts: Set[str], now: float) -> None:
        """Rebuild `paths` with one diagnosis for each address on another machine, or none once probing has ended."""
        addresses = self.addresses if now < self.probe_until else ()
        remote_addresses = (
            address
            for address in addresses
            if address_host(address) not in own_hosts and not address.startswith("127.")
        )
        # A fault stops being reported when the peer seems to be down. Replace the diagnosis of such a path with a new
        # one, so that the old fault does not reappear when the peer returns.
        reported_faults = self.list_faults(now)  # by address
        kept_paths = {
            address: path for address, path in self.paths.items() if not path.fault or address in reported_faults
        }
        self.paths = {address: kept_paths.get(address) or PathDiagnosis(address) for address in remote_addresses}

    def find_fault(self, now: float) -> tuple[str, LinkFault] | None:
        """Return the address and fault of the least impaired path, or None if a path may work or none is faulty."""
        faults = self.list_faults(now)
        others = [path for address, path in self.paths.items() if address not in faults]
        if not faults or any(path.is_connectable for path in others):
            return None
        best_address = min(faults, key=lambda address: _MILDEST_FIRST.index(faults[address].kind))
        if others and faults[best_address].kind is ConditionKind.LINK_REFUSED:
            return None  # This address may never have had a route, and the peer may just have stopped.
        return best_address, faults[best_address]


class LinkHealth:
    """Diagnoses the paths from one node to its peers on other machines."""

    def __init__(self, node_id: str) -> None:
        self._node_id = node_id
        self._peers: dict[str, _Peer] = {}  # by node ID, or by address while that is unknown
        self._greeting = LinkProbe()
        self._live_links: Set[tuple[str, str]] = frozenset()

    def update(
        self, state: State, facts: NodeFacts, membership: FailureDetector, sought: Iterable[str], now: float
    ) -> None:
        """Refresh the peers and their signs of life. `sought` has the seed, lost and discovered addresses to probe."""
        self._greeting = LinkProbe(address=next(iter(facts.addresses), None), name=facts.name)
        for node_id in dict.fromkeys((*state.nodes, *membership.peers)):
            is_member_or_alive = node_id in state.nodes or membership.is_alive(node_id, now)
            if is_member_or_alive and node_id != self._node_id:
                self._update_peer(node_id, state, membership, now)
        self._rebuild_peers(sought, now)
        self._update_paths(state, facts, membership, now)

    def _update_peer(self, node_id: str, state: State, membership: FailureDetector, now: float) -> None:
        """Take a member's addresses and name from the state, and record any sign of life of the peer."""
        peer = self._get_peer(node_id, now)
        if member := state.nodes.get(node_id):
            endpoints = candidate_endpoints(state, self._node_id, node_id)
            peer.addresses = tuple(entry.address for entry in endpoints) or member.facts.all_addresses
            peer.name = member.facts.name
            peer.probe_until = now + _KEEP_PROBING_SECONDS
        if membership.is_alive(node_id, now):
            peer.heartbeat_at = now
            peer.record_connection(now)  # A heartbeat proves both that the peer is alive and that the link works.
            _update_primary_address(peer, membership.peers[node_id].address)
        elif membership.is_indirectly_reachable(node_id, state, now):
            peer.record_sign_of_life(at=now - _INDIRECT_DELAY_SECONDS)  # another member's word may be this old

    def _update_paths(self, state: State, facts: NodeFacts, membership: FailureDetector, now: float) -> None:
        """Refresh each peer's paths, and schedule a greeting for each peer that may not get this node's heartbeats."""
        own_hosts = {"localhost", "::1", *map(address_host, facts.all_addresses)}
        for peer in self._peers.values():
            peer.update_paths(own_hosts, now)
            peer.recheck_if_heartbeats_changed(now)
            are_both_members = self._node_id in state.nodes and peer.node_id in state.nodes
            if are_both_members and membership.is_reachable_from(peer_id=peer.node_id, node_id=self._node_id, now=now):
                peer.next_greeting_at = _NEVER  # the peer receives this node's heartbeats
            else:
                peer.next_greeting_at = min(peer.next_greeting_at, now + GREETING_SECONDS)  # keep an earlier time

    def _get_peer(self, node_id: str, now: float) -> _Peer:
        if node_id not in self._peers:
            self._peers[node_id] = _Peer(node_id, "", now + _KEEP_PROBING_SECONDS)
        return self._peers[node_id]

    def _rebuild_peers(self, target_addresses: Iterable[str], now: float) -> None:
        """Keep the known peers that are still being probed, and add a placeholder for each other target address.

        A placeholder stands for a node whose ID is not known yet, so its key in `_peers` is its address.
        """
        known_peers = (peer for peer in self._peers.values() if peer.node_id != UNKNOWN_NODE)
        new_peers = {peer.node_id: peer for peer in known_peers if now < peer.probe_until}
        known_addresses = {address for peer in new_peers.values() for address in peer.addresses}
        for address in filter(None, target_addresses):  # the master's address is "" until a master is found
            if address not in known_addresses and len(new_peers) < _MAX_PEERS:
                # An existing placeholder keeps its deadline, so that a dead address is not probed forever.
                new_peers[address] = self._peers.get(address) or _Peer(
                    node_id=UNKNOWN_NODE, name="", probe_until=now + _KEEP_PROBING_SECONDS, addresses=(address,)
                )
        self._peers = new_peers

    def _iter_paths(self) -> Iterator[PathDiagnosis]:
        return (path for peer in self._peers.values() for path in peer.paths.values())

    # Probes

    def pop_due_probes(self, now: float) -> list[PathProbe]:
        """Return the probes to send now. Each needs a call of `record`."""
        probes = (path.take_due(peer.contact_at, now) for peer in self._peers.values() for path in peer.paths.values())
        return [probe for probe in probes if probe]

    def record(self, probe: PathProbe, sample: PathSample | None, now: float) -> None:
        """Pass a probe's result to each peer at the probed address. `sample` is None if the probe could not be sent."""
        for peer in self._peers.values():
            if probe.address in peer.paths:
                peer.record_probe(probe, sample, now)

    def suspect(self, host: str, now: float) -> None:
        """Probe the paths to a host thoroughly, because real traffic to it is slow or is being retransmitted."""
        for path in self._iter_paths():
            if address_host(path.address) == host:
                path.suspect(now)

    def record_heartbeats(self, live_links: Set[tuple[str, str]]) -> None:
        """Probe at once each path on which heartbeats have stopped or resumed. A link is a (node ID, address)."""
        for node_id, address in live_links ^ self._live_links:
            peer = self._peers.get(node_id)
            path = peer.paths.get(address) if peer else None
            if path:
                path.recheck()
        self._live_links = live_links

    def recheck(self) -> None:
        """Probe every path at once. `is_settled` tells when the results are in."""
        for path in self._iter_paths():
            path.recheck()

    @property
    def is_settled(self) -> bool:
        return all(path.is_settled for path in self._iter_paths())

    @property
    def hosts(self) -> set[str]:
        """The hosts that are being probed."""
        return {address_host(path.address) for path in self._iter_paths()}

    def has_delivered(self, node_id: str) -> bool:
        """Return whether full-size packets can be assumed to reach a peer.

        This is true once a probe has delivered such a packet. It is also true if no path to the peer can be tested, as
        when the peer is on the same machine. It is false for a peer that is not tracked yet.
        """
        if (peer := self._peers.get(node_id)) is None:
            return False
        paths = peer.paths.values()
        return any(path.has_delivered for path in paths) or not any(path.is_testable for path in paths)

    # Signs of life

    def pop_due_greetings(self, now: float) -> list[tuple[str, LinkProbe]]:
        """Return the (address, greeting) pairs to send now, and schedule the next greetings.

        A greeting is a `LinkProbe` that shows this node to be alive. A peer gets the same greeting on every path that
        accepts connections. Its `is_black_hole` flag says that even the best path drops full-size packets.
        """
        greetings = list[tuple[str, LinkProbe]]()
        for peer in self._peers.values():
            if now >= peer.next_greeting_at:
                peer.next_greeting_at = now + GREETING_SECONDS
                is_black_hole = False
                if best_faulty_path := peer.find_fault(now):
                    _address, fault = best_faulty_path
                    is_black_hole = fault.kind is ConditionKind.LINK_MTU
                greeting = self._greeting.model_copy(update={"is_black_hole": is_black_hole})
                greetings += [(address, greeting) for address, path in peer.paths.items() if path.is_connectable]
        return greetings

    def record_contact(self, node_id: str, probe: LinkProbe, now: float) -> None:
        """Record that a peer has sent or answered a `LinkProbe`, and update the peer's name and address from `probe`.

        For an answer, the caller passes a `probe` that holds only the address at which the peer answered.
        """
        if node_id == self._node_id:
            return
        is_new = node_id not in self._peers
        if is_new and (not probe.address or len(self._peers) >= _MAX_PEERS):
            return  # there is no address to probe, or no room for another peer
        peer = self._get_peer(node_id, now)
        peer.record_connection(now)
        peer.name = probe.name or peer.name
        _update_primary_address(peer, probe.address)
        if probe.is_black_hole:  # the peer has found that its full-size packets do not reach this node
            peer.record_inbound_black_hole(now)

    def record_beacon(self, address: str, now: float, valid_seconds: float) -> None:
        """Note a discovery beacon, the only sign of life over a link that drops every packet in one direction."""
        for peer in self._peers.values():
            if address in peer.addresses:
                peer.record_sign_of_life(now, valid_seconds)

    @property
    def needs_beacons(self) -> bool:
        """Whether to send discovery beacons: some known peer sends no heartbeats and accepts no connection."""
        return any(
            peer.paths and not peer.has_heartbeats and not any(path.is_connectable for path in peer.paths.values())
            for peer in self._peers.values()
            if peer.node_id != UNKNOWN_NODE
        )

    # Results

    def faults(self, now: float) -> dict[tuple[str, str], LinkFault]:
        """Return the fault of each impaired path, by (node ID, address)."""
        return {
            (peer.node_id, address): fault
            for peer in self._peers.values()
            for address, fault in peer.list_faults(now).items()
        }

    def list_conditions(self, now: float) -> list[Condition]:
        """Return one condition for each peer to which no path is healthy, or that reports a black hole to this node."""
        conditions = list[Condition]()
        for peer in self._peers.values():
            if best_faulty_path := peer.find_fault(now):
                address, fault = best_faulty_path
                conditions.append(self._build_outbound_condition(peer, address, fault))
            elif now < peer.inbound_black_hole_until:
                conditions.append(self._build_inbound_black_hole_condition(peer))
        return conditions

    def _build_outbound_condition(self, receiver: _Peer, address: str, fault: LinkFault) -> Condition:
        """Describe a fault on the path from this node to `receiver` at `address`."""
        # A live receiver connects to this node once per greeting interval, unless its connections fail too.
        seconds_alive_without_connecting = receiver.contact_at - receiver.connected_at
        cannot_connect_back = seconds_alive_without_connecting > 2 * GREETING_SECONDS
        return Condition(
            kind=fault.kind,
            node_id=receiver.node_id,
            host=_display_name(receiver),
            subject=address if receiver.node_id == UNKNOWN_NODE else "",  # only the address tells unknown nodes apart
            peer_id=self._node_id,  # a condition calls the sending end its "peer"
            peer_host=self._greeting.name or "",  # this node's name
            observer_id=self._node_id,
            detail=fault.detail[:MAX_DETAIL_CHARS],
            is_mutual=cannot_connect_back and fault.kind is ConditionKind.LINK_REFUSED,  # neither end can connect
        )

    def _build_inbound_black_hole_condition(self, peer: _Peer) -> Condition:
        """Describe a black hole from `peer` to this node. `node_id` and `host` name the receiving end, this node."""
        return Condition(
            kind=ConditionKind.LINK_MTU,
            node_id=self._node_id,
            observer_id=self._node_id,
            peer_id=peer.node_id,
            detail="only small packets arrive",
            host=self._greeting.name or "",
            peer_host=_display_name(peer),
        )


def _display_name(peer: _Peer) -> str:
    """Return a peer's name, or else the host in its first address, cut to the length that a `Condition` allows."""
    first_address = next(iter(peer.addresses), "")
    return (peer.name or address_host(first_address))[:128]


def _update_primary_address(peer: _Peer, address: str | None) -> None:
    """Replace a peer's first address with `address` if that is new, as when the peer has moved."""
    if address and address not in peer.addresses:
        peer.addresses = (address, *peer.addresses[1:])
