"""Compare `/v1/embeddings` with sentence-transformers in its own process, on the same cores and texts.

Set SENTENCE_TRANSFORMERS_PYTHON to an interpreter that has that library. Without it, only exo is measured.
"""

import json
import os
import random
import statistics
import sys
import tempfile
import time
import urllib.request
from contextlib import ExitStack
from functools import partial
from pathlib import Path

from bench.measure import Measurement, median_ratio, relative_spread, spawn_worker, time_interleaved
from tests.models.embedding_reference import DATA, EMBEDDER

WORKLOADS = {"sentences": (128, 4, 24), "passages": (16, 80, 160), "one query": (1, 8, 8)}
"""(texts per request, minimum words, maximum words)"""


def make_texts(workload: str) -> list[str]:
    words, rng = (DATA.parent / "perplexity.txt").read_text().split(), random.Random(0)
    count, shortest, longest = WORKLOADS[workload]
    starts = rng.sample(range(len(words) - longest), count)
    return [" ".join(words[start : start + rng.randint(shortest, longest)]) for start in starts]


def request_embeddings(url: str, workload: str) -> None:
    body = {"model": EMBEDDER, "input": make_texts(workload), "encoding_format": "base64", "truncate": True}
    with urllib.request.urlopen(f"{url}/v1/embeddings", json.dumps(body).encode(), timeout=600) as response:
        assert len(json.load(response)["data"]) == len(body["input"])


def run() -> list[Measurement]:
    from bench.servers import EXO
    from tests.models.nodes import Node

    rows = []
    with tempfile.TemporaryDirectory() as home, ExitStack() as stack:
        sides = {}
        if python := os.environ.get("SENTENCE_TRANSFORMERS_PYTHON"):
            sides["baseline"] = stack.enter_context(spawn_worker("bench.embeddings", python=python))[1]
        node = stack.enter_context(Node(EXO, Path(home), {}))
        node.exo("place", EMBEDDER)
        sides["exo"] = partial(request_embeddings, stack.enter_context(node.serve()))
        assert not python or sides["baseline"]("one query"), f"{python} cannot run sentence-transformers"
        for workload, (count, *_) in WORKLOADS.items():
            seconds = time_interleaved(
                {name: partial(side, workload) for name, side in sides.items()}, clock=time.perf_counter
            )
            rows += [
                Measurement(f"{workload}, {name}", count / statistics.median(seconds[name]), unit="text/s")
                for name in sides
            ]
            if baseline := seconds.get("baseline"):
                ratio, threshold = median_ratio(baseline, seconds["exo"]), 0.8 if count > 1 else None
                rows.append(
                    Measurement(f"{workload}, exo / baseline", ratio, threshold, spread=relative_spread(baseline))
                )
    return rows


def run_baseline_worker() -> None:
    """Embed the workload that each line of stdin names."""
    import torch
    from sentence_transformers import SentenceTransformer

    if sys.platform == "linux":
        torch.set_num_threads(len(os.sched_getaffinity(0)))
    model = SentenceTransformer(EMBEDDER)
    for line in sys.stdin:
        print(len(model.encode(make_texts(line.strip()))), flush=True)


if __name__ == "__main__":
    run_baseline_worker()
