"""Decode speed with a quantized KV cache against a 16-bit one, at 16,000 tokens, alone and with eight streams.

The model has Qwen3-4B's layers and random weights. The streams are forks of one prompt, each with its own copy of the
cache. The sides take turns every few steps, because a shared machine's speed drifts.
"""

import json
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any

import mlx.core as mx

from bench.measure import Measurement, median_ratio, time_interleaved
from bench.random_models import VOCAB_SIZE, RandomModel
from exo_cli.engine.inference import EngineConfig, RunnerOptions
from exo_cli.engine.inference.mlx.engine import MlxEngine
from exo_cli.engine.runner.blas import blas_environment
from exo_cli.engine.store.inventory import card_from_folder
from exo_cli.engine.system.machine.resources import usable_cpu_count
from tests.engine.runner.child_harness import make_instance

MODELS = Path(os.environ.get("BENCH_MODELS", "build/bench-models")).absolute()
MODEL, LAYERS, CONTEXT_TOKENS, CHUNK_TOKENS = "qwen3-4b", 2, 16_000, 250
STREAMS, TURN_STEPS, ROUNDS = (1, 8), 4, 15
MIN_RATIOS = {8: 1.0, 4: None}


def load_and_prefill(folder: Path, kv_bits: int | None) -> tuple[Any, float]:
    """Return a model runner whose cache 1 holds the prompt, and the prefill's seconds after the first chunk."""
    card = card_from_folder(folder, "m", "folder")
    instance = make_instance("mlx", layers=LAYERS, context=2 * CONTEXT_TOKENS, model_card=card, kv_bits=kv_bits)
    config = EngineConfig(instance, instance.shards[0], usable_cpu_count(), "auto", *RunnerOptions(folder))
    (engine := MlxEngine(config, "")).load(folder, lambda *_: None, lambda: False)
    runner, chunk_ends = engine._leader.model_runner, []
    runner.fork(1, 0, 0)
    for _ in range(0, CONTEXT_TOKENS, CHUNK_TOKENS):
        runner.prefill(1, mx.random.randint(0, VOCAB_SIZE, (1, CHUNK_TOKENS)), False)
        chunk_ends.append(time.perf_counter())
    return runner, chunk_ends[-1] - chunk_ends[0]


def decode(runner: Any, n_streams: int) -> None:
    for _ in range(TURN_STEPS):
        mx.eval(runner.decode(mx.random.randint(0, VOCAB_SIZE, (n_streams, 1)), 0)())


def run_worker(folder: Path) -> None:
    """Print a JSON line per phase: its name, its tokens per round, and each round's seconds by bits."""
    loaded = {bits or 16: load_and_prefill(folder, bits) for bits in (None, *MIN_RATIOS)}
    timings = {str(bits): [seconds] for bits, (_, seconds) in loaded.items()}
    print(json.dumps(["prefill", CONTEXT_TOKENS - CHUNK_TOKENS, timings]))
    for n_streams in STREAMS:
        workloads: dict[str, Callable[[], None]] = {}
        for bits, (runner, _) in loaded.items():
            while runner.kv_caches.batch_size(0) < n_streams:
                runner.fork(2, 1, CONTEXT_TOKENS)
                runner.add_to_batch(2, 1, 0)
            workloads[str(bits)] = partial(decode, runner, n_streams)
        timings = time_interleaved(workloads, ROUNDS, time.perf_counter)
        print(json.dumps([f"decode x{n_streams}", n_streams * TURN_STEPS, timings]))


def run() -> Iterator[Measurement]:
    """Run the model in a subprocess, because OpenBLAS must load before MLX."""
    command = [sys.executable, "-m", "bench.kv_quantization", RandomModel(MODELS, MODEL, LAYERS).folder]
    with tempfile.TemporaryDirectory() as folder:
        output = subprocess.check_output(command, text=True, env=os.environ | blas_environment(Path(folder), 1))
    for phase, n_tokens, timings in map(json.loads, output.splitlines()):
        baseline = timings["16"]
        yield Measurement(f"{phase}, 16 bits", n_tokens * len(baseline) / sum(baseline), unit="tok/s")
        for bits, min_ratio in MIN_RATIOS.items():
            ratio = median_ratio(baseline, timings[str(bits)])
            yield Measurement(f"{phase}, {bits} bits / 16 bits", ratio, None if phase == "prefill" else min_ratio)


if __name__ == "__main__":
    run_worker(Path(sys.argv[1]))
