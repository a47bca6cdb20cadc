"""Placement explanations: memory reports, the options per strategy and node count, and suggested alternatives."""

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
    """A node's memory and its shard of a plan. `usable_bytes` is free memory minus headroom and reservations.

    `layers` [start, end) and `needed_bytes` are null for a node without a shard.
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
    """The smallest change that makes a model fit: its description (`what`) and the command that applies it."""

    what: str
    command: str


class Fit(Value):
    """The memory a plan needs and the memory available, as reported by dry runs and rejections.

    `memory` lists the plan's nodes in rank order, then the other candidates.
    """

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
        """The report as JSON values, for `-o json`."""
        return self.model_dump(mode="json")

    @property
    def lines(self) -> list[str]:
        """The report as human-readable lines."""
        assigned = [node for node in self.memory if node.needed_bytes is not None]
        node_count = "one node" if len(assigned) == 1 else f"{len(assigned)} nodes"
        missing = f", {bytes_said(self.missing_bytes)} more than available" if self.missing_bytes else ""
        lines = [
            f"{self.model} needs {bytes_said(self.needed_bytes)} on {node_count}"
            f" with {self.context_tokens} tokens of context{missing}"
        ]
        lines += [_line(node) for node in self.memory[:_LINES_MAX]]
        if len(self.memory) > _LINES_MAX:
            lines.append(f"and {len(self.memory) - _LINES_MAX} more nodes")
        return [*lines, self.nearest.what] if self.nearest else lines


def _line(node: NodeFit) -> str:
    """Format a line such as `laptop: needs 5.1 GiB, usable 4.2 GiB (4.5 GiB free, 0.3 GiB headroom)`."""
    needs = "" if node.needed_bytes is None else f"needs {bytes_said(node.needed_bytes)}, "
    sizes = {"free": node.free_bytes, "headroom": node.margin_bytes, "reserved": node.reserved_bytes}
    breakdown = ", ".join(f"{bytes_said(size)} {label}" for label, size in sizes.items() if size or label == "free")
    # Node names are untrusted: keep each on one short line.
    name = " ".join(node.name.split())[:40] or node.node_id
    return f"{name}: {needs}usable {bytes_said(node.usable_bytes)} ({breakdown})"


def fit_of(plan: Plan, nearest: Nearest | None = None) -> Fit:
    """Build the memory report of a plan."""
    problem = plan.offer
    shards = {shard.node_id: (shard.layers, shard.memory_bytes) for shard in plan.parts}
    summary = {"model": problem.card.model_id, "strategy": problem.strategy, "context_tokens": plan.context_tokens}
    memory = _memory(problem.state, problem.memory, shards, problem.node_ids)
    return _fit(summary, memory, plan.missing_bytes, nearest)


def fit_of_placed(state: State, instance: Instance) -> Fit:
    """Build the memory report of a placed instance, counting its own memory as reserved."""
    shards = {shard.node_id: (shard.layers, shard_bytes(instance, shard)) for shard in instance.shards}
    summary = {
        "model": instance.model_card.model_id,
        "strategy": instance.strategy,
        "context_tokens": instance.context_tokens,
    }
    return _fit(summary, _memory(state, node_memory(state, instance.engine), shards, ()), 0, None)


def _fit(about: dict[str, object], memory: tuple[NodeFit, ...], missing_bytes: int, nearest: Nearest | None) -> Fit:
    return Fit.model_validate(
        {
            **about,
            "needed_bytes": sum(node.needed_bytes or 0 for node in memory),
            "usable_bytes": {node.node_id: node.usable_bytes for node in memory},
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
    """Return a rejection if a permanently failed instance's memory has since been reserved by others, else None."""
    if not has_given_up(state, instance):
        return None
    memory = node_memory(state, instance.engine)
    for shard in instance.shards:
        needed, node = shard_bytes(instance, shard), memory.get(shard.node_id)
        # An instance placed with --force never fit, and may still restart.
        if node is not None and node.usable_bytes < needed <= node.usable_bytes + node.reserved_bytes:
            reason = (
                f"{instance.instance_id} needs {bytes_said(needed)} on node {shard.node_id}, but its memory is now"
                f" reserved by other instances: usable {bytes_said(node.usable_bytes)}"
            )
            hint = f"exo delete {instance.instance_id}"
            missing = needed - node.usable_bytes
            details: dict[str, object] = {"needed_bytes": needed, "missing_bytes": missing}
            details["usable_bytes"] = {shard.node_id: node.usable_bytes}
            return Refused("infeasible", reason, hint, ExitCode.INFEASIBLE, details)
    return None


class KindOfPlan(Value):
    """The best plan for one strategy and node count, or the reason (`why_not`) that none is feasible.

    `n_nodes` is null if the reason applies to every node count.
    """

    strategy: str
    n_nodes: int | None
    nodes: tuple[str, ...] = ()
    layers: tuple[tuple[int, int], ...] = ()
    context_tokens: int | None = None
    needed_bytes: int | None = None
    missing_bytes: int | None = None
    why_not: str | None = None


