"""Benchmark command acknowledgment latency and the time to join a cluster with a long log."""

import shutil
import statistics
import tempfile
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from itertools import count, repeat
from pathlib import Path

from bench.measure import Measurement, median_ratio, relative_spread
from bench.synthetic_logs import write_segments
from exo_cli.engine.core.events import Event, NodeGatheredInfo, NodeJoined, TermStarted
from exo_cli.engine.core.topology import NodeFacts
from tests.e2e.cluster import Home, wait_until

LONG_LOG_EVENTS, SHORT_LOG_EVENTS = 1_000_000, 1_000
PLACEMENTS, JOINS = 20, 5
CLIENTS, ROUNDS = 8, 50


class HomeFactory:
    """Creates node homes in a directory and stops their nodes when the exit stack closes."""

    def __init__(self, root: Path, stack: ExitStack) -> None:
        self._root, self._stack, self._count = root, stack, count()

    def create(self) -> Home:
        """Create a home for one more node."""
        number = next(self._count)
        home = Home(self._root / f"h{number}", self._root / f"s{number}", self._root / "cache")
        self._stack.callback(home.close)
        return home


def time_place_and_delete(home: Home, script: Path) -> tuple[list[float], list[float]]:
    """Return the acknowledgment latencies of repeated place and delete commands, in seconds."""
    place_seconds, delete_seconds = list[float](), list[float]()
    with home.client() as client:
        for number in range(PLACEMENTS + 1):
            start = time.perf_counter()
            item = client.call("place", model=f"m{number}", engine=f"scripted:{script}", new=True)["item"]
            place_seconds.append(time.perf_counter() - start)
            target = {"instance_id": item["instance_id"]}
            for _ in client.stream("wait", **target, **{"for": "ready"}):
                pass
            start = time.perf_counter()
            client.call("delete", **target)
            delete_seconds.append(time.perf_counter() - start)
            for _ in client.stream("wait", **target, **{"for": "deleted"}):
                pass
    return place_seconds[1:], delete_seconds[1:]


def measure_command_throughput(home: Home) -> float:
    """Return commands per second with concurrent clients that repeatedly drain and uncordon the node."""
    node_id = home.show()["node_id"]

    def run_client(_: int) -> None:
        with home.client() as client:
            for _ in range(ROUNDS // 2):
                for _ in client.stream("drain", node_id=node_id, force=True):
                    pass
                client.call("uncordon", node_id=node_id)

    start = time.perf_counter()
    with ThreadPoolExecutor(CLIENTS) as clients:
        list(clients.map(run_client, range(CLIENTS)))
    return CLIENTS * ROUNDS / (time.perf_counter() - start)


def measure_commands(homes: HomeFactory, script: Path) -> list[Measurement]:
    """Measure command latency and throughput with one node and then with three."""
    first, rows = homes.create(), list[Measurement]()
    first.start()
    for nodes, threshold in ((1, 5), (3, 15)):
        others = [homes.create() for _ in range(nodes - 1)]
        for home in others:
            home.start(peer=first)
        wait_until(lambda nodes=nodes: len(first.call("status")["item"]["voters"]) == nodes, "voters", 30)
        for command, timings in zip(("place", "delete"), time_place_and_delete(first, script), strict=True):
            name = f"{command} acknowledged, {nodes} node{'s' if nodes > 1 else ''} (p50)"
            rows.append(Measurement(name, 1e3 * statistics.median(timings), threshold, at_least=False, unit="ms"))
        rows.append(
            Measurement(
                f"acknowledged, {CLIENTS} clients, {nodes} nodes", measure_command_throughput(first), unit="1/s"
            )
        )
    return rows


def generate_history(node_id: str, n_events: int) -> Iterator[Event]:
    """Yield `n_events` events of a single-node cluster, mostly node info updates."""
    facts = NodeFacts(name="n", version="1", memory_bytes=1 << 34, memory_available_bytes=1 << 33, cores=8)
    yield TermStarted(master=node_id, cluster_id="c-bench")
    yield NodeJoined(node_id=node_id, facts=facts, incarnation=1)
    yield from repeat(NodeGatheredInfo(node_id=node_id, facts=facts), n_events - 2)


def start_node_with_history(homes: HomeFactory, n_events: int) -> Home:
    """Start a node whose log already has `n_events` events."""
    home = homes.create()
    node_id = str(home.start()["node_id"])
    home.stop()
    shutil.rmtree(home.paths.log)
    write_segments(home.paths.log, generate_history(node_id, n_events))
    home.start()
    return home


def time_join(homes: HomeFactory, master: Home) -> float:
    """Return the seconds a new node takes to start and catch up with the master."""
    home = homes.create()
    start = time.perf_counter()
    home.start(peer=master)
    head = master.call("status")["item"]["index"]
    wait_until(lambda: home.call("status")["item"]["index"] >= head, "the same state", 60)
    elapsed = time.perf_counter() - start
    home.stop()
    return elapsed


def measure_joins(homes: HomeFactory) -> list[Measurement]:
    """Compare join times for a long and a short log, in interleaved rounds."""
    long, short = start_node_with_history(homes, LONG_LOG_EVENTS), start_node_with_history(homes, SHORT_LOG_EVENTS)
    timings = [(time_join(homes, long), time_join(homes, short)) for _ in range(JOINS + 1)][1:]
    long_seconds, short_seconds = ([*column] for column in zip(*timings, strict=True))
    name = f"join, {LONG_LOG_EVENTS:,} events of history / {SHORT_LOG_EVENTS:,}"
    return [
        Measurement(
            name, median_ratio(long_seconds, short_seconds), 1.2, at_least=False, spread=relative_spread(short_seconds)
        )
    ]


def run() -> list[Measurement]:
    """Measure commands before joins, so the long log's memory use does not skew them."""
    with tempfile.TemporaryDirectory() as name, ExitStack() as stack:
        folder = Path(name)
        script = folder / "script"
        script.write_text("token hello\n")
        homes = HomeFactory(folder, stack)
        return measure_commands(homes, script) + measure_joins(homes)
