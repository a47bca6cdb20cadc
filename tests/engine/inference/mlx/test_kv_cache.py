"""The caches of a rank: what they hold of memory."""

import mlx.core as mx

from exo_cli.engine.inference.mlx.kv_cache import KVCacheStore
from exo_cli.engine.inference.mlx_lm_imports import import_model_module

ROWS, POSITIONS, WIDTH = 8, 256, 64


def test_what_rests_holds_nothing_of_the_batch_that_it_was_in():
    """A runner under 16 clients once took seven times its memory."""
    before = mx.get_active_memory()
    rows = KVCacheStore(lambda: [import_model_module("cache").KVCache()])
    numbers = mx.ones((1, 1, POSITIONS, WIDTH))
    for number in range(1, ROWS + 1):
        rows.fork(number, 0, 0)
        rows.get(number)[0].update_and_fetch(numbers, numbers)
        rows.add_to_batch(number, 1, 0)
    for number in range(1, ROWS + 1):
        rows.remove_from_batch(0, number, 0)
        mx.eval([entry.state for entry in rows.batch_cache(0)])
    assert rows.batch_size(0) == 0
    assert mx.get_active_memory() - before < 1.5 * ROWS * 2 * numbers.nbytes
