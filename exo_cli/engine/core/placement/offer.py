"""The offer: what a wish has to choose from. Nodes that can run its engine, their groups, and the room on each.

Nodes are in the order in which they are preferred: as they were named, else those that hold the files already, then
those with more free memory, then those with the faster link, then those that joined first.
"""

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field

from exo_cli.engine.core.cards import ModelCard
from exo_cli.engine.core.cordons import cordoned, said
from exo_cli.engine.core.engines import ENGINES, engine_facts, engine_name, runs_on, runs_on_cpu
from exo_cli.engine.core.errors import ExitCode, Refused
from exo_cli.engine.core.events import DownloadKind
from exo_cli.engine.core.intents import PlaceInstance
from exo_cli.engine.core.needs import TRUST, own_code_refused
from exo_cli.engine.core.placement.groups import Group, groups
from exo_cli.engine.core.placement.memory import Cost, NodeMemory, cost_of, node_memory
from exo_cli.engine.core.placement.search import Room
from exo_cli.engine.core.shards import Precision, StrategyName
from exo_cli.engine.core.state import State
from exo_cli.engine.core.strategies import Strategy, rules_of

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
