"""`exo embed` and the node use no more memory for 10,000 piped lines than for 1,000."""

import json
import random
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import psutil
import pytest

from tests.models.embedding_reference import DATA, EMBEDDER
from tests.models.nodes import Node, peak_rss_bytes

EXO = Path(sys.executable).with_name("exo")


def measure_peaks(node, home, n_lines):
    """Pipe lines through `exo embed` and return the peak MiB of the command, the node and the runner."""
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
        peaks = [
            peak_rss_bytes(each) >> 20 for each in (psutil.Process(process.pid), node.process, *node.process.children())
        ]
    assert process.returncode == 0
    return peaks


@pytest.mark.timeout(900)
def test_memory_is_flat(tmp_path_factory):
    home = tmp_path_factory.mktemp("node")
    with Node(EXO, home, {}) as node:
        node.exo("place", EMBEDDER)
        small, large = (measure_peaks(node, home, n_lines) for n_lines in (1000, 10_000))
    print(f"peak MiB of the command, node and runner: {small}, then {large}")
    assert large == pytest.approx(small, rel=0.1)
