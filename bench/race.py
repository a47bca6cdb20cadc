"""The placement that `exo bench --tune` keeps against the best one, on two machines that mislead the planner.

The machines are network namespaces with one core each, so this needs Linux, root and a cgroup with a CPU controller.
`BENCH_CASES` selects set-ups by patterns such as `slow-*`. `BENCH_MODEL` names a GGUF file to use instead of
SmolLM2-135M as Q4_K_M.
"""

import os
import statistics
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, suppress
from fnmatch import fnmatch
from functools import partial
from pathlib import Path
from typing import NamedTuple

from bench.measure import Measurement, median_ratio, time_interleaved
from bench.second_machine import make_message, place
from bench.speed import GIGABIT, MIN_SHARE_OF_BEST, create_cpu_quota, start_cluster, supports_cpu_quota
from exo_cli.engine.core.lib.json_values import JsonObject
from exo_cli.engine.core.placement.workloads import AGENT
from tests.e2e.namespaces import Machine
from tests.e2e.shaping import add_latency, limit_rate
from tests.engine.inference.llamacpp_env import require_llamacpp_env
from tests.models.model_cache import ModelCache

CONTEXT_TOKENS, HISTORY_TOKENS = 1024, 480
NEW_TOKENS, OUTPUT_TOKENS = AGENT.request.new_tokens // 4, AGENT.request.output_tokens // 4
PLACEMENTS = {"mlx": ("a", "b", "a+b"), "llamacpp": ("a", "b")}
"""`second_machine` measures the splits of llama.cpp."""


class Setup(NamedTuple):
    """What changes once the model is placed. `cpu_shares` are for the machine that has rank 0, and for the other."""

    engine: str
    cpu_shares: tuple[float, float]
    megabits: float | None = None
    one_way_seconds: float | None = None


SETUPS = {
    "slow-node": Setup("llamacpp", (0.5, 1)),
    "slightly-slow-node": Setup("mlx", (0.7, 1)),
    "two-slow-nodes": Setup("mlx", (0.5, 0.7)),
    "slow-link": Setup("mlx", (0.6, 1), megabits=10),
    "high-latency": Setup("mlx", (0.6, 1), one_way_seconds=0.005),
}


def place_on(machine: Machine, model: Path, engine: str, placement: str) -> str:
    names = placement.split("+")
    options = "--context", CONTEXT_TOKENS, "--nodes", ",".join(names), "--min-nodes", len(names)
    return place(machine, model, engine, *options)["instance_id"]


def run_step(machine: Machine, instance_id: str, history: Sequence[JsonObject]) -> None:
    """Run a quarter of an agent's step. Only its first run on an instance has to prefill the history."""
    request = {
        "messages": [*history, make_message(NEW_TOKENS)],
        "sampling": {"temperature": 2, "max_tokens": OUTPUT_TOKENS},
    }
    letters = [[token, 100] for token in range(81, 107)]
    reply = machine.call("chat", model=instance_id, logit_bias=letters, deadline_seconds=300, **request)
    assert reply["item"]["usage"]["tokens"] == OUTPUT_TOKENS


def name_placement(trial: JsonObject) -> str:
    return "+".join(sorted(trial["node_names"]))


def race(root: Path, model: Path, setup: Setup) -> Iterator[Measurement]:
    placements = PLACEMENTS[setup.engine]
    with ExitStack() as stack:
        groups = [stack.enter_context(create_cpu_quota(share, f"-{n}")) for n, share in enumerate(setup.cpu_shares)]
        first, second = machines = stack.enter_context(start_cluster(root, GIGABIT, require_llamacpp_env()))
        first.exo("delete", place_on(first, model, setup.engine, "b")).ok()  # Copy the file while the link is fast.
        planned = place(first, model, setup.engine, "--context", CONTEXT_TOKENS)
        by_rank = machines if planned["nodes"][0] == first.show()["node_id"] else machines[::-1]
        for machine, group in zip(by_rank, groups, strict=True):
            for process in machine.list_processes():
                with suppress(ProcessLookupError):
                    group.write_text(str(process.pid))
            if setup.megabits:
                limit_rate(machine, setup.megabits)
        if setup.one_way_seconds:
            stack.enter_context(add_latency(second, setup.one_way_seconds))

        started_at = time.perf_counter()
        lengths = "--prompt-tokens", NEW_TOKENS, "--output-tokens", 16
        trials = first.exo("bench", "--tune", "--yes", *lengths, "-o", "json", seconds=1800).ok().items
        yield Measurement(f"{len(trials)} trials", time.perf_counter() - started_at, unit="s")
        [chosen] = [trial for trial in trials if trial["is_chosen"]]
        choice = name_placement(chosen)
        assert {*map(name_placement, trials)} == {*placements}, trials
        assert not any(trial["error"] for trial in trials), trials

        history = [make_message(HISTORY_TOKENS), {"role": "assistant", "content": "ok"}]
        instance_ids = {name: place_on(first, model, setup.engine, name) for name in placements if name != choice}
        instance_ids[choice] = chosen["instance_id"]
        steps = {name: partial(run_step, first, instance_ids[name], history) for name in placements}
        seconds = time_interleaved(steps, clock=time.perf_counter)
    for name, samples in seconds.items():
        yield Measurement(f"step on {name}", statistics.median(samples), unit="s")
    best = min(seconds.values(), key=statistics.median)
    default = name_placement(trials[0])
    yield Measurement(f"planner's {default} / best", median_ratio(best, seconds[default]))
    yield Measurement(f"race's {choice} / best", median_ratio(best, seconds[choice]), MIN_SHARE_OF_BEST)


def run() -> Iterator[Measurement]:
    if sys.platform != "linux" or os.geteuid() or not supports_cpu_quota():
        print("race: not run, because it needs Linux, root and a cgroup with a CPU quota")
        return
    model = Path(os.environ.get("BENCH_MODEL") or ModelCache().gguf("135m", "Q4_K_M"))
    patterns = os.environ.get("BENCH_CASES", "*").split()
    for name, setup in SETUPS.items():
        if any(fnmatch(name, pattern) for pattern in patterns):
            with tempfile.TemporaryDirectory() as root:
                for row in race(Path(root), model, setup):
                    yield row._replace(what=f"{name}, {row.what}")
