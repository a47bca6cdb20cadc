"""Benchmark a chat through a node against in-process mlx_lm.

Both use the same prompts, weights, dtype, thread count and BLAS. Rounds are interleaved and EOS is disabled.
"""

import os
import statistics
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

from bench.inference import make_model_without_eos
from bench.measure import Measurement, median_ratio, relative_spread, spawn_worker
from bench.serve import convert_to_float32, place_and_wait
from exo_cli.engine.runner.blas import blas_environment
from exo_cli.engine.system.machine.cpu_threads import default_thread_count
from tests.e2e.cluster import Home

ROUNDS, TOKENS = 7, 96
TokenLatency = tuple[float, float]
"""(time to first token, time per subsequent token), in seconds."""


def time_stream(tokens: Iterator[object]) -> TokenLatency:
    """Consume a stream of `TOKENS` tokens and return its latencies."""
    start = time.perf_counter()
    next(tokens)
    first_token_at = time.perf_counter()
    for _ in tokens:
        pass
    return first_token_at - start, (time.perf_counter() - first_token_at) / (TOKENS - 1)


def time_exo_chat(home: Home, model: str, text: str) -> TokenLatency:
    """Time one chat request over the node's RPC socket, as `exo chat` sends it."""
    messages, sampling = [{"role": "user", "content": text}], {"temperature": 0, "max_tokens": TOKENS}
    with home.client() as client:
        events = client.stream("chat", model=model, messages=messages, sampling=sampling)
        return time_stream(event for event in events if event["type"] == "chunk")


def run_mlx_lm_worker(model_dir: str) -> None:
    """Generate with mlx_lm for each prompt on stdin and print the latencies. Runs in a subprocess."""
    import mlx_lm

    model, tokenizer = mlx_lm.load(model_dir)
    for line in sys.stdin:
        messages = [{"role": "user", "content": line.strip()}]

        def generate(messages: list[dict[str, str]] = messages) -> Iterator[object]:
            prompt = tokenizer.apply_chat_template(messages, add_generation_prompt=True)
            yield from mlx_lm.stream_generate(model, tokenizer, prompt, max_tokens=TOKENS)

        print(*time_stream(generate()), flush=True)


def run() -> list[Measurement]:
    """Measure the throughput and first-token overhead of chatting through a node."""
    with tempfile.TemporaryDirectory() as temp_dir, ExitStack() as stack:
        model_dir = make_model_without_eos(Path(temp_dir))
        home = Home(Path(temp_dir) / "home", Path(temp_dir) / "scratch")
        stack.callback(home.close)
        home.start()
        model = place_and_wait(home, model=str(model_dir), engine="mlx")
        environment = os.environ | blas_environment(Path(temp_dir), default_thread_count())
        _, query_worker = stack.enter_context(
            spawn_worker("bench.chat", convert_to_float32(model_dir), environment=environment)
        )
        prompts = [f"{number} ships and a bird: tell a long story." for number in range(ROUNDS + 1)]
        rounds = [(*time_exo_chat(home, model, text), *query_worker(text)) for text in prompts][1:]
    ttft, tpot, baseline_ttft, baseline_tpot = map(list, zip(*rounds, strict=True))
    overhead_ms = 1000 * statistics.median(exo - baseline for exo, baseline in zip(ttft, baseline_ttft, strict=True))
    return [
        Measurement(
            "tokens/s, exo chat / mlx_lm in process",
            median_ratio(baseline_tpot, tpot),
            0.97,
            spread=relative_spread(baseline_tpot),
        ),
        Measurement(
            "time to first token, overhead",
            overhead_ms,
            25,
            at_least=False,
            spread=relative_spread(baseline_ttft),
            unit="ms",
        ),
    ]


if __name__ == "__main__":
    run_mlx_lm_worker(sys.argv[1])
