"""Heartbeat-based failure detection. Liveness is a local estimate and never determines the order of the log."""

from collections.abc import Iterable
from dataclasses import dataclass

from exo_cli.engine.core.state import State

PULSE_SECONDS = 0.5
SUSPECT_SECONDS = 3 * PULSE_SECONDS
LOST_SECONDS = 10.0


@dataclass(slots=True)
class Heard:
    """The latest heartbeat data from a peer. Times are monotonic.

    `alive_since` is the start of uninterrupted contact. `term` and `head` give the end of the peer's log.
    `follower_count` includes the peer itself, and is 0 unless it is a master. `busy_instances` (those with running
    requests) and `unreachable_peers` are None until the first heartbeat.
    """

    incarnation: int
    address: str
    at: float
    since: float = 0.0
    term: int = -1
    head: int = -1
    leads: int = 0
    memory_available_bytes: int = 0
    open_streams: int = 0
    busy: frozenset[str] | None = None
    misses: frozenset[str] | None = None


class Membership:
    """Tracks the liveness of peers as seen from this node."""

    def __init__(self) -> None:
        """Start with no known peers."""
        self.heard: dict[str, Heard] = {}
        self._looked = float("-inf")

    def hear(self, node_id: str, incarnation: int, address: str, now: float) -> Heard | None:
        """Mark a peer as alive and return its status, or None if the incarnation is stale."""
        peer = self.heard.get(node_id)
        if peer is not None and peer.incarnation > incarnation:
            return None
        if peer is None or peer.incarnation != incarnation:
            peer = self.heard[node_id] = Heard(incarnation, address, now, now)
        elif now - peer.at > SUSPECT_SECONDS:
            peer.since = now
        peer.address, peer.at = address, now
        return peer

    def expect(self, node_ids: Iterable[str], now: float) -> None:
        """Start the failure timeout for members not seen yet, in the given order."""
        for node_id in node_ids:
            if node_id not in self.heard:
                self.heard[node_id] = Heard(0, "", now)

    def silent(self, now: float, seconds: float = LOST_SECONDS) -> list[str]:
        """Return the peers last seen more than `timeout_seconds` ago."""
        return [node_id for node_id, peer in self.heard.items() if now - peer.at > seconds]

    def woke(self, now: float) -> float:
        """Extend peer timeouts by the time this node was suspended, and return that time in seconds.

        Call this on every tick: a long gap between calls counts as a suspend.
        """
        slept_seconds = (
            now - self._looked if now - self._looked > SUSPECT_SECONDS and self._looked > float("-inf") else 0.0
        )
        if slept_seconds:
            for peer in self.heard.values():
                peer.at = max(peer.at, min(now, peer.at + slept_seconds))
        self._looked = now
        return slept_seconds

    def is_suspect(self, node_id: str, now: float) -> bool:
        """Return whether a peer has missed three heartbeats."""
        peer = self.heard.get(node_id)
        return peer is not None and now - peer.at > SUSPECT_SECONDS

    def lives(self, node_id: str, now: float) -> bool:
        """Return whether a peer was seen within the last three heartbeat intervals."""
        peer = self.heard.get(node_id)
        return peer is not None and peer.address != "" and now - peer.at <= SUSPECT_SECONDS

    def misses(self, state: State, node_id: str, now: float) -> list[str]:
        """Return the members other than `node_id` that are not alive or do not follow the current master."""
        others = (peer_id for peer_id in state.nodes if peer_id != node_id)
        return [peer_id for peer_id in others if not self._follows(peer_id, state, now)]

    def _follows(self, node_id: str, state: State, now: float) -> bool:
        peer = self.heard.get(node_id)
        if peer is None or not self.lives(node_id, now):
            return False
        return node_id == state.master or (peer.term == state.term and state.master not in (peer.misses or ()))

    def is_vouched_for(self, node_id: str, state: State, now: float) -> bool:
        """Return whether another follower of the master reports that it can still reach `node_id`."""
        others = [
            peer for peer_id, peer in self.heard.items() if peer_id != node_id and self._follows(peer_id, state, now)
        ]
        return any(peer.misses is not None and node_id not in peer.misses for peer in others)

    def addresses(self, state: State, node_id: str) -> dict[str, str]:
        """Map each member other than `node_id` to its last observed address, or else its advertised one."""
        observed = {
            peer_id: peer.address for peer_id, peer in self.heard.items() if peer_id in state.nodes and peer.address
        }
        advertised = {peer_id: node.facts.addresses[0] for peer_id, node in state.nodes.items() if node.facts.addresses}
        return {peer_id: address for peer_id, address in (advertised | observed).items() if peer_id != node_id}

    def is_busy(self, node_id: str, instance_id: str) -> bool:
        """Return whether a peer has running requests on an instance. Assume so until its first heartbeat."""
        peer = self.heard.get(node_id)
        return peer is None or peer.busy is None or instance_id in peer.busy

    def forget(self, node_id: str) -> None:
        """Stop tracking a peer."""
        self.heard.pop(node_id, None)
