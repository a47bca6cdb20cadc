"""A stream and a short prompt during another client's long prefill: SmolLM2-135M on both engines and on a pipeline.

FAIRNESS_CASES selects among mlx, llamacpp and pipeline.
Models are kept in MODEL_CACHE.
"""

import json
import os
import random
import threading
import time
import urllib.request
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager

from bench.measure import Measurement
from bench.servers import Server, exo_server
from bench.throughput import PLAIN, make_prompt
from tests.engine.inference.llamacpp_env import BACKEND_ENVS
from tests.models.model_cache import ModelCache

PROMPT_WORDS = 5000
LETTER_TOKENS = range(81, 107)
"""SmolLM2's a to z. A stream of only these has one token per character, however the server groups them."""


class Stream:
    """Records when each token of a response arrives, until it is told to stop."""

    def __init__(self) -> None:
        self.times = list[float]()
        self.started, self.stop = threading.Event(), threading.Event()

    def read(self, server: Server) -> None:
        body = {"model": server.model, "prompt": "a", "max_tokens": 8000, "stream": True, "user": "stream"}
        body["logit_bias"] = dict.fromkeys(LETTER_TOKENS, 100)
        request = urllib.request.Request(f"{server.url}/v1/completions", json.dumps(body).encode())
        with urllib.request.urlopen(request, timeout=900) as response:
            for chunk in (json.loads(line[6:]) for line in response if line.startswith(b"data: {")):
                self.times += [time.perf_counter()] * len(chunk["choices"][0]["text"])
                self.started.set()
                if self.stop.is_set():
                    return
        raise AssertionError("the stream ended before the prefill")

    def measure_rate(self, start: float, end: float) -> float:
        return sum(start <= at < end for at in self.times) / (end - start)


def measure(label: str, server: Server) -> Iterator[Measurement]:
    rng, stream = random.Random(label), Stream()
    warmup = server.complete(make_prompt(rng, PROMPT_WORDS // 8), 4)
    with ThreadPoolExecutor() as pool:
        # The short prompt adds a few tokens to the baseline. Beside the stream, llama.cpp would have no slot for it.
        prefilling = pool.submit(server.complete, make_prompt(rng, PROMPT_WORDS), 1)
        time.sleep(warmup.first_token - warmup.start)
        short, alone = server.complete(make_prompt(rng, 8), 1, user="short"), prefilling.result()
        alone_seconds = alone.end - alone.start
        wait_ratio, baseline_seconds = (short.end - short.start) / alone_seconds, alone_seconds / 5
        yield Measurement(f"{label}: short prompt / long prefill", wait_ratio, 0.25, at_least=False)
        reading = pool.submit(stream.read, server)
        try:
            assert stream.started.wait(300), reading.exception(0)
            time.sleep(1 + baseline_seconds)
            shared = server.complete(make_prompt(rng, PROMPT_WORDS), 1)
            time.sleep(baseline_seconds)
        finally:
            stream.stop.set()
        reading.result()
    # The stream slows as it grows, so its own rate is the mean of before and after.
    windows = (shared.start - baseline_seconds, shared.start), (shared.end, shared.end + baseline_seconds)
    own_rate = sum(stream.measure_rate(*window) for window in windows) / 2
    yield Measurement(f"{label}: stream / alone", stream.measure_rate(shared.start, shared.end) / own_rate, 0.25)
    yield Measurement("  alone", own_rate, unit="tok/s")
    yield Measurement(f"{label}: prefill / alone", alone_seconds / (shared.end - shared.start), 0.5)
    yield Measurement("  alone", alone.prompt_tokens / alone_seconds, unit="tok/s")


def start_server(cache: ModelCache, label: str) -> AbstractContextManager[Server]:
    if label in BACKEND_ENVS:
        return exo_server(cache.gguf("135m", "F16"), *PLAIN, "--engine", "llamacpp", env=BACKEND_ENVS[label]())
    options, n_pinned = {"mlx": ((), 0), "pipeline": (("--strategy", "pipeline"), 2)}[label]
    return exo_server(cache.checkpoint("135m"), *PLAIN, *options, pinned_nodes=n_pinned)


def run() -> Iterator[Measurement]:
    cache = ModelCache()
    for label in os.environ.get("FAIRNESS_CASES", "mlx llamacpp pipeline").split():
        with start_server(cache, label) as server:
            yield from measure(label, server)
