"""The JSON view of a node's GPUs with their budgets."""

from exo_cli.engine.core.placement.ledger import Ledger
from exo_cli.engine.core.protocol import rpc
from exo_cli.engine.core.protocol.device_json import device_item
from exo_cli.engine.core.state import State


def device_items(state: State, node_id: str) -> list[rpc.Device]:
    """Return a node's GPUs as JSON, each with the bytes that the node has reserved and that a new placement may use."""
    if not (devices := state.nodes[node_id].facts.devices):
        return []
    ledger = Ledger(state)
    items = list[rpc.Device]()
    for device in devices:
        gpu_pool = ledger.device(node_id, device)
        item = device_item(device)
        pools = [gpu_pool, ledger.ram(node_id)] if device.shares_ram else [gpu_pool]
        item["reserved_bytes"] = gpu_pool.reserved_bytes
        is_unsupported = device.is_idle  # Despite its name, `is_idle` means that no installed engine supports the GPU.
        item["usable_bytes"] = 0 if is_unsupported else min(pool.usable_bytes for pool in pools)
        items.append(item)
    return items
