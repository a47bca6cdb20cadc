"""Model files on their way: from a hub through the hub process beside a plain read, and from one node to another.

The hub, who reads from it and the nodes are processes of their own on one machine, so that nothing but the way counts.
"""

import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import psutil

from bench.measure import Row, ratio, spread
from exo_cli.engine.core.models.weight_files import Need
from exo_cli.engine.store.manifest import Manifest
from tests.e2e.cluster import Home, wait_until
from tests.support.fake_hub import COMMIT, LARGE, NEEDED, WEIGHTS, Hub, git_blob, running, sha256

ROUNDS, MEGABYTES = 3, 256
PLAIN = """
import http.client, os, sys
connection = http.client.HTTPConnection(sys.argv[1])
connection.request("GET", sys.argv[2])
answer, piece = connection.getresponse(), bytearray(1 << 20)
with open(sys.argv[3], "wb", buffering=0) as target:
    while count := answer.readinto(piece):
        target.write(memoryview(piece)[:count])
    os.fsync(target)
"""


def seconds(*words: object) -> float:
    """How long a Python process runs that is given the end of an input only when it has ended."""
    began = time.perf_counter()
    with subprocess.Popen([sys.executable, *map(str, words)], stdin=subprocess.PIPE, stdout=subprocess.DEVNULL) as each:
        assert each.wait() == 0
    return time.perf_counter() - began


def from_hub(files: dict[str, bytes], folder: Path) -> tuple[list[float], list[float]]:
    """Seconds by round: a plain read, and the hub process."""
    plain, ours = [], []
    with running(Hub(files=files)) as hub:
        for number in range(ROUNDS + 1):
            path = f"/org/tiny/resolve/{COMMIT}/{LARGE}"
            plain.append(seconds("-c", PLAIN, hub.url.removeprefix("http://"), path, folder / "plain"))
            command = f"import os; os.environ['HF_ENDPOINT'] = {hub.url!r}; import runpy, sys; sys.argv[0] = 'hub';"
            command += "runpy.run_module('exo_cli.engine.store.hub', run_name='__main__')"
            ours.append(seconds("-c", command, "files", "org/tiny", Need().word, folder / f"hub-{number}"))
    return plain[1:], ours[1:]  # the first time the hub has hashes to make


def between_nodes(files: dict[str, bytes], folder: Path) -> tuple[float, float]:
    """Seconds from the first byte to the name, and the processor seconds of the node that gives."""
    homes = [Home(folder / f"home-{name}", folder / f"scratch-{name}") for name in "ab"]
    there, here = (home.paths.models / "org--tiny" for home in homes)
    there.mkdir(parents=True)
    for name, text in files.items():
        (there / name).write_bytes(text)
    hashes = {name: sha256(text) if name == LARGE else git_blob(text) for name, text in files.items()}
    Manifest("org/tiny", COMMIT, {name: len(text) for name, text in files.items()}, hashes).write(there)
    try:
        homes[0].start()
        homes[1].start(peer=homes[0])
        wait_until(lambda: len(homes[0].nodes()) == 2, "two nodes")
        homes[0].call("place", model="org/tiny", engine="mlx", nodes=[homes[1].show()["node_id"]])
        giving = psutil.Process(homes[0].pid)
        wait_until((here / f".{LARGE}.partial").exists, "the first byte", 30)
        began, before = time.perf_counter(), sum(giving.cpu_times()[:2])
        wait_until((here / LARGE).exists, "the model", 120)
        return time.perf_counter() - began, sum(giving.cpu_times()[:2]) - before
    finally:
        for home in reversed(homes):
            home.close()


def run() -> list[Row]:
    """Files of some size, which stay in the memory of the machine."""
    files = {**NEEDED, LARGE: WEIGHTS * MEGABYTES}
    megabytes = len(files[LARGE]) / 1e6
    with tempfile.TemporaryDirectory() as name:
        plain, ours = from_hub(files, Path(name))
    shared = []
    for _ in range(ROUNDS):
        with tempfile.TemporaryDirectory() as name:
            shared.append(between_nodes(files, Path(name)))
    return [
        Row("plain read from a hub", megabytes / statistics.median(plain), unit="MB/s"),
        Row("hub process", megabytes / statistics.median(ours), unit="MB/s"),
        Row("hub process / plain read", ratio(plain, ours), spread=spread(plain)),
        Row("from node to node", megabytes / statistics.median(each for each, _ in shared), unit="MB/s"),
        Row("processor of the node that gives", statistics.median(cpu / each for each, cpu in shared), unit="cores"),
    ]
