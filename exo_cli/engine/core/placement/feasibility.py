"""The offer: what a wish has to choose from. Nodes that can run its engine, their groups, and the room on each.

Nodes are in the order in which they are preferred: as they were named, else those that hold the files already, then
those with more free memory, then those with the faster link, then those that joined first.

The search: of all nodes that may take part, those that carry a model together, and rank 0 first among them.

It knows rooms (how many layers a node has space for), in the order in which they are preferred. More room is never
worse, so the largest rooms say whether any set of n nodes will do; that keeps the search polynomial and complete.

Groups: which nodes can work together, by who reaches whom.

Where the state has no edges nobody has looked, and every node counts as reaching every other. Else a group is a set of
nodes of which each reaches each (any of them can work together, in any order), or a ring in which each reaches the next
(all of them, in that order). Groups depend on edges alone, never on memory: so more memory can only help. Finding all
of them may take for ever, so the search ends after a number of steps; up to seven nodes it always finds all.
"""

import math
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field

from exo_cli.engine.core.cards import ModelCard
from exo_cli.engine.core.errors import ExitCode, Refused
from exo_cli.engine.core.events import DownloadKind
from exo_cli.engine.core.models.weight_files import TRUST, own_code_refused
from exo_cli.engine.core.placement.eligibility import cordoned, said
from exo_cli.engine.core.placement.engines import ENGINES, engine_facts, engine_name, runs_on, runs_on_cpu
from exo_cli.engine.core.placement.memory import Cost, NodeMemory, cost_of, node_memory
from exo_cli.engine.core.protocol.commands import PlaceInstance
from exo_cli.engine.core.shards import Precision, StrategyName
from exo_cli.engine.core.state import State
from exo_cli.engine.core.strategies import Strategy, rules_of

Reach = Mapping[str, set[str]]
_SETS_MAX, _PATHS_MAX = 200, 5000


@dataclass(frozen=True, slots=True)
class Group:
    """Nodes that can work together. `is_ring`: only all of them, in this order."""

    node_ids: tuple[str, ...]
    is_ring: bool = False

    def allows(self, size: int) -> bool:
        """Whether so many of its nodes can be taken."""
        return size == len(self.node_ids) if self.is_ring else size <= len(self.node_ids)

    def joins(self, node_ids: Sequence[str]) -> bool:
        """Whether these nodes can work together in this order."""
        if not self.is_ring or node_ids[0] not in self.node_ids:
            return {*node_ids} <= {*self.node_ids}
        start = self.node_ids.index(node_ids[0])
        return (*self.node_ids[start:], *self.node_ids[:start]) == tuple(node_ids)


def groups(state: State, node_ids: Sequence[str]) -> list[Group]:
    """The groups among these nodes; every node is in one at least.

    Sets keep the order of `node_ids`, which may follow memory; what is searched first does not.
    """
    if not state.edges:
        return [Group(tuple(node_ids))]
    named = {*node_ids}
    reach = _reach(state, [each for each in state.nodes if each in named])
    mutual = _mutual(reach)
    if all(len(others) == len(node_ids) - 1 for others in mutual.values()):
        return [Group(tuple(node_ids))]
    sets = [Group(tuple(each for each in node_ids if each in found)) for found in _cliques(mutual)]
    return sets + [Group(_turned(ring, node_ids), is_ring=True) for ring in _rings(reach, mutual)]


def partners(state: State, node_ids: Sequence[str]) -> Reach:
    """With whom each of these nodes can work as a pair."""
    return _mutual(_reach(state, node_ids))


def stranded(partners: Reach, taken: Collection[str]) -> int:
    """How many of the nodes that are left could work with nobody any more."""
    gone = {*taken}
    return sum(others <= gone for node_id, others in partners.items() if node_id not in gone)


def _turned(ring: tuple[str, ...], node_ids: Sequence[str]) -> tuple[str, ...]:
    """The same ring, told from the node that is preferred."""
    start = ring.index(next(each for each in node_ids if each in ring))
    return (*ring[start:], *ring[:start])


def _mutual(reach: Reach) -> Reach:
    return {one: {each for each in others if one in reach[each]} for one, others in reach.items()}


def _reach(state: State, node_ids: Sequence[str]) -> dict[str, set[str]]:
    reach: dict[str, set[str]] = {node_id: set() for node_id in node_ids}
    for edge in state.edges.values():
        if edge.source in reach and edge.sink in reach and edge.source != edge.sink:
            reach[edge.source].add(edge.sink)
    return reach


