"""The nearest thing that would work: what a person could change about a wish, or about what is placed, least first.

Kinds of plans: each strategy with each number of nodes, and of those that are not possible why not.

Fit: how a plan stands to the memory that there is, in figures. A refusal and a dry run say the same of it.
"""

import shlex
from collections.abc import Iterable, Iterator
from dataclasses import replace

from pydantic import Field

from exo_cli.engine.core.errors import ExitCode, Refused
from exo_cli.engine.core.ids import AnId
from exo_cli.engine.core.lib.units import bytes_said, duration_said
from exo_cli.engine.core.placement.eligibility import cordoned, said
from exo_cli.engine.core.placement.engines import engine_facts
from exo_cli.engine.core.placement.feasibility import fault_of, offered, refused
from exo_cli.engine.core.placement.memory import NodeMemory, has_given_up, node_memory, shard_bytes
from exo_cli.engine.core.placement.plan import Plan
from exo_cli.engine.core.placement.selection import best, choose
from exo_cli.engine.core.protocol.commands import PlaceInstance
from exo_cli.engine.core.runners import Value
from exo_cli.engine.core.shards import Instance
from exo_cli.engine.core.state import State
from exo_cli.engine.core.strategies import STRATEGIES

_LINES_MAX = 8


class NodeFit(Value):
    """A node's memory and its part of the plan. `usable_bytes`: what is free, without the margin and what is promised.

    `layers` [start, end) and `needed_bytes` are null for a node that has no part.
    """

    node_id: AnId
    name: str
    layers: tuple[int, int] | None = None
    needed_bytes: int | None = None
    usable_bytes: int
    free_bytes: int
    margin_bytes: int
    reserved_bytes: int


class Nearest(Value):
    """The smallest change with which a model fits: in words, and as a command."""

    what: str
    command: str


class Fit(Value):
    """See the module. `memory`: the nodes of the plan in order of rank, then the others that could take part."""

    model: str
    strategy: str
    context_tokens: int
    needed_bytes: int
    usable_bytes: dict[str, int]
    missing_bytes: int
    memory: tuple[NodeFit, ...]
    nearest: Nearest | None = Field(default=None)

    @property
    def figures(self) -> dict[str, object]:
        """Plain values, as `-o json` has them."""
        return self.model_dump(mode="json")

    @property
    def lines(self) -> list[str]:
        """The same for people."""
        taking = [each for each in self.memory if each.needed_bytes is not None]
        where = "one node" if len(taking) == 1 else f"{len(taking)} nodes"
        missing = f", {bytes_said(self.missing_bytes)} more than there is" if self.missing_bytes else ""
        lines = [
            f"{self.model} needs {bytes_said(self.needed_bytes)} on {where}"
            f" with {self.context_tokens} tokens of context{missing}"
        ]
        lines += [_line(each) for each in self.memory[:_LINES_MAX]]
        if len(self.memory) > _LINES_MAX:
            lines.append(f"and {len(self.memory) - _LINES_MAX} more nodes")
        return [*lines, self.nearest.what] if self.nearest else lines


def _line(node: NodeFit) -> str:
    """`laptop: needs 5.1 GiB, usable 4.2 GiB (5.0 GiB free, 0.3 GiB kept back, 0.5 GiB promised)`."""
    needs = "" if node.needed_bytes is None else f"needs {bytes_said(node.needed_bytes)}, "
    parts = {"free": node.free_bytes, "kept back": node.margin_bytes, "promised": node.reserved_bytes}
    said = ", ".join(f"{bytes_said(size)} {what}" for what, size in parts.items() if size or what == "free")
    # A name is whatever a machine calls itself: it gets one line, like everybody.
    return f"{' '.join(node.name.split())[:40] or node.node_id}: {needs}usable {bytes_said(node.usable_bytes)} ({said})"


def fit_of(plan: Plan, nearest: Nearest | None = None) -> Fit:
    """The figures of a plan."""
    offer = plan.offer
    parts = {part.node_id: (part.layers, part.memory_bytes) for part in plan.parts}
    about = {"model": offer.card.model_id, "strategy": offer.strategy, "context_tokens": plan.context_tokens}
    memory = _memory(offer.state, offer.memory, parts, offer.node_ids)
    return _fit(about, memory, plan.missing_bytes, nearest)


