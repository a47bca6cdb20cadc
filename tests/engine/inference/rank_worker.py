"""A rank process: `python -m tests.engine.inference.rank_worker STRATEGY RANK ADDRESSES FOLDER...`.

Runs a fixed prefill and decode sequence on each model. Rank 0 prints the logits as JSON lines.
"""

import json
import sys
from importlib import import_module
from pathlib import Path
from typing import Any

from exo_cli.engine.core.strategies import STRATEGIES, load_strategy
from exo_cli.engine.inference.mlx.loading.loader import Precision, load_model, open_model_directory
from exo_cli.engine.inference.mlx.model_runner import LocalModelRunner, ModelRunner, Stage, StageSpec
from tests.engine.inference.tiny_models import LAYERS

CHUNK_TOKENS = 24
PROMPT = [(7 * position + position // 5) % 250 for position in range(70)]
ALL_LAYERS = StageSpec(range(LAYERS))
DECODE_TOKENS = range(30, 38)
LEFT_PADDING = 5
SPLIT_RATIOS = {1: [1], 2: [1, 2], 3: [1, 3, 2]}
"""Deliberately uneven layer ratios, by group size."""


def collect_logits(runner: ModelRunner) -> list[list[float]]:
    """Return the logits after a chunked prefill and after each decode step.

    If batched prefill is supported, also run a batch of two prompts, one of which has a cached prefix. Finally,
    score every position of a prompt.
    """
    import mlx.core as mx

    runner.fork(1, 0, 0)
    offset = 0
    while len(PROMPT) - offset > CHUNK_TOKENS:
        runner.prefill(1, mx.array([PROMPT[offset : offset + CHUNK_TOKENS]]), False)
        offset += CHUNK_TOKENS
    prefill_logits = runner.prefill(1, mx.array([PROMPT[offset:]]), True)()
    assert prefill_logits is not None
    runner.add_to_batch(1, 1, 0)
    steps = [prefill_logits, *(runner.decode(mx.array([[token]]), 0)() for token in DECODE_TOKENS)]
    runner.remove_from_batch(0, 1, 0)
    if runner.kv_caches.supports_batched_prefill():
        runner.fork(2, 1, CHUNK_TOKENS)
        runner.fork(2, 0, LEFT_PADDING)
        batch_logits = runner.prefill(
            2, mx.array([PROMPT[:CHUNK_TOKENS], [0] * LEFT_PADDING + PROMPT[LEFT_PADDING:CHUNK_TOKENS]]), True
        )
        assert batch_logits is not None
        runner.add_to_batch(2, 2, 0)
        steps += [batch_logits(), runner.decode(mx.array([[3], [4]]), 0)()]
    runner.fork(3, 0, 0)
    steps += [runner.compute_logits(runner.prefill_hidden(3, mx.array([chunk]))) for chunk in (PROMPT[:3], PROMPT[3:5])]
    logits: list[list[float]] = [row.tolist() for step in steps for row in step]
    runner.clear()
    runner.finish_tasks(1)
    return logits


def load_stage(folder: Path, stage_spec: StageSpec = ALL_LAYERS, shard_model: Any = lambda _: None) -> Stage:
    """Load one rank's stage at the stored precision."""
    model = load_model(
        open_model_directory(folder, folder),
        stage_spec,
        Precision(False, ""),
        lambda _l, _t: None,
        lambda: False,
        shard_model,
    )
    return Stage(model, stage_spec)


def main(strategy: str, rank_arg: str, addresses: str, *folders: str) -> None:
    from exo_cli.engine.inference.mlx.parallel.ring import Ring

    rank, size = int(rank_arg), len(addresses.split(","))
    ring = Ring(addresses.split(","), rank)
    runtime: Any = import_module(STRATEGIES[strategy].runtime)
    layers = load_strategy(strategy).split(LAYERS, SPLIT_RATIOS[size], [LAYERS] * size)
    assert layers is not None
    for folder in map(Path, folders):
        stage = load_stage(
            folder, StageSpec(layers[rank], is_first_rank=rank == 0), lambda model: runtime.shard_model(model, ring)
        )
        if rank > 0:
            runtime.Follower(stage, ring).follow()
            continue
        sys.stdout.write(json.dumps([folder.name, collect_logits(runtime.Leader(stage, ring))]) + "\n")
        sys.stdout.flush()


def compute_single_rank_logits(folder: Path) -> list[list[float]]:
    return collect_logits(LocalModelRunner(load_stage(folder)))


if __name__ == "__main__":
    main(*sys.argv[1:])
