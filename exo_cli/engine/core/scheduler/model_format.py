"""Choose between the two formats of a catalog model: its MLX conversion and its GGUF file.

The choice depends on the hardware and not on what runs at the moment, so that a name means the same to every command.
"""

from collections.abc import Collection
from typing import NamedTuple

from exo_cli.engine.core.cards import ModelCard
from exo_cli.engine.core.desired_state import desired_instances
from exo_cli.engine.core.lib.frozen import copy_with
from exo_cli.engine.core.placement import Plan, choose_plan, without_instances
from exo_cli.engine.core.placement.engines import AUTO, has_gpu, runs_on
from exo_cli.engine.core.placement.feasibility import CONTEXT_DEFAULT
from exo_cli.engine.core.protocol.commands import PlaceInstance
from exo_cli.engine.core.state import State
from exo_cli.engine.core.strategies import AUTO_STRATEGY


class FormatChoice(NamedTuple):
    """The model to use, why if that is the GGUF file, and the model to use instead if it cannot be obtained."""

    model_id: str
    reason: str | None = None
    fallback_id: str | None = None


def choose_format(
    state: State, command: PlaceInstance, gguf_card: ModelCard, stored_ids: Collection[str] = ()
) -> FormatChoice:
    """Prefer the format that the options need, then one that is placed, fits with a GPU, or is downloaded, then MLX.

    Args:
        command: The request, with the card of the MLX conversion.
        gguf_card: The card of the GGUF file, with its `gguf_layout`.
        stored_ids: The models that are already downloaded.
    """
    mlx_id, gguf_id = command.model_card.model_id, gguf_card.model_id
    if command.engine == "llamacpp" or (command.engine == AUTO and command.mmap_experts):
        return FormatChoice(gguf_id, "llama.cpp runs only GGUF files")
    if command.engine != AUTO or _needs_mlx(command):
        return FormatChoice(mlx_id)
    node_ids = command.nodes or tuple(state.nodes)
    placed = {
        instance.served_card.model_id
        for instance in desired_instances(state)
        if not command.nodes or set(instance.node_ids) <= set(command.nodes)
    }
    if placed & {mlx_id, gguf_id}:
        return FormatChoice(mlx_id) if mlx_id in placed else FormatChoice(gguf_id, "it is already placed")
    idle_state = without_instances(state, list(state.instances.values()))
    on_mlx = copy_with(command, {"engine": "mlx"})
    on_llamacpp = copy_with(command, {"engine": "llamacpp", "model_card": gguf_card})
    stored_gguf_id = gguf_id if gguf_id in stored_ids else None
    if (gguf_plan := _plan(idle_state, on_llamacpp)) is None:
        return FormatChoice(mlx_id, fallback_id=stored_gguf_id)
    gpu_ids = tuple(key for key in node_ids if key in state.nodes and _has_mlx_gpu(state, key))
    mlx_fits_gpus = bool(gpu_ids) and _fits(_plan(idle_state, copy_with(on_mlx, {"nodes": gpu_ids})))
    mlx_plan = _plan(idle_state, on_mlx)
    if _fits(gguf_plan) and gguf_plan.uses_gpu and not mlx_fits_gpus:
        reason = "the MLX conversion does not fit the GPUs" if gpu_ids else "only llama.cpp can use the GPU"
    elif _fits(gguf_plan) and stored_gguf_id and mlx_id not in stored_ids and (gguf_plan.uses_gpu or not mlx_fits_gpus):
        reason = "it is already downloaded"
    elif mlx_plan is None:
        reason = "no node can run the MLX conversion"
    elif not gpu_ids and gguf_plan.uses_gpu and not _fits(mlx_plan):
        reason = "only llama.cpp can use the GPU"
    else:
        return FormatChoice(mlx_id, fallback_id=stored_gguf_id)
    return FormatChoice(gguf_id, reason, mlx_id if _fits(mlx_plan) else None)


def _needs_mlx(command: PlaceInstance) -> bool:
    """Return whether the options split the model, or add something that only the mlx engine loads."""
    draft = command.draft
    return (
        command.min_nodes > 1
        or bool(command.layers)
        or command.strategy not in (None, AUTO_STRATEGY)
        or command.transport in {"tls", "rdma"}
        or command.adapter is not None
        or draft == "mtp"
        or (isinstance(draft, ModelCard) and draft.source != "gguf")
    )


def _has_mlx_gpu(state: State, node_id: str) -> bool:
    return has_gpu(state.nodes[node_id].facts) and node_id not in state.cordons


def _plan(state: State, command: PlaceInstance) -> Plan | None:
    """Plan for a useful context: a format that leaves room for only a few tokens does not count as fitting."""
    if not any(runs_on(command.engine, node.facts) for node in state.nodes.values()):
        return None
    context_tokens = min(command.context_tokens or CONTEXT_DEFAULT, command.model_card.context_length)
    plan = choose_plan(state, copy_with(command, {"context_tokens": context_tokens}))
    return plan if isinstance(plan, Plan) else None


def _fits(plan: Plan | None) -> bool:
    return plan is not None and not plan.missing_bytes
