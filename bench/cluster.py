"""Benchmark the control plane: command latency, failover, idle cost and the time to join with a long log."""

import shutil
import statistics
import tempfile
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from itertools import count, repeat
from pathlib import Path

import psutil

from bench.measure import Measurement, median_ratio, relative_spread
from bench.synthetic_logs import write_segments
from exo_cli.engine.core.events import Event, NodeGatheredInfo, NodeJoined, TermStarted
from exo_cli.engine.core.topology import NodeFacts
from tests.e2e.cluster import Home, wait_until
from tests.e2e.log_growth import count_own_bytes

LONG_LOG_EVENTS, SHORT_LOG_EVENTS = 1_000_000, 1_000
PLACEMENTS, JOINS = 20, 5
CLIENTS, ROUNDS = 8, 50
FAILOVERS, CHATS = 20, 20
SETTLE_SECONDS, IDLE_SECONDS = 15, 120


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

    def start_cluster(self, n_nodes: int) -> list[Home]:
        """Start a cluster whose first node is the master."""
        nodes = [self.create() for _ in range(n_nodes)]
        nodes[0].start()
        for home in nodes[1:]:
            home.start(peer=nodes[0])
        wait_until(lambda: find_master(nodes), "the voters")
        return nodes


def find_master(nodes: list[Home]) -> Home | None:
    """Return the master once all `nodes` follow it and have a full set of voters."""
    statuses = [home.call("status")["item"] for home in nodes]
    n_voters = 3 if len(nodes) >= 3 else 1
    if any(status["master"] != statuses[0]["master"] or len(status["voters"]) != n_voters for status in statuses):
        return None
    return next((home for home in nodes if home.show()["node_id"] == statuses[0]["master"]), None)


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


def time_failover(nodes: list[Home]) -> float:
    """Kill the master and start it again. Return the seconds until a survivor had another master."""
    master = wait_until(lambda: find_master(nodes), "a master")
    survivor = next(home for home in nodes if home is not master)
    master_id = master.show()["node_id"]
    master.kill()
    start = time.perf_counter()
    wait_until(lambda: survivor.call("status")["item"]["master"] not in {master_id, None, ""}, "another master")
    elapsed = time.perf_counter() - start
    master.start(peer=survivor)
    return elapsed


def measure_failovers(homes: HomeFactory, _script: Path) -> list[Measurement]:
    """Measure how long three nodes are without a master."""
    nodes = homes.start_cluster(3)
    timings = sorted(time_failover(nodes) for _ in range(FAILOVERS))
    return [
        Measurement("failover, 3 nodes (p50)", statistics.median(timings), unit="s"),
        Measurement("failover, 3 nodes (p95)", timings[-2], 3, at_least=False, unit="s"),
    ]


def time_first_token(home: Home) -> float:
    with home.client() as client:
        start = time.perf_counter()
        stream = client.stream("chat", model="m", messages=[{"role": "user", "content": "hello"}])
        next(event for event in stream if event["type"] == "chunk" and event["text"])
        elapsed = time.perf_counter() - start
        for _ in stream:
            pass
    return elapsed


def measure_chats_without_master(homes: HomeFactory, script: Path) -> list[Measurement]:
    """Measure how much later the first token comes between the master's death and the takeover."""
    master, follower = homes.start_cluster(2)
    follower_id = follower.show()["node_id"]
    follower.place("m", script, nodes=[follower_id])
    time_first_token(follower)
    baseline = statistics.median(time_first_token(follower) for _ in range(CHATS))
    master.kill()
    delay = max(time_first_token(follower) for _ in range(CHATS)) - baseline
    assert follower.call("status")["item"]["master"] != follower_id, "the measurement must end before the takeover"
    return [Measurement("first token without a master, longest delay", 1e3 * delay, 50, at_least=False, unit="ms")]


def measure_idle_cluster(homes: HomeFactory, script: Path) -> list[Measurement]:
    """Measure the memory and log growth of the master of three nodes, with a model that has answered once."""
    master, *_ = homes.start_cluster(3)
    master.place("m", script)
    time_first_token(master)
    time.sleep(SETTLE_SECONDS)
    start_bytes = count_own_bytes(master)
    time.sleep(IDLE_SECONDS)
    bytes_per_day = (count_own_bytes(master) - start_bytes) * 86400 / IDLE_SECONDS
    resident_bytes = psutil.Process(master.pid).memory_info().rss
    return [
        Measurement("idle master, log growth", bytes_per_day / 1e6, 1, at_least=False, unit="MB/day"),
        Measurement("idle master, resident memory", resident_bytes / 2**20, 120, at_least=False, unit="MiB"),
    ]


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


def measure_joins(homes: HomeFactory, _script: Path) -> list[Measurement]:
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


def run() -> Iterator[Measurement]:
    """Stop the nodes of each part before the next, so that they do not skew it."""
    parts = (measure_commands, measure_failovers, measure_chats_without_master, measure_idle_cluster, measure_joins)
    for measure in parts:
        with tempfile.TemporaryDirectory() as name, ExitStack() as stack:
            folder = Path(name)
            script = folder / "script"
            script.write_text("token hello\n")
            yield from measure(HomeFactory(folder, stack), script)
