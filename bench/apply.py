"""Benchmark how a node's CPU time for `exo apply` and `exo diff` grows with the number of unloaded models."""

import tempfile
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import psutil

from bench.measure import Measurement
from tests.e2e.cluster import Home

SIZES = (200, 1000)
MAX_RATIO = 6.0
_STEPS = {"first apply": "apply", "diff": "diff", "second apply": "apply"}


def measure_cpu_seconds(n_models: int) -> dict[str, float]:
    """Return what each step costs a new node."""
    text = "".join(f"[models.m{number}]\nunloaded = 1\n" for number in range(n_models))
    costs = dict[str, float]()
    with tempfile.TemporaryDirectory() as root, closing(Home(Path(root, "home"), Path(root, "scratch"))) as home:
        script = Path(root, "script")
        script.write_text("token x\n")
        home.start(engine=script)
        node = psutil.Process(home.pid)
        for step, command in _STEPS.items():
            before = sum(node.cpu_times()[:2])
            home.exo(command, "-f", "-", stdin=text, seconds=600).ok()
            costs[step] = sum(node.cpu_times()[:2]) - before
    return costs


def run() -> Iterator[Measurement]:
    small, large = map(measure_cpu_seconds, SIZES)
    for step in _STEPS:
        yield Measurement(f"{step} of {SIZES[1]} models / of {SIZES[0]}", large[step] / small[step], MAX_RATIO, False)
        yield Measurement(f"  CPU time for {SIZES[1]}", large[step], unit="s")
