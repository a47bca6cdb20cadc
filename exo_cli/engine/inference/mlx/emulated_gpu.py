"""Makes the emulated GPU reject operands that MLX accepts on a CPU and on Metal, but not on CUDA."""

import math
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any

import mlx.core as mx

from exo_cli.engine.inference import patches
from exo_cli.engine.system.node_options import emulates_gpu


@contextmanager
def enforcing_cuda_rules() -> Iterator[None]:
    """On an emulated GPU, raise RuntimeError within this block for a quantized matmul that CUDA cannot compute."""
    with ExitStack() as stack:
        if emulates_gpu():
            for name in ("quantized_matmul", "gather_qmm"):
                checked = partial(_check_and_multiply, name, getattr(mx, name))
                stack.enter_context(patches.replace_temporarily(mx, name, checked))
        yield


def _check_and_multiply(
    name: str,
    multiply: Callable[..., mx.array],
    x: mx.array,
    w: mx.array,
    scales: mx.array,
    biases: mx.array | None = None,
    *args: Any,
    **kwargs: Any,
) -> mx.array:
    """CUDA's kernels take no strides, and MLX copies only `x` (`mlx/backend/cuda/quantized/qmm`)."""
    for operand in (w, scales, biases):
        if operand is not None and not _is_dense(operand):
            raise RuntimeError(f"[{name}] CUDA has no implementation for a strided operand of shape {operand.shape}")
    out = multiply(x, w, scales, biases, *args, **kwargs)
    n_matrices, n_products = math.prod(w.shape[:-2]), math.prod(out.shape[:-2])
    if name == "quantized_matmul" and 1 < n_matrices < n_products:
        raise RuntimeError(f"[{name}] CUDA would broadcast only the first of the matrices {w.shape} to {x.shape}")
    return out


def _is_dense(array: mx.array) -> bool:
    """Evaluate `array`, and return whether it is one row-major block of memory."""
    with memoryview(array) as view:
        return view.c_contiguous
