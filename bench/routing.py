"""Routing between two replicas with CPU quotas of three to one, against nginx's least_conn over two llama.cpp servers.

It needs a writable cpu cgroup, and nginx on PATH. ROUTING_CASES selects among exo and nginx. Each replica has its own
core. Only the runners are limited, so that the nodes cannot see the quotas. ROUTING_ROWS sets the size of the batch.
"""

import os
import shutil
import subprocess
import tempfile
import time
import urllib.request
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from itertools import cycle
from pathlib import Path

from bench.batch import make_notes, measure_batch_rate, measure_client_rate, post_chat
from bench.measure import Measurement, pin_to_core
from bench.servers import STREAMS, Server, exo_server, llamacpp_server
from tests.e2e.cluster import filter_by_argument, wait_until
from tests.e2e.host_faults import cpu_quota
from tests.models.model_cache import ModelCache
from tests.support.ports import free_port

SLOW_CPUS, FAST_CPUS = 0.3, 0.9
N_LONE_REQUESTS, LONE_TOKENS = 80, 12
N_SLOW_ROWS = int(os.environ.get("ROUTING_ROWS", "128")) // 4
NGINX_CONFIG = """
user {user} {group}; daemon off; master_process off; pid {folder}/pid; error_log {folder}/errors; events {{}}
http {{
    log_format upstream $upstream_addr; access_log {folder}/access upstream;
    client_body_temp_path {folder}; proxy_temp_path {folder};
    fastcgi_temp_path {folder}; uwsgi_temp_path {folder}; scgi_temp_path {folder};
    upstream replicas {{ least_conn; server {slow}; server {fast}; }}
    server {{ listen 127.0.0.1:{port}; location / {{ proxy_pass http://replicas; proxy_read_timeout 900; }} }}
}}
"""
Send = Callable[[list[dict], int], dict]
"""Sends messages with a token limit, and returns the response."""


def send_lone_requests(url: str, model: str) -> None:
    for note in make_notes("lone", N_LONE_REQUESTS):
        post_chat(url, model, [{"role": "user", "content": note}], LONE_TOKENS)


def time_follow_ups(first: Send, send: Send, seed: str, n_notes: int, max_tokens: int) -> float:
    """Start a conversation with `first`, and return the seconds that its next two turns take with `send`."""
    messages = [{"role": "user", "content": ". ".join(make_notes(seed, n_notes))}]
    reply, start = first(messages, 4), time.perf_counter()
    for _ in range(2):
        messages += [{"role": "assistant", "content": reply["choices"][0]["message"]["content"]}]
        messages += [{"role": "user", "content": "Go on."}]
        reply = send(messages, max_tokens)
    return time.perf_counter() - start


def compare_conversations(
    label: str, senders: Sequence[Send], find_fast_share: Callable[[int], float], bar: float | None
) -> Iterator[Measurement]:
    """A conversation begins on the slow replica. Its next turns should run wherever they are quicker.

    `senders` reach the slow replica, the fast one and the router. `find_fast_share(n)` covers the last `n` requests.
    """
    for name, n_notes, max_tokens in (("long history", 60, 4), ("long answer", 1, 48)):
        for index, send in enumerate(senders[:2]):  # A replica captures programs for each new shape of request.
            time_follow_ups(senders[0], send, f"warmup {name} {index}", n_notes, max_tokens)
        stay, move, routed = (
            time_follow_ups(senders[0], send, f"{name} {index}", n_notes, max_tokens)
            for index, send in enumerate(senders)
        )
        share = find_fast_share(2) if move < stay else 1 - find_fast_share(2)
        yield Measurement(f"{label}: {name}, turns on the quicker replica", share, bar)
        yield Measurement("  time, staying / moving", stay / move)
        yield Measurement("  time, routed / quicker", routed / min(stay, move))


def create_sender(model: str, *urls: str) -> Send:
    """Return a function that sends each request to the next of `urls`."""
    next_urls = cycle(urls)
    return lambda messages, max_tokens: post_chat(next(next_urls), model, messages, max_tokens)


def report_batch(label: str, slow: float, fast: float, both: float, bar: float | None) -> Iterator[Measurement]:
    yield Measurement(f"{label}: batch / sum of the rates", both / (slow + fast), bar)
    yield Measurement("  batch", both, unit="rows/s")
    yield Measurement("  fast / slow", fast / slow)