def fit_of_placed(state: State, instance: Instance) -> Fit:
    """The figures of what is there already; what it has is counted as promised."""
    parts = {shard.node_id: (shard.layers, shard_bytes(instance, shard)) for shard in instance.shards}
    about = {
        "model": instance.model_card.model_id,
        "strategy": instance.strategy,
        "context_tokens": instance.context_tokens,
    }
    return _fit(about, _memory(state, node_memory(state, instance.engine), parts, ()), 0, None)


def _fit(about: dict[str, object], memory: tuple[NodeFit, ...], missing_bytes: int, nearest: Nearest | None) -> Fit:
    return Fit.model_validate(
        {
            **about,
            "needed_bytes": sum(each.needed_bytes or 0 for each in memory),
            "usable_bytes": {each.node_id: each.usable_bytes for each in memory},
            "missing_bytes": missing_bytes,
            "memory": memory,
            "nearest": nearest,
        }
    )


def _memory(
    state: State, memory: dict[str, NodeMemory], parts: dict[str, tuple[range, int]], others: Iterable[str]
) -> tuple[NodeFit, ...]:
    return tuple(
        NodeFit(
            node_id=node_id,
            name=state.nodes[node_id].facts.name,
            layers=(parts[node_id][0].start, parts[node_id][0].stop) if node_id in parts else None,
            needed_bytes=parts[node_id][1] if node_id in parts else None,
            usable_bytes=memory[node_id].usable_bytes,
            free_bytes=memory[node_id].free_bytes,
            margin_bytes=memory[node_id].margin_bytes,
            reserved_bytes=memory[node_id].reserved_bytes,
        )
        for node_id in dict.fromkeys([*parts, *others])
        if node_id in state.nodes
    )


def displaced(state: State, instance: Instance) -> Refused | None:
    """Why an instance that had failed for good cannot be tried again: others were given its memory meanwhile."""
    if not has_given_up(state, instance):
        return None
    memory = node_memory(state, instance.engine)
    for shard in instance.shards:
        needed, node = shard_bytes(instance, shard), memory.get(shard.node_id)
        # What was forced onto a node never fitted, and may come back all the same.
        if node is not None and node.usable_bytes < needed <= node.usable_bytes + node.reserved_bytes:
            reason = (
                f"{instance.instance_id} needs {bytes_said(needed)} on node {shard.node_id}, where others have its"
                f" memory by now: usable {bytes_said(node.usable_bytes)}"
            )
            hint = f"exo delete {instance.instance_id}"
            missing = needed - node.usable_bytes
            details: dict[str, object] = {"needed_bytes": needed, "missing_bytes": missing}
            details["usable_bytes"] = {shard.node_id: node.usable_bytes}
            return Refused("infeasible", reason, hint, ExitCode.INFEASIBLE, details)
    return None


class KindOfPlan(Value):
    """One kind: the best plan of it, or `why_not`. `n_nodes` null: whatever their number."""

    strategy: str
    n_nodes: int | None
    nodes: tuple[str, ...] = ()
    layers: tuple[tuple[int, int], ...] = ()
    context_tokens: int | None = None
    needed_bytes: int | None = None
    missing_bytes: int | None = None
    why_not: str | None = None


def kinds(state: State, wish: PlaceInstance) -> Iterator[KindOfPlan]:
    """All kinds for a model, on the nodes and with the context that the wish names."""
    for strategy in STRATEGIES:
        least = next((size for size in range(1, len(state.nodes) + 1) if not fault_of(wish, strategy, size)), 1)
        asked = wish.model_copy(update={"strategy": strategy, "min_nodes": least, "layers": None})
        offer = offered(state, asked)
        if isinstance(offer, Refused):
            yield KindOfPlan(strategy=strategy, n_nodes=None, why_not=offer.reason)
            continue
        for size in range(1, len(offer.node_ids) + 1):
            fault = fault_of(wish, strategy, size)
            plan = refused(fault, "") if fault else best(replace(offer, sizes=(size,)))
            yield _kind(strategy, size, plan)
        left, most = cordoned(state, wish.nodes), len(offer.node_ids)
        for size in range(most + 1, most + len(left) + 1):
            why = fault_of(wish, strategy, size) or f"{size} nodes are needed, and {said(left)}"
            yield KindOfPlan(strategy=strategy, n_nodes=size, why_not=why)


