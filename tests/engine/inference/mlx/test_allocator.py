"""On a GPU, MLX's pool and the arrays in flight stay within the workspace that placement reserved."""

import mlx.core as mx
import pytest

from exo_cli.engine.inference.mlx.allocator import limit_memory
from tests.engine.inference.engine_worker import load_engines
from tests.support.tiny_architectures import write_tiny_model

pytestmark = pytest.mark.gpu_path
MIB = 1 << 20


@pytest.mark.skipif(mx.default_device() != mx.gpu, reason="not run: the pool of a CPU build has a fixed size")
def test_arrays_of_ever_new_sizes_do_not_fill_the_pool():
    mx.clear_cache()
    before = mx.get_active_memory()
    limit_memory(8 * MIB)
    for index in range(32):
        mx.eval(mx.zeros(MIB + index * MIB // 16, mx.uint8))
        mx.synchronize()
        assert mx.get_active_memory() + mx.get_cache_memory() <= before + 8 * MIB


def test_each_pass_has_the_workspace_beside_the_caches_that_exist(tmp_path):
    """A fixed limit would make MLX wait after every operation once the prefix cache has borrowed memory."""
    [(_, engine)] = load_engines("pipeline", "0", "alone:1", write_tiny_model(tmp_path / "m", "llama", narrow=True))
    runner = engine._leader.model_runner
    workspace_bytes = engine._leader.scheduler_config.budget.memory.workspace_bytes
    borrowed = []
    for cache_id in (1, 2):
        borrowed.append(mx.zeros(2 * workspace_bytes, mx.uint8))
        mx.eval(borrowed)
        mx.synchronize()
        resident_bytes = mx.get_active_memory()
        runner.fork(cache_id, 0, 0)
        runner.prefill(cache_id, mx.array([[1, 2, 3]]), return_logits=True)
        assert mx.get_memory_limit() - resident_bytes == pytest.approx(workspace_bytes, rel=0.05)
