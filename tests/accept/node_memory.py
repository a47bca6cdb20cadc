"""A warm node's memory is flat over 25,000 requests. EXO_TEST_REQUESTS sets another number."""

import math
import os
import time
from concurrent.futures import ThreadPoolExecutor
from itertools import count

import psutil
import pytest

from exo_cli.engine.log.sources import ZSTD_SUFFIX

pytestmark = pytest.mark.release_only

N_REQUESTS = int(os.environ.get("EXO_TEST_REQUESTS", "25000"))
N_CLIENTS, ROUND_SIZE = 16, 5000
TIME_LIMIT_SECONDS = 6000
MAX_GROWTH_MIB = 2
"""Less than 100 bytes per request."""


def send_requests(home, numbers, deadline):
    with home.client() as client:
        for number in numbers:
            assert time.monotonic() < deadline, f"only {number} requests in {TIME_LIMIT_SECONDS} s"
            messages = [{"role": "user", "content": f"request {number}"}]
            client.call("chat", model="m", messages=messages, deadline_seconds=100)


@pytest.mark.timeout(TIME_LIMIT_SECONDS + 300)
def test_memory_is_flat_on_the_serving_and_the_forwarding_node(new_home, script, record_metric):
    engine = script(f"seats {N_CLIENTS}", "repeat 3 token x")
    homes = {"serving": new_home(forks=False), "forwarding": new_home(forks=False)}
    homes["serving"].start(name="serving")
    homes["forwarding"].start(peer=homes["serving"])
    homes["serving"].place("m", engine, nodes=["serving"])
    deadline, starts = time.monotonic() + TIME_LIMIT_SECONDS, count(0, ROUND_SIZE)
    resident_mib = {role: [] for role in homes}

    def run_round():
        start = next(starts)
        shares = [range(start + client, start + ROUND_SIZE, N_CLIENTS) for client in range(N_CLIENTS)]
        with ThreadPoolExecutor(N_CLIENTS) as pool:
            list(pool.map(send_requests, [*homes.values()] * (N_CLIENTS // 2), shares, [deadline] * N_CLIENTS))
        for role, home in homes.items():
            resident_mib[role].append(psutil.Process(home.pid).memory_info().rss / (1 << 20))
        latest = {role: round(sizes[-1], 1) for role, sizes in resident_mib.items()}
        print(f"MiB after {start + ROUND_SIZE} requests:", latest)

    # The bounded caches, the log's first rotation and its first compression each add memory once, in that order.
    while not all(any(home.paths.log.glob(f"*{ZSTD_SUFFIX}")) for home in homes.values()):
        run_round()
    n_rounds = math.ceil(N_REQUESTS / ROUND_SIZE)
    for _ in range(n_rounds):
        run_round()
    for role, sizes in resident_mib.items():
        label = f"MiB of the {role} node every {ROUND_SIZE:,} requests"
        target = f"at most +{MAX_GROWTH_MIB} in the last {n_rounds} rounds"
        record_metric(label, " ".join(f"{each:.1f}" for each in sizes), target)
    assert max(sizes[-1] - sizes[-1 - n_rounds] for sizes in resident_mib.values()) <= MAX_GROWTH_MIB
