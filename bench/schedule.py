"""Simulated speedup of one layer on many cores: `python -m bench.schedule --help`.

The layer is planned for N threads, each task is timed on one thread, and the pool's dealing and stealing are simulated.
The results are upper bounds: they ignore memory bandwidth and the transfer of activations between caches. A second
figure charges an assumed cost for each parallel round, so that dividing the work ever more finely does not look free.
"""

import argparse
import heapq
import itertools
import json
import os
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Any

import mlx.core as mx
import numpy as np

from bench.architectures import MODELS_DIR
from bench.measure import Measurement
from bench.random_models import VOCAB_SIZE, RandomModel
from exo_cli.engine.inference.mlx.cpu.capture.replay import ModelReplayer
from exo_cli.engine.inference.mlx.cpu.kv_buffers import use_float16_caches
from exo_cli.engine.inference.mlx.cpu.layers.linear import install_matmul_kernels
from exo_cli.engine.inference.mlx.cpu.ops import install_cpu_ops
from exo_cli.engine.inference.mlx.loading.loader import Precision, load_model, open_model_directory
from exo_cli.engine.inference.mlx.model_runner import Stage, StageSpec
from exo_cli.engine.inference.patches import replace_temporarily
from exo_cli.engine.system.home.paths import KERNEL_CACHE_VARIABLE
from exo_cli.engine.system.machine.cpu_threads import thread_limit
from exo_kernels.codegen.jit import Array, compile_task
from exo_kernels.graph.program import GraphProgram
from exo_kernels.runtime.thread_pool import Program, build_tasks, pool

ROWS, CONTEXTS, TARGETS = ("qwen3-4b", "qwen3-30b-a3b"), (256, 16_000), {16: 14.0, 64: 45.0}
PHASES = {"decode": (1, 30), "prefill": (256, 3)}
"""The positions of a forward pass, and the repetitions of which each task's shortest counts."""
ROUND_MICROSECONDS = 1.5
_LAYERS = 2
_TIMESTAMP_IR = """
declare i32 @clock_gettime(i32, ptr)

define void @task(ptr %args, ptr %scratch) {
  %timespec = load ptr, ptr %args
  %clock_ptr = getelementptr i64, ptr %args, i64 1
  %clock = load i32, ptr %clock_ptr
  %status = call i32 @clock_gettime(i32 %clock, ptr %timespec)
  ret void
}
"""


def simulate_round(durations: Sequence[float], threads: int) -> float:
    """Return when the last task ends. As in the pool, a thread drains its own range and then each following one."""
    ranges = [list(durations[::-1][thread::threads][::-1]) for thread in range(threads)]
    events, end = [(0.0, thread, 0) for thread in range(min(threads, len(durations)))], 0.0
    while events:
        end, thread, distance = heapq.heappop(events)
        while distance < threads and not ranges[(thread + distance) % threads]:
            distance += 1
        if distance < threads:
            heapq.heappush(events, (end + ranges[(thread + distance) % threads].pop(), thread, distance))
    return end


def time_tasks(rounds: Sequence[Array], clock: int, reset: Callable[[], None]) -> Iterator[list[Array]]:
    """Run the rounds on this thread again and again, and yield each task's shortest duration so far in microseconds."""
    tasks = [tasks[index : index + 1] for tasks in rounds for index in reversed(range(len(tasks)))]
    times = np.zeros((len(tasks) + 2, 2), np.int64)
    stamps = build_tasks(compile_task(_TIMESTAMP_IR), times.ctypes.data + 16 * np.arange(len(times)), clock)[:, None]
    program = Program([stamps[0], stamps[1], *itertools.chain(*zip(tasks, stamps[2:], strict=True))])
    shortest = np.full(len(tasks) + 1, np.inf)
    while True:
        reset()
        pool.run_program(program)
        shortest = np.minimum(shortest, np.diff(times @ [10**9, 1]) / 1000)
        durations = np.maximum(shortest[1:] - shortest[0], 0)  # The first is that of a timestamp alone.
        yield [part[::-1] for part in np.split(durations, np.cumsum([len(tasks) for tasks in rounds])[:-1])]


