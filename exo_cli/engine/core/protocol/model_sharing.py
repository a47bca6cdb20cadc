"""Sharing: one node brings a model from outside, the others take it from whoever has more of it than they have.

Whose turn it is needs no master. Who wants a model asks all others, and whoever is asked learns that it is wanted: so
of two that begin at the same moment at least one knows of the other, and the smaller id asks the hub. Two that need
different files of a model, as shards of it do, are not in each other's way.
"""

from collections import Counter
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from typing import Literal

from exo_cli.engine.core.ids import derived

Doing = Literal["nothing", "waiting", "fetching"]
"""What a node does about the files that it lacks: it does not want them, hopes for others, or asks the hub."""

STUCK_SECONDS = 20.0
_TRIES = 2


@dataclass(frozen=True, slots=True)
class Offer:
    """What a node has of a model, file by file in bytes, and what it does about the rest.

    `wants`: the files that it needs; None: nobody knows, so perhaps all.
    """

    doing: Doing
    here: Mapping[str, int]
    wants: frozenset[str] | None = None


class Others:
    """What one node that wants a model knows of the others. It tells them what it is `doing`, for which `layers`."""

    def __init__(self, node_id: str, now: float, *, is_offline: bool, layers: range | None = None) -> None:
        """Nobody was asked yet. One that is offline leaves the hub to everybody else."""
        self.doing: Doing = "nothing" if is_offline else "waiting"
        self.layers = layers
        self._node_id, self._is_offline, self._busy_at = node_id, is_offline, now
        self._asked = set[str]()
        self._offers = dict[str, Offer]()
        self._since = dict[str, float]()
        self._faults = Counter[tuple[str, str]]()

    def begin_round(self) -> None:
        """All are about to be asked again."""
        self._asked.clear()

    def wanted_by(self, node_id: str) -> None:
        """Another node has asked: it waits too."""
        self._asked.add(node_id)

    def hear(self, offers: Mapping[str, Offer], now: float) -> None:
        """What they answered, by node; who is not among them cannot be reached."""
        self._since = {
            node_id: self._since[node_id] if self._offers.get(node_id) == offer else now
            for node_id, offer in offers.items()
        }
        self._offers = dict(offers)
        if self._at("waiting", now) or self._at("fetching", now):
            self._busy_at = now

    def source(self, file: str, here: int) -> tuple[str, int] | None:
        """Who has most of a file, if more than `here`, and how much. Of several, each node that asks has its own."""
        having = {
            node_id: count
            for node_id, offer in self._offers.items()
            if (count := offer.here.get(file, 0)) > here and self._faults[node_id, file] < _TRIES
        }
        if not having:
            return None
        most = max(having.values())
        best = [node_id for node_id, count in having.items() if count == most]
        return max(best, key=lambda node_id: derived("s", self._node_id, node_id, file)), most

    def failed(self, node_id: str, file: str) -> None:
        """Nothing came from there, or the file was a wrong one. Another time it is asked for something else."""
        self._faults[node_id, file] += 1

    def is_our_turn(self, now: float, lacking: Collection[str] = ()) -> bool:
        """Whether to ask the hub for what is `lacking`, right after a round in which nobody had more to give."""
        if self._rivals(self._at("fetching", now), lacking):
            return False
        if self._is_offline:
            # It has no hope there, so others that need the model too get a moment to begin.
            return now - self._busy_at >= STUCK_SECONDS / 4
        waiting = self._rivals(self._asked | self._at("waiting", now), lacking)
        return all(self._node_id < node_id for node_id in waiting)

    def _rivals(self, node_ids: set[str], lacking: Collection[str]) -> set[str]:
        """Of some nodes those that may bring a file which is lacking here; not known to be lacking is any."""
        offers = {node_id: self._offers.get(node_id) for node_id in node_ids}
        return {
            node_id
            for node_id, offer in offers.items()
            if not lacking or offer is None or offer.wants is None or not offer.wants.isdisjoint(lacking)
        }

    def _at(self, doing: Doing, now: float) -> set[str]:
        """Who does that, and gets on. Who waits needs time to see that another one is stuck."""
        patience = STUCK_SECONDS * (2 if doing == "waiting" else 1)
        return {
            node_id
            for node_id, offer in self._offers.items()
            if offer.doing == doing and now - self._since[node_id] < patience
        }
