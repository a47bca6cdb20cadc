"""Measure an MLX runner's memory: its growth over many prompts, some cancelled, and the error of its estimate."""

import tempfile
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import psutil

from bench.measure import Measurement
from exo_cli.engine.core.placement.memory import RUNNER_MARGIN_BYTES
from exo_cli.engine.runner.blas import blas_environment
from exo_cli.engine.runner.protocol import Cancel, Done
from tests.e2e.cluster import Home
from tests.engine.inference.tiny_models import CONTEXT, LAYERS
from tests.engine.runner.child_harness import RunnerProcess, count_tokens
from tests.support.peak_memory import MODELS, measure_peak, start_cold_node
from tests.support.tiny_architectures import write_tiny_model

CHATS, CANCEL_EVERY, WARMUP_CHATS = 500, 5, 100


def sample_rss_bytes(folder: Path) -> list[int]:
    """Return the runner's resident memory after each chat."""
    model_dir = write_tiny_model(
        folder / "m", "llama", narrow=True, hidden_size=256, intermediate_size=512, head_dim=64
    )
    sizes = []
    with RunnerProcess(env=blas_environment(folder, 1), forks=False) as child:
        child.make_ready(model=model_dir, layers=LAYERS, context=CONTEXT)
        process = psutil.Process(child.pid)
        for number in range(CHATS):
            child.submit(f"t-{number}", f"{number} " * 60, max_tokens=12)
            if number % CANCEL_EVERY == 0:
                child.until(lambda report: count_tokens(report) or isinstance(report, Done))  # output may be empty
                child.send(Cancel(task_id=f"t-{number}"))
            child.wait_for_done(f"t-{number}")
            child.reports.clear()
            sizes.append(process.memory_info().rss)
    return sizes


def measure_estimates(folder: Path) -> Iterator[Measurement]:
    """Compare each estimate, without its margin, with the peak. It may be off by 10% or 40 MiB."""
    with closing(Home(folder / "home", folder / "scratch")) as home:
        start_cold_node(home)
        for architecture in MODELS:
            reserved_bytes, peak_bytes = measure_peak(home, folder, architecture)
            error_mib = abs(reserved_bytes - RUNNER_MARGIN_BYTES - peak_bytes) / 2**20
            limit_mib = max(40, round(0.1 * peak_bytes / 2**20))
            yield Measurement(
                f"error of the estimate, {architecture}", error_mib, limit_mib, at_least=False, unit="MiB"
            )


def run() -> list[Measurement]:
    """Compare the peak of the last chats with that of the first, and each estimate with its peak."""
    with tempfile.TemporaryDirectory() as folder:
        sizes = sample_rss_bytes(Path(folder))
        estimates = list(measure_estimates(Path(folder)))
    growth = max(sizes[-WARMUP_CHATS:]) / max(sizes[:WARMUP_CHATS])
    return [Measurement(f"memory after {CHATS} chats / after {WARMUP_CHATS}", growth, 1.05, at_least=False), *estimates]
