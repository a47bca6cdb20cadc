"""The per-position kernels between a fused decoder layer's matmuls."""

import math
import operator
from functools import cache
from typing import NamedTuple

from exo_cli.engine.inference.mlx.cpu.emitter import Emitter, Pointer, Value, jit
from exo_cli.engine.inference.mlx.cpu.jit import LANES, CompiledKernel


class AttentionShape(NamedTuple):
    """A layer's attention on this rank. `norm_eps` is set if queries and keys are normalized per head."""

    n_heads: int
    n_kv_heads: int
    head_dim: int
    scale: float
    norm_eps: float | None
    interleaved_rope: bool = False
    """Whether RoPE pairs adjacent features, as in GGUF, instead of the two halves."""

    @property
    def qkv_width(self) -> int:
        """The size of one position's concatenated queries, keys and values."""
        return (self.n_heads + 2 * self.n_kv_heads) * self.head_dim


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
    (cosine, sine) pairs [D]; the query and key norm weights; and the caches' head stride in elements. Queries are
    updated in place and scaled for a base-2 softmax.
    """
    head_dim, half = shape.head_dim, shape.head_dim // 2

    @jit(6, 1)
    def kernel(emitter: Emitter) -> None:
        qkv, key_cache, value_cache, rotation, query_norm, key_norm = emitter.pointers
        [head_stride] = emitter.integers

        def load_pairs(source: Pointer, index: Value) -> list[Value]:
            if shape.interleaved_rope:
                return [(source + index * 2).load(2 * LANES).shuffle(range(start, 2 * LANES, 2)) for start in (0, 1)]
            return [(source + index + offset).load(LANES) for offset in (0, half)]

        def rotate(source: Pointer, norm: Pointer, target: Pointer, scale: float) -> None:
            if shape.norm_eps is not None:
                _normalize(emitter, source, norm, head_dim, shape.norm_eps)
            with emitter.loop(half, LANES) as index:
                (first, second), (cos, sin) = load_pairs(source, index), load_pairs(rotation, index)
                first, second = (first * cos - second * sin) * scale, (first * sin + second * cos) * scale
                if shape.interleaved_rope:
                    order = [lane + offset for lane in range(LANES) for offset in (0, LANES)]
                    (target + index * 2).store(first.shuffle(order, second))
                else:
                    (target + index).store(first)
                    (target + index + half).store(second)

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
