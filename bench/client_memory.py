"""The memory of `exo batch`, `exo embed` and `exo serve` must not grow with the amount of work. Linux only.

BENCH_CASES selects among batch, embed and serve. A batch job is stopped after ROWS rows; with 300000, both finish.
"""

import json
import os
import random
import subprocess
import tempfile
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from fnmatch import fnmatch
from functools import partial
from pathlib import Path

import psutil
import trio

from bench.measure import Measurement
from bench.servers import EXO
from tests.e2e.cluster import Home, wait_until
from tests.models.embedding_reference import DATA, EMBEDDER
from tests.models.nodes import Node, peak_rss_bytes
from tests.serve.concurrent_load import ECHO, MODELS, Service, check_round, count_tasks, start_service, stream_chat
from tests.support.batch_jobs import count_lines, write_prompts

MIB = 1 << 20
N_ROWS = int(os.environ.get("ROWS", "1000"))
N_WARMUP_ROUNDS, N_ROUNDS = 3, 7


def measure_batch_peak(home: Home, folder: Path, n_rows: int) -> int:
    """Return the peak bytes of a job with `n_rows` rows."""
    write_prompts(folder / "in", n_rows)
    out = folder / f"out-{n_rows}"
    job, peak = home.spawn("batch", folder / "in", "--out", out, "-m", "echo"), 0
    process = psutil.Process(job.process.pid)
    while job.process.poll() is None:
        peak = max(peak, peak_rss_bytes(process))
        if n_rows > N_ROWS and count_lines(out) >= N_ROWS:
            job.process.kill()
            return peak
        with suppress(subprocess.TimeoutExpired):
            job.process.wait(0.5)
    job.wait().ok()
    return peak


def measure_batch(folder: Path) -> Iterator[Measurement]:
    (folder / "script").write_text("slots 16\necho\n")
    with closing(Home(folder / "home", folder / "scratch")) as home:
        home.start("--no-fsync", engine=folder / "script")
        small, large = (measure_batch_peak(home, folder, n_rows) for n_rows in (30_000, 300_000))
    yield Measurement("batch: growth from 30,000 to 300,000 rows", (large - small) / MIB, 8, False, unit="MiB")
    yield Measurement("  peak", large / MIB, unit="MiB")


def measure_embed_peaks(node: Node, home: Path, n_lines: int) -> list[int]:
    """Pipe lines through `exo embed` and return the peak bytes of the command, the node and the runner."""
    words, rng = (DATA.parent / "perplexity.txt").read_text().split(), random.Random(n_lines)
    text = "".join(" ".join(rng.sample(words, rng.randint(1, 8))) + "\n" for _ in range(n_lines))
    env = {"HOME": str(home), "EXO_HOME": str(home / "exo")}
    with (
        ThreadPoolExecutor(1) as writer,
        subprocess.Popen(
            [EXO, "embed"], env=env, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, bufsize=1
        ) as process,
    ):
        writer.submit(process.stdin.write, text)
        for number in range(1, n_lines + 1):
            assert json.loads(process.stdout.readline())["line"] == number
        peaks = [peak_rss_bytes(each) for each in (psutil.Process(process.pid), node.process, *node.process.children())]
    assert process.returncode == 0
    return peaks


def measure_embed(folder: Path) -> Iterator[Measurement]:
    with Node(EXO, folder, {}) as node:
        node.exo("place", EMBEDDER)
        small, large = (measure_embed_peaks(node, folder, n_lines) for n_lines in (1000, 10_000))
    ratio = max(after / before for before, after in zip(small, large, strict=True))
    yield Measurement("embed: 10,000 / 1,000 lines, worst process", ratio, 1.1, False)
    yield Measurement("  peak of the command", large[0] / MIB, unit="MiB")


async def reach_peak_concurrency(service: Service) -> None:
    """Hold a round's worth of streams open at once.

    RSS follows the highest number of simultaneous streams so far, which otherwise varies from round to round.
    """
    home, api = service.home, service.api
    script = service.doomed_script.with_name("blocked.txt")
    script.write_text(ECHO + "block\n")
    models = [f"blocked-{number}" for number in range(4)]
    instance_ids = [await trio.to_thread.run_sync(home.place, model, script) for model in models]
    async with trio.open_nursery() as nursery:
        for number in range(len(MODELS)):
            nursery.start_soon(stream_chat, api, models[number % len(models)], number)
        await trio.to_thread.run_sync(wait_until, lambda: count_tasks(home) == len(MODELS), "all streams to open", 60)
        for instance_id in instance_ids:
            await trio.to_thread.run_sync(partial(home.call, "delete", instance_id=instance_id))


async def sample_server_rss(service: Service) -> list[int]:
    """Return the server's RSS after each round."""
    await reach_peak_concurrency(service)
    rng, samples = random.Random(7), []
    for _ in range(N_WARMUP_ROUNDS + N_ROUNDS):
        await check_round(service, rng)
        samples.append(psutil.Process(service.server_pid).memory_info().rss)
    return samples


def measure_serve(folder: Path) -> Iterator[Measurement]:
    with start_service(folder) as service:
        samples = trio.run(sample_server_rss, service)
    growth = max(samples[N_WARMUP_ROUNDS:]) - samples[N_WARMUP_ROUNDS - 1]
    yield Measurement(f"serve: growth over {N_ROUNDS * len(MODELS):,} streams", growth / MIB, 2, False, unit="MiB")


def run() -> Iterator[Measurement]:
    for name, measure in {"batch": measure_batch, "embed": measure_embed, "serve": measure_serve}.items():
        if fnmatch(name, os.environ.get("BENCH_CASES", "*")):
            with tempfile.TemporaryDirectory() as folder:
                yield from measure(Path(folder))
