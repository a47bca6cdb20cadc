"""A rank process: `python -m tests.engine.inference.engine_worker STRATEGY RANK ADDRESSES FOLDER...`.

Unlike `rank_worker`, it loads each model through `MlxEngine`, with the CPU ops and kernels that a runner uses. Rank 0
prints [sequence, position, logits] for every step of `run_requests`.

The variables SHARES (JSON) and TRANSPORT configure a tensor split.
"""

import json
import os
import random
import sys
from pathlib import Path

import mlx.core as mx

from exo_cli.engine.core.protocol.secret import Secret
from exo_cli.engine.core.strategies import load_strategy
from exo_cli.engine.inference import EngineConfig, RunnerOptions
from exo_cli.engine.inference.mlx.engine import MlxEngine
from tests.engine.inference.rank_worker import SPLIT_RATIOS
from tests.engine.inference.tiny_models import LAYERS
from tests.engine.runner.child_harness import make_instance

LONG, SHORT, FORKED, PADDED_PAIR = 1, 2, 3, 4
"""Cache IDs."""
_PREFIX_TOKENS = 20
_TOKENS = random.Random(0).choices(range(250), k=80)
SEQUENCES = {LONG: _TOKENS[:48], SHORT: _TOKENS[48:68], FORKED: _TOKENS[:_PREFIX_TOKENS] + _TOKENS[68:]}


class _Recorder:
    """Feeds `SEQUENCES` to a model runner and records the logits."""

    def __init__(self, runner):
        self._runner, self._rows, self._lengths = runner, [], {}
        self.logits = []

    def start(self, sequence, source=0):
        self._lengths[sequence] = self._lengths.get(source, 0)
        self._runner.fork(sequence, source, self._lengths[sequence])

    def prefill(self, sequence, count, *, return_logits=True):
        logits = self._runner.prefill(sequence, mx.array([self._take(sequence, count)]), return_logits)
        if return_logits:
            self._record([sequence], logits())

    def prefill_padded_pair(self):
        self._lengths = {LONG: 0, SHORT: 0}
        for padding in (0, 3):
            self._runner.fork(PADDED_PAIR, 0, padding)
        tokens = mx.array([self._take(LONG, 8), [0] * 3 + self._take(SHORT, 5)])
        self._record([LONG, SHORT], self._runner.prefill(PADDED_PAIR, tokens, True)())

    def join(self, sequence):
        self._runner.add_to_batch(sequence, 1, 0)
        self._rows.append(sequence)

    def leave(self, sequence):
        self._runner.remove_from_batch(self._rows.index(sequence), sequence, 0)
        self._rows.remove(sequence)

    def decode(self, steps):
        for _ in range(steps):
            self._record(self._rows, self._runner.decode(mx.array([self._take(row, 1) for row in self._rows]), 0)())

    def _take(self, sequence, count):
        self._lengths[sequence] += count
        return SEQUENCES[sequence][self._lengths[sequence] - count : self._lengths[sequence]]

    def _record(self, sequences, logits):
        for sequence, row in zip(sequences, logits.tolist(), strict=True):
            self.logits.append((sequence, self._lengths[sequence] - 1, row))


def run_requests(runner):
    """Prefill in chunks, decode alone, then join and leave a batch. SHORT outgrows the window while it is batched."""
    recorder = _Recorder(runner)
    recorder.start(LONG)
    recorder.prefill(LONG, _PREFIX_TOKENS, return_logits=False)
    recorder.start(FORKED, source=LONG)
    recorder.start(SHORT)
    for sequence, count, steps in ((LONG, 18, 1), (SHORT, 13, 1), (FORKED, 3, 2)):
        recorder.prefill(sequence, count)
        recorder.join(sequence)
        recorder.decode(steps)
    recorder.leave(LONG)
    recorder.decode(2)
    recorder.leave(FORKED)
    recorder.decode(1)
    recorder.prefill(LONG, 4)
    if runner.kv_caches.supports_batched_prefill():
        recorder.prefill_padded_pair()
    return recorder.logits


def load_engines(strategy, rank_arg, addresses, *folders):
    """Yield (model name, engine) with this rank's shard of each model. All engines share one ring."""
    rank, size = int(rank_arg), len(addresses.split(","))
    transport, shares = os.environ.get("TRANSPORT", "tcp"), json.loads(os.environ.get("SHARES", "null")) or [1] * size
    instance = make_instance("mlx", layers=LAYERS, ranks=size, strategy=strategy, transport=transport, shares=shares)
    ring = None
    layers = load_strategy(strategy).split(LAYERS, SPLIT_RATIOS[size], [LAYERS] * size)[rank]
    shard = instance.shards[rank].model_copy(update={"start_layer": layers.start, "end_layer": layers.stop})
    assert shard.layers == layers
    for folder in map(Path, folders):
        engine = MlxEngine(EngineConfig(instance, shard, 1, "stored", *RunnerOptions(folder)), "")
        engine._config.resources.ring_key = Secret(bytes(32))
        if ring is None:
            engine.connect(addresses.split(","), rank)
        ring = engine._ring = ring or engine._ring
        engine.load(folder, lambda *_: None, lambda: False)
        yield folder.name, engine


def main(*arguments):
    for name, engine in load_engines(*arguments):
        if engine._leader is None:
            engine.follow()
            continue
        runner = engine._leader.model_runner
        sys.stdout.write(json.dumps([name, run_requests(runner)]) + "\n")
        runner.finish_tasks(1)


if __name__ == "__main__":
    main(*sys.argv[1:])
