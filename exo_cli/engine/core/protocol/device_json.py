"""Stable JSON views of a node's GPUs and of the reservations on them."""

from exo_cli.engine.core.devices import Device
from exo_cli.engine.core.instance import Shard
from exo_cli.engine.core.protocol import rpc


def device_item(device: Device) -> rpc.Device:
    """Return the JSON view of a GPU, without the budget that `placement.device_budgets` adds."""
    engines = list[str]()
    if device.runs_mlx:
        engines.append("mlx")
    if device.llamacpp_name:
        engines.append("llamacpp")
    return {
        "device_id": device.device_id,
        "name": device.name,
        "backend": device.backend,
        "engines": engines,
        "llamacpp_name": device.llamacpp_name,
        "memory_bytes": device.memory_bytes,
        "free_bytes": device.free_bytes,
        "runner_bytes": device.runner_bytes,
        "max_memory_bytes": device.max_memory_bytes,
        "shares_ram": device.shares_ram,
    }


def reservation_items(shard: Shard) -> list[rpc.Reservation]:
    """Split a shard's reservation by device, the CPU first. A shard that uses no GPU has no items."""
    if not shard.devices:
        return []
    ram_bytes = max(0, (shard.memory_bytes or 0) - sum(part.memory_bytes for part in shard.devices))
    cpu_experts = shard.offload.cpu_expert_layers if shard.offload else ()
    sizes = [("cpu", ram_bytes), *((part.device_id, part.memory_bytes) for part in shard.devices)]
    return [
        {
            "node_id": shard.node_id,
            "device_id": device_id,
            "memory_bytes": memory_bytes,
            "layers": [layers.start, layers.stop],
            "cpu_expert_layers": [layer for layer in cpu_experts if layer in layers],
            "mapped_bytes": shard.offload.mapped_bytes if shard.offload and device_id == "cpu" else 0,
        }
        for (device_id, memory_bytes), layers in zip(sizes, shard.split_layers_by_device(), strict=True)
    ]
