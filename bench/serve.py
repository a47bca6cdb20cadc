"""Benchmark `exo serve` against the node's RPC socket and against `mlx_lm.server`.

The RPC comparison uses the unthrottled scripted engine to isolate transport overhead. `mlx_lm.server` (with exo's BLAS)
runs the same model as exo, in interleaved rounds at increasing concurrency. With
`--baseline`, the comparison is with another installation of exo instead.
"""

import http.client
import itertools
import json
import os
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, ExitStack, contextmanager
from pathlib import Path
from typing import NamedTuple

import psutil

from bench.inference import make_model_without_eos
from bench.measure import Measurement, median_ratio, relative_spread
from exo_cli.engine.runner.blas import blas_environment
from exo_cli.engine.system.machine.cpu_threads import default_thread_count
from tests.e2e.cluster import PROGRAM, Home, wait_until
from tests.support.ports import free_port

ROUNDS, TOKENS, TOKEN = 20, 2000, "word"
MESSAGES = [{"role": "user", "content": "hi"}]
CLIENTS, MODEL_ROUNDS, MODEL_TOKENS = (1, 4, 8, 16), 9, 16
TIMEOUT_SECONDS = 600


def open_connection(port: int) -> http.client.HTTPConnection:
    """Open an HTTP connection to a local port."""
    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=TIMEOUT_SECONDS)
    connection.connect()
    return connection


def stream_http_chat(connection: http.client.HTTPConnection, **params: object) -> Iterator[str]:
    """Send a streaming chat completion request and yield its text deltas."""
    headers = {"content-type": "application/json"}
    connection.request("POST", "/v1/chat/completions", json.dumps({"stream": True, **params}), headers)
    response = connection.getresponse()
    assert response.status == 200, response.read()
    for line in response:
        if line.startswith(b"data: {"):
            yield json.loads(line[6:])["choices"][0]["delta"].get("content") or ""
    connection.close()


@contextmanager
def start_exo_serve(home: Home) -> Iterator[tuple[int, int]]:
    """Start `exo serve` for a node and yield its port and PID."""
    server = home.spawn("serve", "--no-auto-place", "--listen", "127.0.0.1:0")
    url = wait_until(lambda: server.err.partition("/v1")[0] if "/v1" in server.err else "", "its address", 30)
    yield int(url.rpartition(":")[2]), server.process.pid


# HTTP overhead.


def stream_rpc_chat(home: Home) -> Iterator[str]:
    """Send a chat request over the node's RPC socket and yield its text deltas."""
    with home.client() as client:
        for event in client.stream("chat", model="m", messages=MESSAGES, sampling={"max_tokens": TOKENS}):
            yield event["text"] if event["type"] == "chunk" else ""


def time_stream(chunks: Iterator[str]) -> tuple[float, float]:
    """Return the time to first token and the mean time per token, in seconds. A chunk may hold several tokens."""
    start = time.perf_counter()
    text = next(chunk for chunk in chunks if chunk)
    ttft = time.perf_counter() - start
    text += "".join(chunks)
    assert text == TOKEN * TOKENS
    return ttft, (time.perf_counter() - start) / TOKENS


def compare_with_rpc(home: Home, folder: Path) -> list[Measurement]:
    """Measure the overhead of HTTP relative to the RPC socket."""
    home.start()
    script = folder / "script"
    script.write_text(f"repeat forever token {TOKEN}\n")
    home.place("m", script)
    with start_exo_serve(home) as (port, _):
        transports = (
            lambda: stream_rpc_chat(home),
            lambda: stream_http_chat(open_connection(port), model="m", messages=MESSAGES, max_tokens=TOKENS),
        )
        rounds = [[time_stream(transport()) for transport in transports] for _ in range(ROUNDS + 1)][1:]
    (socket_ttft, socket_tpot), (http_ttft, http_tpot) = (
        zip(*(sample[transport] for sample in rounds), strict=True) for transport in range(2)
    )
    speed_ratio = median_ratio([*socket_tpot], [*http_tpot])
    return [
        Measurement("first token, socket", 1000 * statistics.median(socket_ttft), unit="ms"),
        Measurement("first token, exo serve", 1000 * statistics.median(http_ttft), unit="ms"),
        Measurement("tokens/s, socket", 1 / statistics.median(socket_tpot), unit="1/s"),
        Measurement("tokens/s, exo serve", 1 / statistics.median(http_tpot), unit="1/s"),
        Measurement("tokens/s, exo serve / socket", speed_ratio, 0.8, spread=relative_spread([*socket_tpot])),
    ]


