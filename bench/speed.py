"""Predicted against measured decode rates, and the default plan against the best one, on six two-node set-ups.

The nodes run in network namespaces with one core each, so this needs Linux and root. The model is SmolLM2-1.7B at
4 bits, kept in MODEL_CACHE. BENCH_CASES selects set-ups by a pattern.
"""

import os
import statistics
import sys
import tempfile
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from fnmatch import fnmatch
from pathlib import Path

from bench.measure import Measurement, pin_to_core
from exo_cli.engine.core.lib.json_values import JsonObject
from exo_cli.engine.core.protocol import rpc
from exo_cli.engine.inference.mlx.loading.quantize import quantize_model
from tests.e2e.cluster import PROGRAM, wait_until
from tests.e2e.namespaces import Machine, create_lan
from tests.e2e.rpc_splits import share_secret
from tests.e2e.shaping import add_latency, limit_rate
from tests.models.model_cache import ModelCache

MAX_ERROR_PERCENT, MIN_SHARE_OF_BEST = 30.0, 0.9
ROUNDS, DECODE_SECONDS = 3, 1.2
QUOTA_PERIOD_MICROSECONDS = 10_000
OPTIONS = {"context_tokens": 512, "draft": "none", "engine": "mlx", "new": True, "reschedule": False}
"""Each plan is a temporary replica. Declared ones would inherit options, and be moved apart."""


@dataclass(frozen=True)
class Setup:
    """The first node is the one that placement prefers by default."""

    name: str
    first_node_flags: tuple[str, ...] = ()
    first_node_cpu_share: float | None = None
    megabits: float | None = None
    one_way_seconds: float | None = None


GIGABIT = Setup("1 Gbit/s", megabits=1000)
SETUPS = (
    Setup("equal nodes"),
    GIGABIT,
    Setup("slow link", megabits=10),
    Setup("high latency", one_way_seconds=0.01),
    Setup("slow node", first_node_cpu_share=0.4),
    Setup("no int8 kernels", first_node_flags=("--cpu-dtype", "stored")),
)


@contextmanager
def create_cpu_quota(share: float, name: str = "") -> Iterator[Path]:
    """Create a child cgroup that may use `share` of one core, and yield its process list."""
    entries = [line.split(":", 2) for line in Path("/proc/self/cgroup").read_text().splitlines()]
    paths = {controller: path for _, controllers, path in entries for controller in controllers.split(",")}
    is_v1, quota = "cpu" in paths, round(share * QUOTA_PERIOD_MICROSECONDS)
    parent = f"/sys/fs/cgroup/cpu{paths['cpu']}" if is_v1 else f"/sys/fs/cgroup{paths['']}"
    group = Path(parent, f"exo-bench-{os.getpid()}{name}")
    group.mkdir()
    try:
        if is_v1:
            (group / "cpu.cfs_period_us").write_text(str(QUOTA_PERIOD_MICROSECONDS))
            (group / "cpu.cfs_quota_us").write_text(str(quota))
            (group / "cpu.shares").write_text("100000")  # Other load must not keep it below the quota.
        else:
            (group / "cpu.max").write_text(f"{quota} {QUOTA_PERIOD_MICROSECONDS}")
            (group / "cpu.weight").write_text("10000")
        yield group / "cgroup.procs"
    finally:
        wait_until(lambda: not (group / "cgroup.procs").read_text(), "the throttled processes to exit")
        group.rmdir()


def supports_cpu_quota() -> bool:
    """Return whether `create_cpu_quota` works. Under cgroup v2, it needs the root cgroup's CPU controller."""
    try:
        with create_cpu_quota(1.0):
            return True
    except OSError:
        return False


@contextmanager
def start_cluster(
    root: Path, setup: Setup, environment: Mapping[str, str] | None = None, program: Path = PROGRAM
) -> Iterator[list[Machine]]:
    """Boot the machines `a` and `b`, each a host with one core, on a shaped network."""
    with ExitStack() as stack:
        share = setup.first_node_cpu_share
        throttled = stack.enter_context(create_cpu_quota(share)) if share else None
        first, second = machines = stack.enter_context(create_lan(root, "a", "b"))
        if setup.one_way_seconds:
            stack.enter_context(add_latency(second, setup.one_way_seconds))
        for machine in machines:
            machine.program = program
            machine.boot_id = machine.namespace
            machine.environment |= environment or {}
        share_secret(machines)
        first.sees_cgroups = throttled is not None  # A rank that cannot see its quota spends it on polling.
        for core, machine in enumerate(machines):
            if setup.megabits:
                limit_rate(machine, setup.megabits)
            flags = setup.first_node_flags if machine is first else ()
            del machine.environment["EXO_SKIP_SPEED_PROBE"]
            with pin_to_core(core):
                machine.node = machine.spawn("node", "start", "--name", machine.name, *flags)
        if throttled:
            throttled.write_text(str(first.pid))
        wait_until(first.show, "the first node", 60)
        # If the first node adopts the other's log, it sees the other node before it sees itself.
        wait_until(lambda: len(first.nodes()) == 2, "both nodes", 60)
        yield machines


