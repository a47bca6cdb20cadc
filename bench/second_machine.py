"""What a second machine gains: a split's cold prefill, its decode, and two agents on two replicas.

Two network namespaces have one core each and a link of 1 Gbit/s, so this needs Linux, root and llama.cpp with RPC.
As in a household, the first machine has served the model alone before the second gets any of it.
`BENCH_CASES` selects cases by patterns such as `prefill/mlx/* agents/*/135m`. `BENCH_TOKENS` sets the length of the
cold prompt, and `BENCH_ROUNDS` the rounds. With `--baseline`, decode is compared with that executable's split.
"""

import os
import random
import statistics
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from fnmatch import fnmatch
from functools import partial
from itertools import product
from pathlib import Path

from bench.llama_rpc import start_own_split
from bench.measure import Measurement, median_ratio, relative_spread
from bench.speed import GIGABIT, start_cluster
from exo_cli.engine.core.lib.json_values import JsonObject
from exo_cli.engine.inference.llamacpp.client import ServerClient
from exo_cli.engine.system.filesystem.files import create_once
from tests.e2e.cluster import PROGRAM, wait_until
from tests.e2e.namespaces import Machine
from tests.engine.inference.llamacpp.random_gguf import write_recipe_model
from tests.engine.inference.llamacpp_env import require_rpc_env
from tests.models.model_cache import ModelCache
from tests.support.real_width_ggufs import SMALL_HYBRID

ROUNDS = int(os.environ.get("BENCH_ROUNDS", "3"))
PROMPT_TOKENS = int(os.environ.get("BENCH_TOKENS", "4096"))
WARMUP_TOKENS, DECODE_TOKENS = 300, 96
SOLO_REQUESTS, SOLO_PROMPT_TOKENS, SOLO_OUTPUT_TOKENS = 4, 150, 32
AGENT_PROMPT_FACTORS, AGENT_OUTPUT_FACTOR = (4, 1, 1), 0.28
"""A cold start and two steps, which prefill seven tokens per token of output, like the planner's agent workload."""
LETTERS = range(81, 107)
"""Token IDs of printable characters in both vocabularies. An answer of these never ends early."""


def prepare_model(name: str) -> Path:
    cache = ModelCache()
    if name == "hybrid":
        return create_once(
            cache.root / "small-hybrid.gguf", partial(write_recipe_model, recipe=SMALL_HYBRID, context=8192)
        )
    return cache.gguf(name, "Q8_0")


def place(machine: Machine, model: Path, engine: str, *options: object) -> JsonObject:
    return machine.exo("place", model, "--engine", engine, "--new", *options, "-o", "json", seconds=600).ok().item


def complete(machine: Machine, model: str, n_tokens: int, messages: list[JsonObject]) -> str:
    """Return the answer of a model or an instance."""
    request = {"sampling": {"temperature": 2, "max_tokens": n_tokens}, "logit_bias": [[each, 100] for each in LETTERS]}
    with machine.client() as client:
        events = client.stream("chat", model=model, messages=messages, **request)
        text = "".join(event["text"] for event in events if event["type"] == "chunk")
    assert len(text) == n_tokens, text
    return text


def make_message(n_tokens: int) -> JsonObject:
    """Return a message that misses the cache. Each digit is a token."""
    return {"role": "user", "content": "".join(random.choices("0123456789", k=n_tokens))}


def prefill(machine: Machine, instance: JsonObject, n_tokens: int) -> None:
    complete(machine, instance["instance_id"], 1, [make_message(n_tokens)])


def prefill_on_server(client: ServerClient, n_tokens: int) -> None:
    body = {"prompt": random.choices(LETTERS, k=n_tokens), "n_predict": 1, "stream": True}
    events = list[JsonObject]()
    client.stream("/completion", body, lambda event: events.append(event) or event["stop"])
    assert events[-1]["tokens_evaluated"] == n_tokens, events[-1]


def decode(machine: Machine, instance: JsonObject, n_tokens: int) -> None:
    complete(machine, instance["instance_id"], n_tokens, [make_message(1)])


def serve_alone(machine: Machine, model: Path, engine: str) -> None:
    """Let one machine run the model until its speed has been observed, and unload it."""
    instance = place(machine, model, engine, "--nodes", machine.name)
    for _ in range(SOLO_REQUESTS):
        complete(machine, instance["instance_id"], SOLO_OUTPUT_TOKENS, [make_message(SOLO_PROMPT_TOKENS)])

    def is_observed() -> bool:
        return place(machine, model, engine, "--nodes", machine.name, "--dry-run")["speed_source"] == "observed"

    wait_until(is_observed, "an observed speed", 60)
    machine.exo("delete", instance["instance_id"]).ok()


