"""Benchmark model downloads: from a hub (against a plain HTTP read) and between nodes.

The hub, downloader and nodes are separate processes on one machine, so only transfer overhead is measured.
The model is SmolLM2-135M, kept in MODEL_CACHE.
"""

import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import psutil

from bench.measure import Measurement, median_ratio, relative_spread
from exo_cli.engine.core.models.weight_files import FileSelection
from exo_cli.engine.store.manifest import Manifest
from tests.e2e.cluster import Home, wait_until
from tests.models.model_cache import ModelCache
from tests.support.fake_hub import COMMIT, REQUIRED_FILES, WEIGHTS_FILE, FakeHub, git_blob_id, serve_hub, sha256

ROUNDS = 3
PLAIN_DOWNLOAD_SCRIPT = """
import http.client, os, sys
connection = http.client.HTTPConnection(sys.argv[1])
connection.request("GET", sys.argv[2])
response, buffer = connection.getresponse(), bytearray(1 << 20)
with open(sys.argv[3], "wb", buffering=0) as target:
    while count := response.readinto(buffer):
        target.write(memoryview(buffer)[:count])
    os.fsync(target)
"""


def time_python_process(*args: object) -> float:
    """Return the wall time of a Python subprocess, keeping its stdin open until it exits."""
    start = time.perf_counter()
    with subprocess.Popen(
        [sys.executable, *map(str, args)], stdin=subprocess.PIPE, stdout=subprocess.DEVNULL
    ) as process:
        assert process.wait() == 0
    return time.perf_counter() - start


def time_hub_download(files: dict[str, bytes], directory: Path) -> tuple[list[float], list[float]]:
    """Return seconds per round for a plain HTTP download and for exo's hub download process."""
    baseline, exo = [], []
    with serve_hub(FakeHub(files=files)) as hub:
        for number in range(ROUNDS + 1):
            path = f"/org/tiny/resolve/{COMMIT}/{WEIGHTS_FILE}"
            baseline.append(
                time_python_process(
                    "-c", PLAIN_DOWNLOAD_SCRIPT, hub.url.removeprefix("http://"), path, directory / "plain"
                )
            )
            command = f"import os; os.environ['HF_ENDPOINT'] = {hub.url!r}; import runpy, sys; sys.argv[0] = 'hub';"
            command += "runpy.run_module('exo_cli.engine.store.hub', run_name='__main__')"
            exo.append(
                time_python_process(
                    "-c", command, "files", "org/tiny", FileSelection().argument, directory / f"hub-{number}"
                )
            )
    return baseline[1:], exo[1:]  # the hub computes hashes during the first round


def time_peer_download(files: dict[str, bytes], directory: Path) -> tuple[float, float]:
    """Return the wall time of a node-to-node transfer from its first byte, and the sender's CPU time, in seconds."""
    homes = [Home(directory / f"home-{name}", directory / f"scratch-{name}") for name in "ab"]
    source_dir, target_dir = (home.paths.models / "org--tiny" for home in homes)
    source_dir.mkdir(parents=True)
    for name, content in files.items():
        (source_dir / name).write_bytes(content)
    hashes = {
        name: sha256(content) if name == WEIGHTS_FILE else git_blob_id(content) for name, content in files.items()
    }
    Manifest("org/tiny", COMMIT, {name: len(content) for name, content in files.items()}, hashes).write(source_dir)
    try:
        homes[0].start()
        homes[1].start(peer=homes[0])
        wait_until(lambda: len(homes[0].nodes()) == 2, "two nodes")
        homes[0].call("place", model="org/tiny", engine="mlx", nodes=[homes[1].show()["node_id"]])
        sender = psutil.Process(homes[0].pid)
        wait_until((target_dir / f".{WEIGHTS_FILE}.partial").exists, "the first byte", 30)
        start, cpu_before = time.perf_counter(), sum(sender.cpu_times()[:2])
        wait_until((target_dir / WEIGHTS_FILE).exists, "the model", 120)
        return time.perf_counter() - start, sum(sender.cpu_times()[:2]) - cpu_before
    finally:
        for home in reversed(homes):
            home.close()


def run() -> list[Measurement]:
    """Measure download throughput with files that fit in the page cache."""
    checkpoint = ModelCache().checkpoint("135m")
    files = {name: (checkpoint / name).read_bytes() for name in REQUIRED_FILES}
    megabytes = len(files[WEIGHTS_FILE]) / 1e6
    with tempfile.TemporaryDirectory() as temp_dir:
        baseline, exo = time_hub_download(files, Path(temp_dir))
    peer_timings = []
    for _ in range(ROUNDS):
        with tempfile.TemporaryDirectory() as temp_dir:
            peer_timings.append(time_peer_download(files, Path(temp_dir)))
    return [
        Measurement("plain read from a hub", megabytes / statistics.median(baseline), unit="MB/s"),
        Measurement("hub process", megabytes / statistics.median(exo), unit="MB/s"),
        Measurement("hub process / plain read", median_ratio(baseline, exo), spread=relative_spread(baseline)),
        Measurement(
            "peer download", megabytes / statistics.median(elapsed for elapsed, _ in peer_timings), unit="MB/s"
        ),
        Measurement("sender CPU", statistics.median(cpu / elapsed for elapsed, cpu in peer_timings), unit="cores"),
    ]
