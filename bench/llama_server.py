"""Benchmark `exo serve` on a `llama-server` against the same program used directly.

The baseline gets the arguments that exo passed to its own server, and a TCP port. Both receive the same completion
requests in interleaved rounds. `BENCH_GGUF` names another model, and `BENCH_ROUNDS` sets the number of rounds.
"""

import json
import os
import re
import statistics
import subprocess
import tempfile
import time
import urllib.request
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from bench.measure import Measurement, median_ratio, relative_spread
from bench.servers import EXO
from exo_cli.engine.inference.llamacpp.tokenizer_metadata import TokenizerMetadata
from tests.e2e.cluster import filter_by_argument, wait_until
from tests.engine.inference.llamacpp_env import find_program
from tests.engine.inference.smollm import gguf_file
from tests.models.nodes import Node
from tests.support.ports import free_port

TARGET, CONTEXT_TOKENS = 0.95, 4096
_EOS = re.compile("end|eo[mst]|</s>|return|call|turn")
WORKLOADS = {"prefill": (1, 300, 1), "decode": (1, 0, 48), "4 streams": (4, 0, 24)}
"""Concurrent requests, padding words per prompt and tokens per response."""


def complete(url: str, options: dict[str, object], prompt: str, max_tokens: int) -> None:
    """Stream exactly `max_tokens` tokens, with every sampler set, since the two servers have different defaults."""
    body = {**options, "prompt": prompt, "max_tokens": max_tokens, "stream": True}
    body |= {"temperature": 0, "top_k": 40, "top_p": 1, "min_p": 0, "stream_options": {"include_usage": True}}
    headers = {"Content-Type": "application/json"}
    request = urllib.request.Request(f"{url}/v1/completions", json.dumps(body).encode(), headers)
    with urllib.request.urlopen(request, timeout=900) as response:
        *_, last = (json.loads(line[6:]) for line in response if line.startswith(b"data: {"))
    assert last["usage"]["completion_tokens"] == max_tokens, last


def time_round(url: str, options: dict[str, object], workload: str, round_index: int) -> float:
    """Return the seconds for one round. Prompts start differently to miss the cache."""
    count, words, max_tokens = WORKLOADS[workload]
    prompts = [f"{round_index}.{index} {workload}: {'word ' * words}Once upon a time" for index in range(count)]
    start = time.perf_counter()
    with ThreadPoolExecutor(count) as pool:
        list(pool.map(lambda prompt: complete(url, options, prompt, max_tokens), prompts))
    return time.perf_counter() - start


@contextmanager
def start_baseline(command: Sequence[str], environment: dict[str, str]) -> Iterator[str]:
    """Run exo's server command on a TCP port, and yield its URL."""
    port, host_index = free_port(), command.index("--host")
    command = [*command[:host_index], *command[host_index + 2 :], "--host", "127.0.0.1", "--port", str(port)]
    url = f"http://127.0.0.1:{port}"
    with subprocess.Popen(command, env=environment, stdout=subprocess.DEVNULL) as process:

        def is_ready() -> bool:
            assert process.poll() is None, "llama-server exited"
            with suppress(OSError), urllib.request.urlopen(f"{url}/health", timeout=60):
                return True
            return False

        try:
            wait_until(is_ready, "llama-server", 600)
            yield url
        finally:
            process.kill()


def run() -> list[Measurement]:
    """Measure each workload's speed through exo, relative to the baseline."""
    program = find_program("llama-server")
    assert program, "needs make llama-server, or llama-server on PATH"
    model, n_rounds = Path(os.environ.get("BENCH_GGUF") or gguf_file()), int(os.environ.get("BENCH_ROUNDS", "5"))
    rows = list[Measurement]()
    with tempfile.TemporaryDirectory() as home, ExitStack() as stack:
        node = stack.enter_context(Node(EXO, Path(home), {}, options=("--llama-server", program)))
        name = node.exo("place", model.absolute(), "--engine", "llamacpp", "--context", CONTEXT_TOKENS)["model"]
        special_ids = TokenizerMetadata(model).special_token_ids
        options = {"model": name, "logit_bias": {special_ids[text]: -100 for text in filter(_EOS.search, special_ids)}}
        [server] = filter_by_argument(node.process.children(recursive=True), "--kv-unified")
        urls = [
            stack.enter_context(node.serve()),
            stack.enter_context(start_baseline(server.cmdline(), server.environ())),
        ]
        for workload, (count, words, max_tokens) in WORKLOADS.items():
            timings = {url: list[float]() for url in urls}
            for round_index in range(n_rounds + 1):
                for url in urls if round_index % 2 else reversed(urls):
                    timings[url].append(time_round(url, options, workload, round_index))
            exo, baseline = (timings[url][1:] for url in urls)
            rate = count * (words + max_tokens) / statistics.median(baseline)
            ratio, spread = median_ratio(baseline, exo), relative_spread(baseline)
            rows += [
                Measurement(f"{workload}, llama-server tokens/s", rate, unit="1/s"),
                Measurement(f"{workload}, exo serve / llama-server", ratio, TARGET, spread=spread),
            ]
    return rows
