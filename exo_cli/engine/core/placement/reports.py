"""The memory and speed figures of a plan or an instance, as dry runs and refusals report them."""

from collections.abc import Iterable, Iterator, Sequence

from exo_cli.engine.core.ids import Identifier
from exo_cli.engine.core.instance import Instance, Shard
from exo_cli.engine.core.lib.frozen import FrozenModel
from exo_cli.engine.core.lib.units import format_bytes
from exo_cli.engine.core.placement.instance_speed import create_speed_model
from exo_cli.engine.core.placement.ledger import RAM, Ledger
from exo_cli.engine.core.placement.memory import shard_bytes
from exo_cli.engine.core.placement.plan import Plan
from exo_cli.engine.core.placement.speed import Rank, SpeedModel
from exo_cli.engine.core.state import State
from exo_cli.engine.core.topology import shorten_node_name

_MAX_NODE_LINES = 8


class PoolFit(FrozenModel):
    """A shard's part on one GPU, or with a null `device_id` in RAM. The latter includes GPUs that share the RAM.

    `n_layers` excludes the output head. `n_expert_layers` counts the layers whose experts are here.
    """

    device_id: str | None
    name: str
    needed_bytes: int
    usable_bytes: int
    n_layers: int
    n_expert_layers: int
    expert_cache_bytes: int = 0


class NodeFit(FrozenModel):
    """A node's memory and its shard of a plan. `usable_bytes` is free memory minus headroom and reservations.

    `layers` [start, end) and `needed_bytes` are null for a node without a shard. `pools` divides a shard that uses a
    GPU.
    """

    node_id: Identifier
    name: str
    layers: tuple[int, int] | None = None
    needed_bytes: int | None = None
    usable_bytes: int
    free_bytes: int
    margin_bytes: int
    reserved_bytes: int
    pools: tuple[PoolFit, ...] = ()


class ContextLimit(FrozenModel):
    """The longest context that fits with `kv_bits`, which is null for an unquantized cache."""

    context_tokens: int
    kv_bits: int | None


class Nearest(FrozenModel):
    """The smallest change that makes a model fit: its description (`what`) and the command that applies it.

    If the change is a shorter context, `contexts` lists the longest that fit now, most precise cache first.
    """

    what: str
    command: str
    contexts: tuple[ContextLimit, ...] = ()


class Fit(FrozenModel):
    """The memory a plan needs and the memory available, as reported by dry runs and rejections.

    `memory` lists the plan's nodes in rank order, then the other candidates. The node that took the request adds
    `nearest` to a rejection.
    """

    model: str
    strategy: str
    context_tokens: int
    needed_bytes: int
    usable_bytes: dict[str, int]
    missing_bytes: int
    memory: tuple[NodeFit, ...]
    nearest: Nearest | None = None

    @property
    def json_fields(self) -> dict[str, object]:
        return self.model_dump(mode="json")

    @property
    def lines(self) -> list[str]:
        """The report as text: a summary, then a line for each node, and for each memory pool if it uses several."""
        assigned = [node for node in self.memory if node.needed_bytes is not None]
        node_count = "one node" if len(assigned) == 1 else f"{len(assigned)} nodes"
        missing = f", {format_bytes(self.missing_bytes)} more than available" if self.missing_bytes else ""
        lines = [
            f"{self.model} needs {format_bytes(self.needed_bytes)} on {node_count}"
            f" with {self.context_tokens} tokens of context{missing}"
        ]
        for node in self.memory[:_MAX_NODE_LINES]:
            lines.append(_format_node_fit(node))
            if len(node.pools) > 1:
                lines += map(_format_pool_fit, node.pools)
        if len(self.memory) > _MAX_NODE_LINES:
            lines.append(f"and {len(self.memory) - _MAX_NODE_LINES} more nodes")
        return lines


def _format_node_fit(node: NodeFit) -> str:
    """Format a line such as `laptop: needs 5.1 GiB, usable 4.2 GiB (4.5 GiB free, 0.3 GiB headroom)`."""
    needs = "" if node.needed_bytes is None else f"needs {format_bytes(node.needed_bytes)}, "
    sizes = {"free": node.free_bytes, "headroom": node.margin_bytes, "reserved": node.reserved_bytes}
    breakdown = ", ".join(f"{format_bytes(size)} {label}" for label, size in sizes.items() if size or label == "free")
    return f"{_format_node_name(node)}: {needs}usable {format_bytes(node.usable_bytes)} ({breakdown})"


def _format_pool_fit(pool: PoolFit) -> str:
    sizes = f"needs {format_bytes(pool.needed_bytes)}, usable {format_bytes(pool.usable_bytes)}"
    return f"  {pool.device_id or pool.name}: {sizes}"


def _format_node_name(node: NodeFit) -> str:
    return shorten_node_name(node.name) or node.node_id


def explain_gpu_limits(state: State, fit: Fit) -> Iterator[str]:
    """Yield a line for each node whose shard does not fit and whose memory is limited by `--max-memory` or macOS."""
    for node in fit.memory[:_MAX_NODE_LINES]:
        facts = state.nodes[node.node_id].facts
        gpu_limit = facts.gpu_limit_bytes
        needed_bytes = node.needed_bytes or 0  # None for a node without a shard.
        if needed_bytes <= node.usable_bytes:
            continue
        # Placement caps a node's `free_bytes` at `--max-memory`, so the two are equal if that cap applies.
        if node.free_bytes == facts.max_memory_bytes:
            yield f"{_format_node_name(node)}: started with --max-memory, which allows {format_bytes(node.free_bytes)}"
        # Likewise, a Mac caps the memory that it reports for models at the GPU limit of macOS.
        elif gpu_limit and facts.model_memory_bytes == gpu_limit:
            yield (
                f"{_format_node_name(node)}: macOS limits the GPU to {format_bytes(gpu_limit)} of"
                f" {format_bytes(facts.memory_bytes)}; raise it with: sudo sysctl iogpu.wired_limit_mb=N"
            )


