"""A two-node pipeline against one node: editing with speculation, prefill, plain decode and concurrent streams.

The set-up is that of the `speed` benchmark: one core per node in network namespaces, and SmolLM2-1.7B at 4 bits.
"""

import os
import random
import statistics
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

from bench.measure import Measurement, median_ratio, relative_spread
from bench.servers import STREAMS
from bench.speed import Setup, prepare_model, start_cluster
from bench.throughput import EDIT, make_prompt
from exo_cli.engine.core.lib.json_values import JsonObject
from exo_cli.engine.core.protocol import rpc
from tests.e2e.namespaces import Machine

ROUNDS = 7
LONG_EDIT = (
    "Change the name Anna to Maria in this text, and reply with the whole text.\n\n"
    "Anna kept the lighthouse for thirty years. Every evening she climbed the ninety steps, trimmed the wick, wiped "
    "the salt from the glass and wrote the weather in a book with a green cover. Ships passed in the dark and never "
    "knew her name. In winter the supply boat came once a month with flour, oil and a letter from her brother, "
    "who had gone to work on the railway and complained about the food. When the lamp was replaced by an electric one, "
    "Anna moved to the village, bought a small house behind the church and planted beans along the southern wall. She "
    "still woke at every change of the wind, and the neighbors learned to ask her before they hung out their washing."
)

Chat = Callable[..., JsonObject]
"""Answers a prompt with at most a number of tokens, and returns the usage."""
Workload = Callable[[Chat, random.Random], float]
"""Returns tokens per second."""


def chat(machine: Machine, instance_id: str, prompt: str, tokens: int) -> JsonObject:
    request = {"messages": [{"role": "user", "content": prompt}], "sampling": {"temperature": 0, "max_tokens": tokens}}
    return machine.call("chat", model=instance_id, deadline_seconds=600, **request)["item"]["usage"]


def answer(prompt: str, tokens: int) -> Workload:
    def measure(ask: Chat, _rng: random.Random) -> float:
        usage = ask(prompt, tokens)
        return (usage["tokens"] - 1) / (usage["seconds"] - usage["first_token_seconds"])

    return measure


def prefill(ask: Chat, rng: random.Random) -> float:
    usage = ask(make_prompt(rng, 246), 1)
    return (usage["prompt_tokens"] - usage["cached_tokens"]) / usage["first_token_seconds"]


def streams(ask: Chat, rng: random.Random) -> float:
    start = time.perf_counter()
    with ThreadPoolExecutor(STREAMS) as pool:
        results = list(pool.map(partial(ask, tokens=16), [make_prompt(rng, 4) for _ in range(STREAMS)]))
    return sum(usage["tokens"] for usage in results) / (time.perf_counter() - start)


COMPARISONS: dict[Setup, dict[str, list[tuple[str, Workload, float | None]]]] = {
    Setup("LAN"): {
        "lookup": [("edit", answer(EDIT, 72), 1.4), ("long edit", answer(LONG_EDIT, 160), 1.5)],
        "none": [("prefill 256", prefill, 1.6), ("decode", answer(EDIT, 24), 0.89), ("8 streams", streams, None)],
    },
    Setup("20 ms", one_way_seconds=0.01): {
        "lookup": [("edit", answer(EDIT, 72), 1.2), ("long edit", answer(LONG_EDIT, 160), 1.2)]
    },
}
"""The name, workload and target of each row, by network and draft source."""


def place(machine: Machine, model: Path, draft: str, nodes: list[str]) -> Chat:
    options = {"context_tokens": 2048, "engine": "mlx", "strategy": "pipeline", "new": True}
    with machine.client() as client:
        request = rpc.place(model=str(model), draft=draft, nodes=nodes, min_nodes=len(nodes), **options)
        instance_id = client.call(request)["item"]["instance_id"]
    machine.exo("wait", instance_id, seconds=600).ok()
    return partial(chat, machine, instance_id)


def compare(label: str, workload: Workload, target: float | None, sides: list[Chat], rounds: int) -> list[Measurement]:
    rates: list[list[float]] = [[], []]
    for index in range(rounds + 1):  # The first round compiles kernels and measures the costs of drafts.
        for side in (1, 0) if index % 2 else (0, 1):
            rates[side].append(workload(sides[side], random.Random(f"{label} {index}")))
    split, single = (side[1:] for side in rates)
    return [
        Measurement(f"{label}, two nodes / one", median_ratio(split, single), target, spread=relative_spread(single)),
        Measurement("  one node", statistics.median(single), unit="tok/s"),
    ]


def run(model: Path | None = None, rounds: int = ROUNDS) -> Iterator[Measurement]:
    if sys.platform != "linux" or os.geteuid():
        print("pipeline: not run, because network namespaces need Linux and root")
        return
    model = model or prepare_model()
    for setup, drafts in COMPARISONS.items():
        with tempfile.TemporaryDirectory() as root, start_cluster(Path(root), setup) as (machine, _):
            for draft, rows in drafts.items():
                sides = [place(machine, model, draft, nodes) for nodes in (["a", "b"], ["a"])]
                for name, workload, target in rows:
                    yield from compare(f"{setup.name}, {name}", workload, target, sides, rounds)
