"""Stable JSON views of a node's GPUs and of the reservations on them."""

from exo_cli.engine.core.devices import Device
from exo_cli.engine.core.engines import LLAMACPP, MLX
from exo_cli.engine.core.instance import Shard
from exo_cli.engine.core.protocol import rpc


def device_item(device: Device) -> rpc.Device:
    """Return the JSON view of a GPU. `placement.device_budgets` adds its reserved and usable bytes later."""
    engines = list[str]()
    if device.runs_mlx:
        engines.append(MLX)
    if device.llamacpp_name:
        engines.append(LLAMACPP)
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
    """Return the memory and layers that a shard has on each device, the CPU first, or [] if it uses no GPU."""
    if not shard.devices:
        return []
    gpu_bytes = sum(part.memory_bytes for part in shard.devices)
    ram_bytes = max(0, (shard.memory_bytes or 0) - gpu_bytes)
    cpu_expert_layers = shard.offload.cpu_expert_layers if shard.offload else ()
    device_ids = ["cpu", *(part.device_id for part in shard.devices)]
    sizes = [ram_bytes, *(part.memory_bytes for part in shard.devices)]
    return [
        {
            "node_id": shard.node_id,
            "device_id": device_id,
            "memory_bytes": memory_bytes,
            "layers": [layers.start, layers.stop],
            "cpu_expert_layers": [layer for layer in cpu_expert_layers if layer in layers],
            "mapped_bytes": shard.offload.mapped_bytes if shard.offload and device_id == "cpu" else 0,
        }
        for device_id, memory_bytes, layers in zip(device_ids, sizes, shard.split_layers_by_device(), strict=True)
    ]
