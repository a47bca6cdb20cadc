"""Benchmark the llamacpp engine against direct use of llama.cpp, with the mlx engine for reference.

exo runs as a real runner process; the baseline calls the same library in its own process. Both use the same model file,
context size and prompts, each with its own default threads, and are timed end to end in interleaved rounds.
"""

import os
import statistics
import sys
import tempfile
import threading
import time
from contextlib import ExitStack
from functools import partial
from itertools import product
from pathlib import Path
from typing import Any

import psutil

from bench.measure import Measurement, median_ratio, relative_spread, spawn_worker
from exo_cli.engine.runner.blas import blas_environment
from exo_cli.engine.runner.protocol import Done
from exo_cli.engine.system.machine.cpu_threads import default_thread_count
from tests.engine.inference.llamacpp_env import LLAMACPP_DIR, require_llamacpp_env
from tests.engine.inference.smollm import LAYERS, gguf_file
from tests.engine.runner.child_harness import RunnerProcess

ROUNDS, TOKENS, BATCH_SIZE, CONTEXT = 5, 64, 8, 4096
WORKLOADS = {"prefill": (1, 400, 1), "decode": (1, 0, TOKENS), "batch": (BATCH_SIZE, 0, TOKENS)}
"""(concurrent requests, padding words per prompt, max tokens) for each workload."""


def make_prompts(workload: str, round_index: int) -> list[str]:
    """Build unique prompts that produce long completions."""
    count, words, _ = WORKLOADS[workload]
    # The unique part comes first, to avoid prefix cache hits.
    return [f"{round_index} ships and {index} birds: tell a long story. {'word ' * words}" for index in range(count)]


def time_runner(child: RunnerProcess, workload: str, round_index: int) -> float:
    """Return the seconds an exo runner takes to complete one round of a workload."""
    start = time.perf_counter()
    for index, text in enumerate(make_prompts(workload, round_index)):
        child.submit(f"{workload}-{round_index}-{index}", text, temperature=0, max_tokens=WORKLOADS[workload][2])
    for _ in range(WORKLOADS[workload][0]):
        assert child.until(lambda report: isinstance(report, Done), 600).reason != "error"
    return time.perf_counter() - start


def start_llamacpp_server() -> Any:
    """Start llama.cpp's server with the test model, its default threads and the same slot count as exo's engine."""
    import xllamacpp

    params = xllamacpp.CommonParams()
    params.model.path = str(gguf_file())
    params.n_ctx, params.n_parallel, params.kv_unified = CONTEXT, BATCH_SIZE, True
    return xllamacpp.Server(params)


def run_llamacpp_worker() -> None:
    """Print llama.cpp's time for each `WORKLOAD ROUND` line on stdin. Runs in a subprocess."""
    server = start_llamacpp_server()

    def complete(text: str, tokens: int) -> None:
        messages = [{"role": "user", "content": text}]
        server.handle_chat_completions({"messages": messages, "max_tokens": tokens, "temperature": 0})

    for line in sys.stdin:
        workload, round_index = line.split()
        start = time.perf_counter()
        clients = [
            threading.Thread(target=complete, args=(text, WORKLOADS[workload][2]))
            for text in make_prompts(workload, int(round_index))
        ]
        for client in clients:
            client.start()
        for client in clients:
            client.join()
        print(time.perf_counter() - start, flush=True)


def run() -> list[Measurement]:
    """Measure the llamacpp engine's speed and memory use on the CPU."""
    threads = default_thread_count()
    timings: dict[tuple[str, str], list[float]] = {}
    with tempfile.TemporaryDirectory() as temp_dir, ExitStack() as stack:
        cache = Path(temp_dir)
        mlx_runner = stack.enter_context(RunnerProcess(cache=cache, env=blas_environment(cache, threads), forks=False))
        llamacpp_runner = stack.enter_context(RunnerProcess(cache=cache, env=require_llamacpp_env(), forks=False))
        for engine, child in (("mlx", mlx_runner), ("llamacpp", llamacpp_runner)):
            child.make_ready(engine, model=gguf_file(), threads=threads, layers=LAYERS, context=CONTEXT)
        environment = {**os.environ, "PYTHONPATH": str(LLAMACPP_DIR)}
        pid, query_worker = stack.enter_context(spawn_worker("bench.llamacpp", environment=environment))
        # Run the mlx engine separately: it would evict the next measurement's data from the CPU caches.
        llamacpp_sides = {
            "exo": partial(time_runner, llamacpp_runner),
            "baseline": lambda workload, round_index: query_worker(f"{workload} {round_index}")[0],
        }
        for sides in (llamacpp_sides, {"mlx": partial(time_runner, mlx_runner)}):
            for round_index, workload, side in product(range(ROUNDS + 1), WORKLOADS, sides):
                seconds = sides[side](workload, round_index)
                if round_index:
                    timings.setdefault((side, workload), []).append(seconds)
        memory = [psutil.Process(process_id).memory_info().rss for process_id in (llamacpp_runner.pid, pid)]

    def compare(label: str, workload: str, threshold: float) -> Measurement:
        baseline = timings["baseline", workload]
        return Measurement(
            f"{label}, exo / llama.cpp",
            median_ratio(baseline, timings["exo", workload]),
            threshold,
            spread=relative_spread(baseline),
        )

    return [
        compare("prefill", "prefill", 0.95),
        compare("one stream", "decode", 0.95),
        compare("eight streams", "batch", 0.95),
        Measurement("memory, exo / llama.cpp", memory[0] / memory[1], 1.5, at_least=False),
        *(
            Measurement(f"{workload}, llamacpp / mlx", median_ratio(timings["mlx", workload], timings["exo", workload]))
            for workload in WORKLOADS
        ),
        Measurement("one stream, seconds", statistics.median(timings["exo", "decode"]), unit="s"),
    ]


if __name__ == "__main__":
    run_llamacpp_worker()
