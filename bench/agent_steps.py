"""The predicted time of an agent's step at 30,000 tokens, and the router's choices, on nodes with CPU quotas.

The model is that of `agent_turns`, with two narrow random layers, and a small vocabulary so that attention dominates.
"""

import random
import statistics
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import NamedTuple

from bench.agent_turns import write_model
from bench.measure import Measurement
from bench.observed import N_REQUESTS, read_settled_state, start_nodes
from bench.speed import supports_cpu_quota
from exo_cli.engine.client.__init__ import consume_stream
from exo_cli.engine.core.errors import WaitTimeoutError
from exo_cli.engine.core.placement.instance_speed import create_speed_model
from exo_cli.engine.core.placement.workloads import AGENT, RequestSize
from exo_cli.engine.core.state import State
from tests.e2e.cluster import Home, Item

QUOTAS = {"slow": 0.5, "fast": 0.99}
STEP = AGENT.request
MAX_ERROR_PERCENT, MIN_QUICKER_FRACTION = 30.0, 0.9
MAX_ERROR_PERCENT_AFTER_SHORT_ANSWERS = 45.0
"""This model ends a short answer too soon to average out the machine's noise."""
N_CHECKS, SHORT_OUTPUT_TOKENS = 3, 32
N_DEEP_RACES, SHORT_HISTORIES = 4, (8000, 4000, 2000, 1000, 500, 250)
_WORDS = ["the", "and", "for", "not", "you", "all", "new", "one", "out", "use", "may", "see", "get", "now", "day"]
Messages = list[dict[str, str]]


class Step(NamedTuple):
    """A finished request. `messages` ends with its answer."""

    messages: Messages
    size: RequestSize
    seconds: float


def create_message(n_tokens: int) -> dict[str, str]:
    return {"role": "user", "content": " ".join(random.choices(_WORDS, k=n_tokens))}


def send(
    home: Home,
    model: str,
    history: Messages,
    new_tokens: int,
    max_tokens: int = SHORT_OUTPUT_TOKENS,
    max_seconds: float = 600,
) -> Step:
    messages = [*history, create_message(new_tokens)]
    events = list[Item]()
    with home.client() as client:
        stream = client.stream(
            "chat", model=model, messages=messages, sampling={"max_tokens": max_tokens}, deadline_seconds=max_seconds
        )
        usage = consume_stream(stream, events.append)["item"]["usage"]
    answer = "".join(event["text"] for event in events if event["type"] == "chunk")
    assert answer
    size = RequestSize(usage["prompt_tokens"] - usage["cached_tokens"], usage["tokens"], usage["cached_tokens"])
    return Step([*messages, {"role": "assistant", "content": answer}], size, usage["seconds"])


def grow_conversation(home: Home, instance_id: str) -> Messages:
    """Reach an agent's depth in ten requests. To save time, prompts stand in for most of each answer."""
    step_tokens = STEP.new_tokens + STEP.output_tokens
    messages = send(home, instance_id, [], STEP.cached_tokens - (N_REQUESTS - 1) * step_tokens).messages
    for _ in range(N_REQUESTS - 1):
        messages = send(home, instance_id, messages, step_tokens - SHORT_OUTPUT_TOKENS).messages
    return messages


def time_steps(home: Home, instance_id: str, messages: Messages) -> list[Step]:
    steps = list[Step]()
    for _ in range(N_CHECKS):
        steps.append(send(home, instance_id, messages, STEP.new_tokens, STEP.output_tokens))
        messages = steps[-1].messages
    return steps


def compare_step(label: str, state: State, instance_id: str, steps: list[Step], bar: float) -> Measurement:
    """Compare the median step with its predicted time."""
    instance = state.instances[instance_id]
    step = sorted(steps, key=lambda each: each.seconds)[N_CHECKS // 2]
    predicted = create_speed_model(state, instance).estimate(instance.shards, step.size).seconds
    name = f"{label}: {predicted:.3g} s for {step.seconds:.3g} s"
    return Measurement(name, 100 * abs(predicted / step.seconds - 1), bar, at_least=False, unit="% off")


def race(home: Home, model_id: str, replicas: dict[str, str], history: Messages) -> Measurement:
    """Route the next step of a conversation that the slow replica holds, and see whether the other one beats it."""
    routed = send(home, model_id, history, STEP.new_tokens)
    read_settled_state(home)
    [task] = home.exo("tasks", "--finished", "--last", 1, "-o", "json").ok().items
    if has_stayed := task["instance_id"] == replicas["slow"]:
        history = [create_message(8), *history]  # The fast replica must not cache the real conversation.
    other_id = replicas["fast" if has_stayed else "slow"]
    try:
        other = send(home, other_id, history, STEP.new_tokens, max_seconds=routed.seconds + 1)
        is_quicker = routed.seconds < other.seconds
        outcome = f"{other.seconds:.3g} s"
    except WaitTimeoutError:
        is_quicker = True
        outcome = "over a second more"
    read_settled_state(home)
    choice = f"{'stayed' if has_stayed else 'moved'} at {routed.size.cached_tokens + routed.size.new_tokens} tokens"
    return Measurement(f"  {choice}: {routed.seconds:.3g} s against {outcome}", float(is_quicker))


def measure_engine(home: Home, model: Path, engine: str) -> Iterator[Measurement]:
    place = ("place", model, "--engine", engine, "--context", 65_536, "--new", "-o", "json")
    replicas = {node: home.exo(*place, "--nodes", node, seconds=600).ok().item["instance_id"] for node in QUOTAS}
    with ThreadPoolExecutor() as pool:
        conversations = list(pool.map(partial(grow_conversation, home), replicas.values()))
        for label, bar in ("ten short answers", MAX_ERROR_PERCENT_AFTER_SHORT_ANSWERS), ("steps", MAX_ERROR_PERCENT):
            state = read_settled_state(home)
            steps_of_replicas = pool.map(partial(time_steps, home), replicas.values(), conversations)
            checks = dict(zip(replicas, steps_of_replicas, strict=True))
            for node, steps in checks.items():
                yield compare_step(f"{engine}, {node}, after {label}", state, replicas[node], steps, bar)
            conversations = [steps[-1].messages for steps in checks.values()]

    model_id = state.instances[replicas["slow"]].model_card.model_id
    races = [race(home, model_id, replicas, checks["slow"][-1].messages) for _ in range(N_DEEP_RACES)]
    for n_tokens in SHORT_HISTORIES:
        history = send(home, replicas["slow"], [], n_tokens).messages
        races.append(race(home, model_id, replicas, history))
    quicker_fraction = statistics.fmean(each.value for each in races)
    yield Measurement(f"{engine}, steps routed to the quicker replica", quicker_fraction, MIN_QUICKER_FRACTION)
    yield from races

    for instance_id in [*replicas.values()] * N_REQUESTS:
        send(home, instance_id, [], 200)
    state = read_settled_state(home)
    for node, steps in checks.items():
        yield compare_step(f"{engine}, {node}, after short chats", state, replicas[node], steps, MAX_ERROR_PERCENT)
    home.clear()


def run(engines: tuple[str, ...] = ("llamacpp", "mlx")) -> Iterator[Measurement]:
    if sys.platform != "linux" or not supports_cpu_quota():
        print("agent_steps: not run, because this process cannot create a cgroup with a CPU quota")
        return
    model = write_model(n_merges=4096)
    with start_nodes(engines, QUOTAS) as (home, _):
        for engine in engines:
            yield from measure_engine(home, model, engine)