def describe_memory_limits(state: State, model_id: str, node_ids: Iterable[str]) -> Iterator[str]:
    """Yield a line for each limit on these nodes that was learned from running out of memory and applies to a model."""
    ledger = Ledger(state, model_id)
    for node_id in node_ids:
        if node_id not in state.nodes:
            continue
        facts = state.nodes[node_id].facts
        device_ids = [device.device_id for device in facts.devices]
        for pool in (*device_ids, RAM):
            if limit := ledger.find_limit(node_id, pool):
                reset = f"exo node uncordon {node_id} --reset-limits"
                yield f"{limit.describe(shorten_node_name(facts.name))}, after running out of memory (undo: {reset})"


def explain_plan(plan: Plan) -> Fit:
    """Build the memory report of a plan."""
    problem = plan.problem
    name = (problem.command.adapter or problem.card).model_id
    memory = _build_node_fits(problem.state, problem.ledger, plan.to_instance("dry-run"), problem.node_ids)
    return _build_fit(name, problem.strategy, plan.context_tokens, memory, plan.missing_bytes)


def explain_instance(state: State, instance: Instance) -> Fit:
    """Build the memory report of a placed instance, counting its own memory as reserved."""
    memory = _build_node_fits(state, Ledger(state, instance.model_card.model_id), instance, ())
    return _build_fit(instance.served_card.model_id, instance.strategy, instance.context_tokens, memory, 0)


def _build_fit(model: str, strategy: str, context: int, memory: tuple[NodeFit, ...], missing_bytes: int) -> Fit:
    return Fit(
        model=model,
        strategy=strategy,
        context_tokens=context,
        needed_bytes=sum(node.needed_bytes or 0 for node in memory),
        usable_bytes={node.node_id: node.usable_bytes for node in memory},
        missing_bytes=missing_bytes,
        memory=memory,
    )


def _build_node_fits(state: State, ledger: Ledger, instance: Instance, others: Iterable[str]) -> tuple[NodeFit, ...]:
    """Report the memory of each of an instance's nodes, and then of the `others`. Lost nodes are left out."""
    fits = []
    for node_id in dict.fromkeys([*instance.node_ids, *others]):
        if node_id not in state.nodes:
            continue
        shard = instance.shard_on_node(node_id)
        memory = ledger.for_engine(node_id, instance.engine, instance.model_card)
        fit = NodeFit(
            node_id=node_id,
            name=state.nodes[node_id].facts.name,
            layers=(shard.start_layer, shard.end_layer) if shard else None,
            needed_bytes=shard_bytes(instance, shard) if shard else None,
            usable_bytes=memory.usable_bytes,
            free_bytes=memory.free_bytes,
            margin_bytes=memory.margin_bytes,
            reserved_bytes=memory.reserved_bytes,
            pools=tuple(_build_pool_fits(state, ledger, instance, shard)) if shard and shard.devices else (),
        )
        fits.append(fit)
    return tuple(fits)


def _build_pool_fits(state: State, ledger: Ledger, instance: Instance, shard: Shard) -> Iterator[PoolFit]:
    """Yield a shard's memory and layers on each of its GPUs, in layer order, and then in RAM if it may span both."""
    devices = state.nodes[shard.node_id].facts.devices
    cpu_layers, *layers_by_gpu = shard.split_layers_by_device()
    layout = instance.model_card.gguf_layout
    moe_layers = {index for index, layer in enumerate(layout.layers) if layer.expert_bytes} if layout else set[int]()
    # Experts are in RAM if their layer is, or if it runs on a GPU without them.
    gpu_layers_without_experts = shard.offload.cpu_expert_layers if shard.offload else ()
    experts_in_ram = moe_layers & {*cpu_layers, *gpu_layers_without_experts}
    experts_on_gpus = moe_layers - experts_in_ram
    for reservation, layers in zip(shard.devices, layers_by_gpu, strict=True):
        device = next((device for device in devices if device.device_id == reservation.device_id), None)
        yield PoolFit(
            device_id=reservation.device_id,
            name=device.name if device else "absent",
            needed_bytes=reservation.memory_bytes,
            usable_bytes=ledger.device(shard.node_id, device).usable_bytes if device else 0,
            n_layers=len(layers),
            n_expert_layers=len(experts_on_gpus.intersection(layers)),
            expert_cache_bytes=shard.offload.expert_cache_bytes if shard.offload else 0,
        )
    if shard.offload is not None or instance.is_foreign:
        bytes_by_pool = ledger.list_charges(ledger.read_claim(instance, shard))
        yield PoolFit(
            device_id=None,
            name="RAM",
            needed_bytes=bytes_by_pool[RAM],
            usable_bytes=ledger.ram(shard.node_id).usable_bytes,
            n_layers=len(cpu_layers),
            n_expert_layers=len(experts_in_ram),
        )


def explain_speed(state: State, instance: Instance) -> dict[str, object]:
    """Return the predicted decode rate and the links of a planned or placed instance, as JSON values."""
    return describe_speed(create_speed_model(state, instance), instance.shards)


def describe_speed(model: SpeedModel, ranks: Sequence[Rank]) -> dict[str, object]:
    """Return as JSON values the ranks' predicted decode rate, its kind of evidence, and their measured links."""
    rate = model.tokens_per_second(ranks)
    edges = model.list_edges([rank.node_id for rank in ranks])
    return {
        "tokens_per_second": rate,
        "speed_source": None if rate is None else model.find_source(ranks),
        "links": [edge.model_dump(mode="json") for edge in edges],
    }
