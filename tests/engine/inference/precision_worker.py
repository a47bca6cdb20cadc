"""A rank that runs models through the engine: `python -m ... STRATEGY RANK ADDRESSES FOLDER...`.

Rank 0 prints JSON lines with each model's logits in the precision of `PRECISION_VARIABLE`, alone and in a batch.
"""

import json
import os
import sys
from pathlib import Path

import mlx.core as mx
import numpy as np

from exo_cli.engine.core.models.weight_files import get_text_config
from exo_cli.engine.core.protocol.secret import Secret
from exo_cli.engine.inference import EngineConfig
from exo_cli.engine.inference.mlx.cpu.capture.replay import ModelReplayer
from exo_cli.engine.inference.mlx.engine import MlxEngine
from exo_cli.engine.inference.mlx.parallel.ring import Ring
from exo_cli.engine.runner.blas import blas_environment
from tests.engine.inference.rank_groups import compute_sharded_logits
from tests.engine.runner.child_harness import make_instance

PRECISION_VARIABLE = "TEST_PRECISION"
PROMPT_LENGTHS, STEPS = (40, 9, 17), 2
TOKENS = np.random.default_rng(0).integers(200, size=(len(PROMPT_LENGTHS), max(PROMPT_LENGTHS) + STEPS), dtype=np.int32)


def compute_logits(tmp_path, folders, precision, strategy="pipeline", size=1):
    """Return the logits [alone or batched, row, step, V] by folder name."""
    environment = blas_environment(tmp_path, 1) | {PRECISION_VARIABLE: precision}
    logits = compute_sharded_logits(size, folders, strategy, __name__, 1800, environment)
    return {name: np.array(rows) for name, rows in logits.items()}


def measure_errors(logits, expected):
    """Return the relative error of each position."""
    return np.abs(logits - expected).max(axis=-1) / np.abs(expected).max()


def decode(runner, rows):
    logits = []
    for row in rows:
        runner.fork(1, 0, 0)
        logits.append(runner.prefill(1, mx.array(TOKENS[None, row, : PROMPT_LENGTHS[row]]), True)())
        runner.add_to_batch(1, 1, 0)
    tokens = mx.array(np.array([TOKENS[row, PROMPT_LENGTHS[row] :][:STEPS] for row in rows]))
    steps = [mx.concatenate(logits), *(runner.decode(tokens[:, step, None], 0)() for step in range(STEPS))]
    runner.clear()
    return mx.stack(steps, axis=1).tolist()


def run_model(folder, strategy, rank, size, ring):
    n_layers = get_text_config(json.loads((folder / "config.json").read_text()))["num_hidden_layers"]
    instance = make_instance("mlx", layers=n_layers, ranks=size, strategy=strategy, context=64)
    engine = MlxEngine(EngineConfig(instance, instance.shards[rank], 1, os.environ[PRECISION_VARIABLE], folder), "")
    engine._config.resources.ring_key, engine._ring = Secret(bytes(32)), ring
    engine.load(folder, lambda *_: None, lambda: False)
    if rank > 0:
        return engine._follower.follow()
    runner, rows = engine._leader.model_runner, range(len(PROMPT_LENGTHS))
    logits = [[decode(runner, [row])[0] for row in rows], decode(runner, rows)]
    runner.finish_tasks(1)
    return logits


def refuse_fallback(_replayer, error):
    raise error


def main(strategy, rank, addresses, *folders):
    ModelReplayer._report = refuse_fallback
    rank, addresses = int(rank), addresses.split(",")
    ring = Ring(addresses, rank) if len(addresses) > 1 else None
    for folder in map(Path, folders):
        logits = run_model(folder, strategy, rank, len(addresses), ring)
        if rank == 0:
            print(json.dumps([folder.name, logits]), flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
