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

from bench.measure import Measurement, median_ratio, relative_spread
from exo_cli.engine.runner.blas import blas_environment
from exo_cli.engine.system.machine.cpu_threads import default_thread_count

CONTEXTS = (128, 512, 1024, 2048, 4096, 8000)
ROUNDS, TOKENS, WARMUP_TOKENS = 5, 16, 4


def measure_token_latency(tokens: Iterator[object]) -> float:
    """Return the median inter-token latency in seconds, excluding warmup tokens."""
    intervals, previous = [], time.perf_counter()
    for _ in tokens:
        now = time.perf_counter()
        intervals.append(now - previous)
        previous = now
    return statistics.median(intervals[WARMUP_TOKENS:])


def make_filled_cache(make_cache: Callable[[], list[Any]], n_kv_heads: int, head_dim: int, length: int) -> list[Any]:
    """Create a KV cache that holds `length` positions of random values."""
    import mlx.core as mx

    cache, kv = make_cache(), mx.random.normal((1, n_kv_heads, length, head_dim))
    for entry in cache:
        entry.update_and_fetch(kv, kv)
        mx.eval(entry.keys, entry.values)
    return cache


def run_decode_worker(cache_dir: Path, threads: int) -> None:
    """Print one JSON line per context length: [length, exo, mlx_lm], with seconds per token for each round.

    Runs in a subprocess with OpenBLAS preloaded.
    """
    import mlx.core as mx
    from mlx_lm.generate import generate_step

    from exo_cli.engine.core.cards import card_from_config
    from exo_cli.engine.core.placement.runtime_memory import MIN_CHUNK_TOKENS, CacheBudget, RuntimeMemory
    from exo_cli.engine.core.sampling import Sampling
    from exo_cli.engine.core.tasks import ChatMessage, ChatParams
    from exo_cli.engine.inference import TextDelta
    from exo_cli.engine.inference.mlx import device
    from exo_cli.engine.inference.mlx.cpu.layers.linear import install_matmul_kernels
    from exo_cli.engine.inference.mlx.generation.scheduler import Scheduler, SchedulerConfig
    from exo_cli.engine.inference.mlx.gguf_import.conversion import convert_gguf_cached
    from exo_cli.engine.inference.mlx.loading.loader import Precision, load_model, open_model_directory
    from exo_cli.engine.inference.mlx.model_runner import LocalModelRunner, Stage, StageSpec
    from exo_cli.engine.inference.text.tokenizer import load_tokenizer
    from tests.engine.inference.smollm import LAYERS, gguf_file

    device.set_blas_threads(threads)
    folder = open_model_directory(convert_gguf_cached(cache_dir, gguf_file()), cache_dir)
    all_layers = StageSpec(range(LAYERS))
    model = load_model(folder, all_layers, Precision(False, ""), lambda *_: None, lambda: False)
    install_matmul_kernels(model, threads)
    # Disable EOS so every request runs to max_tokens.
    tokenizer = load_tokenizer(folder.path, folder.config).without_eos()
    stage = Stage(model, all_layers)
    budget = CacheBudget(RuntimeMemory(card_from_config("m", folder.config, 0), 1, on_cpu=True), [all_layers.layers])
    n_kv_heads, head_dim = model.args.num_key_value_heads, model.args.hidden_size // model.args.num_attention_heads

    def decode_with_exo(length: int) -> Iterator[object]:
        """Yield the tokens of a request whose KV cache starts with `length` positions."""
        model_runner = LocalModelRunner(stage)
        model_runner.fork = lambda cache_id, *_: model_runner.kv_caches.put(
            cache_id, make_filled_cache(stage.new_cache, n_kv_heads, head_dim, length)
        )
        scheduler = Scheduler(model_runner, tokenizer, SchedulerConfig(10**6, MIN_CHUNK_TOKENS, budget, lambda: 0))
        scheduler.add_request("t", params, lambda: False)
        while scheduler.has_unfinished_requests:
            yield from (output for _, output in scheduler.step() if isinstance(output, TextDelta) and output.tokens)

    params = ChatParams(
        messages=(ChatMessage(role="user", content="hello"),),
        sampling=Sampling(temperature=0, max_tokens=TOKENS + WARMUP_TOKENS),
        stop=("unused stop",),
    )
    prompt = mx.array(tokenizer.apply_chat_template(params.messages))
    for length in CONTEXTS:
        timings: tuple[list[float], list[float]] = ([], [])
        for _ in range(ROUNDS):
            timings[0].append(measure_token_latency(decode_with_exo(length)))
            cache = make_filled_cache(stage.new_cache, n_kv_heads, head_dim, length)
            steps = generate_step(prompt, model, max_tokens=TOKENS + WARMUP_TOKENS, prompt_cache=cache)
            timings[1].append(measure_token_latency(steps))
        print(json.dumps([length, *timings]), flush=True)


def run() -> list[Measurement]:
    """Run the decode benchmark in a subprocess, because OpenBLAS must load before MLX."""
    threads = default_thread_count()
    rows = []
    with tempfile.TemporaryDirectory() as temp_dir:
        environment = {**os.environ, **blas_environment(Path(temp_dir), threads)}
        command = [sys.executable, "-m", "bench.decode", temp_dir, str(threads)]
        output = subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True, env=environment).stdout
    for length, exo, baseline in map(json.loads, output.splitlines()):
        rows.append(
            Measurement(
                f"decode at {length}, exo / mlx_lm", median_ratio(baseline, exo), 0.97, spread=relative_spread(baseline)
            )
        )
        rows.append(Measurement(f"decode at {length}, tokens/s", 1 / statistics.median(exo), unit="1/s"))
    return rows


if __name__ == "__main__":
    run_decode_worker(Path(sys.argv[1]), int(sys.argv[2]))
