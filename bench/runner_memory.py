"""Measure whether an MLX runner's memory stays flat over many distinct prompts, every fifth of them cancelled."""

import tempfile
from pathlib import Path

import psutil

from bench.measure import Measurement
from exo_cli.engine.runner.blas import blas_environment
from exo_cli.engine.runner.protocol import Cancel, Done
from tests.engine.inference.tiny_models import CONTEXT, LAYERS
from tests.engine.runner.child_harness import RunnerProcess, count_tokens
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


def run() -> list[Measurement]:
    """Compare the peak of the last chats with that of the first."""
    with tempfile.TemporaryDirectory() as folder:
        sizes = sample_rss_bytes(Path(folder))
    growth = max(sizes[-WARMUP_CHATS:]) / max(sizes[:WARMUP_CHATS])
    return [Measurement(f"memory after {CHATS} chats / after {WARMUP_CHATS}", growth, 1.05, at_least=False)]
