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

from bench.measure import Row, ratio, spread
from bench.synthetic_logs import write
from exo_cli.engine.core.events import Event, NodeGatheredInfo, NodeJoined, TermStarted
from exo_cli.engine.core.topology import NodeFacts
from tests.e2e.cluster import Home, wait_until

LONG, SHORT = 1_000_000, 1_000
WISHES, JOINS = 20, 5
CLIENTS, ROUNDS = 8, 50


class Homes:
    """Creates node homes in a directory and stops their nodes when the exit stack closes."""

    def __init__(self, folder: Path, stack: ExitStack) -> None:
        self._folder, self._stack, self._count = folder, stack, count()

    def new(self) -> Home:
        """Create a home for one more node."""
        number = next(self._count)
        home = Home(self._folder / f"h{number}", self._folder / f"s{number}", self._folder / "cache")
        self._stack.callback(home.close)
        return home


def acknowledged(home: Home, script: Path) -> tuple[list[float], list[float]]:
    """Return the acknowledgment latencies of repeated place and delete commands, in seconds."""
    place_seconds, delete_seconds = list[float](), list[float]()
    with home.client() as client:
        for number in range(WISHES + 1):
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


def wishes_a_second(home: Home) -> float:
    """Return commands per second with concurrent clients that repeatedly drain and uncordon the node."""
    node_id = home.show()["node_id"]

    def ask(_: int) -> None:
        with home.client() as client:
            for _ in range(ROUNDS // 2):
                for _ in client.stream("drain", node_id=node_id, force=True):
                    pass
                client.call("uncordon", node_id=node_id)

    start = time.perf_counter()
    with ThreadPoolExecutor(CLIENTS) as clients:
        list(clients.map(ask, range(CLIENTS)))
    return CLIENTS * ROUNDS / (time.perf_counter() - start)


def wishes(homes: Homes, script: Path) -> list[Row]:
    """Measure command latency and throughput with one node and then with three."""
    first, rows = homes.new(), list[Row]()
    first.start()
    for nodes, threshold in ((1, 5), (3, 15)):
        others = [homes.new() for _ in range(nodes - 1)]
        for home in others:
            home.start(peer=first)
        wait_until(lambda nodes=nodes: len(first.call("status")["item"]["voters"]) == nodes, "voters", 30)
        for command, timings in zip(("place", "delete"), acknowledged(first, script), strict=True):
            name = f"{command} acknowledged, {nodes} node{'s' if nodes > 1 else ''} (p50)"
            rows.append(Row(name, 1e3 * statistics.median(timings), threshold, at_least=False, unit="ms"))
        rows.append(Row(f"acknowledged, {CLIENTS} clients, {nodes} nodes", wishes_a_second(first), unit="1/s"))
    return rows


def a_past(node_id: str, n_events: int) -> Iterator[Event]:
    """Yield `n_events` events of a single-node cluster, mostly node info updates."""
    facts = NodeFacts(name="n", version="1", memory_bytes=1 << 34, memory_available_bytes=1 << 33, cores=8)
    yield TermStarted(master=node_id, cluster_id="c-bench")
    yield NodeJoined(node_id=node_id, facts=facts, incarnation=1)
    yield from repeat(NodeGatheredInfo(node_id=node_id, facts=facts), n_events - 2)


def with_past(homes: Homes, n_events: int) -> Home:
    """Start a node whose log already has `n_events` events."""
    home = homes.new()
    node_id = str(home.start()["node_id"])
    home.stop()
    shutil.rmtree(home.paths.log)
    write(home.paths.log, a_past(node_id, n_events))
    home.start()
    return home


def joining(homes: Homes, master: Home) -> float:
    """Return the seconds a new node takes to start and catch up with the master."""
    home = homes.new()
    start = time.perf_counter()
    home.start(peer=master)
    head = master.call("status")["item"]["index"]
    wait_until(lambda: home.call("status")["item"]["index"] >= head, "the same state", 60)
    elapsed = time.perf_counter() - start
    home.stop()
    return elapsed


def joins(homes: Homes) -> list[Row]:
    """Compare join times for a long and a short log, in interleaved rounds."""
    long, short = with_past(homes, LONG), with_past(homes, SHORT)
    timings = [(joining(homes, long), joining(homes, short)) for _ in range(JOINS + 1)][1:]
    long_seconds, short_seconds = ([*column] for column in zip(*timings, strict=True))
    name = f"join, {LONG:,} events of history / {SHORT:,}"
    return [Row(name, ratio(long_seconds, short_seconds), 1.2, at_least=False, spread=spread(short_seconds))]


def run() -> list[Row]:
    """Measure commands before joins, so the long log's memory use does not skew them."""
    with tempfile.TemporaryDirectory() as name, ExitStack() as stack:
        folder = Path(name)
        script = folder / "script"
        script.write_text("token hello\n")
        homes = Homes(folder, stack)
        return wishes(homes, script) + joins(homes)
