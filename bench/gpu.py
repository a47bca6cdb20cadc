"""An agent's work through `exo serve` on a GPU, beside each engine's own server, and memory against the plan.

An NVIDIA card runs random models at full size: a dense one that fits, and a mixture with only 12 GB of the card free.
Elsewhere, or with --small, lavapipe runs tiny ones, which checks this benchmark and measures nothing of value.
The servers take turns, because two do not fit that card.
"""

import argparse
import ctypes
import json
import signal
import statistics
import sys
import tempfile
from collections.abc import Callable, Generator, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import partial
from pathlib import Path
from typing import NamedTuple

import psutil

from bench.agent_client import Agent, Timing
from bench.architectures import MODELS_DIR
from bench.full_size_models import list_words, write_gguf_model, write_mlx_model
from bench.measure import Measurement
from bench.servers import EXO, Server, llama_server, mlx_lm_server
from exo_cli.engine.core.placement.workloads import AGENT, RequestSize
from exo_cli.engine.system.gpu.nvidia import list_nvidia_cards
from exo_cli.engine.system.software.llama_server import locate_program
from tests.engine.inference.llamacpp_env import require_lavapipe_env
from tests.gpu.hardware import sample_card_bytes
from tests.models.nodes import Node

FREE_BYTES = 11_800 << 20
"""What a 12 GB card has free beside a desktop."""
DENSE_TARGET, MIXTURE_TARGET, SESSION_TARGET, FIRST_TOKEN_TARGET = 0.98, 1.05, 1.3, 1.1
CACHE_DECODE_TARGET, MIN_PLAN_USE = 1.3, 0.85
DENSE_CONTEXT_TOKENS, SESSION_CONTEXT_TOKENS, DEEP_CONTEXT_TOKENS, DEEP_TOKENS = 40_960, 65_536, 131_072, 100_000
SMALL_STEP, SMALL_CONTEXT_TOKENS = RequestSize(new_tokens=8, output_tokens=4, cached_tokens=16), 2048
SMALL_CARD = "Vulkan0=16MB"


class Setup(NamedTuple):
    """`step` is the size of a timed request, of which `n_steps` follow the one that prefills its history."""

    program: Path
    environment: Mapping[str, str]
    step: RequestSize
    context_tokens: int
    n_steps: int
    is_small: bool
    has_session: bool = False

    def resize(self, context_tokens: int, history_tokens: int = AGENT.request.cached_tokens) -> Setup:
        if self.is_small:
            return self
        return self._replace(context_tokens=context_tokens, step=self.step._replace(cached_tokens=history_tokens))


class Rates(NamedTuple):
    """The history's prefill, and the medians of the steps. The memory is 0 unless NVIDIA's driver reports it."""

    prefill_rate: float
    first_token_seconds: float
    decode_rate: float
    step_seconds: float
    peak_bytes: int
    timings: Sequence[Timing]

    @property
    def session_seconds(self) -> float:
        return sum(timing.seconds for timing in self.timings)


