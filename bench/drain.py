"""The next turn of a 30,000-token conversation after its node was drained, against a cold turn.

Two network namespaces have one core each and a link of 1 Gbit/s, so this needs Linux and root.
"""

import os
import statistics
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

from bench.measure import Measurement, median_ratio
from bench.speed import GIGABIT, start_cluster
from exo_cli.engine.core.placement.workloads import AGENT, AGENT_CONTEXT_TOKENS
from tests.e2e.namespaces import Machine
from tests.engine.inference.llamacpp.random_gguf import write_model
from tests.engine.inference.llamacpp_env import BACKEND_ENVS
from tests.support.agent_traffic import invent_text

ROUNDS, NEW_TOKENS = 3, 200


def take_turn(machine: Machine, messages: list[dict[str, str]], text: str) -> tuple[float, dict[str, int]]:
    """Extend a conversation, and return the seconds until the first token and the usage."""
    messages.append({"role": "user", "content": text})
    start = time.perf_counter()
    result = machine.call(
        "chat", messages=messages, sampling={"max_tokens": 1}, logit_bias=[[ord("z"), 100]], deadline_seconds=600
    )
    messages.append({"role": "assistant", "content": "z"})
    return time.perf_counter() - start, result["item"]["usage"]


def measure(machine: Machine, model: Path, engine: str) -> Iterator[Measurement]:
    machine.exo("place", model, "--engine", engine, "--context", AGENT_CONTEXT_TOKENS, seconds=120).ok()
    take_turn(machine, [], invent_text("warm-up", 600))
    rounds = []
    for index in range(ROUNDS):
        messages = []
        cold_seconds, cold = take_turn(machine, messages, invent_text(str(index), AGENT.request.cached_tokens))
        [instance] = machine.call("instances")["items"]
        drain = machine.exo("node", "drain", *instance["nodes"], seconds=300).ok()
        moved_seconds, moved = take_turn(machine, messages, invent_text("next", NEW_TOKENS))
        machine.exo("node", "uncordon", *instance["nodes"]).ok()
        percent_again = 100 * max(0, 1 - moved["cached_tokens"] / cold["prompt_tokens"])
        rounds.append((cold_seconds, moved_seconds, drain.seconds, percent_again))
    machine.clear()
    colds, moves, drains, percentages = map(list, zip(*rounds, strict=True))
    yield Measurement(f"{engine} first token, cold / drained", median_ratio(colds, moves), 3)
    for label, seconds in {"cold": colds, "drained": moves, "the drain itself": drains}.items():
        yield Measurement(f"  {label}", statistics.median(seconds), unit="s")
    yield Measurement("  prefilled again, at most", max(percentages), 5, at_least=False, unit="%")


def run() -> Iterator[Measurement]:
    if sys.platform != "linux" or os.geteuid():
        print("drain: not run, because network namespaces need Linux and root")
        return
    with tempfile.TemporaryDirectory() as root:
        model = write_model(Path(root, "m.gguf"), intermediate=1024, context=AGENT_CONTEXT_TOKENS)
        with start_cluster(Path(root), GIGABIT, BACKEND_ENVS["llamacpp"]()) as (first, _):
            for engine in ("mlx", "llamacpp"):
                yield from measure(first, model, engine)
