"""Benchmark helpers: interleaved timing, worker subprocesses and summary statistics."""

import os
import statistics
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import NamedTuple

ROUNDS = 5
MAX_SPREAD = 0.15


class Measurement(NamedTuple):
    """A benchmark result. The field names are the keys in bench/results/*.json.

    `what` is the label and `bar` the pass threshold: a minimum if `at_least`, otherwise a maximum. `spread` is the
    baseline's relative spread; above `MAX_SPREAD`, the result is reported as noisy and not checked.
    """

    what: str
    value: float
    bar: float | None = None
    at_least: bool = True
    spread: float = 0.0
    unit: str = "ratio"

    @property
    def verdict(self) -> str:
        if self.bar is None:
            return ""
        if self.spread > MAX_SPREAD:
            return "noisy"
        return "holds" if (self.value >= self.bar) == self.at_least or self.value == self.bar else "MISSED"


def time_interleaved(
    workloads: Mapping[str, Callable[[], object]], rounds: int = ROUNDS, clock: Callable[[], float] = time.process_time
) -> dict[str, list[float]]:
    """Time the workloads in alternation after one warmup round. Return seconds per round (CPU time by default)."""
    timings: dict[str, list[float]] = {name: [] for name in workloads}
    for round_index in range(rounds + 1):
        for name, run in workloads.items():
            start = clock()
            run()
            if round_index:
                timings[name].append(clock() - start)
    return timings


@contextmanager
def spawn_worker(
    module: str, *args: object, environment: Mapping[str, str] | None = None, python: str = sys.executable
) -> Iterator[tuple[int, Callable[[str], list[float]]]]:
    """Run a module as a subprocess. Yield its PID and a function that sends a line and reads back a line of numbers."""
    command = [python, "-m", module, *map(str, args)]
    with subprocess.Popen(
        command, env=environment, text=True, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL
    ) as process:
        assert process.stdin is not None
        assert process.stdout is not None

        def query(line: str) -> list[float]:
            process.stdin.write(f"{line}\n")
            process.stdin.flush()
            return [float(value) for value in process.stdout.readline().split()]

        yield process.pid, query
        process.stdin.close()


@contextmanager
def pin_to_core(index: int) -> Iterator[None]:
    """Pin the processes started in this block to one core. Only Linux supports this."""
    if sys.platform != "linux":
        yield
        return
    allowed = sorted(os.sched_getaffinity(0))
    os.sched_setaffinity(0, {allowed[index % len(allowed)]})
    try:
        yield
    finally:
        os.sched_setaffinity(0, allowed)


def median_ratio(numerators: list[float], denominators: list[float]) -> float:
    """Return the median of the pairwise ratios of two series."""
    return statistics.median(a / b for a, b in zip(numerators, denominators, strict=True))


def relative_spread(samples: list[float]) -> float:
    """Return the range of the samples as a fraction of their median."""
    return (max(samples) - min(samples)) / statistics.median(samples)
