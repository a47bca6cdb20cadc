"""Fit: how a plan stands to the memory that there is, in figures. A refusal and a dry run say the same of it."""

from collections.abc import Iterable

from pydantic import Field

from exo_cli.engine.core.errors import ExitCode, Refused
from exo_cli.engine.core.ids import AnId
from exo_cli.engine.core.placement.memory import NodeMemory, has_given_up, node_memory, shard_bytes
from exo_cli.engine.core.placement.plan import Plan
from exo_cli.engine.core.quantities import bytes_said
from exo_cli.engine.core.runners import Value
from exo_cli.engine.core.shards import Instance
from exo_cli.engine.core.state import State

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
