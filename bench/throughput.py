"""SmolLM2 throughput over HTTP: against llama.cpp, on two nodes against one, and with speculative decoding.

The sides of each comparison take turns on the same prompts. Models are kept in MODEL_CACHE.
"""

import random
import statistics
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

import numpy as np

from bench.measure import Measurement, median_ratio, relative_spread
from bench.servers import STREAMS, Server, exo_server, llamacpp_server
from exo_cli.engine.inference.mlx.loading.quantize import quantize_model
from exo_cli.engine.system.machine.resources import usable_cpu_count
from tests.models.model_cache import ModelCache

ROUNDS, MEMORY_CONTEXT_TOKENS = 3, 2048
PARITY_ROUNDS = 8
"""For targets within a few percent of the expected ratio, which three rounds cannot resolve."""
PLAIN = ("--draft", "none")
WORDS = ("river", "stone", "market", "winter", "engine", "garden", "paper", "signal", "harbor", "window", "forest")
EDIT = """Change the name Anna to Maria in this text, and reply with the whole text.

Anna opened the bakery at five every morning. She lit the ovens, weighed the flour and set the dough by the window to
rise. By seven, a line formed outside, and Anna knew most of the customers by name. The teacher wanted two rolls, the
bus driver wanted rye bread, and the children wanted whatever had the most sugar on it."""
PROSE = "Write a short story about a lighthouse keeper."

Workload = Callable[[Server, random.Random], float]
"""Returns tokens per second."""


def make_prompt(rng: random.Random, words: int) -> str:
    return " ".join(rng.choices(WORDS, k=words)) + "\nA long story:"


def prefill(server: Server, rng: random.Random, words: int = 400) -> float:
    result = server.complete(make_prompt(rng, words), 1)
    return result.prompt_tokens / (result.end - result.start)


def decode(server: Server, rng: random.Random, tokens: int = 48) -> float:
    return server.complete(make_prompt(rng, 4), tokens).decode_rate


def streams(server: Server, rng: random.Random) -> float:
    with ThreadPoolExecutor(STREAMS) as pool:
        results = list(pool.map(partial(server.complete, tokens=32), [make_prompt(rng, 4) for _ in range(STREAMS)]))
    seconds = max(result.end for result in results) - min(result.start for result in results)
    return sum(result.completion_tokens for result in results) / seconds


def answer(question: str) -> Workload:
    prompt = f"<|im_start|>user\n{question}<|im_end|>\n<|im_start|>assistant\n"
    return lambda server, _: server.complete(prompt, 72, temperature=0).decode_rate


def compare(label: str, target: float, workload: Workload, *servers: Server, rounds: int = ROUNDS) -> list[Measurement]:
    """Return the first server's rate relative to the second's, then both rates."""
    for server in servers:
        server.complete(make_prompt(random.Random(label), 20), 4)
    measured, baseline = rates = list[float](), list[float]()
    for index in range(rounds):
        for side in (1, 0) if index % 2 else (0, 1):  # Neither side always goes first.
            rates[side].append(workload(servers[side], random.Random(f"{label} {index}")))
    return [
        Measurement(label, median_ratio(measured, baseline), target, spread=relative_spread(baseline)),
        Measurement("  measured", statistics.median(measured), unit="tok/s"),
        Measurement("  baseline", statistics.median(baseline), unit="tok/s"),
    ]


def measure_bandwidth() -> float:
    """Return the best rate in bytes per second at which all cores together read 1 GiB."""
    parts, seconds = np.array_split(np.ones(1 << 28, np.int32), usable_cpu_count()), []
    with ThreadPoolExecutor(len(parts)) as pool:
        for _ in range(10):
            start = time.perf_counter()
            list(pool.map(np.max, parts))
            seconds.append(time.perf_counter() - start)
    return (1 << 30) / min(seconds)


def compare_decode(label: str, target: float, model: Path, *servers: Server) -> Iterator[Measurement]:
    rows = compare(f"{label} decode / llama.cpp", target, decode, *servers)
    weight_bytes, bandwidth = sum(file.stat().st_size for file in model.glob("*.safetensors")), measure_bandwidth()
    yield from rows
    yield Measurement(
        f"  share of {bandwidth / 1e9:.1f} GB/s memory bandwidth", rows[1].value * weight_bytes / bandwidth
    )


def compare_engines(cache: ModelCache, model: Path) -> Iterator[Measurement]:
    with exo_server(model, *PLAIN) as exo, llamacpp_server(cache.gguf("1.7b", "Q4_K_M")) as baseline:
        yield from compare_decode("1.7B 4-bit", 1.0, model, exo, baseline)
        yield from compare("1.7B prefill / llama.cpp", 1.2, prefill, exo, baseline)
        yield from compare("1.7B 8 streams / llama.cpp", 1.1, streams, exo, baseline)
    small = cache.checkpoint("135m")
    with exo_server(small, *PLAIN) as exo, llamacpp_server(cache.gguf("135m", "F16")) as baseline:
        yield from compare_decode("135M 16-bit", 0.8, small, exo, baseline)


def compare_splits(model: Path) -> Iterator[Measurement]:
    """Ranks on one host share its memory bandwidth, so one node with both cores is the limit for tensor decode."""
    with (
        exo_server(model, *PLAIN) as single,
        exo_server(model, *PLAIN, "--strategy", "tensor", pinned_nodes=2) as split,
    ):
        yield from compare(
            "1.7B decode, tensor / both cores", 0.9, partial(decode, tokens=20), split, single, rounds=24
        )
    pipeline = partial(exo_server, model, *PLAIN, "--strategy", "pipeline", pinned_nodes=2)
    with pipeline() as split:
        with exo_server(model, *PLAIN, pinned_nodes=1) as single:
            yield from compare("1.7B prefill, pipeline 2 / 1", 1.7, partial(prefill, words=1000), split, single)
        with pipeline("--transport", "tcp") as direct:
            yield from compare("1.7B pipeline decode, TLS / TCP", 0.95, decode, split, direct, rounds=PARITY_ROUNDS)


def compare_speculation(model: Path) -> Iterator[Measurement]:
    with exo_server(model) as speculative, exo_server(model, *PLAIN) as plain:
        yield from compare("speculative / plain, editing", 1.4, answer(EDIT), speculative, plain)
        yield from compare(
            "speculative / plain, free prose", 0.97, answer(PROSE), speculative, plain, rounds=PARITY_ROUNDS
        )


def compare_memory(cache: ModelCache, model: Path) -> Measurement:
    """Compare peak RSS. llama.cpp allocates its KV cache at start-up, whereas exo's has to be filled."""
    context, gguf = MEMORY_CONTEXT_TOKENS, cache.gguf("1.7b", "Q4_K_M")
    with exo_server(model, context=context) as exo, llamacpp_server(gguf, context) as baseline:
        prefill(exo, random.Random(0), context - 16)
        prefill(baseline, random.Random(0), context // STREAMS - 16)
        ratio = exo.peak_memory_bytes() / baseline.peak_memory_bytes()
    return Measurement("peak memory / llama.cpp", ratio, 1.0, at_least=False)


def run() -> Iterator[Measurement]:
    cache = ModelCache()
    model = quantize_model(cache.checkpoint("1.7b"), cache.root / "SmolLM2-1.7B-Instruct-4bit", 4)
    yield from compare_engines(cache, model)
    yield from compare_splits(model)
    yield from compare_speculation(model)
    yield compare_memory(cache, model)
