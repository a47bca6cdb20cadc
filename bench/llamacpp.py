"""Benchmark the llamacpp engine against direct use of llama.cpp, with the mlx engine for reference.

exo runs as a real runner process; the baseline calls the same library in its own process. Both use the same model file,
threads, context size and prompts, and are timed end to end in interleaved rounds.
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

from bench.measure import Row, asked, ratio, spread
from exo_cli.engine.probe import threads_for
from exo_cli.engine.runner.blas import blas_environment
from exo_cli.engine.runner.protocol import Done
from exo_cli.engine.system.resources import cores
from tests.engine.inference.llamacpp_env import FOLDER
from tests.engine.inference.smollm import LAYERS, gguf_file
from tests.engine.runner.child_harness import Child

ROUNDS, TOKENS, MANY, CONTEXT = 5, 64, 8, 4096
KINDS = {"prefill": (1, 400, 1), "decode": (1, 0, TOKENS), "batch": (MANY, 0, TOKENS)}
"""(concurrent requests, padding words per prompt, max tokens) for each workload."""


def questions(kind: str, number: int) -> list[str]:
    """Build unique prompts that produce long completions."""
    count, words, _ = KINDS[kind]
    # The unique part comes first, to avoid prefix cache hits.
    return [f"{number} ships and {index} birds: tell a long story. {'word ' * words}" for index in range(count)]


def ours(child: Child, kind: str, number: int) -> float:
    """Return the seconds an exo runner takes to complete one round of a workload."""
    start = time.perf_counter()
    for index, text in enumerate(questions(kind, number)):
        child.ask(f"{kind}-{number}-{index}", text, temperature=0, max_tokens=KINDS[kind][2])
    for _ in range(KINDS[kind][0]):
        assert child.until(lambda report: isinstance(report, Done), 600).reason != "error"
    return time.perf_counter() - start


def a_server(threads: int) -> Any:
    """Start llama.cpp's server with the test model and the same slot count as exo's engine."""
    import xllamacpp

    params = xllamacpp.CommonParams()
    params.model.path = str(gguf_file())
    params.n_ctx, params.n_parallel, params.kv_unified = CONTEXT, MANY, True
    params.cpuparams.n_threads = params.cpuparams_batch.n_threads = threads
    return xllamacpp.Server(params)


def theirs(threads: int) -> None:
    """Print llama.cpp's time for each `WORKLOAD ROUND` line on stdin. Runs in a subprocess."""
    server = a_server(threads)

    def ask(text: str, tokens: int) -> None:
        messages = [{"role": "user", "content": text}]
        server.handle_chat_completions({"messages": messages, "max_tokens": tokens, "temperature": 0})

    for line in sys.stdin:
        workload, round_index = line.split()
        start = time.perf_counter()
        clients = [
            threading.Thread(target=ask, args=(text, KINDS[workload][2]))
            for text in questions(workload, int(round_index))
        ]
        for client in clients:
            client.start()
        for client in clients:
            client.join()
        print(time.perf_counter() - start, flush=True)


def run() -> list[Row]:
    """Measure the llamacpp engine's speed and memory use on the CPU."""
    threads = threads_for(cores(), 1)
    timings: dict[tuple[str, str], list[float]] = {}
    with tempfile.TemporaryDirectory() as temp_dir, ExitStack() as stack:
        cache = Path(temp_dir)
        mlx_runner = stack.enter_context(Child(cache=cache, env=blas_environment(cache, threads)))
        llamacpp_runner = stack.enter_context(Child(cache=cache, env={"PYTHONPATH": str(FOLDER)}))
        for engine, child in (("mlx", mlx_runner), ("llamacpp", llamacpp_runner)):
            child.make_ready(engine, model=gguf_file(), threads=threads, layers=LAYERS, context=CONTEXT)
        environment = {**os.environ, "PYTHONPATH": str(FOLDER)}
        pid, query_worker = stack.enter_context(asked("bench.llamacpp", threads, environment=environment))
        # Run the mlx engine separately: it would evict the next measurement's data from the CPU caches.
        llamacpp_sides = {
            "exo": partial(ours, llamacpp_runner),
            "baseline": lambda workload, round_index: query_worker(f"{workload} {round_index}")[0],
        }
        for sides in (llamacpp_sides, {"mlx": partial(ours, mlx_runner)}):
            for round_index, workload, side in product(range(ROUNDS + 1), KINDS, sides):
                seconds = sides[side](workload, round_index)
                if round_index:
                    timings.setdefault((side, workload), []).append(seconds)
        memory = [psutil.Process(process_id).memory_info().rss for process_id in (llamacpp_runner.pid, pid)]

    def row(what: str, kind: str, bar: float) -> Row:
        baseline = timings["baseline", kind]
        return Row(f"{what}, exo / llama.cpp", ratio(baseline, timings["exo", kind]), bar, spread=spread(baseline))

    return [
        row("prefill", "prefill", 0.9),
        row("one stream", "decode", 0.9),
        row("eight streams", "batch", 0.85),
        Row("memory, exo / llama.cpp", memory[0] / memory[1], 1.5, at_least=False),
        *(
            Row(f"{workload}, llamacpp / mlx", ratio(timings["mlx", workload], timings["exo", workload]))
            for workload in KINDS
        ),
        Row("one stream, seconds", statistics.median(timings["exo", "decode"]), unit="s"),
    ]


if __name__ == "__main__":
    theirs(int(sys.argv[1]))
