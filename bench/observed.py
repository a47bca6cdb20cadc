"""Predicted against real rates after ten requests, on two nodes whose CPU quotas are three to one, on both engines.

This needs Linux and a cgroup with a CPU controller. The model is SmolLM2-135M, kept in MODEL_CACHE.
"""

import random
import statistics
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from typing import NamedTuple

from bench.measure import Measurement
from bench.speed import create_cpu_quota, supports_cpu_quota
from exo_cli.engine.core.observed_speeds import _TOLERANCE
from exo_cli.engine.core.placement.instance_speed import create_speed_model
from exo_cli.engine.core.placement.workloads import RequestSize
from exo_cli.engine.core.state import State, load
from tests.e2e.cluster import Home, Item, wait_until
from tests.engine.inference.llamacpp_env import require_llamacpp_env
from tests.models.model_cache import ModelCache

QUOTAS = {"slow": 0.33, "fast": 0.99}
MAX_ERROR_PERCENT, N_REQUESTS, N_CHECKS = 20.0, 10, 5
_WORDS = ["river", "stone", "market", "winter", "letter", "garden", "engine", "yellow", "seven", "doctor"]


class Sample(NamedTuple):
    """One request's tokens per second, and the mean length of the context during its prefill."""

    prefill_rate: float
    decode_rate: float
    context_tokens: int


def send_request(home: Home, instance_id: str) -> Sample:
    """Time a request with a new prompt."""
    messages = [
        {"role": "user", "content": f"Write a story with these words: {' '.join(random.choices(_WORDS, k=130))}"}
    ]
    end_of_turn = [[2, -100]]
    reply = home.call(
        "chat",
        model=instance_id,
        messages=messages,
        sampling={"max_tokens": 20},
        logit_bias=end_of_turn,
        deadline_seconds=120,
    )
    usage = reply["item"]["usage"]
    prefill_seconds = usage["first_token_seconds"]
    n_prefilled = usage["prompt_tokens"] - usage["cached_tokens"]
    return Sample(
        prefill_rate=n_prefilled / prefill_seconds,
        decode_rate=(usage["tokens"] - 1) / (usage["seconds"] - prefill_seconds),
        context_tokens=usage["cached_tokens"] + n_prefilled // 2,
    )


def measure_median(home: Home, instance_id: str, n_requests: int) -> Sample:
    samples = [send_request(home, instance_id) for _ in range(n_requests)]
    return Sample(*map(statistics.median_low, zip(*samples, strict=True)))


def plan(home: Home, model: Path, engine: str, *options: str) -> Item:
    return home.exo("place", model, "--engine", engine, "--new", "--dry-run", "-o", "json", *options).ok().item


def read_settled_state(home: Home) -> State:
    wait_until(lambda: not home.call("state")["item"]["tasks"], "the last request to be logged")
    return load(home.call("state")["item"])


def compare_rates(home: Home, model: Path, engine: str, node: str) -> Iterator[Measurement]:
    """Compare each prediction with the median rate before or after it, whichever is nearer.

    Those agree on a steady machine. A virtual machine's speed can halve between them, which nothing predicts.
    """
    label, before = f"{engine}, {node}", plan(home, model, engine, "--nodes", node)["tokens_per_second"]
    instance_id = home.exo("place", model, "--engine", engine, "--nodes", node, "-o", "json").ok().item["instance_id"]
    earlier = measure_median(home, instance_id, N_REQUESTS)
    state = read_settled_state(home)
    instance = state.instances[instance_id]
    speed_model = create_speed_model(state, instance)
    shown = plan(home, model, engine, "--nodes", node)
    assert shown["speed_source"] == "observed"
    later = measure_median(home, instance_id, N_CHECKS)
    prefill, decode = (earlier.prefill_rate, later.prefill_rate), (earlier.decode_rate, later.decode_rate)
    token_seconds = speed_model.estimate(instance.shards, RequestSize(1, 0, later.context_tokens)).prefill_seconds
    for phase, predicted, rates, bar in (
        ("decode at first", before, decode, None),
        ("decode", shown["tokens_per_second"], decode, MAX_ERROR_PERCENT),
        ("prefill", 1 / token_seconds, prefill, MAX_ERROR_PERCENT),
    ):
        name = f"{label}, {phase}: {predicted:.3g} for {rates[0]:.3g}, then {rates[1]:.3g}"
        error_percent = 100 * min(abs(predicted / rate - 1) for rate in rates)
        yield Measurement(name, error_percent, bar, at_least=False, unit="% off")


def disturb(home: Home, model: Path, engine: str, fast_group: Path) -> Iterator[Measurement]:
    """Slow down one request to the fast node with busy processes in its cgroup."""
    [instance_id] = [
        each["instance_id"] for each in home.call("instances")["items"] if each["nodes"] == [home.show()["node_id"]]
    ]
    # Two slow requests in a row may change the plan, so the one before the disturbance must have the usual speed.
    for _ in range(N_REQUESTS):
        rate = send_request(home, instance_id).decode_rate
        slowdown = read_settled_state(home).speeds[-1].decode
        if slowdown.samples[-1] <= _TOLERANCE * slowdown.value:
            break
    else:
        raise AssertionError(f"the estimate did not follow {N_REQUESTS} slow requests: {slowdown}")
    before = plan(home, model, engine)
    with ExitStack() as stack:
        for _ in range(3):
            neighbor = stack.enter_context(subprocess.Popen([sys.executable, "-c", "while True: pass"]))
            stack.callback(neighbor.kill)
            fast_group.write_text(str(neighbor.pid))
        slow_rate = send_request(home, instance_id).decode_rate
    home.clear()
    after = plan(home, model, engine)
    assert after["nodes"] == [home.show()["node_id"]]
    yield Measurement(f"{engine}, slowdown beside a busy neighbor", rate / slow_rate, 1.5)
    change = 100 * abs(after["tokens_per_second"] / before["tokens_per_second"] - 1)
    yield Measurement(f"{engine}, change of the plan's speed", change, 0, at_least=False, unit="%")


@contextmanager
def start_nodes(engines: tuple[str, ...], quotas: dict[str, float]) -> Iterator[tuple[Home, Path]]:
    """Start a node for each quota. Yield the fast one, and the process list of its cgroup."""
    with ExitStack() as stack:
        root, homes = Path(stack.enter_context(tempfile.TemporaryDirectory())), dict[str, Home]()
        groups = {name: stack.enter_context(create_cpu_quota(share, name)) for name, share in quotas.items()}
        for name, group in groups.items():
            home = stack.enter_context(closing(Home(root / name, root / f"{name}-scratch")))
            home.environment |= require_llamacpp_env() if "llamacpp" in engines else {}
            home.start("--threads", 1, name=name, peer=homes.get("slow"))
            group.write_text(str(home.pid))
            homes[name] = home
        yield homes["fast"], groups["fast"]


def run(engines: tuple[str, ...] = ("llamacpp", "mlx")) -> Iterator[Measurement]:
    if sys.platform != "linux" or not supports_cpu_quota():
        print("observed: not run, because this process cannot create a cgroup with a CPU quota")
        return
    cache = ModelCache()
    models = {"llamacpp": cache.gguf("135m", "Q4_K_M"), "mlx": cache.checkpoint("135m")}
    with start_nodes(engines, QUOTAS) as (home, fast_group):
        for engine in engines:
            for node in QUOTAS:
                yield from compare_rates(home, models[engine], engine, node)
            yield from disturb(home, models[engine], engine, fast_group)
