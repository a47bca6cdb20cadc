"""Peer-to-peer download coordination: one node fetches a model from the hub, and the others copy it from peers.

No master is involved. A node that needs a model queries all peers, which also tells them that it needs it. If two nodes
start at once, at least one knows about the other, and the lower node ID fetches from the hub. Nodes that need disjoint
files, such as different shards, fetch independently.
"""

from collections import Counter
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from typing import Literal

from exo_cli.engine.core.ids import derived

Doing = Literal["nothing", "waiting", "fetching"]
"""How a node is obtaining its missing files: not at all, by waiting for peers, or from the hub."""

STUCK_SECONDS = 20.0
_TRIES = 2


@dataclass(frozen=True, slots=True)
class Offer:
    """A peer's download status for a model, and the bytes it has of each file.

    `needed_files` is None if unknown, in which case the peer may need any file.
    """

    doing: Doing
    here: Mapping[str, int]
    wants: frozenset[str] | None = None


class Others:
    """Chooses between peers and the hub for one model download. `status` and `layers` are advertised to peers."""

    def __init__(self, node_id: str, now: float, *, is_offline: bool, layers: range | None = None) -> None:
        """Start with no known peers. An offline node does not compete to fetch from the hub."""
        self.doing: Doing = "nothing" if is_offline else "waiting"
        self.layers = layers
        self._node_id, self._is_offline, self._busy_at = node_id, is_offline, now
        self._asked = set[str]()
        self._offers = dict[str, Offer]()
        self._since = dict[str, float]()
        self._faults = Counter[tuple[str, str]]()

    def begin_round(self) -> None:
        """Reset the recorded requesters before polling all peers again."""
        self._asked.clear()

    def wanted_by(self, node_id: str) -> None:
        """Record that a peer requested this model and is therefore also waiting for it."""
        self._asked.add(node_id)

    def hear(self, offers: Mapping[str, Offer], now: float) -> None:
        """Store the peers' responses for this round, by node ID. Absent peers count as unreachable."""
        self._since = {
            node_id: self._since[node_id] if self._offers.get(node_id) == inventory else now
            for node_id, inventory in offers.items()
        }
        self._offers = dict(offers)
        if self._at("waiting", now) or self._at("fetching", now):
            self._busy_at = now

    def source(self, file: str, here: int) -> tuple[str, int] | None:
        """Return the peer with the most bytes of `file` and its byte count, or None if none exceeds `local_bytes`.

        Ties are broken by rendezvous hashing to spread the load.
        """
        candidates = {
            node_id: size
            for node_id, inventory in self._offers.items()
            if (size := inventory.here.get(file, 0)) > here and self._faults[node_id, file] < _TRIES
        }
        if not candidates:
            return None
        max_bytes = max(candidates.values())
        best = [node_id for node_id, size in candidates.items() if size == max_bytes]
        return max(best, key=lambda node_id: derived("s", self._node_id, node_id, file)), max_bytes

    def failed(self, node_id: str, file: str) -> None:
        """Count a failed or corrupt transfer. After `_MAX_ATTEMPTS` failures the peer is skipped for that file."""
        self._faults[node_id, file] += 1

    def is_our_turn(self, now: float, lacking: Collection[str] = ()) -> bool:
        """Return whether this node should fetch from the hub. Call after a round in which no peer had more data."""
        if self._rivals(self._at("fetching", now), lacking):
            return False
        if self._is_offline:
            # The hub request will fail, so give peers that also need the model time to start.
            return now - self._busy_at >= STUCK_SECONDS / 4
        waiting = self._rivals(self._asked | self._at("waiting", now), lacking)
        return all(self._node_id < node_id for node_id in waiting)

    def _rivals(self, node_ids: set[str], lacking: Collection[str]) -> set[str]:
        """Return the peers that may download any of `missing_files`. An empty collection matches every peer."""
        inventories = {node_id: self._offers.get(node_id) for node_id in node_ids}
        return {
            node_id
            for node_id, inventory in inventories.items()
            if not lacking or inventory is None or inventory.wants is None or not inventory.wants.isdisjoint(lacking)
        }

    def _at(self, doing: Doing, now: float) -> set[str]:
        """Return the peers in `status` that have not stalled.

        Waiting peers get twice the timeout, because they first have to detect that another peer has stalled.
        """
        timeout = STUCK_SECONDS * (2 if doing == "waiting" else 1)
        return {
            node_id
            for node_id, inventory in self._offers.items()
            if inventory.doing == doing and now - self._since[node_id] < timeout
        }
