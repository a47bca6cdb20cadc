"""What a cluster takes: until a wish is acknowledged, and until a node has joined one with a long history."""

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
    """Homes in a folder, whose nodes end with it."""

    def __init__(self, folder: Path, stack: ExitStack) -> None:
        self._folder, self._stack, self._count = folder, stack, count()

    def new(self) -> Home:
        """One more."""
        number = next(self._count)
        home = Home(self._folder / f"h{number}", self._folder / f"s{number}", self._folder / "cache")
        self._stack.callback(home.close)
        return home


def acknowledged(home: Home, script: Path) -> tuple[list[float], list[float]]:
    """Seconds until a node has said yes to a placement, and to the end of it, many times."""
    placed, deleted = list[float](), list[float]()
    with home.client() as client:
        for number in range(WISHES + 1):
            began = time.perf_counter()
            item = client.call("place", model=f"m{number}", engine=f"scripted:{script}", new=True)["item"]
            placed.append(time.perf_counter() - began)
            which = {"instance_id": item["instance_id"]}
            for _ in client.stream("wait", **which, **{"for": "ready"}):
                pass
            began = time.perf_counter()
            client.call("delete", **which)
            deleted.append(time.perf_counter() - began)
            for _ in client.stream("wait", **which, **{"for": "deleted"}):
                pass
    return placed[1:], deleted[1:]


def wishes_a_second(home: Home) -> float:
    """Many clients at once, each of which takes this node out of use and into use again."""
    node_id = home.show()["node_id"]

    def ask(_: int) -> None:
        with home.client() as client:
            for _ in range(ROUNDS // 2):
                for _ in client.stream("drain", node_id=node_id, force=True):
                    pass
                client.call("uncordon", node_id=node_id)

    began = time.perf_counter()
    with ThreadPoolExecutor(CLIENTS) as clients:
        list(clients.map(ask, range(CLIENTS)))
    return CLIENTS * ROUNDS / (time.perf_counter() - began)


def wishes(homes: Homes, script: Path) -> list[Row]:
    """On one node, then on the same with two more."""
    first, rows = homes.new(), list[Row]()
    first.start()
    for nodes, bar in ((1, 5), (3, 15)):
        others = [homes.new() for _ in range(nodes - 1)]
        for home in others:
            home.start(peer=first)
        wait_until(lambda nodes=nodes: len(first.call("status")["item"]["voters"]) == nodes, "voters", 30)
        for what, taken in zip(("place", "delete"), acknowledged(first, script), strict=True):
            name = f"{what} acknowledged, {nodes} node{'s' if nodes > 1 else ''} (p50)"
            rows.append(Row(name, 1e3 * statistics.median(taken), bar, at_least=False, unit="ms"))
        rows.append(Row(f"acknowledged, {CLIENTS} clients, {nodes} nodes", wishes_a_second(first), unit="1/s"))
    return rows


def a_past(node_id: str, n_events: int) -> Iterator[Event]:
    """A cluster of one node, which has said again and again how it is."""
    facts = NodeFacts(name="n", version="1", memory_bytes=1 << 34, memory_available_bytes=1 << 33, cores=8)
    yield TermStarted(master=node_id, cluster_id="c-bench")
    yield NodeJoined(node_id=node_id, facts=facts, incarnation=1)
    yield from repeat(NodeGatheredInfo(node_id=node_id, facts=facts), n_events - 2)


def with_past(homes: Homes, n_events: int) -> Home:
    """A node that runs, with so much behind it."""
    home = homes.new()
    node_id = str(home.start()["node_id"])
    home.stop()
    shutil.rmtree(home.paths.log)
    write(home.paths.log, a_past(node_id, n_events))
    home.start()
    return home


def joining(homes: Homes, master: Home) -> float:
    """Seconds from the start of a node until it has all that the master has."""
    home = homes.new()
    began = time.perf_counter()
    home.start(peer=master)
    head = master.call("status")["item"]["index"]
    wait_until(lambda: home.call("status")["item"]["index"] >= head, "the same state", 60)
    taken = time.perf_counter() - began
    home.stop()
    return taken


def joins(homes: Homes) -> list[Row]:
    """With a long history and with a short one, in turn."""
    long, short = with_past(homes, LONG), with_past(homes, SHORT)
    taken = [(joining(homes, long), joining(homes, short)) for _ in range(JOINS + 1)][1:]
    longer, shorter = ([*each] for each in zip(*taken, strict=True))
    name = f"join, {LONG:,} events of history / {SHORT:,}"
    return [Row(name, ratio(longer, shorter), 1.2, at_least=False, spread=spread(shorter))]


def run() -> list[Row]:
    """Wishes first: what a long log leaves in memory would be measured with them."""
    with tempfile.TemporaryDirectory() as name, ExitStack() as stack:
        folder = Path(name)
        script = folder / "script"
        script.write_text("token hello\n")
        homes = Homes(folder, stack)
        return wishes(homes, script) + joins(homes)
