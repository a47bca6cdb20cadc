"""A pipeline and a tensor split on two one-core nodes, against their ceiling: one node with both cores.

Every side runs the same Q4_K_M file on the mlx engine, with default drafts. All stay loaded and take turns, and a ratio
is the median over the rounds. The nodes run in network namespaces, so this needs Linux and root.
"""

import argparse
import os
import random
import signal
import statistics
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path

from bench.measure import ROUNDS, Measurement, median_ratio, relative_spread
from bench.servers import STREAMS
from bench.speed import Setup, start_cluster
from bench.throughput import WORDS
from exo_cli.engine.core.lib.json_values import JsonObject
from exo_cli.engine.system.machine.resources import usable_cpu_count
from tests.e2e.cluster import wait_until
from tests.e2e.namespaces import Machine, create_isolated_machine
from tests.models.model_cache import ModelCache

SIZES = ("1.7b", "granite-moe")
HALVES = ("--layers", "a=12,b=12")
"""Both models have 24 layers. Noise in the nodes' speed probes could make the planner's split uneven."""
TARGET, CONTEXT_TOKENS, STREAM_TOKENS, EDIT_TOKENS = 0.9, 4096, 32, 90
EDIT = '''```python
def total_price(order, tax_rate):
    """Return the price of an order, with tax."""
    subtotal = sum(line.price * line.count for line in order.lines)
    if order.coupon is not None:
        subtotal -= order.coupon.discount(subtotal)
    shipping = 0 if subtotal > 50 else 4.95
    return round((subtotal + shipping) * (1 + tax_rate), 2)
```

Rename tax_rate to vat. Reply with the whole function, unchanged otherwise.'''

Chat = Callable[..., JsonObject]
"""Answers a prompt with at most a number of tokens, and returns the usage."""
Workload = Callable[[Chat, random.Random], float]
"""Returns tokens per second."""


def chat(machine: Machine, instance_id: str, prompt: str, tokens: int, **options: object) -> JsonObject:
    request = {"messages": [{"role": "user", "content": prompt}], "sampling": {"temperature": 0, "max_tokens": tokens}}
    return machine.call("chat", model=instance_id, deadline_seconds=600, **request, **options)["item"]["usage"]


def prefill(ask: Chat, rng: random.Random, n_tokens: int) -> float:
    """Time a cold prompt. Its length varies a little, as a real one does, so that a pass of a new shape is included."""
    token_ids = rng.choices(range(1000, 20_000), k=n_tokens + rng.randint(-12, 12))
    start = time.perf_counter()
    usage = ask("", 1, raw=True, prompt_token_ids=token_ids)
    return usage["prompt_tokens"] / (time.perf_counter() - start)


def streams(ask: Chat, rng: random.Random) -> float:
    """Time concurrent answers, including the prefill of their short prompts."""
    prompts = [f"Write a long story about a {' and a '.join(rng.sample(WORDS, 2))}." for _ in range(STREAMS)]
    start = time.perf_counter()
    with ThreadPoolExecutor(STREAMS) as pool:
        usages = list(pool.map(partial(ask, tokens=STREAM_TOKENS), prompts))
    return sum(usage["tokens"] for usage in usages) / (time.perf_counter() - start)


def edit(ask: Chat, _rng: random.Random) -> float:
    usage = ask(EDIT, EDIT_TOKENS)
    return (usage["tokens"] - 1) / (usage["seconds"] - usage["first_token_seconds"])


WORKLOADS: dict[str, Workload] = {
    "prefill-500": partial(prefill, n_tokens=500),
    "prefill-1250": partial(prefill, n_tokens=1250),
    "streams": streams,
    "edit": edit,
}


def place(machine: Machine, file: Path, *options: object) -> Chat:
    options += ("--engine", "mlx", "--context", CONTEXT_TOKENS, "--new", "--timeout", "20m")
    instance = machine.exo("place", file, *options, "-o", "json", seconds=1200).ok().item
    return partial(chat, machine, instance["instance_id"])


@contextmanager
def start_sides(file: Path, baseline: Path | None) -> Iterator[dict[str, Chat]]:
    """Load the model on each side. With `baseline`, that executable runs a pipeline too."""
    with tempfile.TemporaryDirectory() as folder, ExitStack() as stack:
        root = Path(folder)
        single = stack.enter_context(create_isolated_machine(root))
        single.node = single.spawn("node", "start", "--threads", min(2, usable_cpu_count()))
        wait_until(single.show, "the node with two cores", 60)
        sides = {"ceiling": place(single, file)}
        first, _ = stack.enter_context(start_cluster(root, Setup("LAN")))
        for strategy in ("pipeline", "tensor"):
            sides[strategy] = place(first, file, *HALVES, "--strategy", strategy)
        if baseline is not None:
            first, _ = stack.enter_context(start_cluster(root, Setup("LAN"), program=baseline))
            sides["baseline"] = place(first, file, *HALVES, "--strategy", "pipeline")
        yield sides


def warm_up(ask: Chat) -> None:
    """Compile the kernels, and let the engine measure the costs of its passes."""
    rng = random.Random("warm-up")
    prefill(ask, rng, 250)
    streams(ask, rng)
    edit(ask, rng)


def compare(name: str, sides: Mapping[str, Chat], rounds: int) -> Iterator[Measurement]:
    """Give all sides the same requests in each round, in alternating order."""
    rates = {side: list[float]() for side in sides}
    for index in range(rounds):
        for side in list(sides)[:: -1 if index % 2 else 1]:
            rates[side].append(WORKLOADS[name](sides[side], random.Random(f"{name} {index}")))
    ceiling = rates.pop("ceiling")
    yield Measurement(f"{name}, ceiling", statistics.median(ceiling), unit="tok/s")
    for side, samples in rates.items():
        ratio = median_ratio(samples, ceiling)
        yield Measurement(f"{name}, {side} / ceiling", ratio, TARGET, spread=relative_spread(ceiling))


def run(
    sizes: Sequence[str] = SIZES,
    workloads: Sequence[str] = tuple(WORKLOADS),
    rounds: int = ROUNDS,
    baseline: Path | None = None,
) -> Iterator[Measurement]:
    if sys.platform != "linux" or os.geteuid():
        print("pipeline: not run, because network namespaces need Linux and root")
        return
    for size in sizes:
        with start_sides(ModelCache().gguf(size, "Q4_K_M"), baseline) as sides:
            for ask in sides.values():
                warm_up(ask)
            for name in workloads:
                yield from (row._replace(what=f"{size} {row.what}") for row in compare(name, sides, rounds))


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.pipeline", description=__doc__)
    parser.add_argument("--models", dest="sizes", nargs="+", choices=SIZES, default=SIZES)
    parser.add_argument("--workloads", nargs="+", choices=WORKLOADS, default=tuple(WORKLOADS))
    parser.add_argument("--rounds", type=int, choices=range(1, 100), default=ROUNDS, metavar="N")
    parser.add_argument("--baseline", type=Path, metavar="EXO", help="also time the pipeline of another exo executable")
    options = vars(parser.parse_args())
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # Stop the nodes too, which are daemons.
    for row in run(**options):
        print(f"{row.what:48} {row.value:10,.2f} {row.unit:6} {row.verdict}", flush=True)


if __name__ == "__main__":
    main()
