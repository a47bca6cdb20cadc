"""Attention that writes the KV cache natively, compared with mlx-lm's own updates and masks."""

import copy

import mlx.core as mx
import numpy as np
import pytest

from tests.support.tiers import sample_first

pytest.importorskip("llvmlite", reason="llvmlite is installed only with the Linux CPU backend")
from exo_cli.engine.inference.mlx.cpu.kv_buffers import reserve_positions
from exo_cli.engine.inference.mlx_lm_imports import import_model_module
from exo_kernels.sdpa.cached_attention import cached_attention
from tests.kernels.test_attention import INT16_TOLERANCE, SCALE, attend, normal
from tests.support.tiers import sample

caches = import_model_module("cache")
WINDOW = 12
KINDS = {
    "full": (caches.KVCache, None),
    "masked window": (caches.KVCache, WINDOW),
    "rotating": (lambda: caches.RotatingKVCache(WINDOW), WINDOW),
}


class Pair:
    """A cache that the kernels advance, and one that only mlx-lm does."""

    def __init__(self, kind, seed=0):
        (new_cache, self.window), self.seed, self.rows = KINDS[kind], 1000 * seed, 1
        self.actual, self.expected = new_cache(), new_cache()

    def step(self, *lengths, is_native=True):
        for length in lengths:
            self.seed += 3
            shapes = (6, length, 48), (2, length, 48), (2, length, 32)
            q, k, v = (mx.array(normal(self.rows, *shape, seed=self.seed + i)) for i, shape in enumerate(shapes))
            expected = self._attend_with_mlx_lm(self.expected, q, k, v)
            if is_native:
                actual = cached_attention(
                    q, k, v, self.actual, reserve=reserve_positions, scale=SCALE, window=self.window
                )
            else:
                actual = self._attend_with_mlx_lm(self.actual, q, k, v)
            np.testing.assert_allclose(actual, expected, atol=INT16_TOLERANCE * mx.abs(v).max().item())
            np.testing.assert_array_equal(self.actual.offset, self.expected.offset)
        return self

    def _attend_with_mlx_lm(self, cache, q, k, v):
        if q.shape[2] > 1 and hasattr(cache, "rotated"):
            cache._temporal_order()  # Otherwise mlx-lm's mask misplaces the padding.
        mask = cache.make_mask(q.shape[2], return_array=True, window_size=self.window)
        keys, values = cache.update_and_fetch(k.astype(mx.float16), v.astype(mx.float16))
        return attend(*map(np.array, (q, keys, values, True if mask is None else mask)))


@pytest.mark.parametrize("kind", sample(list(KINDS), "rotating"))
def test_chunks_and_steps(kind):
    pair = Pair(kind).step(3, 1, 1, 4, *[1] * 30, 2, 1, 250, 20, 1, 1)
    pair.step(1, 1, is_native=False).step(1, 1).step(5, is_native=False).step(1)


@pytest.mark.parametrize("kind", sample_first(KINDS))
@pytest.mark.parametrize("lengths", [(2, 5), (3, 30)])
def test_rows_join_and_leave_a_batch(kind, lengths):
    pair, other, late = (Pair(kind, seed).step(length, 1) for seed, length in enumerate((*lengths, 2)))
    for name in ("actual", "expected"):
        setattr(pair, name, getattr(pair, name).merge([getattr(pair, name), getattr(other, name)]))
    pair.rows = 2
    pair.step(*[1] * 9).step(1, is_native=False)
    for batch, row in ((pair.actual, late.actual), (pair.expected, late.expected)):
        batch.extend(row.merge([row]))
    pair.rows = 3
    pair.step(1, 1, 1, 3, 1, 1)
    pair.actual, pair.expected, pair.rows = pair.actual.extract(2), pair.expected.extract(2), 1
    pair.step(1, 1, 10)


@pytest.mark.parametrize("kind", KINDS)
def test_a_copy_is_unaffected_by_later_steps(kind):
    pair = Pair(kind).step(20, 1, 1)
    fork = copy.deepcopy(pair)
    if pair.actual.is_trimmable():
        pair.actual.trim(4)
        pair.expected.trim(4)
    pair.step(1, 1, 1)
    fork.step(1, 1)
    pair.step(1)


def test_a_float32_cache_is_converted_and_large_values_saturate():
    cache, large = caches.KVCache(), mx.full((1, 2, 1, 48), 1e6)
    cache.update_and_fetch(large, large[..., :32])
    out = cached_attention(
        mx.ones((1, 6, 1, 48)), large, large[..., :32], cache, reserve=reserve_positions, scale=SCALE
    )
    assert cache.keys.dtype == mx.float16
    np.testing.assert_allclose(out, 65504, rtol=1e-6)
