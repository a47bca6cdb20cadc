"""Clients that fold a node's events end with the cluster's state, through partitions and the other random faults."""

from collections import Counter
from random import Random

import pytest

from exo_cli.engine.core.errors import ConflictError, NotFoundError
from exo_cli.engine.core.protocol.commands import DeleteInstance
from exo_cli.engine.core.protocol.event_cursor import CURSOR_EXPIRED, parse_cursor
from exo_cli.engine.core.reducer import apply
from exo_cli.engine.log.feed import EventFeed, get_head
from tests.sim.scenario import enable_admin_operations, make_world, run_faults_then_recovery
from tests.sim.test_placements import Cluster
from tests.support.tiers import sample

pytestmark = pytest.mark.long


class Follower:
    """Folds events onto a listed state. When its cursor expires, it lists again, or in mode `rewind` undoes events.

    In mode `stored`, it keeps only the text of its cursor between polls, and asks any node.
    """

    def __init__(self, node, mode, outcomes):
        self.node, self.mode, self.outcomes = node, mode, outcomes
        self.rng = Random(f"{node.world.seed} {node.name} {mode}")
        self.listed = self.feed = None
        self.records = []
        self.schedule()

    def schedule(self):
        if self.mode == "stored":
            self.node = self.rng.choice(list(self.node.world.nodes.values()))
        if self.node.is_alive:
            self.poll()
        self.node.world.call_later(self.rng.expovariate(0.3 if self.mode == "stored" else 3), self.schedule)

    def list_state(self):
        self.listed, self.records = self.node.replica.state.copy(), []
        self.open(str(get_head(self.listed)))

    def open(self, cursor):
        self.feed = EventFeed(parse_cursor(cursor), self.node.disk, get_head(self.node.replica.state))

    def poll(self):
        if self.feed is None:
            self.list_state()
        try:
            if self.mode == "stored":
                self.open(str(self.feed.cursor))
            self.records += self.feed.read(self.node.disk, get_head(self.node.replica.state))
        except (ConflictError, NotFoundError) as error:
            self.recover(error)

    def recover(self, error):
        assert error.code in {CURSOR_EXPIRED, "not_found"}
        shared = parse_cursor(error.details.get("shared_cursor", ""))
        if self.mode == "rewind" and shared and shared.last_index >= self.listed.index:
            self.outcomes["rewound"] += 1
            del self.records[shared.last_index - self.listed.index :]
            self.open(str(shared))
            self.poll()
        else:
            self.outcomes["listed"] += 1
            self.list_state()

    def has_cluster_state(self):
        self.poll()
        state = self.listed.copy()
        for record in self.records:
            if self.node.world.previous_terms[record.index, record.term] != state.term:
                return False
            apply(state, record)
        return state.hash() == self.node.replica.state.hash()


def attach_followers(world, outcomes):
    return [Follower(node, mode, outcomes) for node in world.nodes.values() for mode in ("list", "rewind", "stored")]


@pytest.mark.parametrize("seed", sample(range(40), 0, 1, rest=pytest.mark.explore))
def test_followers_end_with_the_cluster_state(seed):
    world = make_world(seed, n_nodes=2 + seed % 3)
    enable_admin_operations(world)
    followers = attach_followers(world, Counter())
    world.has_restores = seed % 2 == 1
    run_faults_then_recovery(world)
    assert all(follower.has_cluster_state() for follower in followers)


@pytest.mark.parametrize("checks_cursor", [True, False])
def test_deletion_on_the_other_side_arrives_only_if_the_cursor_is_checked(checks_cursor, monkeypatch):
    cluster, outcomes = Cluster(2), Counter()
    if not checks_cursor:
        monkeypatch.setattr(EventFeed, "_check", lambda *_: None)
    followers = attach_followers(cluster.world, outcomes)
    deleted = cluster.place()
    cluster.isolate("n1")
    cluster.submit(DeleteInstance(instance_id=deleted), via=0)
    cluster.place(via=1, context_tokens=256)
    cluster.settle()
    assert all(follower.has_cluster_state() for follower in followers) == checks_cursor
    assert set(outcomes) == ({"rewound", "listed"} if checks_cursor else set())
