"""A node's memory is flat over 50,000 requests. EXO_TEST_REQUESTS sets another number."""

import os
import time
from concurrent.futures import ThreadPoolExecutor

import psutil
import pytest

pytestmark = pytest.mark.release_only

N_REQUESTS = int(os.environ.get("EXO_TEST_REQUESTS", "50000"))
N_CLIENTS, N_ROUNDS = 16, 10
TIME_LIMIT_SECONDS = 6000
MAX_GROWTH_MIB = 4
"""After the first round, in which the bounded caches fill. A leak of 100 bytes per request exceeds it."""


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
    deadline, size = time.monotonic() + TIME_LIMIT_SECONDS, N_REQUESTS // N_ROUNDS
    resident_mib = {role: [] for role in homes}
    for start in range(0, N_ROUNDS * size, size):
        shares = [range(start + client, start + size, N_CLIENTS) for client in range(N_CLIENTS)]
        with ThreadPoolExecutor(N_CLIENTS) as pool:
            list(pool.map(send_requests, [*homes.values()] * (N_CLIENTS // 2), shares, [deadline] * N_CLIENTS))
        for role, home in homes.items():
            resident_mib[role].append(psutil.Process(home.pid).memory_info().rss / (1 << 20))
        print(
            f"MiB after {start + size} requests:", {role: round(sizes[-1], 1) for role, sizes in resident_mib.items()}
        )
    for role, sizes in resident_mib.items():
        label = f"MiB of the {role} node every {size:,} requests"
        record_metric(label, " ".join(f"{each:.1f}" for each in sizes), f"at most +{MAX_GROWTH_MIB}")
    assert max(sizes[-1] - sizes[0] for sizes in resident_mib.values()) <= MAX_GROWTH_MIB
