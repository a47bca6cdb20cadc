"""A variant of `engine_worker` that decodes a batch for `ROUNDS` x $STEPS_PER_ROUND steps.

After each round it records, per rank, the unevaluated graph edges and the bytes that MLX holds besides the KV caches.
"""

import gc
import io
import json
import os
import sys

import mlx.core as mx
from mlx.utils import tree_flatten

from tests.engine.inference.engine_worker import load_engines

ROUNDS = 4


def start_batch(runner):
    """Put two prompts of different lengths into batch 0."""
    for prompt in ([1, 2, 3], [4, 5]):
        runner.fork(1, 0, 0)
        runner.prefill(1, mx.array([prompt]), False)
        runner.add_to_batch(1, 1, 0)


def decode_batch(runner, steps):
    for step in range(steps):
        mx.eval(runner.decode(mx.array([[step % 250], [step % 7]]), 0)())


def count_pending_edges(store):
    """Return the size of the unevaluated graph behind the caches of batch 0."""
    mx.synchronize()
    graph, leaves = io.StringIO(), tree_flatten([cache.state for cache in store.batch_cache(0)])
    mx.export_to_dot(graph, *(leaf for _, leaf in leaves if isinstance(leaf, mx.array)))
    return graph.getvalue().count("->")


def main(*arguments):
    for name, engine in load_engines(*arguments):
        runner, samples = engine._leader and engine._leader.model_runner, []
        store = runner.kv_caches if runner else engine._follower.rows
        if runner:
            start_batch(runner)
        for index in range(ROUNDS):
            if runner:
                decode_batch(runner, int(os.environ["STEPS_PER_ROUND"]))
                runner.finish_tasks(index + 1)
            else:
                engine.follow()
            gc.collect()
            sample = [count_pending_edges(store), mx.get_active_memory() - store.size_bytes]
            samples.append(mx.distributed.all_gather(mx.array([sample]), group=engine._ring.group).tolist())
        sys.stdout.write(json.dumps([name, samples]) + "\n")


if __name__ == "__main__":
    main(*sys.argv[1:])
