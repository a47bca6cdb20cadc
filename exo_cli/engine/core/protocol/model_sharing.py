"""Peer-to-peer download coordination: one node fetches a model from the hub, and the others copy it from peers.

No master is involved. A node that needs a model queries all peers, which also tells them that it needs it. If two nodes
start at once, at least one knows about the other, and the lower node ID fetches from the hub. Nodes that need disjoint
files, such as different shards, fetch independently.
"""

from collections import Counter
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass
from typing import Literal

from exo_cli.engine.core.ids import derive_id

FetchStatus = Literal["nothing", "waiting", "fetching"]
"""How a node is obtaining its missing files: not at all, by waiting for peers, or from the hub."""

PEER_STALL_SECONDS = 20.0
_MAX_ATTEMPTS = 2


@dataclass(frozen=True, slots=True)
class PeerInventory:
    """A peer's download status for a model, and the bytes it has of each file.

    `needed_files` is None if unknown, in which case the peer may need any file. `progress_bytes` grows while the
    peer downloads or hashes files that it cannot offer yet.
    """

    status: FetchStatus
    available_bytes: Mapping[str, int]
    needed_files: frozenset[str] | None = None
    progress_bytes: int = 0


class DownloadCoordinator:
    """Chooses between peers and the hub for one model download. `status` and `layers` are advertised to peers."""

    def __init__(
        self,
        node_id: str,
        now: float,
        *,
        is_offline: bool,
        layers: range | None = None,
        link_rate: Callable[[str], int] = lambda _: 0,
    ) -> None:
        """Start with no known peers.

        `layers` are the layers that this node needs, or None for the whole model. `link_rate` returns the bytes per
        second from a peer, or 0 if unknown.
        """
        self._link_rate = link_rate
        # Peers may leave the hub download to a "waiting" node. An offline node has no hub, so it reports "nothing".
        self.status: FetchStatus = "nothing" if is_offline else "waiting"
        self.layers = layers
        self._node_id = node_id
        self._is_offline = is_offline
        self._last_peer_activity = now
        self._requesters = set[str]()  # The peers that asked this node for the model in the current polling round.
        self._inventories = dict[str, PeerInventory]()  # By peer ID.
        self._inventory_changed_at = dict[str, float]()  # By peer ID.
        self._failed_transfers = Counter[tuple[str, str]]()  # By (peer ID, file name).

    def begin_round(self) -> None:
        """Reset the recorded requesters before polling all peers again."""
        self._requesters.clear()

    def record_request(self, node_id: str) -> None:
        """Record that a peer requested this model and is therefore also waiting for it."""
        self._requesters.add(node_id)

    def update_inventories(self, inventories: Mapping[str, PeerInventory], now: float) -> None:
        """Store this round's responses by node ID, and when each last changed. Absent peers count as unreachable."""
        self._inventory_changed_at = {
            node_id: self._inventory_changed_at[node_id] if self._inventories.get(node_id) == inventory else now
            for node_id, inventory in inventories.items()
        }
        self._inventories = dict(inventories)
        if self._active_peers("waiting", now) or self._active_peers("fetching", now):
            self._last_peer_activity = now

    def select_source(self, file: str, local_bytes: int) -> tuple[str, int] | None:
        """Return the peer with the most bytes of `file` and its byte count, or None if none exceeds `local_bytes`.

        Ties go to the faster link, and among similar links rendezvous hashing spreads the load.
        """
        candidates = dict[str, int]()
        for node_id, inventory in self._inventories.items():
            size = inventory.available_bytes.get(file, 0)
            if size > local_bytes and self._failed_transfers[node_id, file] < _MAX_ATTEMPTS:
                candidates[node_id] = size
        if not candidates:
            return None
        max_bytes = max(candidates.values())
        rates = {node_id: self._link_rate(node_id) for node_id, size in candidates.items() if size == max_bytes}
        max_rate = max(rates.values())
        fast_peers = [node_id for node_id, rate in rates.items() if 2 * rate >= max_rate]  # within a factor of two
        source = max(fast_peers, key=lambda node_id: derive_id("s", self._node_id, node_id, file))
        return source, max_bytes

    def record_failure(self, node_id: str, file: str) -> None:
        """Count a failed or corrupt transfer. After `_MAX_ATTEMPTS` failures the peer is skipped for that file."""
        self._failed_transfers[node_id, file] += 1

    def should_fetch_from_hub(self, now: float, missing_files: Collection[str] = ()) -> bool:
        """Return whether this node should fetch from the hub. Call after a round in which no peer had more data.

        It should not while a peer is fetching any of `missing_files`. Of the nodes that wait for the same files, the
        one with the lowest ID fetches. For an offline node, True means giving up: the fetch then reports the error.
        """
        fetching = self._active_peers("fetching", now)
        if self._filter_overlapping_peers(fetching, missing_files):
            return False
        if self._is_offline:
            # Peers are this node's only source, so give them some time to start a download before giving up.
            return now - self._last_peer_activity >= PEER_STALL_SECONDS / 4
        # A peer that has asked this node for the model is waiting for the model too.
        waiting = self._requesters | self._active_peers("waiting", now)
        rivals = self._filter_overlapping_peers(waiting, missing_files)
        return all(self._node_id < node_id for node_id in rivals)

    def _filter_overlapping_peers(self, node_ids: set[str], missing_files: Collection[str]) -> set[str]:
        """Return the peers that may download any of `missing_files`."""
        if not missing_files:  # The caller lists no files if it does not know which it needs, so any peer may overlap.
            return set(node_ids)
        overlapping = set[str]()
        for node_id in node_ids:
            inventory = self._inventories.get(node_id)
            peer_files = None if inventory is None else inventory.needed_files
            # If it is unknown which files a peer needs (None), the peer may download any file.
            if peer_files is None or peer_files.intersection(missing_files):
                overlapping.add(node_id)
        return overlapping

    def _active_peers(self, status: FetchStatus, now: float) -> set[str]:
        """Return the peers in `status` that have not stalled.

        Waiting peers get twice the timeout, because they first have to detect that another peer has stalled.
        """
        timeout = PEER_STALL_SECONDS * (2 if status == "waiting" else 1)
        return {
            node_id
            for node_id, inventory in self._inventories.items()
            if inventory.status == status and now - self._inventory_changed_at[node_id] < timeout
        }
