"""An agent's step through `exo serve` on a GPU, beside each engine's own server, and memory against the plan.

An NVIDIA card runs random models at full size: a dense one that fits, and a mixture with only 12 GB of the card free.
Elsewhere, or with --small, lavapipe runs tiny ones, which checks this benchmark and measures nothing of value.
The servers take turns, because two do not fit that card.
"""

import argparse
import ctypes
import json
import random
import signal
import statistics
import sys
import tempfile
import time
from collections.abc import Callable, Generator, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import partial
from pathlib import Path
from typing import NamedTuple

import psutil

from bench.architectures import MODELS_DIR
from bench.full_size_models import list_words, write_gguf_model, write_mlx_model
from bench.gguf_models import post
from bench.measure import Measurement
from bench.servers import EXO, Server, llama_server, mlx_lm_server
from exo_cli.engine.core.placement.workloads import AGENT, RequestSize
from exo_cli.engine.system.gpu.nvidia import list_nvidia_cards
from exo_cli.engine.system.software.llama_server import locate_program
from tests.engine.inference.llamacpp_env import require_lavapipe_env
from tests.gpu.hardware import sample_card_bytes
from tests.models.nodes import Node

CASES = ("llamacpp", "mlx", "mixture")
FREE_BYTES = 11_800 << 20
"""What a 12 GB card has free beside a desktop."""
TARGET, CACHE_DECODE_TARGET, MIN_PLAN_USE = 0.95, 1.3, 0.85
SMALL_STEP = RequestSize(new_tokens=8, output_tokens=4, cached_tokens=16)
SMALL_CARD = "Vulkan0=12MB"


class Setup(NamedTuple):
    """`step` is the size of a timed request, of which `n_steps` follow the one that prefills its history."""

    program: Path
    environment: Mapping[str, str]
    step: RequestSize
    context_tokens: int
    n_steps: int
    is_small: bool


class Rates(NamedTuple):
    """The history's prefill, and the medians of the steps. The memory is 0 unless NVIDIA's driver reports it."""

    prefill_rate: float
    first_token_seconds: float
    decode_rate: float
    step_seconds: float
    peak_bytes: int


def ask(server: Server, messages: Sequence[Mapping[str, str]], n_tokens: int) -> tuple[str, float, float]:
    """Return an answer of exactly `n_tokens`, and the seconds until its first token and its end."""
    body = {"model": server.model, "messages": messages, "max_tokens": n_tokens}
    body |= {"temperature": 1.0, "top_k": 20, "top_p": 0.95, "min_p": 0}
    body |= {"stream": True, "stream_options": {"include_usage": True}}
    start, first_token_seconds, text, usage = time.perf_counter(), 0.0, "", {}
    with post(f"{server.url}/v1/chat/completions", body) as response:
        for chunk in (json.loads(line[6:]) for line in response if line.startswith(b"data: {")):
            assert "error" not in chunk, chunk
            text += "".join(choice["delta"].get("content") or "" for choice in chunk["choices"])
            if text and not first_token_seconds:
                first_token_seconds = time.perf_counter() - start
            usage = chunk.get("usage") or usage
    assert usage["completion_tokens"] == n_tokens, usage
    return text, first_token_seconds, time.perf_counter() - start


