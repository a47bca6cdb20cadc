"""Benchmark placement on full-mesh clusters, for models that fit on one node, on several, or not at all."""

import statistics
import time
from collections.abc import Callable
from itertools import permutations
from random import Random

from bench.measure import Measurement, relative_spread, time_interleaved
from exo_cli.engine.core.placement import list_plan_options, plan_placement
from exo_cli.engine.core.protocol.commands import PlaceInstance
from exo_cli.engine.core.protocol.messages import PROTOCOL_VERSION
from exo_cli.engine.core.state import State
from exo_cli.engine.core.topology import Edge, NodeSpeed
from tests.support.builders import MIB, make_card, make_node_facts, make_place_command, make_state

THRESHOLDS_MS = {16: 10.0, 100: 100.0}
REPETITIONS = 10
NODE_BYTES, LAYERS = 16_000 * MIB, 80


def make_mesh_state(n_nodes: int) -> State:
    """Build a measured mesh with one broken link, whose nodes differ in memory, speed and latency."""
    rng = Random(0)
    facts = {
        f"n{index}": make_node_facts(
            f"n{index}",
            memory_bytes=NODE_BYTES + 100 * index * MIB,
            protocol=PROTOCOL_VERSION,
            speed=NodeSpeed(float16=rng.randint(30, 400) * 10**9, int8=1, int4=1),
        )
        for index in range(n_nodes)
    }
    state = make_state(nodes=facts)
    state.edges = {
        f"{a} {b}": Edge(
            source=a,
            sink=b,
            address="x:1",
            rtt_seconds=rng.uniform(1e-4, 2e-3),
            bytes_per_second=10**8,
            is_broken=(a, b) == ("n0", "n1"),
        )
        for a, b in permutations(facts, 2)
    }
    return state


def make_sized_place_command(size_bytes: float) -> PlaceInstance:
    """Build a placement command for a model of the given size."""
    heads = {"hidden_size": 8192, "n_heads": 64, "n_kv_heads": 8}
    return make_place_command(
        make_card(n_layers=LAYERS, layer_bytes=int(size_bytes / LAYERS), context_length=8192, **heads)
    )


def make_placement_workload(state: State, command: PlaceInstance) -> Callable[[], object]:
    """Return a function that repeats a placement often enough to be timed."""
    return lambda: [plan_placement(state, command) for _ in range(REPETITIONS)]


def run() -> list[Measurement]:
    rows = []
    for n_nodes, threshold in THRESHOLDS_MS.items():
        state = make_mesh_state(n_nodes)
        sizes = {"fits on one": 0.5, "fits on a third": 0.3 * n_nodes, "fits nowhere": 2.0 * n_nodes}
        commands = {name: make_sized_place_command(scale * NODE_BYTES) for name, scale in sizes.items()}
        commands |= {f"{name}, auto": each.model_copy(update={"strategy": "auto"}) for name, each in commands.items()}
        for name, timings in time_interleaved(
            {name: make_placement_workload(state, command) for name, command in commands.items()}
        ).items():
            median_ms = 1000 * statistics.median(timings) / REPETITIONS
            rows.append(
                Measurement(
                    f"{n_nodes} nodes, {name}",
                    median_ms,
                    threshold,
                    at_least=False,
                    spread=relative_spread(timings),
                    unit="ms",
                )
            )
        start = time.process_time()
        n_kinds = len(list(list_plan_options(state, commands["fits on a third"])))
        rows.append(
            Measurement(
                f"{n_nodes} nodes, {n_kinds} placement options", 1000 * (time.process_time() - start), unit="ms"
            )
        )
    return rows
