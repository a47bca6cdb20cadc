"""The per-position kernels between a fused decoder layer's matmuls."""

import math
import operator
from functools import cache
from typing import NamedTuple

from exo_cli.engine.inference.mlx.cpu.emitter import Emitter, Pointer, jit
from exo_cli.engine.inference.mlx.cpu.jit import LANES, CompiledKernel


class AttentionShape(NamedTuple):
    """A layer's attention on this rank. `norm_eps` is set if queries and keys are normalized per head."""

    n_heads: int
    n_kv_heads: int
    head_dim: int
    scale: float
    norm_eps: float | None


@cache
def compile_add() -> CompiledKernel:
    """Compile `x += y`. The kernel takes x, y and their length."""

    @jit(2, 1)
    def kernel(emitter: Emitter) -> None:
        x, y = emitter.pointers
        with emitter.loop(emitter.integers[0], LANES) as index:
            (x + index).store((x + index).load(LANES) + (y + index).load(LANES))

    return kernel


@cache
def compile_rope_and_store(shape: AttentionShape, kv_dtype: str) -> CompiledKernel:
    """Compile a kernel that applies QK norm and RoPE to one position, and writes its keys and values to the cache.

    It takes the concatenated queries, keys and values; the position's address in the key and value caches; its RoPE
    cosines followed by sines [D]; the query and key norm weights; and the caches' head stride in elements. Queries are
    updated in place and scaled for a base-2 softmax.
    """
    head_dim, half = shape.head_dim, shape.head_dim // 2

    @jit(6, 1)
    def kernel(emitter: Emitter) -> None:
        (qkv, key_cache, value_cache, rotation, query_norm, key_norm), [head_stride] = (
            emitter.pointers,
            emitter.integers,
        )

        def rotate(source: Pointer, norm: Pointer, target: Pointer, scale: float) -> None:
            if shape.norm_eps is not None:
                _normalize(emitter, source, norm, head_dim, shape.norm_eps)
            with emitter.loop(half, LANES) as index:
                first, second, cos, sin = (
                    (pointer + index + offset).load(LANES) for pointer in (source, rotation) for offset in (0, half)
                )
                (target + index).store((first * cos - second * sin) * scale)
                (target + index + half).store((first * sin + second * cos) * scale)

        with emitter.loop(shape.n_heads * head_dim, head_dim) as offset:
            rotate(qkv + offset, query_norm, qkv + offset, shape.scale / math.log(2))
        with emitter.loop(shape.n_kv_heads) as head:
            key = qkv + (head + shape.n_heads) * head_dim
            rotate(key, key_norm, key_cache.cast(kv_dtype) + head * head_stride, 1.0)
            with emitter.loop(head_dim, LANES) as index:
                value = (key + shape.n_kv_heads * head_dim + index).load(LANES)
                (value_cache.cast(kv_dtype) + head * head_stride + index).store(value)

    return kernel


def _normalize(emitter: Emitter, x: Pointer, weight: Pointer, width: int, eps: float) -> None:
    """Emit RMSNorm in place."""
    squares = emitter.accumulator(LANES)
    with emitter.loop(width, LANES) as index:
        values = (x + index).load(LANES)
        squares.value = values.multiply_add(values, squares.value)
    rms = (squares.value.reduce(operator.add) / float(width) + eps).math("sqrt")
    with emitter.loop(width, LANES) as index:
        (x + index).store((x + index).load(LANES) * (rms.like(1.0) / rms) * (weight + index).load(LANES))
