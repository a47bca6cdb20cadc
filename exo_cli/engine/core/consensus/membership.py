"""Membership: who was heard when, and who is silent past the deadline. Opinions about life, never about order."""

from collections.abc import Iterable
from dataclasses import dataclass

from exo_cli.engine.core.state import State

PULSE_SECONDS = 0.5
SUSPECT_SECONDS = 3 * PULSE_SECONDS
LOST_SECONDS = 10.0


@dataclass(slots=True)
class Heard:
    """The last sign of a node: its incarnation, address, monotonic time, and the live figures it sent.

    `since`: when it was first heard without a longer pause. `term`, `head`: how far its log goes; `leads`: it is
    master, and so many nodes follow it. `busy`: the instances of whose open chats it told; None: it has not told yet.
    `misses`: the nodes that it said it misses.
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
    """The signs of life of other nodes, as seen from this one."""

    def __init__(self) -> None:
        """Nobody has been heard yet."""
        self.heard: dict[str, Heard] = {}
        self._looked = float("-inf")

    def hear(self, node_id: str, incarnation: int, address: str, now: float) -> Heard | None:
        """Note a sign of life; None when it comes from an incarnation that was already replaced."""
        known = self.heard.get(node_id)
        if known is not None and known.incarnation > incarnation:
            return None
        if known is None or known.incarnation != incarnation:
            known = self.heard[node_id] = Heard(incarnation, address, now, now)
        elif now - known.at > SUSPECT_SECONDS:
            known.since = now
        known.address, known.at = address, now
        return known

    def expect(self, node_ids: Iterable[str], now: float) -> None:
        """Begin to wait, in this order, for members that were not heard yet (a master that just started)."""
        for node_id in node_ids:
            if node_id not in self.heard:
                self.heard[node_id] = Heard(0, "", now)

    def silent(self, now: float, seconds: float = LOST_SECONDS) -> list[str]:
        """Nodes whose last sign is older than `seconds`."""
        return [node_id for node_id, sign in self.heard.items() if now - sign.at > seconds]

    def woke(self, now: float) -> float:
        """To be called often. A node that was asleep itself holds the silence of that while against nobody.

        How long it slept.
        """
        slept = now - self._looked if now - self._looked > SUSPECT_SECONDS and self._looked > float("-inf") else 0.0
        if slept:
            for sign in self.heard.values():
                sign.at = max(sign.at, min(now, sign.at + slept))
        self._looked = now
        return slept

    def is_suspect(self, node_id: str, now: float) -> bool:
        """Whether a node missed three pulses."""
        sign = self.heard.get(node_id)
        return sign is not None and now - sign.at > SUSPECT_SECONDS

    def lives(self, node_id: str, now: float) -> bool:
        """Whether a node was heard of late."""
        sign = self.heard.get(node_id)
        return sign is not None and sign.address != "" and now - sign.at <= SUSPECT_SECONDS

    def misses(self, state: State, node_id: str, now: float) -> list[str]:
        """The other nodes than this one that were not heard of late, or do not follow the master that it follows."""
        others = (each for each in state.nodes if each != node_id)
        return [each for each in others if not self._follows(each, state, now)]

    def _follows(self, node_id: str, state: State, now: float) -> bool:
        sign = self.heard.get(node_id)
        if sign is None or not self.lives(node_id, now):
            return False
        return node_id == state.master or (sign.term == state.term and state.master not in (sign.misses or ()))

    def is_vouched_for(self, node_id: str, state: State, now: float) -> bool:
        """Whether another node that follows the master has heard this one of late, though the master has not."""
        others = [sign for each, sign in self.heard.items() if each != node_id and self._follows(each, state, now)]
        return any(sign.misses is not None and node_id not in sign.misses for sign in others)

    def addresses(self, state: State, node_id: str) -> dict[str, str]:
        """Where the other nodes than this one were heard last, or are said to be."""
        heard = {each: sign.address for each, sign in self.heard.items() if each in state.nodes and sign.address}
        said = {each: node.facts.addresses[0] for each, node in state.nodes.items() if node.facts.addresses}
        return {each: address for each, address in (said | heard).items() if each != node_id}

    def is_busy(self, node_id: str, instance_id: str) -> bool:
        """Whether a node answers chats of an instance, by what it told last; one that has not told yet may do so."""
        sign = self.heard.get(node_id)
        return sign is None or sign.busy is None or instance_id in sign.busy

    def forget(self, node_id: str) -> None:
        """The node is gone."""
        self.heard.pop(node_id, None)