# Comparison with other servers.


class BenchServer(NamedTuple):
    """A server under test: its port, its name for the test model, and its processes."""

    port: int
    model: str
    pids: tuple[int, ...]

    def time_concurrent_chats(
        self, count: int, round_index: int, tokens: int = MODEL_TOKENS
    ) -> tuple[float, list[float]]:
        """Run `count` clients with unique prompts. Return seconds per token and each client's time to first token."""

        def run_client(connection: http.client.HTTPConnection) -> float:
            text = f"{round_index} ships and {connections.index(connection)} birds: tell a long story."
            messages = [{"role": "user", "content": text}]
            start = time.perf_counter()
            chunks = stream_http_chat(connection, model=self.model, messages=messages, max_tokens=tokens, temperature=0)
            next(chunk for chunk in chunks if chunk)
            ttft = time.perf_counter() - start
            for _ in chunks:
                pass
            return ttft

        # Connect sequentially: mlx_lm.server has a listen backlog of five and drops the rest.
        connections = [open_connection(self.port) for _ in range(count)]
        start = time.perf_counter()
        with ThreadPoolExecutor(count) as clients:
            ttfts = [*clients.map(run_client, connections)]
        return (time.perf_counter() - start) / (count * tokens), ttfts

    @property
    def memory_bytes(self) -> int:
        """The total RSS of the server's processes and their descendants."""
        processes = [psutil.Process(pid) for pid in self.pids]
        by_pid = {
            process.pid: process for parent in processes for process in (parent, *parent.children(recursive=True))
        }
        return sum(process.memory_info().rss for process in by_pid.values())


def convert_to_float32(model_dir: Path) -> Path:
    """Convert a model to float32, exo's CPU compute dtype, because mlx_lm computes in the stored dtype."""
    output_dir = model_dir.with_name("wide")
    args = ("--hf-path", model_dir, "--mlx-path", output_dir, "--dequantize", "--dtype", "float32")
    subprocess.run([sys.executable, "-m", "mlx_lm", "convert", *args], check=True, capture_output=True)
    return output_dir


@contextmanager
def spawn_mlx_lm_server(folder: Path, cache: Path) -> Iterator[BenchServer]:
    """Run `mlx_lm.server` with the same BLAS and thread count as exo's runners."""
    port = free_port()
    command = [sys.executable, "-m", "mlx_lm", "server", "--model", str(folder), "--port", str(port)]
    environment = os.environ | blas_environment(cache, default_thread_count())
    with subprocess.Popen(command, env=environment, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as process:
        try:
            server = BenchServer(port, "default_model", (process.pid,))
            wait_until(lambda: _is_server_ready(port), "mlx_lm.server", 60)
            yield server
        finally:
            process.terminate()


def _is_server_ready(port: int) -> bool:
    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=5)
    try:
        connection.request("GET", "/v1/models")
        return connection.getresponse().status == 200
    except OSError:
        return False
    finally:
        connection.close()


def compare_with_mlx_lm(home: Home, folder: Path) -> list[Measurement]:
    """Compare `exo serve` with `mlx_lm.server` on the same weights."""
    model = make_model_without_eos(folder)
    return _compare_servers(
        home, "mlx_lm.server", spawn_mlx_lm_server(convert_to_float32(model), folder), model=str(model), engine="mlx"
    )


def place_and_wait(home: Home, **placement: str) -> str:
    """Place a model, wait until it is ready, and return its name."""
    with home.client() as client:
        item = client.call("place", deadline_seconds=60, **placement)["item"]
        for _ in client.stream("wait", instance_id=item["instance_id"], **{"for": "ready"}):
            pass
    return str(item["model"])


def _compare_servers(
    home: Home, name: str, baseline_server: AbstractContextManager[BenchServer], **placement: str
) -> list[Measurement]:
    """Measure `exo serve` and a baseline server at each concurrency level in `CLIENTS`."""
    home.start()
    model = place_and_wait(home, **placement)
    with start_exo_serve(home) as (port, pid), baseline_server as baseline:
        exo = BenchServer(port, model, (home.pid, pid))
        timings = {
            count: [
                (*exo.time_concurrent_chats(count, round_index), *baseline.time_concurrent_chats(count, round_index))
                for round_index in range(MODEL_ROUNDS + 1)
            ][1:]
            for count in CLIENTS
        }
        memory = [server.memory_bytes / (1 << 20) for server in (exo, baseline)]
    return [
        *(row for count, rounds in timings.items() for row in _summarize_rounds(name, count, rounds)),
        Measurement(f"memory, exo compared with {name}", memory[0], unit="MiB"),
        Measurement(f"memory, {name}", memory[1], unit="MiB"),
    ]


