"""Benchmark how long the master takes to place or refuse a model, on clusters of Macs and PCs with measured links."""

import statistics
import time
from functools import partial
from random import Random

from bench.measure import Measurement, relative_spread, time_interleaved
from exo_cli.engine.core.errors import Rejection
from exo_cli.engine.core.health import ConditionKind
from exo_cli.engine.core.protocol.commands import PlaceInstance
from exo_cli.engine.core.scheduler.decider import decide
from exo_cli.engine.core.scheduler.instances import select_context
from exo_cli.engine.core.state import State
from exo_cli.engine.store.catalogue import load_catalog
from tests.support import households
from tests.support.builders import make_state
from tests.support.stand_in_node import StandInNode

THRESHOLDS_MS = {4: 100.0, 16: 100.0, 100: None}
MODELS = {"small": "qwen3-8b", "medium": "qwen3.5-122b-a10b", "large": "deepseek-v3.1"}


def make_cluster(n_nodes: int) -> State:
    """Build a mesh of different machines with a broken link, a throttled node and an idle instance per GPU."""
    rng, nodes = Random(0), []
    for index in range(n_nodes):
        name, extras = f"n{index}", {"llama_rpc": households.RPC_BUILD}
        if index % 2:
            facts = households.make_mac(name, rng.choice((16, 36, 64)), rng.randint(100, 400), **extras)
        else:
            card = households.make_gpu(rng.choice((8, 12, 24)), llamacpp="cuda", runs_mlx=True)
            facts = households.make_pc(name, rng.choice((32, 64, 128)), card, **extras)
        nodes.append(households.with_speed(facts))
    state = households.make_household(*nodes)
    households.set_link(state, "n0", "n1", is_broken=True)
    households.add_condition(state, ConditionKind.CPU_THROTTLED, "n2")
    for facts in nodes:
        households.hold_model(state, facts.name, "qwen3-4b", facts.devices[0].memory_bytes // 2)
    runner_ids = [runner_id for instance in state.instances.values() for runner_id in instance.runner_ids]
    state.runners = make_state(runners=dict.fromkeys(runner_ids, "Ready")).runners
    return state


def list_commands() -> dict[str, PlaceInstance]:
    """Return commands for both engines. The longest context fits nowhere."""
    commands = {}
    for size, name in MODELS.items():
        entry = load_catalog()[name]
        for engine, card in (("mlx", entry.card), ("llamacpp", entry.gguf_card)):
            long_card = card.model_copy(update={"context_length": 1 << 26})
            variants = {
                "": {},
                ", auto": {"strategy": "auto"},
                ", evict": {"evict": True},
                ", too long": {"model_card": long_card, "context_tokens": 1 << 26},
            }
            for label, options in variants.items():
                fields = {"model_card": card, "engine": engine, "reschedule": True} | options
                commands[f"{size}, {engine}{label}"] = PlaceInstance(**fields)
    return commands


def run() -> list[Measurement]:
    rows = []
    for n_nodes, threshold in THRESHOLDS_MS.items():
        state, commands = make_cluster(n_nodes), list_commands()
        workloads = {
            name: partial(decide, state, select_context(state, command), "x") for name, command in commands.items()
        }
        timings = time_interleaved(workloads, rounds=5 if threshold else 1)
        for outcome in ("placed", "refused"):
            names = [name for name in timings if isinstance(workloads[name](), Rejection) == (outcome == "refused")]
            medians = {name: 1000 * statistics.median(timings[name]) for name in names}
            slowest = max(medians, key=medians.get)
            spread = relative_spread(timings[slowest]) if threshold else 0
            label = f"{n_nodes} nodes, {outcome}"
            rows.append(Measurement(f"{label}, median of {len(names)}", statistics.median(medians.values()), unit="ms"))
            rows.append(Measurement(f"{label}, slowest ({slowest})", medians[slowest], threshold, False, spread, "ms"))
    node, start = StandInNode(make_cluster(16)), time.process_time()
    n_items = len(node.place(MODELS["medium"], dry_run=True, all=True)["items"])
    elapsed_ms = 1000 * (time.process_time() - start)
    return [*rows, Measurement(f"16 nodes, listing {n_items} candidates, off the master", elapsed_ms, unit="ms")]