def _cliques(mutual: Reach) -> Iterator[set[str]]:
    """The largest sets in which everybody has everybody (Bron and Kerbosch), at most _SETS_MAX of them."""
    found = 0
    todo: list[tuple[set[str], list[str], set[str]]] = [(set(), list(mutual), set())]
    while todo and found < _SETS_MAX:
        chosen, open_ones, done = todo.pop()
        if not open_ones:
            if not done:
                found += 1
                yield chosen
            continue
        pivot = max(open_ones, key=lambda each: len(mutual[each].intersection(open_ones)))
        left, done = list(open_ones), set(done)
        for each in [each for each in open_ones if each not in mutual[pivot]]:
            todo.append(({*chosen, each}, [one for one in left if one in mutual[each]], done & mutual[each]))
            left.remove(each)
            done.add(each)


def _rings(reach: Reach, mutual: Reach) -> Iterator[tuple[str, ...]]:
    """Rings that are no sets of the other kind, shortest first, until _PATHS_MAX ways were tried."""
    place = {node_id: number for number, node_id in enumerate(reach)}
    paths: list[tuple[str, ...]] = [(node_id,) for node_id in reach]
    seen: set[frozenset[str]] = set()
    tried = 0
    while paths and tried < _PATHS_MAX:
        longer: list[tuple[str, ...]] = []
        for path in paths:
            # A ring is told once, from the first of its nodes on.
            ahead = [each for each in reach[path[-1]] if place[each] > place[path[0]] and each not in path]
            longer += [(*path, each) for each in sorted(ahead, key=place.__getitem__)]
            tried += len(ahead)
            if tried > _PATHS_MAX:
                break
        for path in longer:
            if len(path) > 2 and path[0] in reach[path[-1]] and frozenset(path) not in seen:
                seen.add(frozenset(path))
                if any(each not in mutual[one] for one in path for each in path if each != one):
                    yield path
        paths = longer


# Layers follow speed only where machines differ by more than a measurement can be off.
_FASTER = 4.0


@dataclass(frozen=True, slots=True)
class Room:
    """A node that may take part: how many layers it can have, and how many as rank 0. `speed` 0: not measured.

    `spare_bytes` are left for layers, less `ends_bytes` on rank 0. A layer takes the same everywhere, so who has more
    to spare has room for as many layers at least, whatever its rank.
    """

    node_id: str
    spare_bytes: int
    ends_bytes: int
    most: int
    most_first: int
    speed: float = 0.0


def carry(rooms: Sequence[Room], n_layers: int, rules: Strategy) -> bool:
    """Whether these nodes together hold a model of so many layers, with one of them as rank 0."""
    if not rooms or min(room.most for room in rooms) < 1:
        return False
    able = [room for room in rooms if room.most_first > 0]
    if not able:
        return False
    first = min(able, key=lambda room: room.most - room.most_first)
    return rules.together(room.most_first if room is first else room.most for room in rooms) >= n_layers


def largest(rooms: Sequence[Room]) -> list[Room]:
    """The same rooms, those with most memory first."""
    return sorted(rooms, key=lambda room: -room.spare_bytes)


def preferred(rooms: Sequence[Room], n_layers: int, rules: Strategy, n_nodes: int) -> list[Room]:
    """The `n_nodes` rooms that carry the model, each as early in the order as can be; `carry` holds for the largest."""
    if carry(rooms[:n_nodes], n_layers, rules):
        return list(rooms[:n_nodes])
    by_size, chosen = largest(rooms), list[Room]()
    for room in rooms:
        taken = {each.node_id for each in (*chosen, room)}
        rest = [each for each in by_size if each.node_id not in taken][: n_nodes - len(taken)]
        if carry([*chosen, room, *rest], n_layers, rules):
            chosen.append(room)
        if len(chosen) == n_nodes:
            break
    return chosen


def led(rooms: Sequence[Room], n_layers: int, rules: Strategy, *, is_ring: bool = False) -> list[Room]:
    """The same rooms in order of rank: the first that can be rank 0 is; in a ring everybody keeps the next one."""
    for place, first in enumerate(rooms):
        held = [room.most_first if room is first else room.most for room in rooms]
        if first.most_first > 0 and rules.together(held) >= n_layers:
            return [*rooms[place:], *rooms[:place]] if is_ring else [first, *rooms[:place], *rooms[place + 1 :]]
    return list(rooms)


