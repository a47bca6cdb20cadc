"""A rank process: `python -m tests.engine.inference.rank_worker STRATEGY RANK ADDRESSES FOLDER...`.

Runs a fixed prefill and decode sequence on each model. Rank 0 prints the logits as JSON lines.
"""

import json
import sys
from importlib import import_module
from pathlib import Path
from typing import Any

from exo_cli.engine.core.strategies import STRATEGIES, load_strategy
from exo_cli.engine.inference.mlx.loader import Precision, load_model, open_model_directory
from exo_cli.engine.inference.mlx.model_runner import LocalModelRunner, ModelRunner, Stage, StageSpec
from tests.engine.inference.tiny_models import LAYERS

CHUNK = 24
PROMPT = [(7 * position + position // 5) % 250 for position in range(70)]
WHOLE = StageSpec(range(LAYERS))
DECODED = range(30, 38)
LATER = 5
WEIGHTS = {1: [1], 2: [1, 2], 3: [1, 3, 2]}
"""Deliberately uneven layer ratios, by group size."""


def walk(forward: ModelRunner) -> list[list[float]]:
    """Return the logits after a chunked prefill and after each decode step.

    If batched prefill is supported, also run a batch of two prompts, one of which has a cached prefix.
    """
    import mlx.core as mx

    forward.fork(1, 0, 0)
    offset = 0
    while len(PROMPT) - offset > CHUNK:
        forward.prefill(1, mx.array([PROMPT[offset : offset + CHUNK]]), False)
        offset += CHUNK
    prefill_logits = forward.prefill(1, mx.array([PROMPT[offset:]]), True)
    assert prefill_logits is not None
    forward.add_to_batch(1, 1, 0)
    steps = [prefill_logits, *(forward.decode(mx.array([[token]]), 0)() for token in DECODED)]
    forward.remove_from_batch(0, 1, 0)
    if forward.kv_caches.supports_batched_prefill():
        forward.fork(2, 1, CHUNK)
        forward.fork(2, 0, LATER)
        batch_logits = forward.prefill(2, mx.array([PROMPT[:CHUNK], [0] * LATER + PROMPT[LATER:CHUNK]]), True)
        assert batch_logits is not None
        forward.add_to_batch(2, 2, 0)
        steps += [batch_logits, forward.decode(mx.array([[3], [4]]), 0)()]
    logits: list[list[float]] = [row.tolist() for step in steps for row in step]
    forward.clear()
    forward.finish_tasks(1)
    return logits


def load(folder: Path, share: StageSpec = WHOLE, cut: Any = lambda _: None) -> Stage:
    """Load one rank's stage at the stored precision."""
    model = load_model(
        open_model_directory(folder, folder), share, Precision(False, ""), lambda _l, _t: None, lambda: False, cut
    )
    return Stage(model, share)


def main(strategy: str, number: str, addresses: str, *folders: str) -> None:
    from exo_cli.engine.inference.mlx.parallel.ring import Ring

    rank, size = int(number), len(addresses.split(","))
    ring = Ring(addresses.split(","), rank)
    runtime: Any = import_module(STRATEGIES[strategy].runtime)
    layers = load_strategy(strategy).split(LAYERS, WEIGHTS[size], [LAYERS] * size)
    assert layers is not None
    for folder in map(Path, folders):
        stage = load(
            folder, StageSpec(layers[rank], is_first_rank=rank == 0), lambda model: runtime.shard_model(model, ring)
        )
        if rank > 0:
            runtime.Follower(stage, ring).follow()
            continue
        sys.stdout.write(json.dumps([folder.name, walk(runtime.Leader(stage, ring))]) + "\n")
        sys.stdout.flush()


def walk_alone(folder: Path) -> list[list[float]]:
    return walk(LocalModelRunner(load(folder)))


if __name__ == "__main__":
    main(*sys.argv[1:])
