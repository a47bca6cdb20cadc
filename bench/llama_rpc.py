"""Benchmark a llama.cpp split through exo's tunnel against llama.cpp's own split.

Two network namespaces stand for the machines, so this needs root, and llama.cpp built with RPC in `LLAMACPP_PREFIX` or
on PATH. `tunnel` rows send the same requests to both
llama-servers; `exo` rows send them through the node. `BENCH_GGUF` names another model, and `BENCH_ROUNDS` the rounds.
Use a build for this CPU, as from `tools/llama-server/build.py --optimized`: a slow one
hides the tunnel's cost.
"""

import os
import subprocess
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, nullcontext, suppress
from functools import partial
from itertools import cycle
from pathlib import Path

import psutil

from bench.measure import Measurement, median_ratio, pin_to_core, relative_spread, time_interleaved
from exo_cli.engine.inference.llamacpp.client import ServerClient
from exo_cli.engine.inference.llamacpp.tokenizer_metadata import TokenizerMetadata
from exo_cli.engine.store.inventory import read_gguf
from exo_cli.engine.system.software.llama_server import find_rpc_server
from tests.e2e.cluster import wait_until
from tests.e2e.llama_nodes import find_server
from tests.e2e.namespaces import Machine, create_lan, run_ip
from tests.e2e.rpc_splits import LOAD_SECONDS, boot, read_socket_path, run_chat, share_secret
from tests.e2e.shaping import add_latency
from tests.engine.inference.llamacpp_env import find_program, require_rpc_env
from tests.models.model_cache import ModelCache

TARGETS, ROUND_TRIPS_MS, PORT = {"tunnel": 0.85, "exo": 0.9}, (0, 5), 50052
OWN_SPLIT_OPTIONS = "--ubatch-size 64 --parallel 1"
WORKLOADS = {"prefill": (128, 1), "decode": (2, 32)}
"""Prompt tokens and response tokens."""
_FIRST_TOKENS = cycle(range(20, 250))


def make_prompt(n_tokens: int) -> list[int]:
    """Return token IDs that start differently each time, to miss the cache."""
    return [next(_FIRST_TOKENS), *(100 + index % 100 for index in range(1, n_tokens))]


def complete_on_server(client: ServerClient, banned: list[list[int]], workload: str) -> None:
    """Stream a completion from a llama-server."""
    (n_prompt, n_tokens), events = WORKLOADS[workload], list[dict[str, int]]()
    body = {"prompt": make_prompt(n_prompt), "n_predict": n_tokens, "temperature": 0, "logit_bias": banned}
    client.stream("/completion", body | {"stream": True}, lambda event: events.append(event) or event["stop"])
    assert events[-1]["tokens_predicted"] == n_tokens, events[-1]


def complete_on_node(machine: Machine, banned: list[list[int]], workload: str) -> None:
    """Stream the same completion from a node."""
    n_prompt, n_tokens = WORKLOADS[workload]
    request = {"raw": True, "prompt_token_ids": make_prompt(n_prompt), "messages": [{"role": "user", "content": ""}]}
    result = run_chat(machine, **request, logit_bias=banned, sampling={"temperature": 0, "max_tokens": n_tokens})
    assert result["usage"]["tokens"] == n_tokens, result


