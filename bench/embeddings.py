"""Compare `/v1/embeddings` and `exo embed` with ONNX Runtime behind the same interfaces, on all-MiniLM-L6-v2.

Every request has new texts. `exo embed` uses a running node, and the peer's command loads its model each time.
"""

import base64
import json
import random
import statistics
import subprocess
import tempfile
import time
import urllib.request
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from importlib.metadata import version
from pathlib import Path
from typing import NamedTuple

import numpy as np
from huggingface_hub import snapshot_download

from bench.measure import ROUNDS, Measurement, median_ratio
from bench.servers import EXO
from tests.models.embedding_reference import DATA, EMBEDDER
from tests.models.nodes import Node
from tests.support.prerequisites import install_python_packages

ONNX_MODEL, PEER = "Xenova/all-MiniLM-L6-v2", "ONNX Runtime"
_PAUSE_SECONDS = 0.3
"""Both sides' threads spin for a while after a request."""


class Workload(NamedTuple):
    n_texts: int
    min_words: int
    max_words: int
    requests_per_round: int
    target: float


WORKLOADS = {
    "one query": Workload(1, 4, 16, 100, 0.7),
    "512 lines": Workload(512, 4, 24, 2, 1.5),
    "128 passages": Workload(128, 80, 160, 1, 1.5),
}
Embed = Callable[[Sequence[str]], np.ndarray]


def make_texts(workload: Workload, rng: random.Random) -> list[str]:
    words = (DATA.parent / "perplexity.txt").read_text().split()
    starts = rng.choices(range(len(words) - workload.max_words), k=workload.n_texts)
    return [" ".join(words[start : start + rng.randint(workload.min_words, workload.max_words)]) for start in starts]


def request_embeddings(url: str, texts: Sequence[str]) -> np.ndarray:
    body = {"model": EMBEDDER, "input": texts, "encoding_format": "base64", "truncate": True}
    with urllib.request.urlopen(f"{url}/v1/embeddings", json.dumps(body).encode(), timeout=600) as response:
        return np.array(
            [np.frombuffer(base64.b64decode(row["embedding"]), "<f4") for row in json.load(response)["data"]]
        )


def run_command(run: Callable[[str], str], texts: Sequence[str]) -> np.ndarray:
    """Give `run` a file of texts, and parse the JSON lines that it returns."""
    with tempfile.NamedTemporaryFile("w") as file:
        print(*texts, sep="\n", file=file, flush=True)
        return np.array([json.loads(line)["embedding"] for line in run(file.name).splitlines()])


@contextmanager
def start_peer() -> Iterator[dict[str, Embed]]:
    folder = snapshot_download(ONNX_MODEL, allow_patterns=["tokenizer.json", "onnx/model.onnx"])
    python = install_python_packages("onnx", "onnxruntime", f"tokenizers=={version('tokenizers')}") / "python"
    command = [python, "-P", Path(__file__).with_name("onnx_embedder.py")]

    def embed_file(name: str) -> str:
        return subprocess.check_output([*command, "embed", folder, name], text=True)

    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.DEVNULL}
    with subprocess.Popen([*command, "serve", folder], **pipes) as server:
        try:
            url = f"http://127.0.0.1:{int(server.stdout.readline())}"
            yield {"HTTP": partial(request_embeddings, url), "CLI": partial(run_command, embed_file)}
        finally:
            server.kill()


def compare(label: str, sides: dict[str, Embed], workload: Workload, target: float | None) -> Iterator[Measurement]:
    """Give both sides the same requests. The first round only warms up."""
    rng, seconds = random.Random(label), {name: list[float]() for name in sides}
    for _ in range(1 + ROUNDS):
        requests, vectors = [make_texts(workload, rng) for _ in range(workload.requests_per_round)], []
        for name, embed in sides.items():
            time.sleep(_PAUSE_SECONDS)
            start = time.perf_counter()
            vectors.append([embed(texts) for texts in requests])
            seconds[name].append((time.perf_counter() - start) / len(requests))
        np.testing.assert_allclose(*vectors, atol=1e-5)
    for name in sides:
        yield Measurement(f"{label}, {name}", 1000 * statistics.median(seconds[name][1:]), unit="ms")
    yield Measurement(f"{label}, speed / {PEER}", median_ratio(seconds[PEER][1:], seconds["exo"][1:]), target)


def run() -> Iterator[Measurement]:
    with tempfile.TemporaryDirectory() as home, Node(EXO, Path(home), {}) as node, start_peer() as peer:
        node.exo("place", EMBEDDER)
        with node.serve() as url:
            for name, workload in WORKLOADS.items():
                sides = {"exo": partial(request_embeddings, url), PEER: peer["HTTP"]}
                yield from compare(f"{name}, HTTP", sides, workload, workload.target)
        for name, workload in WORKLOADS.items():
            sides = {"exo": partial(run_command, partial(node.run, "embed", "--truncate", "--file")), PEER: peer["CLI"]}
            yield from compare(f"{name}, CLI", sides, workload._replace(requests_per_round=1), None)
