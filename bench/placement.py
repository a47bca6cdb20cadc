"""Benchmark placement on full-mesh clusters, for models that fit on one node, on several, or not at all."""

import statistics
import time
from collections.abc import Callable
from itertools import permutations

from bench.measure import Row, interleaved, spread
from exo_cli.engine.core.placement import kinds, plan_for
from exo_cli.engine.core.protocol.commands import PlaceInstance
from exo_cli.engine.core.state import State
from exo_cli.engine.core.topology import Edge
from tests.support.builders import MIB, a_card, a_node, a_state, a_wish

BARS_MS = {16: 10.0, 100: 100.0}
TIMES = 10
NODE_BYTES, LAYERS = 16_000 * MIB, 80


def mesh(n_nodes: int) -> State:
    """Build a fully connected cluster whose nodes have slightly different memory sizes."""
    facts = {f"n{index}": a_node(f"n{index}", memory_bytes=NODE_BYTES + 100 * index * MIB) for index in range(n_nodes)}
    state = a_state(nodes=facts)
    state.edges = {f"{a} {b}": Edge(source=a, sink=b, address="x:1") for a, b in permutations(facts, 2)}
    return state


def wish(size_bytes: float) -> PlaceInstance:
    """Build a placement command for a model of the given size."""
    return a_wish(a_card(n_layers=LAYERS, layer_bytes=int(size_bytes / LAYERS), context_length=8192))


def taking(state: State, wish: PlaceInstance) -> Callable[[], object]:
    """Return a function that repeats a placement often enough to be timed."""
    return lambda: [plan_for(state, wish) for _ in range(TIMES)]


def run() -> list[Row]:
    rows = []
    for n_nodes, threshold in BARS_MS.items():
        state = mesh(n_nodes)
        sizes = {"fits on one": 0.5, "fits on a third": 0.3 * n_nodes, "fits nowhere": 2.0 * n_nodes}
        commands = {name: wish(scale * NODE_BYTES) for name, scale in sizes.items()}
        for name, timings in interleaved({name: taking(state, command) for name, command in commands.items()}).items():
            median_ms = 1000 * statistics.median(timings) / TIMES
            rows.append(
                Row(f"{n_nodes} nodes, {name}", median_ms, threshold, at_least=False, spread=spread(timings), unit="ms")
            )
        start = time.process_time()
        n_kinds = len(list(kinds(state, commands["fits on a third"])))
        rows.append(
            Row(f"{n_nodes} nodes, {n_kinds} placement options", 1000 * (time.process_time() - start), unit="ms")
        )
    return rows
