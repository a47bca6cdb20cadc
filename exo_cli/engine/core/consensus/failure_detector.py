"""Heartbeat-based failure detection. Liveness is a local estimate and never determines the order of the log."""

from collections.abc import Iterable
from dataclasses import dataclass

from exo_cli.engine.core.health import Condition
from exo_cli.engine.core.state import State

HEARTBEAT_INTERVAL_SECONDS = 0.5
SUSPECT_SECONDS = 3 * HEARTBEAT_INTERVAL_SECONDS
LOST_SECONDS = 10.0


@dataclass(slots=True)
class PeerStatus:
    """The latest heartbeat data from a peer. Times are monotonic.

    `alive_since` is the start of uninterrupted contact. `term` and `head` give the end of the peer's log.
    `follower_count` includes the peer itself, and is 0 unless it is a master. `busy_instances` (those with running
    requests), `unreachable_peers` and `conditions` are None until the first heartbeat. `name` is the host name in
    its `Hello`, if it sent one. `contested_at` is when another address first claimed its ID.
    """

    incarnation: int
    address: str
    seen_at: float
    alive_since: float = 0.0
    term: int = -1
    head: int = -1
    follower_count: int = 0
    master_since_term: int = -1
    memory_available_bytes: int = 0
    open_streams: int = 0
    busy_instances: frozenset[str] | None = None
    unreachable_peers: frozenset[str] | None = None
    conditions: tuple[Condition, ...] | None = None
    is_client: bool = False
    name: str = ""
    contested_at: float | None = None


class FailureDetector:
    """Tracks the liveness of peers as seen from this node."""

    def __init__(self) -> None:
        self.peers: dict[str, PeerStatus] = {}
        self._last_tick_at = float("-inf")

    def record_contact(self, node_id: str, incarnation: int, address: str, now: float) -> PeerStatus | None:
        """Mark a peer as alive and return its status, or None if a higher incarnation of it is alive.

        A lower incarnation is not ignored for good, because a node that was restored from a backup has one.
        """
        peer = self.peers.get(node_id)
        if peer is not None and peer.incarnation > incarnation and self.is_alive(node_id, now):
            return None
        if peer is None or peer.incarnation != incarnation:  # it is new, or has restarted
            peer = self.peers[node_id] = PeerStatus(incarnation, address, seen_at=now, alive_since=now)
        elif now - peer.seen_at > SUSPECT_SECONDS:  # contact was interrupted
            peer.alive_since = now
        if peer.address != address:
            peer.address = address
            peer.contested_at = None
        peer.seen_at = now
        return peer

    def track(self, node_ids: Iterable[str], now: float) -> None:
        """Start the failure timeout for members not seen yet, in the given order."""
        for node_id in node_ids:
            if node_id not in self.peers:
                self.peers[node_id] = PeerStatus(incarnation=0, address="", seen_at=now)

    def timed_out_peers(self, now: float) -> list[str]:
        return [node_id for node_id, peer in self.peers.items() if now - peer.seen_at > LOST_SECONDS]

    def compensate_for_suspend(self, now: float) -> float:
        """Extend peer timeouts by the time this node was suspended, and return that time in seconds.

        Call this on every tick: a long gap between calls counts as a suspend.
        """
        gap_seconds = now - self._last_tick_at
        self._last_tick_at = now
        was_suspended = SUSPECT_SECONDS < gap_seconds < float("inf")  # the gap before the first tick is infinite
        if not was_suspended:
            return 0.0
        for peer in self.peers.values():
            peer.seen_at = max(peer.seen_at, min(now, peer.seen_at + gap_seconds))  # later, but not beyond `now`
        return gap_seconds

    def is_suspect(self, node_id: str, now: float) -> bool:
        """Return whether a peer has missed three heartbeats."""
        peer = self.peers.get(node_id)
        return peer is not None and now - peer.seen_at > SUSPECT_SECONDS

    def is_alive(self, node_id: str, now: float) -> bool:
        """Return whether a peer was seen within the last three heartbeat intervals."""
        peer = self.peers.get(node_id)
        return peer is not None and peer.address != "" and now - peer.seen_at <= SUSPECT_SECONDS

    def live_peers(self, now: float) -> dict[str, PeerStatus]:
        return {node_id: peer for node_id, peer in self.peers.items() if self.is_alive(node_id, now)}

    def is_reachable_from(self, peer_id: str, node_id: str, now: float) -> bool:
        """Return whether a peer is alive and does not report `node_id` as unreachable."""
        return self.is_alive(peer_id, now) and node_id not in (self.peers[peer_id].unreachable_peers or ())

    def unreachable_peers(self, state: State, node_id: str, now: float) -> list[str]:
        """Return the members other than `node_id` that are not alive or do not follow the current master."""
        others = (peer_id for peer_id in state.nodes if peer_id != node_id)
        return [peer_id for peer_id in others if not self._follows_master(peer_id, state, now)]

    def _follows_master(self, node_id: str, state: State, now: float) -> bool:
        """Return whether a peer is alive, and either is the master or is in its term and can reach it."""
        peer = self.peers.get(node_id)
        if peer is None or not self.is_alive(node_id, now):
            return False
        if node_id == state.master:
            return True
        return peer.term == state.term and state.master not in (peer.unreachable_peers or ())

    def is_indirectly_reachable(self, node_id: str, state: State, now: float) -> bool:
        """Return whether another follower of the master reports that it can still reach `node_id`."""
        return any(
            peer.unreachable_peers is not None and node_id not in peer.unreachable_peers
            for peer_id, peer in self.peers.items()
            if peer_id != node_id and self._follows_master(peer_id, state, now)
        )

    def peer_addresses(self, state: State, node_id: str) -> dict[str, str]:
        """Map each member other than `node_id` to its last observed address, or else its advertised one."""
        observed = {
            peer_id: peer.address for peer_id, peer in self.peers.items() if peer_id in state.nodes and peer.address
        }
        advertised = {peer_id: node.facts.addresses[0] for peer_id, node in state.nodes.items() if node.facts.addresses}
        return {peer_id: address for peer_id, address in (advertised | observed).items() if peer_id != node_id}

    def is_busy(self, node_id: str, instance_id: str) -> bool:
        """Return whether a peer has running requests on an instance. Assume so until its first heartbeat."""
        peer = self.peers.get(node_id)
        return peer is None or peer.busy_instances is None or instance_id in peer.busy_instances

    def remove(self, node_id: str) -> None:
        self.peers.pop(node_id, None)
