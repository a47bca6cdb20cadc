"""How much a warm node's memory grows over 25,000 requests, on the node that serves and on one that forwards."""

import tempfile
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from itertools import count, cycle
from pathlib import Path

import psutil

from bench.cluster import HomeFactory
from bench.measure import Measurement
from exo_cli.engine.log.sources import ZSTD_SUFFIX
from tests.e2e.cluster import Home

N_CLIENTS, ROUND_SIZE, ROUNDS = 16, 5000, 5
MAX_GROWTH_MIB = 2
"""Less than 100 bytes per request."""


def send_requests(home: Home, numbers: range) -> None:
    with home.client() as client:
        for number in numbers:
            messages = [{"role": "user", "content": f"request {number}"}]
            client.call("chat", model="m", messages=messages, deadline_seconds=100)


def run_round(homes: Sequence[Home], start: int) -> None:
    shares = [range(start + client, start + ROUND_SIZE, N_CLIENTS) for client in range(N_CLIENTS)]
    with ThreadPoolExecutor(N_CLIENTS) as pool:
        list(pool.map(send_requests, cycle(homes), shares))


def has_compressed_log(home: Home) -> bool:
    return any(home.paths.log.glob(f"*{ZSTD_SUFFIX}"))


def read_rss_mib(home: Home) -> float:
    return psutil.Process(home.pid).memory_info().rss / (1 << 20)


def run() -> Iterator[Measurement]:
    with tempfile.TemporaryDirectory() as root, ExitStack() as stack:
        script = Path(root, "script")
        script.write_text(f"slots {N_CLIENTS}\nrepeat 3 token x\n")
        factory = HomeFactory(Path(root), stack)
        serving, forwarding = homes = factory.create(), factory.create()
        serving.start(name="serving")
        forwarding.start(peer=serving)
        serving.place("m", script, nodes=["serving"])
        starts = count(0, ROUND_SIZE)
        # The bounded caches, the log's first rotation and its first compression each add memory once, in that order.
        while not all(map(has_compressed_log, homes)):
            run_round(homes, next(starts))
        warm_sizes = [read_rss_mib(home) for home in homes]
        for _ in range(ROUNDS):
            run_round(homes, next(starts))
        for role, home, warm_mib in zip(("serving", "forwarding"), homes, warm_sizes, strict=True):
            label = f"{role} node, growth in {ROUNDS * ROUND_SIZE:,} requests"
            yield Measurement(f"{role} node, warm", warm_mib, unit="MiB")
            yield Measurement(label, read_rss_mib(home) - warm_mib, MAX_GROWTH_MIB, at_least=False, unit="MiB")