def _summarize_rounds(
    name: str, count: int, rounds: list[tuple[float, list[float], float, list[float]]]
) -> list[Measurement]:
    tpot, ttfts, baseline_tpot, baseline_ttfts = zip(*rounds, strict=True)
    # Pool all rounds, because which requests land in a round's first batch is arbitrary.
    ttft, baseline_ttft = (statistics.median(itertools.chain(*samples)) for samples in (ttfts, baseline_ttfts))
    overhead_ms = 1000 * (ttft - baseline_ttft)
    noise = relative_spread([*baseline_tpot])
    return [
        Measurement(f"{count} clients, {name}, tokens/s", 1 / statistics.median(baseline_tpot), unit="1/s"),
        Measurement(
            f"{count} clients, exo serve / {name}", median_ratio([*baseline_tpot], [*tpot]), 0.97, spread=noise
        ),
        Measurement(
            f"{count} clients, first token overhead (p50)", overhead_ms, 15, at_least=False, spread=noise, unit="ms"
        ),
    ]


# Comparison with another installation.


class Workload(NamedTuple):
    """A model to place, the tokens per request, and how long to measure at each concurrency level."""

    name: str
    placement: dict[str, str]
    tokens: int
    seconds: float


def compare_with_installation(program: Path, folder: Path) -> list[Measurement]:
    """Compare throughput with another exo executable. Each installation runs its own node and server."""
    script = folder / "script"
    script.write_text(f"repeat forever token {TOKEN}\n")
    workloads = (
        Workload("scripted", {"model": "m", "engine": f"scripted:{script}"}, 500, 7),
        Workload("SmolLM2", {"model": str(make_model_without_eos(folder)), "engine": "mlx"}, MODEL_TOKENS, 10),
    )
    rows = list[Measurement]()
    with ExitStack() as stack:
        installations = list[tuple[Home, int, int]]()
        for name, executable in (("current", PROGRAM), ("baseline", program)):
            home = Home(folder / name / "home", folder / name / "scratch")
            stack.callback(home.close)
            home.program = executable
            home.environment |= {"PYTHONPATH": "", "PYTHONSAFEPATH": "1"}  # each must import its own code
            home.start()
            installations.append((home, *stack.enter_context(start_exo_serve(home))))
        for workload in workloads:
            servers = [
                BenchServer(port, place_and_wait(home, **workload.placement), (pid,))
                for home, port, pid in installations
            ]
            for count in (1, 16):
                rows += _compare_throughput(workload, count, *servers)
            for home, _, _ in installations:
                home.clear()
    return rows


def _compare_throughput(workload: Workload, count: int, exo: BenchServer, baseline: BenchServer) -> list[Measurement]:
    """Run interleaved rounds after one warmup round, alternating which server goes first."""
    timings = {server: list[float]() for server in (exo, baseline)}
    deadline = time.monotonic() + workload.seconds
    for server in timings:
        server.time_concurrent_chats(count, 0, workload.tokens)
    rounds = 0
    while rounds < 3 or time.monotonic() < deadline:
        rounds += 1
        for server in (exo, baseline) if rounds % 2 else (baseline, exo):
            timings[server].append(server.time_concurrent_chats(count, rounds, workload.tokens)[0])
    # Use the interquartile range, because the full range grows with the number of rounds.
    noise = relative_spread(statistics.quantiles(timings[baseline]))
    label = f"{count} clients, {workload.name}"
    return [
        Measurement(f"{label}, baseline tokens/s", 1 / statistics.median(timings[baseline]), unit="1/s"),
        Measurement(f"{label}, exo / baseline", median_ratio(timings[baseline], timings[exo]), 0.97, spread=noise),
    ]


def run(baseline: Path | None = None) -> list[Measurement]:
    """Run each server comparison on a fresh node, or compare with the exo executable `baseline`."""
    if baseline is not None:
        with tempfile.TemporaryDirectory() as name:
            return compare_with_installation(baseline, Path(name))
    rows = list[Measurement]()
    for compare in (compare_with_rpc, compare_with_mlx_lm):
        with tempfile.TemporaryDirectory() as name, ExitStack() as stack:
            home = Home(Path(name) / "home", Path(name) / "scratch")
            stack.callback(home.close)
            rows += compare(home, Path(name))
    return rows