def _kind(strategy: str, n_nodes: int, plan: Plan | Refused) -> KindOfPlan:
    if isinstance(plan, Refused):
        return KindOfPlan(strategy=strategy, n_nodes=n_nodes, why_not=plan.reason)
    fit = fit_of(plan)
    return KindOfPlan(
        strategy=strategy,
        n_nodes=n_nodes,
        nodes=tuple(part.node_id for part in plan.parts),
        layers=tuple((part.layers.start, part.layers.stop) for part in plan.parts),
        context_tokens=fit.context_tokens,
        needed_bytes=fit.needed_bytes,
        missing_bytes=fit.missing_bytes,
        why_not=f"{bytes_said(fit.missing_bytes)} more than there is" if fit.missing_bytes else None,
    )


_INSTANCES_TRIED, _NODES_TOLD = 16, 8


def nearest(state: State, wish: PlaceInstance) -> Nearest | None:
    """The first change with which the model fits, or None."""
    for what, changed in _changed(wish):
        if plan := _fitting(state, changed):
            names = [part.node_id for part in plan.parts]
            nodes = ", ".join(names) if len(names) <= _NODES_TOLD else f"{len(names)} nodes"
            said = what.format(context=plan.context_tokens, nodes=nodes)
            told = changed if wish.context_tokens is None else _with(changed, context_tokens=plan.context_tokens)
            return Nearest(what=f"it fits {said}", command=command_of(told))
    others = sorted(state.instances.values(), key=_size)
    for instance in others[:_INSTANCES_TRIED]:
        left = {name: each for name, each in state.instances.items() if each is not instance}
        if _fitting(replace(state, instances=left), wish):
            what = f"it fits once {instance.instance_id} ({instance.model_card.model_id}) is deleted"
            return Nearest(what=what, command=f"exo delete {instance.instance_id}")
    return None


def command_of(wish: PlaceInstance) -> str:
    """The command line of a wish."""
    card = wish.model_card
    # A model that somebody named by its path is called after the end of it, one that a package carries is not.
    end = (card.path or "").rpartition("/")[2].removesuffix(".gguf")
    words = ["exo", "place", card.path if card.path and end == card.model_id else card.model_id]
    if wish.layers is not None:
        shares = [f"{name}={count}" for name, count in zip(wish.nodes, wish.layers, strict=True)]
        words += ["--layers", ",".join(shares)]
    elif wish.nodes:
        words += ["--nodes", ",".join(wish.nodes)]
    words += ["--min-nodes", str(wish.min_nodes)] if wish.min_nodes > 1 else []
    words += ["--strategy", wish.strategy] if wish.strategy else []
    words += ["--engine", wish.engine] if engine_facts(wish.engine).is_extra else []
    words += ["--context", str(wish.context_tokens)] if wish.context_tokens else []
    words += ["--keep-alive", duration_said(wish.keep_alive_seconds)] if wish.keep_alive_seconds else []
    return shlex.join([*words, *(["--new"] if wish.new else []), *(["--evict"] if wish.evict else [])])


def _changed(wish: PlaceInstance) -> Iterator[tuple[str, PlaceInstance]]:
    """Wishes that ask for less, each with what is other about it."""
    if wish.context_tokens is not None:
        yield "with {context} tokens of context", _with(wish, context_tokens=None)
    if wish.layers is not None:
        yield "with the layers shared out by memory", _with(wish, layers=None, min_nodes=len(wish.nodes))
    if wish.min_nodes > 1:
        yield "on {nodes}", _with(wish, min_nodes=1)
    if wish.nodes:
        yield "on {nodes}", _with(wish, nodes=(), layers=None)
    if wish.strategy not in (None, "pipeline"):
        yield "with the strategy pipeline", _with(wish, strategy="pipeline", min_nodes=1)


def _with(wish: PlaceInstance, **changes: object) -> PlaceInstance:
    return wish.model_copy(update={"force": False, "planned_at": None, **changes})


def _fitting(state: State, wish: PlaceInstance) -> Plan | None:
    plan = choose(state, wish)
    return plan if isinstance(plan, Plan) and plan.missing_bytes == 0 else None


def _size(instance: Instance) -> int:
    return sum(shard_bytes(instance, shard) for shard in instance.shards)
