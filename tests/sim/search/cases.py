"""The situations from which the search starts, and how many faults it injects in each."""

from collections.abc import Callable
from typing import NamedTuple

from exo_cli.engine.core.events import By
from exo_cli.engine.core.protocol.commands import PromoteNode, Submission
from tests.sim.search.cluster import Cluster
from tests.sim.search.faults import Fault
from tests.sim.workload import resolve_placement
from tests.support.builders import make_card, make_place_command

SETUP_SECONDS = 8


def found(cluster: Cluster) -> None:
    """Start while the nodes join and become voters."""


def idle(cluster: Cluster) -> None:
    cluster.run(SETUP_SECONDS)


def promote(cluster: Cluster) -> None:
    idle(cluster)
    cluster.submit(PromoteNode(node_id="n1"))


def place(cluster: Cluster, model: str = "good", **options: object) -> None:
    idle(cluster)
    cluster.submit(resolve_placement(cluster.nodes["n0"], make_place_command(make_card(model), **options)))


def split(cluster: Cluster) -> None:
    place(cluster, min_nodes=2)


def download(cluster: Cluster) -> None:
    """Keep a runner waiting for its files, on the only node that may run it."""
    place(cluster, "bad-download", nodes=("n1",))
    cluster.run(2 * SETUP_SECONDS)


def partition(cluster: Cluster) -> None:
    """Cut every link of a serving cluster. In the default mode, each side then serves the model by itself."""
    place(cluster)
    cluster.run(2 * SETUP_SECONDS)
    for name in list(cluster.nodes)[1:]:
        cluster.inject(Fault("isolate", name))
    cluster.run(5 * SETUP_SECONDS)


def conflict(cluster: Cluster) -> None:
    """Place the same model on both sides of a partition."""
    idle(cluster)
    cluster.inject(Fault("isolate", "n1"))
    cluster.run(3 * SETUP_SECONDS)
    for node in cluster.nodes.values():
        command = resolve_placement(node, make_place_command(make_card("good")))
        node.submit(Submission(command_id=node.name, by=By(node=node.name), command=command), lambda _: None)
    cluster.run(5 * SETUP_SECONDS)


class Case(NamedTuple):
    activity: Callable[[Cluster], None]
    n_nodes: int
    mode: str
    depth: int

    def __str__(self) -> str:
        return f"{self.activity.__name__}-{self.n_nodes}-{self.mode}"

    def start(self) -> Cluster:
        cluster = Cluster(self.n_nodes, is_strict=self.mode == "strict")
        self.activity(cluster)
        cluster.changed_at, cluster.path = cluster.now, []
        return cluster


_DEPTHS_BY_SIZE = {
    2: {idle: 2, download: 2, found: 2, promote: 2, place: 2, split: 2, partition: 2, conflict: 2},
    3: {idle: 2, found: 1, promote: 1, split: 1, partition: 1},
}
_CASES = [
    Case(activity, n_nodes, mode, depth)
    for n_nodes, depths in _DEPTHS_BY_SIZE.items()
    for activity, depth in depths.items()
    for mode in ("default", "strict")
]
CASES = {str(case): case for case in _CASES}