def place(machine: Machine, model: Path, **params: object) -> JsonObject:
    with machine.client() as client:
        return client.call(rpc.place(model=str(model), **OPTIONS, **params))


def place_option(machine: Machine, model: Path, plan: JsonObject) -> str:
    """Place one row of `--dry-run --all` and return its instance ID."""
    if plan["is_auto"]:
        item = place(machine, model)["item"]
    else:
        layers = plan["shares"] or [end - start for start, end in plan["layers"]]
        item = place(machine, model, strategy=plan["strategy"], nodes=plan["nodes"], layers=layers)["item"]
    assert (item["strategy"], set(item["nodes"])) == (plan["strategy"], set(plan["nodes"]))
    return item["instance_id"]


def measure_decode(machine: Machine, instance_id: str, tokens: int) -> float:
    """Return the rate after the first token, by the engine's clock."""
    request = {"messages": [{"role": "user", "content": "Once upon"}], "raw": True}
    sampling = {"temperature": 0, "max_tokens": 1 + tokens}
    usage = machine.call("chat", model=instance_id, sampling=sampling, deadline_seconds=120, **request)["item"]["usage"]
    return (usage["tokens"] - 1) / (usage["seconds"] - usage["first_token_seconds"])


def compare_plans(machine: Machine, model: Path, label: str) -> Iterator[Measurement]:
    def has_links() -> bool:
        links = place(machine, model, dry_run=True, strategy="tensor")["item"]["links"]
        return sum("bytes_per_second" in link for link in links) == 2

    wait_until(has_links, "measured links", 60)
    plans = [plan for plan in place(machine, model, dry_run=True, all=True)["items"] if not plan["why_not"]]
    plans.sort(key=lambda plan: not plan["is_auto"])  # Auto goes first, because it avoids other replicas.
    placed = {place_option(machine, model, plan): plan for plan in plans}
    for instance_id in placed:
        machine.exo("wait", instance_id, seconds=180).ok()
    lengths = {key: max(2, round(plan["tokens_per_second"] * DECODE_SECONDS)) for key, plan in placed.items()}
    rounds = [[measure_decode(machine, key, tokens) for key, tokens in lengths.items()] for _ in range(ROUNDS)]
    rates = [statistics.median(samples) for samples in zip(*rounds, strict=True)]
    for plan, rate in zip(plans, rates, strict=True):
        predicted = plan["tokens_per_second"]
        name = f"{label}, {plan['strategy']} {plan['n_nodes']}: {predicted:.3g} for {rate:.3g} tok/s"
        yield Measurement(name, 100 * abs(predicted / rate - 1), MAX_ERROR_PERCENT, at_least=False, unit="% off")
    yield Measurement(f"{label}, auto / best plan", rates[0] / max(rates), MIN_SHARE_OF_BEST)
    one_node_rate = max(rate for plan, rate in zip(plans, rates, strict=True) if plan["n_nodes"] == 1)
    yield Measurement(f"{label}, auto / one node", rates[0] / one_node_rate)


def prepare_model() -> Path:
    cache = ModelCache()
    if not (model := cache.root / "SmolLM2-1.7B-Instruct-4bit").exists():
        quantize_model(cache.checkpoint("1.7b"), model, 4)
    return model


def run(setups: tuple[Setup, ...] = SETUPS) -> list[Measurement]:
    if sys.platform != "linux" or os.geteuid():
        print("speed: not run, because network namespaces need Linux and root")
        return []
    model = prepare_model()
    rows: list[Measurement] = []
    for setup in setups:
        if not fnmatch(setup.name, os.environ.get("BENCH_CASES", "*")):
            continue
        if setup.first_node_cpu_share and not supports_cpu_quota():
            print(f"speed: {setup.name} not run, because this process cannot create a cgroup with a CPU quota")
            continue
        with tempfile.TemporaryDirectory() as root, start_cluster(Path(root), setup) as (machine, _):
            rows += compare_plans(machine, model, setup.name)
    return rows
