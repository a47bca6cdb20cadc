"""Placement over clusters in which everybody reaches everybody: what fits on one node, on several, and nowhere."""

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
    """Machines that differ a little, each with a link to each other."""
    facts = {f"n{at}": a_node(f"n{at}", memory_bytes=NODE_BYTES + 100 * at * MIB) for at in range(n_nodes)}
    state = a_state(nodes=facts)
    state.edges = {f"{a} {b}": Edge(source=a, sink=b, address="x:1") for a, b in permutations(facts, 2)}
    return state


def wish(size_bytes: float) -> PlaceInstance:
    """A model of so many bytes."""
    return a_wish(a_card(n_layers=LAYERS, layer_bytes=int(size_bytes / LAYERS), context_length=8192))


def taking(state: State, wish: PlaceInstance) -> Callable[[], object]:
    """Placing it, so often that a clock can tell."""
    return lambda: [plan_for(state, wish) for _ in range(TIMES)]


def run() -> list[Row]:
    rows = []
    for n_nodes, bar in BARS_MS.items():
        state = mesh(n_nodes)
        sizes = {"fits on one": 0.5, "fits on a third": 0.3 * n_nodes, "fits nowhere": 2.0 * n_nodes}
        wishes = {name: wish(part * NODE_BYTES) for name, part in sizes.items()}
        for name, taken in interleaved({name: taking(state, each) for name, each in wishes.items()}).items():
            figure = 1000 * statistics.median(taken) / TIMES
            rows.append(Row(f"{n_nodes} nodes, {name}", figure, bar, at_least=False, spread=spread(taken), unit="ms"))
        began = time.process_time()
        n_kinds = len(list(kinds(state, wishes["fits on a third"])))
        rows.append(Row(f"{n_nodes} nodes, {n_kinds} kinds of plans", 1000 * (time.process_time() - began), unit="ms"))
    return rows
