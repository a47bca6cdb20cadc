"""Benchmark token relay for concurrent streams, through the runner's node and through a second node.

The scripted engine emits tokens at a fixed rate, so a token's position gives its emission time. Delays are relative to
the stream's fastest token.
"""

import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import psutil

from bench.cluster import HomeFactory
from bench.measure import Measurement
from tests.e2e.cluster import Home, wait_until

STREAMS, RATE, SECONDS = 16, 125, 10
LATE_SECONDS = 0.05


def measure_token_delays(home: Home) -> list[float]:
    """Stream one completion and return each token's relay delay in seconds."""
    offsets = list[float]()
    with home.client() as client:
        for event in client.stream("chat", model="m", messages=[{"role": "user", "content": "hi"}]):
            if event["type"] == "chunk":
                now = time.perf_counter()
                offsets += [now - (len(offsets) + index) / RATE for index in range(event["text"].count("w"))]
    assert len(offsets) == RATE * SECONDS
    return [offset - min(offsets) for offset in offsets]


def measure_relay(entry_node: Home, nodes: list[Home], route: str) -> list[Measurement]:
    """Measure token delay and node CPU time with all streams sent to `entry_node`."""

    def read_cpu_seconds() -> list[float]:
        return [sum(psutil.Process(home.pid).cpu_times()[:2]) for home in nodes]

    before = read_cpu_seconds()
    with ThreadPoolExecutor(STREAMS) as clients:
        delays = [delay for stream in clients.map(measure_token_delays, [entry_node] * STREAMS) for delay in stream]
    busiest = max(after - initial for after, initial in zip(read_cpu_seconds(), before, strict=True))
    on_time_fraction = sum(delay <= LATE_SECONDS for delay in delays) / len(delays)
    return [
        Measurement(f"tokens within 50 ms, through {route}", on_time_fraction, 0.98),
        Measurement(
            f"node CPU per token, through {route}", 1e6 * busiest / len(delays), 100, at_least=False, unit="us"
        ),
    ]


def run() -> list[Measurement]:
    """Measure local and forwarded relay at a total of 2,000 tokens per second."""
    with tempfile.TemporaryDirectory() as temp_dir, ExitStack() as stack:
        homes = HomeFactory(Path(temp_dir), stack)
        first, second = nodes = [homes.create(), homes.create()]
        first.start()
        second.start(peer=first)
        wait_until(lambda: len(second.nodes()) == len(nodes), "two nodes")
        script = Path(temp_dir) / "script"
        script.write_text(f'slots {STREAMS}\nrate {RATE}\nrepeat {RATE * SECONDS} token "w "\n')
        first.place("m", script)
        first_has_runner = first.runners()[0]["node_id"] == (first.show() or {})["node_id"]
        local, remote = (first, second) if first_has_runner else (second, first)
        return measure_relay(local, [local], "one node") + measure_relay(remote, nodes, "two nodes")