def start_own_split(
    stack: ExitStack, machines: list[Machine], model: Path, context_tokens: int, *, is_pinned: bool = False
) -> ServerClient:
    """Start llama.cpp's own even split, without a tunnel. If it `is_pinned`, each machine has one core.

    `BENCH_OWN_SPLIT` replaces the options that were found to prefill fastest.
    """
    program = find_program("llama-server")
    threads = 1 if is_pinned else psutil.cpu_count(logical=False)

    def start(index: int, *argv: object) -> None:
        command = ["ip", "netns", "exec", machines[index].namespace, *map(str, argv), "--threads", str(threads)]
        with pin_to_core(index) if is_pinned else nullcontext():
            # Like a runner, it gets a session, since Linux may divide the CPU among sessions first.
            process = subprocess.Popen(
                command,
                env=machines[index].environment,
                stdout=subprocess.DEVNULL,
                stderr=subprocess.DEVNULL,
                start_new_session=True,
            )
        stack.enter_context(process)
        stack.callback(process.kill)

    for index, machine in enumerate(machines):
        start(index, find_rpc_server(program), "--host", machine.ip, "--port", PORT, "--device", "CPU")
        wait_until(partial(run_ip, "netns", "exec", machine.namespace, "ss", "-Hltn", f"sport = {PORT}"), "the server")
    socket_path = Path(stack.enter_context(tempfile.TemporaryDirectory()), "server.sock")
    client = ServerClient(socket_path)
    endpoints = ",".join(f"{machine.ip}:{PORT}" for machine in machines)
    n_layers = read_gguf(model, "model")[0].n_layers
    shares = f"{n_layers // 2},{n_layers - n_layers // 2 + 1}"  # The output head counts as a layer.
    options = ["--gpu-layers", "all", "--tensor-split", shares]
    options += os.environ.get("BENCH_OWN_SPLIT", OWN_SPLIT_OPTIONS).split()
    start(0, program, "-m", model, "-c", context_tokens, "--host", socket_path, "-lv", 1, "--rpc", endpoints, *options)

    def is_ready() -> bool:
        with suppress(ConnectionError):
            return client.call("/health").get("status") == "ok"
        return False

    wait_until(is_ready, "llama-server", LOAD_SECONDS)
    return client


def read_runner_seconds(machines: list[Machine]) -> float:
    """Return the CPU time of the runners, whose threads are the tunnel. It excludes llama.cpp's programs."""
    return sum(sum(runner.cpu_times()[:2]) for machine in machines for runner in machine.runner_processes())


def run() -> Iterator[Measurement]:
    """Measure speed relative to the baseline at each latency, and the tunnel's CPU time."""
    environment, n_rounds = require_rpc_env(), int(os.environ.get("BENCH_ROUNDS", "5"))
    cache = ModelCache()
    model = Path(os.environ.get("BENCH_GGUF") or cache.gguf("1.7b", "Q4_K_M")).absolute()
    n_layers = read_gguf(model, "model")[0].n_layers
    banned = [[token, -100] for token in TokenizerMetadata(model).special_token_ids.values()]
    with tempfile.TemporaryDirectory() as root, create_lan(Path(root), "desk", "lap") as machines, ExitStack() as stack:
        desk, lap = machines
        share_secret(machines)
        for machine in machines:
            machine.environment |= environment
            boot(machine, "--device", "cpu")
        wait_until(lambda: len(desk.nodes()) == len(machines), "both nodes")
        layers = f"desk={n_layers // 2},lap={n_layers - n_layers // 2}"
        desk.exo(
            "place", model, "--engine", "llamacpp", "--context", 1024, "--layers", layers, seconds=LOAD_SECONDS
        ).ok()
        routes = {
            "direct": partial(complete_on_server, start_own_split(stack, machines, model, 1024), banned),
            "tunnel": partial(complete_on_server, ServerClient(read_socket_path(find_server(desk))), banned),
            "exo": partial(complete_on_node, desk, banned),
        }
        before = read_runner_seconds(machines)
        for _ in range(n_rounds):
            routes["tunnel"]("decode")
        token_ms = 1000 * (read_runner_seconds(machines) - before) / (n_rounds * WORKLOADS["decode"][1])
        yield Measurement("tunnel CPU per decoded token, both ends", token_ms, unit="ms")
        for round_trip_ms in ROUND_TRIPS_MS:
            if round_trip_ms:
                stack.enter_context(add_latency(lap, round_trip_ms / 2000))
            for workload, n_tokens in WORKLOADS.items():
                runs = {name: partial(route, workload) for name, route in routes.items()}
                seconds, label = (
                    time_interleaved(runs, n_rounds, time.perf_counter),
                    f"{workload} at {round_trip_ms} ms",
                )
                yield Measurement(f"{label}, direct", max(n_tokens) / min(seconds["direct"]), unit="tok/s")
                for name, target in TARGETS.items():
                    ratio = median_ratio(seconds["direct"], seconds[name])
                    yield Measurement(
                        f"{label}, {name} / direct", ratio, target, spread=relative_spread(seconds["direct"])
                    )
