"""Keeps MLX's allocator on a GPU within the memory that placement reserved.

Left alone, MLX may fill 95% of a device, in two ways. It submits up to ten command buffers or CUDA graphs ahead, each
of which keeps all its temporary arrays until it ends. And it pools freed buffers, but reuses one only for an array of
almost the same size. Its memory limit bounds both: above it, MLX waits for the device and empties the pool. No
allocation fails because of the limit.
"""

import mlx.core as mx

from exo_cli.engine.inference.mlx import device


def limit_memory(workspace_bytes: int | None) -> None:
    """Let temporary arrays and the pool add `workspace_bytes` to the arrays that exist now. None changes nothing.

    An engine whose caches grow calls this before each forward pass, and any other once after loading.
    """
    if workspace_bytes is not None and device.on_gpu():
        mx.set_memory_limit(mx.get_active_memory() + workspace_bytes)