def profile_layer(model: Any, length: int, context: int, threads: int) -> Iterator[list[tuple[str, Array]]]:
    """Yield the operation and task durations of each round, from one layer's attention up to the next one's."""
    stage = Stage(model, StageSpec(range(_LAYERS)))
    pool.set_thread_count(threads)
    ModelReplayer(stage, model).install()
    caches, programs, snapshots = stage.new_cache(), [], []
    if context > length:
        kv = mx.random.normal((1, model.args.num_key_value_heads, context - length, model.args.head_dim))
        for cache in caches:
            mx.eval(cache.update_and_fetch(kv, kv))

    run_graph, run_rounds = GraphProgram.run, pool.run_program

    def record_graph(program: GraphProgram, *arguments: Any) -> mx.array:
        programs.append(program)
        return run_graph(program, *arguments)

    def record_arena(rounds: Program) -> None:
        snapshots[:] = [each.memory[: each.arena_bytes].copy() for each in programs[-1:]]
        run_rounds(rounds)

    with replace_temporarily(GraphProgram, "run", record_graph), replace_temporarily(pool, "run_program", record_arena):
        stage.forward_tokens(mx.array(np.random.default_rng(0).integers(VOCAB_SIZE, size=(1, length))), caches)
    program = programs[-1]
    first, last = (index for index, call in enumerate(program.calls) if call.cache_index is not None)
    steps = [(index, step) for index, steps in enumerate(program.steps) for step in steps]
    steps = steps[max(position for position, (_, step) in enumerate(steps) if callable(step)) + 1 :]
    # Decoding runs both layers, so that the weights of one leave the caches.
    steps = [(index, step) for index, step in steps if index < last or length == 1]
    reset = partial(np.copyto, program.memory[: program.arena_bytes], snapshots[0])
    # CPU time leaves out other processes, but reading it takes as long as a short decode task.
    clock = time.CLOCK_MONOTONIC if length == 1 else time.CLOCK_THREAD_CPUTIME_ID
    for durations in time_tasks([step for _, step in steps], clock, reset):
        rounds = [(index, each) for (index, _), each in zip(steps, durations, strict=True) if first <= index < last]
        yield [(program.calls[index].operation.describe(), each) for index, each in rounds]


def measure_row(name: str, phases: Sequence[str], contexts: Sequence[int], *, verbose: bool) -> Iterator[Measurement]:
    folder = open_model_directory(RandomModel(MODELS_DIR.resolve(), name, _LAYERS).folder, MODELS_DIR)
    precision = Precision(False, "", fast_kernels=True)
    model = load_model(folder, StageSpec(range(_LAYERS)), precision, lambda *_: None, lambda: False)
    use_float16_caches(model)
    install_matmul_kernels(model, 1, int8=True)
    for phase, context in itertools.product(phases, contexts):
        length, repetitions = PHASES[phase]
        # The plans take turns, because the machine's speed varies.
        samples = zip(*(profile_layer(model, length, context, threads) for threads in (1, *TARGETS)), strict=True)
        serial, *plans = next(itertools.islice(samples, repetitions - 1, None))
        alone = sum(each.sum() for _, each in serial)
        for (threads, target), rounds in zip(TARGETS.items(), plans, strict=True):
            spans = [simulate_round(each, threads) for _, each in rounds]
            # Work that only the plan for many threads does is no speedup.
            work = min(alone, sum(each.sum() for _, each in rounds))
            barriers = ROUND_MICROSECONDS * sum(len(each) > 1 for _, each in rounds)
            label = f"{name}, {phase} {context}, {threads} threads"
            yield Measurement(label, work / sum(spans), target)
            yield Measurement(f"{label}, with barriers", work / (sum(spans) + barriers))
            for (operation, each), span in zip(rounds if verbose else (), spans, strict=False):
                print(
                    f"{span:12.1f} of {each.sum():10.1f} us in {len(each):5} tasks  {operation[:70]}", file=sys.stderr
                )


def run(arguments: Sequence[str] = ()) -> Iterator[Measurement]:
    """Measure in a subprocess, because the kernels change MLX and the thread pool for the whole process."""
    environment = {KERNEL_CACHE_VARIABLE: str(MODELS_DIR.resolve() / "kernels"), **os.environ}
    command = [sys.executable, "-m", "bench.schedule", "--worker", *arguments]
    with subprocess.Popen(command, env=environment, stdout=subprocess.PIPE) as worker:
        yield from (Measurement(*json.loads(line)) for line in worker.stdout)
    if worker.returncode:
        raise subprocess.CalledProcessError(worker.returncode, command)


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.schedule", description=__doc__)
    parser.add_argument("--rows", nargs="+", choices=ROWS, default=ROWS)
    parser.add_argument("--phases", nargs="+", choices=PHASES, default=list(PHASES))
    parser.add_argument("--contexts", nargs="+", type=int, default=CONTEXTS, metavar="TOKENS")
    parser.add_argument("--verbose", action="store_true", help="list each round's simulated and total time")
    parser.add_argument("--worker", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if not options.worker:
        for row in run(sys.argv[1:]):
            print(f"{row.what:60} {row.value:8.1f} {row.verdict}", flush=True)
        return
    install_cpu_ops()
    thread_limit.count = 1
    for name in options.rows:
        for row in measure_row(name, options.phases, options.contexts, verbose=options.verbose):
            print(json.dumps(row), flush=True)


if __name__ == "__main__":
    main()