def cut(ranks: Sequence[Room], n_layers: int, rules: Strategy) -> list[range] | None:
    """The layers of each of these ranks: by the memory that is left for layers and, where it differs much, by speed."""
    weights = [float(max(1, room.spare_bytes - (0 if rank else room.ends_bytes))) for rank, room in enumerate(ranks)]
    speeds = [room.speed for room in ranks]
    if min(speeds) > 0 and max(speeds) >= _FASTER * min(speeds):
        weights = [weight * speed for weight, speed in zip(weights, speeds, strict=True)]
    most = [room.most if rank else room.most_first for rank, room in enumerate(ranks)]
    return rules.split(n_layers, weights, most)


CONTEXT_DEFAULT, CONTEXT_STEP = 8192, 512
# Free memory is compared in steps, four from one size to its double: machines that are alike are told apart by what
# does not change each second.
_STEPS = 4


@dataclass(frozen=True, slots=True)
class Offer:
    """See the module. `sizes`: the numbers of nodes that the wish and the strategy allow, rising."""

    wish: PlaceInstance
    strategy: StrategyName
    node_ids: tuple[str, ...]
    groups: tuple[Group, ...]
    memory: dict[str, NodeMemory]
    sizes: tuple[int, ...]
    state: State
    _rooms: dict[tuple[int, int], dict[str, Room]] = field(default_factory=dict[tuple[int, int], dict[str, Room]])

    @property
    def card(self) -> ModelCard:
        """The model."""
        return self.wish.model_card

    @property
    def rules(self) -> Strategy:
        """How it is to be split."""
        return rules_of(self.strategy)

    def cost(self, context_tokens: int, n_nodes: int, *, on_cpu: bool, precision: Precision | None = None) -> Cost:
        """What each of n ranks takes."""
        parts, engine = self.rules.parts(n_nodes), self.wish.engine
        return cost_of(self.card, engine, context_tokens, parts=parts, on_cpu=on_cpu, precision=precision)

    def on_cpu(self, node_id: str) -> bool:
        """Whether the engine computes on the processor of a node."""
        return runs_on_cpu(self.wish.engine, self.state.nodes[node_id].facts)

    def rooms(self, context_tokens: int, n_nodes: int) -> dict[str, Room]:
        """Each node's room for one part of n; hundreds of groups may ask for the same."""
        key = (context_tokens, self.rules.parts(n_nodes))
        if key not in self._rooms:
            self._rooms[key] = dict(self._each_room(context_tokens, n_nodes))
        return self._rooms[key]

    def _each_room(self, context_tokens: int, n_nodes: int) -> Iterator[tuple[str, Room]]:
        costs = {each: self.cost(context_tokens, n_nodes, on_cpu=each) for each in (False, True)}
        for node_id in self.node_ids:
            cost, usable = costs[self.on_cpu(node_id)], self.memory[node_id].usable_bytes
            most, first = (min(self.card.n_layers, cost.layers_in(usable, is_first=each)) for each in (False, True))
            speed = self.state.nodes[node_id].facts.bytes_per_second or 0.0
            yield node_id, Room(node_id, usable - cost.runner_bytes, cost.ends_bytes, most, first, speed)


def offered(state: State, wish: PlaceInstance) -> Offer | Refused:
    """What there is for a wish, or why there is nothing whatever the memory."""
    strategy, card = wish.strategy or "pipeline", wish.model_card
    able = _able(state, wish)
    if isinstance(able, Refused):
        return able
    asked = len(wish.nodes) if wish.layers else wish.min_nodes
    most = asked if wish.layers else len(able)
    sizes = tuple(size for size in range(asked, most + 1) if fault_of(wish, strategy, size) is None)
    # Of one node there is only to say that it is one: who has more wants to know what is wrong with those.
    fault = fault_of(wish, strategy, max(asked, min(2, most))) if not sizes else None
    if fault is None and len(able) < asked:
        fault = f"{asked} nodes are asked for, {len(able)} can run {card.model_id}{left_out(state, wish)}"
    if fault is not None:
        return refused(fault, "exo node list")
    memory = node_memory(state, wish.engine)
    node_ids = tuple(able if wish.nodes else sorted(able, key=_Liking(state, card, memory).of))
    return Offer(wish, strategy, node_ids, tuple(groups(state, node_ids)), memory, sizes, state)


