"""Benchmark exo's decode loop against mlx_lm's at increasing context lengths, in one process.

The KV cache is filled with random values: its contents do not affect timing, and a real 8,000-token prefill would
dominate the run. Both sides decode greedily on the same threads. Rounds are interleaved, and each reports its median
token latency.
"""

import json
import os
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from bench.measure import Row, ratio, spread
from exo_cli.engine.probe import threads_for
from exo_cli.engine.runner.blas import blas_environment
from exo_cli.engine.system.resources import cores

CONTEXTS = (128, 512, 1024, 2048, 4096, 8000)
ROUNDS, TOKENS, SKIPPED = 5, 16, 4


def token_seconds(tokens: Iterator[object]) -> float:
    """Return the median inter-token latency in seconds, excluding warmup tokens."""
    intervals, previous = [], time.perf_counter()
    for _ in tokens:
        now = time.perf_counter()
        intervals.append(now - previous)
        previous = now
    return statistics.median(intervals[SKIPPED:])


def filled(make: Callable[[], list[Any]], keys: int, width: int, length: int) -> list[Any]:
    """Create a KV cache that holds `length` positions of random values."""
    import mlx.core as mx

    cache, kv = make(), mx.random.normal((1, keys, length, width))
    for entry in cache:
        entry.update_and_fetch(kv, kv)
        mx.eval(entry.keys, entry.values)
    return cache


def measured(cache_folder: Path, threads: int) -> None:
    """Print one JSON line per context length: [length, exo, mlx_lm], with seconds per token for each round.

    Runs in a subprocess with OpenBLAS preloaded.
    """
    import mlx.core as mx
    from mlx_lm.generate import generate_step

    from exo_cli.engine.core.tasks import ChatMessage, ChatParams, Sampling
    from exo_cli.engine.inference import Piece
    from exo_cli.engine.inference.mlx import device
    from exo_cli.engine.inference.mlx.cpu.linear import hasten
    from exo_cli.engine.inference.mlx.gguf import converted_in
    from exo_cli.engine.inference.mlx.loader import Precision, load_model, open_folder
    from exo_cli.engine.inference.mlx.model_runner import Alone, Share, Stage
    from exo_cli.engine.inference.mlx.scheduler import CPU_CHUNK, Batch, Limits
    from exo_cli.engine.inference.text.tokenizer import open_vocabulary
    from tests.engine.inference.smollm import LAYERS, gguf_file

    device.set_blas_threads(threads)
    folder = open_folder(converted_in(cache_folder, gguf_file()), cache_folder)
    all_layers = Share(range(LAYERS))
    model = load_model(folder, all_layers, Precision(False, ""), lambda *_: None, lambda: False)
    hasten(model, threads)
    # Disable EOS so every request runs to max_tokens.
    vocabulary = open_vocabulary(folder.path, folder.config).endless()
    stage = Stage(model, all_layers)
    norm, head = stage._norm, model.model.embed_tokens.as_linear
    n_kv_heads, head_dim = model.args.num_key_value_heads, model.args.hidden_size // model.args.num_attention_heads

    def plain(tokens: mx.array, cache: list[Any]) -> mx.array:
        """Run a full forward pass for mlx_lm, reapplying the final norm that the stage detached."""
        return head(norm(model.model(tokens, cache=cache)))

    def ours(length: int) -> Iterator[object]:
        """Yield the tokens of a request whose KV cache starts with `length` positions."""
        forward = Alone(stage)
        forward.fork = lambda number, *_: forward.rows.put(
            number, filled(stage.new_cache, n_kv_heads, head_dim, length)
        )
        batch = Batch(forward, vocabulary, Limits(10**6, CPU_CHUNK, 1, lambda: 0))
        batch.begin("t", params, lambda: False)
        while batch.working:
            yield from (output for _, output in batch.step() if isinstance(output, Piece) and output.tokens)

    params = ChatParams(
        messages=(ChatMessage(role="user", content="hello"),),
        sampling=Sampling(temperature=0, max_tokens=TOKENS + SKIPPED),
        stop=("unused stop",),
    )
    prompt = mx.array(vocabulary.prompt(params.messages))
    for length in CONTEXTS:
        timings: tuple[list[float], list[float]] = ([], [])
        for _ in range(ROUNDS):
            timings[0].append(token_seconds(ours(length)))
            cache = filled(stage.new_cache, n_kv_heads, head_dim, length)
            steps = generate_step(prompt, plain, max_tokens=TOKENS + SKIPPED, prompt_cache=cache)
            timings[1].append(token_seconds(steps))
        print(json.dumps([length, *timings]), flush=True)


def run() -> list[Row]:
    """Run the decode benchmark in a subprocess, because OpenBLAS must load before MLX."""
    threads = threads_for(cores(), 1)
    rows = []
    with tempfile.TemporaryDirectory() as temp_dir:
        environment = {**os.environ, **blas_environment(Path(temp_dir), threads)}
        command = [sys.executable, "-m", "bench.decode", temp_dir, str(threads)]
        output = subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True, env=environment).stdout
    for length, exo, baseline in map(json.loads, output.splitlines()):
        rows.append(Row(f"decode at {length}, exo / mlx_lm", ratio(baseline, exo), 0.97, spread=spread(baseline)))
        rows.append(Row(f"decode at {length}, tokens/s", 1 / statistics.median(exo), unit="1/s"))
    return rows


if __name__ == "__main__":
    measured(Path(sys.argv[1]), int(sys.argv[2]))