def measure_exo(gguf: Path) -> Iterator[Measurement]:
    with ExitStack() as stack:
        server = stack.enter_context(exo_server(gguf, "--min-nodes", 1, pinned_nodes=2))
        entry = server.nodes[0]
        [first] = entry.exo("runners")
        # The slow replica is the older one, which wins ties.
        slow_node, fast_node = sorted(server.nodes, key=lambda node: node.id != first["node_id"])
        second = entry.exo("place", gguf, "--engine", "mlx", "--new", "--nodes", fast_node.id)
        slow_id, fast_id = first["instance_id"], second["instance_id"]
        for node, cpus in ((slow_node, SLOW_CPUS), (fast_node, FAST_CPUS)):
            [runner] = filter_by_argument(node.process.children(recursive=True), "exo_cli.engine.runner.child")
            stack.enter_context(cpu_quota([runner.pid], cpus))

        def find_fast_share(count: int) -> float:
            time.sleep(1)
            return (
                sum(task["instance_id"] == fast_id for task in entry.exo("tasks", "--finished", "--last", count))
                / count
            )

        send_lone_requests(server.url, server.model)
        yield Measurement("exo: lone requests to the faster", find_fast_share(N_LONE_REQUESTS), 0.95)
        routed = create_sender(server.model, stack.enter_context(server.nodes[1].serve()), server.url)
        senders = create_sender(slow_id, server.url), create_sender(fast_id, server.url), routed
        yield from compare_conversations("exo", senders, find_fast_share, 1)
        rates = [
            measure_batch_rate(server, make_notes(model, share * N_SLOW_ROWS), model)
            for model, share in ((slow_id, 1), (fast_id, 3), (server.model, 4))
        ]
        yield from report_batch("exo", *rates, 0.9)


@contextmanager
def start_nginx(slow: Server, fast: Server, folder: Path) -> Iterator[str]:
    program, port = shutil.which("nginx"), free_port()
    assert program, "needs nginx on PATH"
    addresses = {"slow": slow.url.removeprefix("http://"), "fast": fast.url.removeprefix("http://")}
    owner = {"user": folder.owner(), "group": folder.group()}  # Its default group does not exist on Debian.
    (folder / "nginx.conf").write_text(NGINX_CONFIG.format(folder=folder, port=port, **addresses, **owner))
    url = f"http://127.0.0.1:{port}"

    def is_ready() -> bool:
        with suppress(OSError), urllib.request.urlopen(f"{url}/health", timeout=60):
            return True
        return False

    with subprocess.Popen([program, "-p", folder, "-e", folder / "errors", "-c", folder / "nginx.conf"]) as process:
        try:
            wait_until(is_ready, "nginx", 30)
            yield url
        finally:
            process.kill()


def measure_nginx(gguf: Path) -> Iterator[Measurement]:
    with ExitStack() as stack:
        servers, folder = list[Server](), Path(stack.enter_context(tempfile.TemporaryDirectory()))
        for core, cpus in enumerate((SLOW_CPUS, FAST_CPUS)):
            with pin_to_core(core):
                servers.append(stack.enter_context(llamacpp_server(gguf)))
            stack.enter_context(cpu_quota([servers[-1].processes[0].pid], cpus))
        slow, fast = servers
        url = stack.enter_context(start_nginx(slow, fast, folder))

        def find_fast_share(count: int) -> float:
            time.sleep(1)
            return sum(map(fast.url.endswith, (folder / "access").read_text().split()[-count:])) / count

        send_lone_requests(url, "model")
        yield Measurement("nginx: lone requests to the faster", find_fast_share(N_LONE_REQUESTS))
        senders = [create_sender("model", each) for each in (slow.url, fast.url, url)]
        yield from compare_conversations("nginx", senders, find_fast_share, None)
        rates = [
            measure_client_rate(each, make_notes(each, share * N_SLOW_ROWS // 2), n_threads)
            for each, share, n_threads in ((slow.url, 1, STREAMS), (fast.url, 3, STREAMS), (url, 4, 2 * STREAMS))
        ]
        yield from report_batch("nginx", *rates, None)


def run() -> Iterator[Measurement]:
    cache = ModelCache()
    for case in os.environ.get("ROUTING_CASES", "exo nginx").split():
        yield from {"exo": measure_exo, "nginx": measure_nginx}[case](cache.gguf("135m", "Q4_K_M"))
