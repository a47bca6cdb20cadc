"""What exo costs a hosted server, and what two agents get from a household of two machines.

The same server process answers directly and through `exo serve`, in turns. In the household, two nodes have a core
each: one hosts the server, and the other runs MLX. HOSTED_SERVER is llama-server, ollama or mlx-lm, and HOSTED_MODEL a
size and a preset of the model cache.
"""

import itertools
import json
import os
import statistics
import tempfile
import time
import urllib.request
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from pathlib import Path
from typing import NamedTuple

import psutil

from bench.measure import Measurement, time_interleaved
from tests.e2e.cluster import Home, filter_by_argument
from tests.e2e.http_server import start_server
from tests.models.model_cache import ModelCache
from tests.support.hosting import build_real_entry, declare

KIND = os.environ.get("HOSTED_SERVER", "llama-server")
SIZE, _, PRESET = os.environ.get("HOSTED_MODEL", "1.7b:Q8_0").partition(":")
KEY, N_STREAMS, CONTEXT_TOKENS, OUTPUT_TOKENS = "bench", 4, 2048, 48
N_HISTORY_LINES, N_RESULT_LINES = 40, 12
HOUSEHOLD_SECONDS = 90.0
_REQUEST_NUMBERS = itertools.count(1000)


class Endpoint(NamedTuple):
    url: str
    model: str

    def complete(self, text: str, history: str = "") -> None:
        """Stream an answer that keeps counting, and so always reaches its token limit."""
        counting = ", ".join(map(str, range(1, 41)))
        example = [{"role": "user", "content": "Count to 40."}, {"role": "assistant", "content": counting}]
        messages = [*example, {"role": "user", "content": f"{text}\nCount to 40."}]
        if history:  # As with an agent, the cached part ends with a message, which is what the router tracks.
            messages.insert(0, {"role": "system", "content": history})
        body = {"model": self.model, "messages": messages, "temperature": 0, "max_tokens": OUTPUT_TOKENS}
        headers = {"Authorization": f"Bearer {KEY}", "Content-Type": "application/json"}
        data = json.dumps(body | {"stream": True}).encode()
        request = urllib.request.Request(f"{self.url}/v1/chat/completions", data, headers)
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=900) as response:
            assert b'"length"' in response.read(), "the answer ended early"

    def step(self, agent: int = 0) -> None:
        """Send a history that the server has cached, and a new tool result."""
        history = "".join(f"Agent {agent} read line {line} of the file.\n" for line in range(N_HISTORY_LINES))
        self.complete(f"Result {next(_REQUEST_NUMBERS)} is in.\n" * N_RESULT_LINES, history)

    def run_streams(self) -> None:
        with ThreadPoolExecutor(N_STREAMS) as pool:
            list(pool.map(self.complete, [f"Request {next(_REQUEST_NUMBERS)}." for _ in range(N_STREAMS)]))


def open_home(stack: ExitStack) -> Home:
    root = Path(stack.enter_context(tempfile.TemporaryDirectory()))
    (root / "scratch").mkdir()
    return stack.enter_context(closing(Home(root / "home", root / "scratch")))


def declare_server(home: Home, name: str, threads: int) -> dict[str, object]:
    cache = ModelCache()
    files = cache.gguf(SIZE, PRESET), cache.checkpoint(SIZE)
    entry = build_real_entry(KIND, home, *files, context=CONTEXT_TOKENS, n_slots=N_STREAMS, threads=threads)
    declare(home, server=entry | {"as": name, "api-key": KEY})
    return entry


def find_server_url(home: Home) -> str:
    [keeper] = filter_by_argument(home.children(), "exo_cli.engine.system.server_keeper")
    [server] = keeper.children()
    [port] = (each.laddr.port for each in server.net_connections("tcp") if each.status == psutil.CONN_LISTEN)
    return f"http://127.0.0.1:{port}"


def compare(label: str, direct: Callable[[], None], through_exo: Callable[[], None]) -> Iterator[Measurement]:
    seconds = time_interleaved({"direct": direct, "exo": through_exo}, clock=time.perf_counter)
    direct_seconds = statistics.median(seconds["direct"])
    spread = statistics.stdev(seconds["direct"]) / direct_seconds
    yield Measurement(f"{label} / direct", direct_seconds / statistics.median(seconds["exo"]), 0.97, spread=spread)
    yield Measurement("  direct", direct_seconds, unit="s")


def measure_overhead() -> Iterator[Measurement]:
    with ExitStack() as stack:
        home = open_home(stack)
        entry = declare_server(home, "small", threads=len(os.sched_getaffinity(0)))
        home.start()
        home.exo("place", "small", seconds=900).ok()
        direct = Endpoint(find_server_url(home), str(entry.get("model", "small")))
        through_exo = Endpoint(start_server(home), "small")
        yield from compare("an agent's step", direct.step, through_exo.step)
        yield from compare(f"{N_STREAMS} streams", direct.run_streams, through_exo.run_streams)


def count_steps_per_minute(endpoints: list[Endpoint], agents: range) -> list[float]:
    """Run an agent on each endpoint at once. Its first step, which reads the history, is not timed."""

    def run_agent(endpoint: Endpoint, agent: int) -> float:
        endpoint.step(agent)
        started_at = time.perf_counter()
        n_steps = 0
        while time.perf_counter() - started_at < HOUSEHOLD_SECONDS:
            endpoint.step(agent)
            n_steps += 1
        return 60 * n_steps / (time.perf_counter() - started_at)

    with ThreadPoolExecutor() as pool:
        return list(pool.map(run_agent, endpoints, agents))


def measure_household() -> Iterator[Measurement]:
    gguf = ModelCache().gguf(SIZE, PRESET)
    with ExitStack() as stack:
        mac, pc = open_home(stack), open_home(stack)
        declare_server(pc, gguf.stem, threads=1)
        mac.start("--threads", 1, name="mac", core=0)
        pc.start(name="pc", peer=mac, core=1)
        # Drafts would copy the counting, which no agent's answer allows to that degree.
        options = ("--engine", "mlx", "--draft", "none", "--nodes", "mac", "-o", "json")
        native = mac.exo("place", gguf, *options, seconds=900).ok().item
        options = ("--new", "--engine", "hosted", "--nodes", "pc", "-o", "json")
        hosted = mac.exo("place", gguf.stem, *options, seconds=900).ok().item
        url = start_server(mac)
        replicas = [Endpoint(url, each["instance_id"]) for each in (native, hosted)]
        separate = count_steps_per_minute(replicas, range(2))
        together = count_steps_per_minute([Endpoint(url, gguf.stem)] * 2, range(2, 4))
    yield Measurement("two agents / sum of the machines", sum(together) / sum(separate), 0.9)
    for name, rate in zip(("mlx", KIND), separate, strict=True):
        yield Measurement(f"  {name}", rate, unit="/min")


def run() -> Iterator[Measurement]:
    yield from measure_overhead()
    yield from measure_household()