def time_steps(server: Server, setup: Setup) -> Rates:
    """Send every server the same messages, after a short conversation that lets it compile its kernels."""
    words, step = list_words(setup.is_small), setup.step
    warm_up = Agent(server, words, RequestSize(step.new_tokens, step.output_tokens // 4, step.new_tokens), seed=-1000)
    agent = Agent(server, words, step)
    processes = [each for root in server.processes for each in (root, *root.children(recursive=True))]
    with nullcontext([0]) if setup.is_small else sample_card_bytes(processes) as samples:
        warm_up.start()
        agent.start()
        for _ in range(setup.n_steps):
            agent.step()
        launch, *steps = agent.timings
        if setup.has_session:
            agent.finish_session()
    decode_seconds = statistics.median(each.seconds - each.first_token_seconds for each in steps)
    return Rates(
        prefill_rate=step.cached_tokens / launch.first_token_seconds,
        first_token_seconds=statistics.median(each.first_token_seconds for each in steps),
        decode_rate=(step.output_tokens - 1) / decode_seconds,
        step_seconds=statistics.median(each.seconds for each in steps),
        peak_bytes=max(samples),
        timings=agent.timings,
    )


def list_rates(label: str, rates: Rates) -> Iterator[Measurement]:
    yield Measurement(f"{label}: step", rates.step_seconds, unit="s")
    yield Measurement("  first token", rates.first_token_seconds, unit="s")
    yield Measurement("  decode", rates.decode_rate, unit="tok/s")
    yield Measurement("  prefill of the history", rates.prefill_rate, unit="tok/s")
    for timing in rates.timings:
        what = f"  {timing.event}: first token, after {timing.prefilled_tokens} new ones"
        yield Measurement(what, timing.first_token_seconds, unit="s")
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
    label: str, setup: Setup, ours: Rates, start: Callable[[], AbstractContextManager[Server]], target: float
) -> Iterator[Measurement]:
    with start() as server:
        theirs = time_steps(server, setup)
    yield from list_rates(label, theirs)
    yield Measurement(f"exo's speed / {label}", theirs.step_seconds / ours.step_seconds, target)
    first_token_ratio = ours.first_token_seconds / theirs.first_token_seconds
    yield Measurement(f"exo's time to a first token / {label}", first_token_ratio, FIRST_TOKEN_TARGET, at_least=False)
    if setup.has_session:
        yield Measurement(f"exo's session / {label}", theirs.session_seconds / ours.session_seconds, SESSION_TARGET)


def start_llama_server(setup: Setup, model: Path, *options: object) -> AbstractContextManager[Server]:
    return llama_server(setup.program, model, "--ctx-size", setup.context_tokens, *options, **setup.environment)


def measure_llamacpp(setup: Setup, folder: Path) -> Iterator[Measurement]:
    model = write_gguf_model(folder, "dense", is_small=setup.is_small)
    ours = yield from measure_exo("dense, exo on llama.cpp", setup, model, "--engine", "llamacpp")
    yield from compare("llama-server", setup, ours, partial(start_llama_server, setup, model), DENSE_TARGET)


def measure_mlx(setup: Setup, folder: Path) -> Iterator[Measurement]:
    model = write_mlx_model(folder, is_small=setup.is_small)
    ours = yield from measure_exo("dense, exo on MLX", setup, model, "--engine", "mlx")
    yield from compare("mlx_lm.server", setup, ours, partial(mlx_lm_server, model), DENSE_TARGET)


def measure_divided(label: str, setup: Setup, model: Path, *options: object) -> Generator[Measurement, None, Rates]:
    node_options = ("--device", SMALL_CARD) if setup.is_small else ()
    return (yield from measure_exo(label, setup, model, "--engine", "llamacpp", *options, node_options=node_options))


def compare_mixture(label: str, setup: Setup, folder: Path) -> Iterator[Measurement]:
    model = write_gguf_model(folder, "mixture", is_small=setup.is_small)
    tuning = () if setup.is_small else ("--moe-cache-fit",)
    with nullcontext() if setup.is_small else occupy_card(FREE_BYTES):
        ours = yield from measure_divided(label, setup, model)
        start = partial(start_llama_server, setup, model, *tuning)
        yield from compare("--moe-cache-fit", setup, ours, start, MIXTURE_TARGET)


def measure_mixture(setup: Setup, folder: Path) -> Iterator[Measurement]:
    return compare_mixture("mixture, exo", setup.resize(SESSION_CONTEXT_TOKENS)._replace(has_session=True), folder)


def measure_deep(setup: Setup, folder: Path) -> Iterator[Measurement]:
    return compare_mixture("deep mixture, exo", setup.resize(DEEP_CONTEXT_TOKENS, DEEP_TOKENS), folder)


def measure_expert_cache(setup: Setup, folder: Path) -> Iterator[Measurement]:
    model = write_gguf_model(folder, "mixture", is_small=setup.is_small)
    with nullcontext() if setup.is_small else occupy_card(FREE_BYTES):
        cached = yield from measure_divided("mixture, exo", setup, model)
        fixed = yield from measure_divided("mixture, fixed layers", setup, model, "--no-expert-cache")
    yield Measurement("exo's decode / fixed layers", cached.decode_rate / fixed.decode_rate, CACHE_DECODE_TARGET)


CASES = {
    "llamacpp": measure_llamacpp,
    "mlx": measure_mlx,
    "mixture": measure_mixture,
    "deep": measure_deep,
    "experts": measure_expert_cache,
}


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
        program = Path(environment["EXO_LLAMA_SERVER"])
        return Setup(program, environment, SMALL_STEP, SMALL_CONTEXT_TOKENS, n_steps, is_small=True)
    if (program := locate_program()) is None:
        sys.exit("error: there is no llama-server\nhint: exo engine install")
    return Setup(program, {}, AGENT.request, DENSE_CONTEXT_TOKENS, n_steps, is_small=False)


def run(
    cases: Sequence[str] = tuple(CASES), steps: int = 3, small: bool = False, folder: Path = MODELS_DIR
) -> Iterator[Measurement]:
    setup = select_setup(small, steps)
    for case in cases:
        yield from CASES[case](setup, folder.resolve())


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.gpu", description=__doc__)
    parser.add_argument("--cases", nargs="+", choices=CASES, default=list(CASES))
    parser.add_argument("--steps", type=int, choices=range(1, 6), default=3, metavar="N")
    parser.add_argument("--small", action="store_true", help="use lavapipe, even if there is an NVIDIA card")
    parser.add_argument("--folder", type=Path, default=MODELS_DIR, help="where the models are kept, 35 GB in all")
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # Stop the nodes too, which are daemons.
    for row in run(**vars(parser.parse_args())):
        print(f"{row.value:10,.2f} {row.unit:6} {row.verdict:6} {row.what}", flush=True)


if __name__ == "__main__":
    main()
