"""`exo batch` against a native `llama-server` on the same GGUF file, and a chat's first token during a job.

BATCH_CASES selects among rate, mlx and llamacpp. BENCH_ROUNDS sets the rounds of the first.
"""

import json
import os
import random
import statistics
import tempfile
import time
import urllib.request
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from bench.gguf_models import start_peer
from bench.measure import Measurement, median_ratio, relative_spread
from bench.servers import Server, build_llamacpp, exo_server
from bench.throughput import WORDS, make_prompt
from exo_cli.engine.core.fair_share import MLX_SLOTS
from exo_cli.engine.inference.mlx.generation.scheduler import INTERLEAVED_CHUNK_TOKENS
from tests.e2e.cluster import wait_until
from tests.engine.inference.llamacpp_env import require_llamacpp_env
from tests.models.model_cache import ModelCache

INSTRUCTION = (
    "You label notes for an archive. Read the note below, decide whether it is about nature, trade, machines or "
    "buildings, and reply with that label and a short reason. Do not repeat the note, and do not ask questions. Note: "
)
N_ROWS, OUTPUT_TOKENS = 128, 16
END_TOKEN_IDS = (0, 2)
"""SmolLM2's, which are suppressed so that both sides generate equally many tokens."""


def make_notes(seed: object, count: int) -> list[str]:
    rng = random.Random(str(seed))
    return [" ".join(rng.choices(WORDS, k=12)) for _ in range(count)]


def build_batch_command(
    model: str, notes: Sequence[str], folder: Path, max_tokens: int = OUTPUT_TOKENS
) -> list[object]:
    (folder / "in.txt").write_text("\n".join(notes))
    command = [
        "batch",
        folder / "in.txt",
        "--out",
        folder / "out.jsonl",
        "-m",
        model,
        "--template",
        INSTRUCTION + "{line}",
    ]
    biases = [f"--logit-bias={token_id}=-100" for token_id in END_TOKEN_IDS]
    return [*command, "--temperature", 0, "--max-tokens", max_tokens, *biases]


def measure_batch_rate(server: Server, notes: Sequence[str], model: str = "") -> float:
    """Return the rows per second of `exo batch`, including its start-up."""
    with tempfile.TemporaryDirectory() as folder:
        command, start = build_batch_command(model or server.model, notes, Path(folder)), time.perf_counter()
        with server.nodes[0].spawn(*command) as job:
            errors = job.communicate()[1]
        assert job.returncode == 0, errors
        return len(notes) / (time.perf_counter() - start)


def post_chat(url: str, model: str, messages: Sequence[dict], max_tokens: int) -> dict:
    body = {"model": model, "messages": messages, "temperature": 0, "max_tokens": max_tokens}
    body["logit_bias"] = dict.fromkeys(END_TOKEN_IDS, -100)
    headers = {"Content-Type": "application/json"}
    request = urllib.request.Request(f"{url}/v1/chat/completions", json.dumps(body).encode(), headers)
    with urllib.request.urlopen(request, timeout=900) as response:
        reply = json.load(response)
    assert reply["usage"]["completion_tokens"] == max_tokens, reply
    return reply


def measure_client_rate(url: str, notes: Sequence[str], n_threads: int) -> float:
    """Return the rows per second of a concurrent HTTP client."""
    chats, start = [[{"role": "user", "content": INSTRUCTION + note}] for note in notes], time.perf_counter()
    with ThreadPoolExecutor(n_threads) as pool:
        list(pool.map(lambda messages: post_chat(url, "model", messages, OUTPUT_TOKENS), chats))
    return len(notes) / (time.perf_counter() - start)


def compare_rates(exo: Server, baseline_url: str) -> Iterator[Measurement]:
    rates, baseline_rates = list[float](), list[float]()
    measure_batch_rate(exo, make_notes("warmup", MLX_SLOTS))
    measure_client_rate(baseline_url, make_notes("warmup", MLX_SLOTS), MLX_SLOTS)
    for index in range(int(os.environ.get("BENCH_ROUNDS", "3"))):
        rates.append(measure_batch_rate(exo, make_notes(index, N_ROWS)))
        baseline_rates.append(measure_client_rate(baseline_url, make_notes(index, N_ROWS), 2 * MLX_SLOTS))
    ratio, spread = median_ratio(rates, baseline_rates), relative_spread(baseline_rates)
    yield Measurement("exo batch / llama-server", ratio, 1.5, spread=spread)
    yield Measurement("  exo batch", statistics.median(rates), unit="rows/s")
    yield Measurement("  llama-server", statistics.median(baseline_rates), unit="rows/s")


def measure_first_token(label: str, server: Server) -> Iterator[Measurement]:
    """Time chats beside a job whose long answers keep their slots."""
    rng = random.Random(label)

    def time_first_token(n_words: int) -> float:
        result = server.complete(make_prompt(rng, n_words), 1)
        return result.end - result.start

    usual = statistics.median(time_first_token(24) for _ in range(5))
    chunk = time_first_token(INTERLEAVED_CHUNK_TOKENS)
    with tempfile.TemporaryDirectory() as folder:
        command = build_batch_command(server.model, make_notes(label, 1000), Path(folder), max_tokens=48)
        with server.nodes[0].spawn(*command) as job:
            try:
                wait_until(lambda: len(server.nodes[0].exo("tasks")) > 8, "the job to start")
                waits = [time.sleep(rng.random()) or time_first_token(24) for _ in range(12)]
            finally:
                job.kill()
    yield Measurement(f"{label}: worst first token / (2 usual + chunk)", max(waits) / (2 * usual + chunk), 1, False)
    yield Measurement("  usual", 1e3 * usual, unit="ms")
    yield Measurement("  median during the job", 1e3 * statistics.median(waits), unit="ms")


def measure_overtaking(label: str, server: Server) -> Measurement:
    """Count the requests of a burst that get their first token before a chat that arrives just after them."""
    rng = random.Random(label)
    with ThreadPoolExecutor(30) as pool:
        burst = [pool.submit(server.complete, make_prompt(rng, 24), 16, user="other") for _ in range(30)]
        time.sleep(0.3)
        chat = server.complete(make_prompt(rng, 24), 1)
    n_ahead = sum(each.result().first_token < chat.end for each in burst)
    return Measurement(f"{label}: of a burst of 30, ahead of a chat", n_ahead, MLX_SLOTS, False, unit="")


def run() -> Iterator[Measurement]:
    cache = ModelCache()
    gguf, cases = cache.gguf("135m", "Q4_K_M"), os.environ.get("BATCH_CASES", "rate mlx llamacpp").split()
    if {"rate", "mlx"} & {*cases}:
        with exo_server(gguf) as exo:
            if "rate" in cases:
                with start_peer(build_llamacpp("llama-server"), gguf, "-np", MLX_SLOTS) as (url, _):
                    yield from compare_rates(exo, url)
            if "mlx" in cases:
                yield measure_overtaking("mlx", exo)
                yield from measure_first_token("mlx", exo)
    if "llamacpp" in cases:
        with exo_server(gguf, "--engine", "llamacpp", env=require_llamacpp_env()) as exo:
            yield measure_overtaking("llamacpp", exo)
            yield from measure_first_token("llamacpp", exo)
