"""One rank of a ring, as a process: `python -m tests.engine.inference.rank_worker STRATEGY RANK ADDRESSES FOLDER...`.

For each folder it goes through the same prompt (several chunks) and the same tokens as all others; rank 0 prints, as
JSON lines, the logits of each step.
"""

import json
import sys
from importlib import import_module
from pathlib import Path
from typing import Any

from exo_cli.engine.core.strategies import STRATEGIES, rules_of
from exo_cli.engine.inference.mlx.loader import Precision, load_model, open_folder
from exo_cli.engine.inference.mlx.model_runner import Alone, Forward, Share, Stage
from tests.engine.inference.tiny_models import LAYERS

CHUNK = 24
PROMPT = [(7 * position + position // 5) % 250 for position in range(70)]
WHOLE = Share(range(LAYERS))
DECODED = range(30, 38)
LATER = 5
WEIGHTS = {1: [1], 2: [1, 2], 3: [1, 3, 2]}
"""Uneven on purpose."""


def walk(forward: Forward) -> list[list[float]]:
    """Each step's logits: after the prompt, which is read in chunks, and after each token that follows.

    Then those of two that begin together, one with a part of that prompt and one with nothing.
    """
    import mlx.core as mx

    forward.fork(1, 0, 0)
    at = 0
    while len(PROMPT) - at > CHUNK:
        forward.read(1, mx.array([PROMPT[at : at + CHUNK]]), False)
        at += CHUNK
    after_prompt = forward.read(1, mx.array([PROMPT[at:]]), True)
    assert after_prompt is not None
    forward.join(1, 1, 0)
    steps = [after_prompt, *(forward.step(mx.array([[token]]), 0)() for token in DECODED)]
    forward.leave(0, 1, 0)
    if forward.rows.can_begin_together():
        forward.fork(2, 1, CHUNK)
        forward.fork(2, 0, LATER)
        after_both = forward.read(2, mx.array([PROMPT[:CHUNK], [0] * LATER + PROMPT[LATER:CHUNK]]), True)
        assert after_both is not None
        forward.join(2, 2, 0)
        steps += [after_both, forward.step(mx.array([[3], [4]]), 0)()]
    logits: list[list[float]] = [row.tolist() for step in steps for row in step]
    forward.clear()
    forward.end(1)
    return logits


def load(folder: Path, share: Share = WHOLE, cut: Any = lambda _: None) -> Stage:
    """What one rank has, as stored."""
    model = load_model(
        open_folder(folder, folder), share, Precision(False, ""), lambda _l, _t: None, lambda: False, cut
    )
    return Stage(model, share)


def main(strategy: str, number: str, addresses: str, *folders: str) -> None:
    """Be a rank."""
    from exo_cli.engine.inference.mlx.parallel.ring import Ring

    rank, size = int(number), len(addresses.split(","))
    ring = Ring(addresses.split(","), rank)
    ranks: Any = import_module(STRATEGIES[strategy].ranks)
    layers = rules_of(strategy).split(LAYERS, WEIGHTS[size], [LAYERS] * size)
    assert layers is not None
    for folder in map(Path, folders):
        stage = load(folder, Share(layers[rank], leads=rank == 0), lambda model: ranks.cut(model, ring))
        if rank > 0:
            ranks.Follower(stage, ring).follow()
            continue
        sys.stdout.write(json.dumps([folder.name, walk(ranks.Lead(stage, ring))]) + "\n")
        sys.stdout.flush()


def walk_alone(folder: Path) -> list[list[float]]:
    """The same with one rank, in this process."""
    return walk(Alone(load(folder)))


if __name__ == "__main__":
    main(*sys.argv[1:])