def run_agents(machine: Machine, model: str, n_tokens: int) -> None:
    """Run two conversations at once. A step adds `n_tokens` of prompt."""

    def run_agent(_index: int) -> None:
        messages = []
        for factor in AGENT_PROMPT_FACTORS:
            messages.append(make_message(factor * n_tokens))
            answer = complete(machine, model, round(AGENT_OUTPUT_FACTOR * n_tokens), messages)
            messages.append({"role": "assistant", "content": answer})

    with ThreadPoolExecutor(2) as pool:
        list(pool.map(run_agent, range(2)))


def time_sides(
    sides: Mapping[str, Callable[[int], None]], n_tokens: int, warmup_tokens: int, rounds: int = ROUNDS
) -> dict[str, list[float]]:
    """Return the seconds of each side in alternating rounds, after a short one that compiles kernels."""
    seconds = {name: list[float]() for name in sides}
    for run_side in sides.values():
        run_side(warmup_tokens)
    for _, (name, run_side) in product(range(rounds), sides.items()):
        start = time.perf_counter()
        run_side(n_tokens)
        seconds[name].append(time.perf_counter() - start)
    return seconds


def compare(label: str, seconds: Mapping[str, list[float]], targets: Mapping[str, float]) -> Iterator[Measurement]:
    """Yield each side's time, and the speed of the side `two nodes` relative to the others."""
    for name, samples in seconds.items():
        yield Measurement(f"{label}, {name}", statistics.median(samples), unit="s")
        if name in targets:
            ratio = median_ratio(samples, seconds["two nodes"])
            yield Measurement(f"{label}, speed / {name}", ratio, targets[name], spread=relative_spread(samples))


def measure_prefill(root: Path, model: Path, engine: str) -> Iterator[Measurement]:
    with start_cluster(root, GIGABIT, require_rpc_env()) as machines, ExitStack() as stack:
        first = machines[0]
        serve_alone(first, model, engine)
        shards = place(first, model, engine, "--min-nodes", 2, "--dry-run")["shards"]
        n_layers = [len(range(*shard["layers"])) for shard in shards]
        yield Measurement("prefill, layers of the smaller / larger stage", min(n_layers) / max(n_layers), 0.75)
        split = place(first, model, engine, "--min-nodes", 2)
        single = place(first, model, engine)
        sides = {"two nodes": partial(prefill, first, split), "one node": partial(prefill, first, single)}
        if engine == "llamacpp":
            server = start_own_split(stack, machines, model, split["context_tokens"], is_pinned=True)
            sides["own split"] = partial(prefill_on_server, server)
        seconds = time_sides(sides, PROMPT_TOKENS, WARMUP_TOKENS)
        yield from compare("prefill", seconds, {"one node": 1.6, "own split": 0.95})


def measure_decode(root: Path, model: Path, engine: str, baseline: Path | None) -> Iterator[Measurement]:
    with ExitStack() as stack:
        sides = {}
        for name, program in {"two nodes": PROGRAM, "baseline": baseline}.items():
            if program:
                first, _ = stack.enter_context(start_cluster(root, GIGABIT, require_rpc_env(), program))
                serve_alone(first, model, engine)
                sides[name] = partial(decode, first, place(first, model, engine, "--min-nodes", 2))
        yield from compare("decode", time_sides(sides, DECODE_TOKENS, DECODE_TOKENS, 3 * ROUNDS), {"baseline": 0.95})


def measure_agents(root: Path, model: Path, engine: str) -> Iterator[Measurement]:
    with start_cluster(root, GIGABIT, require_rpc_env()) as (first, _):
        serve_alone(first, model, engine)
        replica = place(first, model, engine)
        place(first, model, engine)
        targets = {"two nodes": replica["model"], "one node": replica["instance_id"]}
        sides = {name: partial(run_agents, first, target) for name, target in targets.items()}
        yield from compare("two agents", time_sides(sides, PROMPT_TOKENS // 16, 32), {"one node": 1.7})


def run(baseline: Path | None = None) -> Iterator[Measurement]:
    if sys.platform != "linux" or os.geteuid():
        print("second_machine: not run, because network namespaces need Linux and root")
        return
    measures = {
        "prefill": measure_prefill,
        "decode": partial(measure_decode, baseline=baseline),
        "agents": measure_agents,
    }
    patterns = os.environ.get("BENCH_CASES", "*").split()
    for kind, engine, model in product(measures, ("llamacpp", "mlx"), ("135m", "hybrid")):
        if any(fnmatch(f"{kind}/{engine}/{model}", pattern) for pattern in patterns):
            with tempfile.TemporaryDirectory() as root:
                for row in measures[kind](Path(root), prepare_model(model), engine):
                    yield row._replace(what=f"{engine} {model} {row.what}")