def fault_of(wish: PlaceInstance, strategy: str, n_nodes: int) -> str | None:
    """Why a model cannot be split over so many nodes in this way, whatever their memory, or None."""
    facts, rules, card = engine_facts(wish.engine), rules_of(strategy), wish.model_card
    if n_nodes > 1 and not facts.splits:
        return f"the engine {wish.engine} cannot split a model"
    if n_nodes > 1 and facts.splits_known and card.family not in rules.families:
        return f"{card.model_id} is of the family {card.family}, which cannot be split by {strategy}"
    return rules.fault(card, n_nodes)


def left_out(state: State, wish: PlaceInstance) -> str:
    """For the end of a refusal: which nodes could help, were they not cordoned."""
    left = cordoned(state, wish.nodes)
    return f"; {said(left)}" if left else ""


def refused(reason: str, hint: str) -> Refused:
    """A no that no memory would change."""
    return Refused("infeasible", reason, hint, ExitCode.INFEASIBLE)


def _able(state: State, wish: PlaceInstance) -> Sequence[str] | Refused:
    """The nodes that can run the engine, of those that were named, else of all."""
    if unknown := [name for name in wish.nodes if name not in state.nodes]:
        return Refused("not_found", f"no node {unknown[0]!a}", "exo node list", ExitCode.NOT_FOUND)
    named = tuple(dict.fromkeys(wish.nodes)) or tuple(state.nodes)
    left = cordoned(state, named)
    pool = tuple(each for each in named if each not in left)
    if left and (wish.layers or not pool):
        return Refused("cordoned", said(left), f"exo node uncordon {left[0]}", ExitCode.INFEASIBLE)
    if wish.model_card.own_code:
        # A node keeps to its own word about this, whoever places what: it is only spared what it would refuse.
        trusting = tuple(each for each in pool if state.nodes[each].facts.trusts_code)
        if not trusting or (wish.layers and trusting != pool):
            return refused(own_code_refused(wish.model_card.model_id), f"exo node start {TRUST}")
        pool = trusting
    able = [each for each in pool if runs_on(wish.engine, state.nodes[each].facts)]
    if able and (len(able) == len(pool) or not wish.layers):
        return able
    without = next((each for each in pool if each not in able), None)
    where = "no node has" if not able else f"node {without} does not have"
    if (name := engine_name(wish.engine)) not in ENGINES:
        return refused(f"there is no engine {name!a}: {where} it", "exo place --help")
    if engine_facts(name).is_extra:
        return refused(f"{where} the engine {name}", f"pip install 'exo-cli[{name}]'")
    return refused(f"{where} a backend for the engine {wish.engine}", "pip install 'exo-cli[cpu]'")


@dataclass(frozen=True, slots=True)
class _Liking:
    state: State
    card: ModelCard
    memory: dict[str, NodeMemory]

    def of(self, node_id: str) -> tuple[float, int, int]:
        """What sorts a node before others; sorting keeps the order of joining among equals."""
        steps = int(_STEPS * math.log2(1 + self.memory[node_id].usable_bytes))
        link = self.state.nodes[node_id].facts.link_megabits or 0
        return -held(self.state, node_id, self.card), -steps, -link


def held(state: State, node_id: str, card: ModelCard) -> float:
    """The part of a model's files that a node has, 0 to 1; a failed download counts as none."""
    progress = state.downloads.get(node_id, {}).get(card.model_id)
    if progress is None or progress.kind == DownloadKind.FAILED:
        return 0.0
    if progress.kind == DownloadKind.COMPLETED:
        return 1.0 if progress.layers is None else sum(end - start for start, end in progress.layers) / card.n_layers
    return progress.downloaded_bytes / progress.total_bytes if progress.total_bytes else 0.0


def contexts(wish: PlaceInstance) -> list[int]:
    """The sizes of context to choose from, rising: the one asked for, else steps up to the default."""
    if wish.context_tokens is not None:
        return [min(wish.context_tokens, wish.model_card.context_length)]
    most = min(CONTEXT_DEFAULT, wish.model_card.context_length)
    return [*range(CONTEXT_STEP, most, CONTEXT_STEP), most]
