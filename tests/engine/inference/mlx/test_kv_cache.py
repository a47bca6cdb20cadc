"""Memory use of a rank's KV caches."""

import mlx.core as mx

from exo_cli.engine.inference.mlx.kv_cache import KVCacheStore
from exo_cli.engine.inference.mlx_lm_imports import import_model_module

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
