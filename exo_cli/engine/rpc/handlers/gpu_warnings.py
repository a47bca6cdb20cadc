"""Warnings that a placement leaves a GPU idle."""

from collections.abc import Iterator

from exo_cli.engine.core.engines import engine_profile
from exo_cli.engine.core.hints import Hint, quote
from exo_cli.engine.core.instance import Instance, Shard
from exo_cli.engine.core.placement.instance_speed import create_speed_model
from exo_cli.engine.core.placement.proposers.rpc_builds import reject_rpc_nodes
from exo_cli.engine.core.protocol import rpc
from exo_cli.engine.core.state import State
from exo_cli.engine.system.gpu.idle_gpus import advise
from exo_cli.engine.system.machine.host import read_host_id


def list_gpu_warnings(state: State, instance: Instance) -> Iterator[rpc.GpuWarning]:
    """Yield warnings about GPUs that an instance leaves unused, and about an `--expert-cache` without effect."""
    uses_mlx = bool(engine_profile(instance.engine).backends)  # Only the engines built on MLX require a backend.
    engine = "mlx" if uses_mlx else instance.engine  # For example, `mlx-embedding` counts as `mlx`.
    if engine not in ("mlx", "llamacpp"):
        return
    for shard in instance.shards:
        yield from _list_shard_warnings(state, instance, shard, engine)
    offload_plan = instance.shards[0].offload
    is_expert_cache_planned = offload_plan and offload_plan.expert_cache_bytes
    if instance.wants_expert_cache and not is_expert_cache_planned:
        message = "--expert-cache has no effect: it needs one node whose only card holds some experts, but not all"
        yield {"message": message, "hints": [Hint("exo runners -o wide", "shows where the experts are")]}


def _list_shard_warnings(state: State, instance: Instance, shard: Shard, engine: str) -> Iterator[rpc.GpuWarning]:
    """Yield warnings about the GPUs that a shard leaves unused on its node. `engine` is "mlx" or "llamacpp"."""
    node = state.nodes.get(shard.node_id)
    if node is None or not node.facts.devices:
        return
    facts = node.facts
    is_local = facts.host is not None and facts.host.host_id == read_host_id()
    prefix = f"on {facts.name}, " if len(state.nodes) > 1 else ""
    advice_by_idle_gpu = advise(facts.devices, engine)
    obstacle = reject_rpc_nodes(state, instance.node_ids) if len(instance.shards) > 1 else None
    for gpu in facts.devices:
        if gpu.device_id not in advice_by_idle_gpu:
            continue
        if obstacle and gpu.llamacpp_name:
            message = f"{gpu.device_id} ({gpu.name}) is idle, because {obstacle.reason}"
            yield {"message": prefix + message, "hints": [obstacle.hint or "exo doctor"]}
            continue
        message, install_commands = advice_by_idle_gpu[gpu.device_id]
        # The install commands are valid only for this machine.
        hints: list[str] = [*install_commands] if is_local else [Hint("exo doctor", f"on {facts.name}")]
        yield {"message": prefix + message, "hints": hints}
    # Only a llama.cpp shard has an `offload` plan. A shard's `devices` are the GPUs that it uses.
    is_llamacpp_on_cpu = shard.offload and not shard.devices
    if is_llamacpp_on_cpu and instance.processor != "cpu":  # The user did not ask for the CPU.
        for message, hint in _explain_cpu_shard(state, instance, shard.node_id):
            yield {"message": prefix + message, "hints": [hint]}


def _explain_cpu_shard(state: State, instance: Instance, node_id: str) -> Iterator[tuple[str, Hint]]:
    """Yield (message, hint) for why llama.cpp uses none of a node's GPUs: each is slower than the CPU, or full."""
    model_id = instance.served_card.model_id
    speed = create_speed_model(state, instance)
    slower_gpus = speed.list_unwanted_gpus(node_id)
    for device in slower_gpus:
        message = f"{model_id} runs on the CPU: {device.device_id} is slower ({speed.find_gpu_source(node_id, device)})"
        yield message, Hint(f"exo bench --tune {quote(model_id)}", "compares them")
    devices = state.nodes[node_id].facts.devices
    full_gpu_ids = [device.device_id for device in devices if device.llamacpp_name and device not in slower_gpus]
    if full_gpu_ids:
        message = f"{model_id} runs on the CPU: there is no room on {', '.join(full_gpu_ids)}"
        yield message, Hint("exo top", "shows what is reserved there")