def time_steps(server: Server, setup: Setup) -> Rates:
    """Send every server the same user messages, after a short conversation that lets it compile its kernels."""
    rng, words, step = random.Random(0), list_words(setup.is_small), setup.step

    def write_message(n_tokens: int) -> dict[str, str]:
        return {"role": "user", "content": "".join(rng.choices(words, k=n_tokens))}

    processes = [each for root in server.processes for each in (root, *root.children(recursive=True))]
    with nullcontext([0]) if setup.is_small else sample_card_bytes(processes) as samples:
        ask(server, [write_message(step.new_tokens)], step.output_tokens // 4)
        messages, timings = list[dict[str, str]](), list[tuple[float, float]]()
        for n_new in (step.cached_tokens, *[step.new_tokens] * setup.n_steps):
            messages.append(write_message(n_new))
            text, first_token_seconds, seconds = ask(server, messages, step.output_tokens)
            messages.append({"role": "assistant", "content": text})
            timings.append((first_token_seconds, seconds))
    (history_seconds, _), *steps = timings
    return Rates(
        prefill_rate=step.cached_tokens / history_seconds,
        first_token_seconds=statistics.median(first for first, _ in steps),
        decode_rate=statistics.median((step.output_tokens - 1) / (total - first) for first, total in steps),
        step_seconds=statistics.median(total for _, total in steps),
        peak_bytes=max(samples),
    )


def list_rates(label: str, rates: Rates) -> Iterator[Measurement]:
    yield Measurement(f"{label}: step", rates.step_seconds, unit="s")
    yield Measurement("  first token", rates.first_token_seconds, unit="s")
    yield Measurement("  decode", rates.decode_rate, unit="tok/s")
    yield Measurement("  prefill of the history", rates.prefill_rate, unit="tok/s")
    if rates.peak_bytes:
        yield Measurement("  peak on the card", rates.peak_bytes / 2**20, unit="MiB")


def measure_exo(
    label: str, setup: Setup, model: Path, *options: object, node_options: Sequence[str] = ()
) -> Generator[Measurement, None, Rates]:
    """Yield the rates of a model that exo places with `options`, and its use of the plan. Return the rates."""
    environment = {**setup.environment, "EXO_SKIP_SPEED_PROBE": "1"}  # The probe would run beside the first request.
    node_options = "--llama-server", str(setup.program), *node_options
    with tempfile.TemporaryDirectory() as home, Node(EXO, Path(home), environment, options=node_options) as node:
        placed = node.exo("place", model, "--context", setup.context_tokens, "--timeout", "10m", *options)
        others = set(psutil.Process().children())
        with node.serve() as url:
            processes = [node.process, *set(psutil.Process().children()) - others]
            rates = time_steps(Server(url, placed["model"], processes), setup)
        [instance] = json.loads(node.run("state", "-o", "json"))["instances"].values()
    yield from list_rates(label, rates)
    [shard] = instance["shards"]
    if plan := shard.get("offload"):
        yield Measurement(f"  expert cache, with batches of {plan['batch_tokens']}", _cache_mib(plan), unit="MiB")
    if rates.peak_bytes:
        plan_use = rates.peak_bytes / sum(device["memory_bytes"] for device in shard["devices"])
        yield Measurement("  peak / plan, upper bound", plan_use, 1.0, at_least=False)
        yield Measurement("  peak / plan, lower bound", plan_use, MIN_PLAN_USE)
    return rates


def _cache_mib(plan: Mapping[str, int]) -> float:
    return plan.get("expert_cache_bytes", 0) / 2**20


def compare(
    label: str, setup: Setup, ours: Rates, start: Callable[[], AbstractContextManager[Server]]
) -> Iterator[Measurement]:
    with start() as server:
        theirs = time_steps(server, setup)
    yield from list_rates(label, theirs)
    yield Measurement(f"exo's speed / {label}", theirs.step_seconds / ours.step_seconds, TARGET)


def start_llama_server(setup: Setup, model: Path, *options: object) -> AbstractContextManager[Server]:
    return llama_server(setup.program, model, "--ctx-size", setup.context_tokens, *options, **setup.environment)


def measure_llamacpp(setup: Setup, folder: Path) -> Iterator[Measurement]:
    model = write_gguf_model(folder, "dense", is_small=setup.is_small)
    ours = yield from measure_exo("dense, exo on llama.cpp", setup, model, "--engine", "llamacpp")
    yield from compare("llama-server", setup, ours, partial(start_llama_server, setup, model))


def measure_mlx(setup: Setup, folder: Path) -> Iterator[Measurement]:
    model = write_mlx_model(folder, is_small=setup.is_small)
    ours = yield from measure_exo("dense, exo on MLX", setup, model, "--engine", "mlx")
    yield from compare("mlx_lm.server", setup, ours, partial(mlx_lm_server, model))


def measure_mixture(setup: Setup, folder: Path) -> Iterator[Measurement]:
    model = write_gguf_model(folder, "mixture", is_small=setup.is_small)
    measure = partial(measure_exo, node_options=("--device", SMALL_CARD) if setup.is_small else ())
    with nullcontext() if setup.is_small else occupy_card(FREE_BYTES):
        ours = yield from measure("mixture, exo", setup, model, "--engine", "llamacpp")
        tuning = () if setup.is_small else ("--moe-cache-fit",)
        yield from compare("--moe-cache-fit", setup, ours, partial(start_llama_server, setup, model, *tuning))
        fixed = yield from measure("mixture, fixed layers", setup, model, "--engine", "llamacpp", "--no-expert-cache")
    yield Measurement("exo's decode / fixed layers", ours.decode_rate / fixed.decode_rate, CACHE_DECODE_TARGET)


@contextmanager
def occupy_card(free_bytes: int) -> Iterator[None]:
    """Take all but `free_bytes` of the first NVIDIA card. MLX must load no model meanwhile: it could hang the card."""
    cuda, context, block, available = (
        ctypes.CDLL("libcuda.so.1"),
        ctypes.c_void_p(),
        ctypes.c_uint64(),
        ctypes.c_size_t(),
    )

    def call(name: str, *arguments: object) -> None:
        code = getattr(cuda, name)(*arguments)
        assert code == 0, f"{name} failed with CUDA error {code}"

    call("cuInit", 0)
    call("cuDevicePrimaryCtxRetain", ctypes.byref(context), 0)
    try:
        call("cuCtxSetCurrent", context)
        call("cuMemGetInfo_v2", ctypes.byref(available), ctypes.byref(ctypes.c_size_t()))
        if available.value > free_bytes:
            call("cuMemAlloc_v2", ctypes.byref(block), ctypes.c_size_t(available.value - free_bytes))
        else:  # The card is small enough, and needs the memory of this process's context.
            call("cuDevicePrimaryCtxReset_v2", 0)
        yield
    finally:
        call("cuDevicePrimaryCtxRelease_v2", 0)


def select_setup(is_small: bool, n_steps: int) -> Setup:
    if is_small or not list_nvidia_cards():
        environment = require_lavapipe_env() | {"GGML_VK_VISIBLE_DEVICES": "0"}
        return Setup(Path(environment["EXO_LLAMA_SERVER"]), environment, SMALL_STEP, 256, n_steps, is_small=True)
    if (program := locate_program()) is None:
        sys.exit("error: there is no llama-server\nhint: exo engine install")
    return Setup(program, {}, AGENT.request, 40_960, n_steps, is_small=False)


def run(
    cases: Sequence[str] = CASES, steps: int = 3, small: bool = False, folder: Path = MODELS_DIR
) -> Iterator[Measurement]:
    setup = select_setup(small, steps)
    measurers = {"llamacpp": measure_llamacpp, "mlx": measure_mlx, "mixture": measure_mixture}
    for case in cases:
        yield from measurers[case](setup, folder.resolve())


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.gpu", description=__doc__)
    parser.add_argument("--cases", nargs="+", choices=CASES, default=CASES)
    parser.add_argument("--steps", type=int, choices=range(1, 6), default=3, metavar="N")
    parser.add_argument("--small", action="store_true", help="use lavapipe, even if there is an NVIDIA card")
    parser.add_argument("--folder", type=Path, default=MODELS_DIR, help="where the models are kept, 35 GB in all")
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # Stop the nodes too, which are daemons.
    for row in run(**vars(parser.parse_args())):
        print(f"{row.value:10,.2f} {row.unit:6} {row.verdict:6} {row.what}", flush=True)


if __name__ == "__main__":
    main()
