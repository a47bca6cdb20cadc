"""A batch on a native replica with an adopted Ollama and llama-server, against the sum of their separate rates.

Each has a CPU quota, so that three fit on two cores without competing. A plain HTTP client times the two servers, and
`exo batch` the native replica. It needs root, and Ollama in OLLAMA or on PATH.
ADOPTED_SECONDS is the joint batch's length.
"""

import json
import os
import tempfile
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from itertools import count
from pathlib import Path

from bench.measure import Measurement
from tests.e2e.host_faults import cpu_quota
from tests.e2e.namespaces import Machine, create_lan, run_ip
from tests.engine.inference.llamacpp_env import require_llamacpp_env
from tests.models.model_cache import ModelCache
from tests.support.foreign_servers import CONTEXT_TOKENS, LLAMA_SLOTS, ForeignServer

CPUS, OUTPUT_TOKENS = 0.45, 8
SECONDS = float(os.environ.get("ADOPTED_SECONDS", "90"))
TEMPLATE = "Write a long story about the year {}"


def run_batch(desk: Machine, model: str, n_rows: int) -> float:
    """Return the seconds that `exo batch` takes, including its start-up."""
    rows = "\n".join(TEMPLATE.format(number) for number in range(n_rows))
    options = ("--out", desk.path / f"{model}-{n_rows}.jsonl", "--temperature", 0, "--max-tokens", OUTPUT_TOKENS)
    return desk.exo("batch", "-", "-m", model, *options, stdin=rows, seconds=900).ok().seconds


def measure_native(desk: Machine, instance_id: str) -> float:
    """Return the rows per second of a replica, without the command's start-up."""
    n_rows = round(SECONDS)
    return n_rows / (run_batch(desk, instance_id, n_rows + 1) - run_batch(desk, instance_id, 1))


def measure_server(server: ForeignServer) -> float:
    """Return the rows per second of a client that keeps all of a server's slots busy."""
    numbers, start = count(), time.perf_counter()

    def send_rows(_: int) -> None:
        while time.perf_counter() - start < SECONDS / 5:
            messages = [{"role": "user", "content": TEMPLATE.format(next(numbers))}]
            body = {"model": "small", "messages": messages, "temperature": 0, "max_tokens": OUTPUT_TOKENS}
            server.fetch("/v1/chat/completions", json.dumps(body).encode())

    with ThreadPoolExecutor(LLAMA_SLOTS) as pool:
        list(pool.map(send_rows, range(LLAMA_SLOTS)))
    return next(numbers) / (time.perf_counter() - start)


def run() -> Iterator[Measurement]:
    gguf = ModelCache().gguf("135m", "Q4_K_M")
    with ExitStack() as stack:
        root = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        desk, *machines = stack.enter_context(create_lan(root, "desk", "ollama", "llama-server"))
        desk.environment |= require_llamacpp_env()
        desk.start("--threads", 1)
        native = desk.exo("place", gguf, "--engine", "llamacpp", "--context", CONTEXT_TOKENS, "-o", "json").ok().item
        groups = [[process.pid for process in desk.children()]]
        servers = [ForeignServer(machine.name, machine, gguf) for machine in machines]
        for server in servers:
            server.adopt(desk, "--as", native["model"])
            groups.append(list(map(int, run_ip("netns", "pids", server.machine.namespace).split())))
        for pids in groups:
            stack.enter_context(cpu_quota(pids, CPUS))

        # The separate rates are taken at the same time, so that they share caches and memory as in the joint batch.
        with ThreadPoolExecutor() as pool:
            futures = {server.kind: pool.submit(measure_server, server) for server in servers}
            futures["native"] = pool.submit(measure_native, desk, native["instance_id"])
        rates = {name: future.result() for name, future in futures.items()}
        total = sum(rates.values())
        n_rows = round(total * SECONDS)
        joint = n_rows / run_batch(desk, native["model"], n_rows)
    yield Measurement("batch / sum of the rates", joint / total, 0.9)
    for name, rate in {"batch": joint, **rates}.items():
        yield Measurement(f"  {name}", rate, unit="rows/s")
