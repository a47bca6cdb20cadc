"""Memory use of a rank's KV caches."""

import mlx.core as mx
import pytest

from exo_cli.engine.inference.mlx.caches.kv_cache import KVCacheStore
from exo_cli.engine.inference.mlx_lm_imports import import_model_module
from exo_cli.engine.inference.mlx_vlm_imports import import_mlx_vlm

ROWS, POSITIONS, HEAD_DIM = 8, 256, 64


def test_detached_cache_does_not_retain_batch_memory():
    """Retaining the batch would multiply a runner's memory use under concurrent load."""
    before = mx.get_active_memory()
    store = KVCacheStore(lambda: [import_model_module("cache").KVCache()])
    kv = mx.ones((1, 1, POSITIONS, HEAD_DIM))
    for cache_id in range(1, ROWS + 1):
        store.fork(cache_id, 0, 0)
        store.get(cache_id)[0].update_and_fetch(kv, kv)
        store.add_to_batch(cache_id, 1, 0)
    for cache_id in range(1, ROWS + 1):
        store.remove_from_batch(0, cache_id, 0)
        mx.eval([entry.state for entry in store.batch_cache(0)])
    assert store.batch_size(0) == 0
    assert mx.get_active_memory() - before < 1.5 * ROWS * 2 * kv.nbytes


def test_chunked_cache_that_dropped_positions_rewinds_by_checkpoint():
    store = KVCacheStore(lambda: [import_model_module("cache").ChunkedKVCache(4)])

    def append(cache_id, *positions):
        [cache], kv = store.get(cache_id), mx.array(positions).reshape(1, 1, -1, 1)
        cache.maybe_trim_front()
        return cache.update_and_fetch(kv, kv)[0].flatten().tolist()

    store.fork(1, 0, 0)
    append(1, 0, 1)
    assert store.is_trimmable(1)
    store.save_checkpoint(2, 1)
    append(1, *range(2, 9))
    append(1, 9)
    assert not store.is_trimmable(1)
    store.fork(3, 1, 2)
    store.restore_checkpoint(3, 2)
    assert append(3, 20) == [0, 1, 20]


def test_checkpoint_restores_a_cache_whose_state_is_read_only():
    store = KVCacheStore(lambda: [import_model_module("deepseek_v41").LayerCache(4)])
    store.fork(1, 0, 0)
    store.get(1)[0].update_window(mx.ones((1, 3, 2)))
    store.save_checkpoint(2, 1)
    store.get(1)[0].update_window(mx.zeros((1, 5, 2)))
    store.restore_checkpoint(1, 2)
    assert (store.get(1)[0].offset, store.get(1)[0].window.tolist()) == (3, [[[1, 1]] * 3])


@pytest.mark.numerics
def test_checkpoint_restores_the_offset_of_an_mlx_vlm_cache():
    store, kv = KVCacheStore(lambda: [import_mlx_vlm("models.cache").RotatingKVCache(4)]), mx.ones((1, 1, 6, 2))
    store.fork(1, 0, 0)
    store.get(1)[0].update_and_fetch(kv, kv)
    store.save_checkpoint(2, 1)
    store.get(1)[0].update_and_fetch(kv, kv)
    store.restore_checkpoint(1, 2)
    assert store.get(1)[0].offset == 6


@pytest.mark.numerics
def test_fork_leaves_a_pooling_cache_unchanged():
    """DeepSeek V4's cache claims to be trimmable until it has pooled 128 positions, but its offset counts pools."""
    store, rows = KVCacheStore(lambda: [import_mlx_vlm("models.cache").PoolingCache(128)]), mx.ones((1, 20, 2))
    store.fork(1, 0, 0)
    store.get(1)[0].accumulate_windows(rows, rows, 0)
    store.fork(2, 1, 20)
    assert store.get(2)[0].remainder == 20
    assert not store.is_trimmable(1)
