"""The situations from which the search starts, and how many faults it injects in each."""

from typing import NamedTuple

from exo_cli.engine.core.protocol.commands import PromoteNode
from tests.sim.search.cluster import Cluster
from tests.sim.workload import resolve_placement
from tests.support.builders import make_card, make_place_command

SETUP_SECONDS = 8


def found(cluster: Cluster) -> None:
    """Let the nodes join and become voters."""


def promote(cluster: Cluster) -> None:
    cluster.run(SETUP_SECONDS)
    cluster.submit(PromoteNode(node_id="n1"))


def place(cluster: Cluster, min_nodes: int = 1) -> None:
    cluster.run(SETUP_SECONDS)
    cluster.submit(resolve_placement(cluster.nodes["n0"], make_place_command(make_card("good"), min_nodes=min_nodes)))


def split(cluster: Cluster) -> None:
    place(cluster, min_nodes=2)


def serve(cluster: Cluster) -> None:
    place(cluster)
    cluster.run(2 * SETUP_SECONDS)


def idle(cluster: Cluster) -> None:
    cluster.run(SETUP_SECONDS)


ACTIVITIES = {activity.__name__: activity for activity in (idle, found, promote, place, split, serve)}


class Case(NamedTuple):
    activity: str
    n_nodes: int
    mode: str

    def __str__(self) -> str:
        return "-".join(map(str, self))

    @property
    def depth(self) -> int:
        return 2 if self.n_nodes == 2 or self.activity == "idle" else 1

    def start(self) -> Cluster:
        cluster = Cluster(self.n_nodes, is_strict=self.mode == "strict")
        ACTIVITIES[self.activity](cluster)
        cluster.changed_at = cluster.now
        return cluster


CASES = {
    str(case): case
    for case in (
        Case(name, n_nodes, mode) for n_nodes in (2, 3) for name in ACTIVITIES for mode in ("default", "strict")
    )
}