def kinds(state: State, wish: PlaceInstance) -> Iterator[KindOfPlan]:
    """Yield the best plan for each strategy and node count, within the command's nodes and context length."""
    for strategy in STRATEGIES:
        min_nodes = next((size for size in range(1, len(state.nodes) + 1) if not fault_of(wish, strategy, size)), 1)
        variant = wish.model_copy(update={"strategy": strategy, "min_nodes": min_nodes, "layers": None})
        problem = offered(state, variant)
        if isinstance(problem, Refused):
            yield KindOfPlan(strategy=strategy, n_nodes=None, why_not=problem.reason)
            continue
        for size in range(1, len(problem.node_ids) + 1):
            error = fault_of(wish, strategy, size)
            plan = refused(error, "") if error else best(replace(problem, sizes=(size,)))
            yield _kind(strategy, size, plan)
        cordoned_ids, max_nodes = cordoned(state, wish.nodes), len(problem.node_ids)
        for size in range(max_nodes + 1, max_nodes + len(cordoned_ids) + 1):
            reason = fault_of(wish, strategy, size) or f"{size} nodes required, but {said(cordoned_ids)}"
            yield KindOfPlan(strategy=strategy, n_nodes=size, why_not=reason)


def _kind(strategy: str, n_nodes: int, plan: Plan | Refused) -> KindOfPlan:
    if isinstance(plan, Refused):
        return KindOfPlan(strategy=strategy, n_nodes=n_nodes, why_not=plan.reason)
    fit = fit_of(plan)
    return KindOfPlan(
        strategy=strategy,
        n_nodes=n_nodes,
        nodes=tuple(shard.node_id for shard in plan.parts),
        layers=tuple((shard.layers.start, shard.layers.stop) for shard in plan.parts),
        context_tokens=fit.context_tokens,
        needed_bytes=fit.needed_bytes,
        missing_bytes=fit.missing_bytes,
        why_not=f"{bytes_said(fit.missing_bytes)} more than available" if fit.missing_bytes else None,
    )


_INSTANCES_TRIED, _NODES_TOLD = 16, 8


def nearest(state: State, wish: PlaceInstance) -> Nearest | None:
    """Find the smallest change that makes the model fit: relax one constraint, else delete one instance."""
    for description, relaxed in _changed(wish):
        if plan := _fitting(state, relaxed):
            names = [shard.node_id for shard in plan.parts]
            nodes = ", ".join(names) if len(names) <= _NODES_TOLD else f"{len(names)} nodes"
            change = description.format(context=plan.context_tokens, nodes=nodes)
            suggested = relaxed if wish.context_tokens is None else _with(relaxed, context_tokens=plan.context_tokens)
            return Nearest(what=f"it fits {change}", command=command_of(suggested))
    others = sorted(state.instances.values(), key=_size)
    for instance in others[:_INSTANCES_TRIED]:
        remaining = {name: other for name, other in state.instances.items() if other is not instance}
        if _fitting(replace(state, instances=remaining), wish):
            description = f"it fits once {instance.instance_id} ({instance.model_card.model_id}) is deleted"
            return Nearest(what=description, command=f"exo delete {instance.instance_id}")
    return None


def command_of(wish: PlaceInstance) -> str:
    """Format a placement command as an `exo place` command line."""
    card = wish.model_card
    # A model given by path is named after its last component; a model bundled in a package is not.
    basename = (card.path or "").rpartition("/")[2].removesuffix(".gguf")
    argv = ["exo", "place", card.path if card.path and basename == card.model_id else card.model_id]
    if wish.layers is not None:
        shares = [f"{name}={count}" for name, count in zip(wish.nodes, wish.layers, strict=True)]
        argv += ["--layers", ",".join(shares)]
    elif wish.nodes:
        argv += ["--nodes", ",".join(wish.nodes)]
    argv += ["--min-nodes", str(wish.min_nodes)] if wish.min_nodes > 1 else []
    argv += ["--strategy", wish.strategy] if wish.strategy else []
    argv += ["--engine", wish.engine] if engine_facts(wish.engine).is_extra else []
    argv += ["--context", str(wish.context_tokens)] if wish.context_tokens else []
    argv += ["--keep-alive", duration_said(wish.keep_alive_seconds)] if wish.keep_alive_seconds else []
    return shlex.join([*argv, *(["--new"] if wish.new else []), *(["--evict"] if wish.evict else [])])


def _changed(wish: PlaceInstance) -> Iterator[tuple[str, PlaceInstance]]:
    """Yield a description template and a copy of the command for each constraint that can be dropped."""
    if wish.context_tokens is not None:
        yield "with {context} tokens of context", _with(wish, context_tokens=None)
    if wish.layers is not None:
        yield "with layers split by available memory", _with(wish, layers=None, min_nodes=len(wish.nodes))
    if wish.min_nodes > 1:
        yield "on {nodes}", _with(wish, min_nodes=1)
    if wish.nodes:
        yield "on {nodes}", _with(wish, nodes=(), layers=None)
    if wish.strategy not in (None, "pipeline"):
        yield "with the pipeline strategy", _with(wish, strategy="pipeline", min_nodes=1)


def _with(wish: PlaceInstance, **changes: object) -> PlaceInstance:
    return wish.model_copy(update={"force": False, "planned_at": None, **changes})


def _fitting(state: State, wish: PlaceInstance) -> Plan | None:
    plan = choose(state, wish)
    return plan if isinstance(plan, Plan) and plan.missing_bytes == 0 else None


def _size(instance: Instance) -> int:
    return sum(shard_bytes(instance, shard) for shard in instance.shards)
