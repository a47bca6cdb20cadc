"""Nodes whose logs come from different moments of a cluster's history, and so name different voters, find a master."""

from itertools import count
from random import Random

import pytest

from exo_cli.engine.core.events import By
from exo_cli.engine.core.protocol.commands import PromoteNode, Submission
from tests.sim.backups import take_backup
from tests.sim.scenario import make_world
from tests.support.tiers import sample

pytestmark = pytest.mark.long
N_RESTARTS = 12
STEP_SECONDS = 0.05


class BackedUpCluster:
    """A cluster that backs up a node whenever its term, voters, successor, members or vote change."""

    def __init__(self, seed, *, is_strict):
        self.rng = Random(seed)
        self.world = make_world(seed, self.rng.randint(2, 4))
        self.nodes = list(self.world.nodes.values())
        self._backups = {node.name: {} for node in self.nodes}
        self._command_ids = count()
        for node in self.nodes:
            votes = self.rng.choice([None, None, None, False])
            node.facts = node.facts.model_copy(update={"founds_strict": is_strict or None, "votes": votes})
            node.start()
        self.run(8)

    @property
    def live_nodes(self):
        return [node for node in self.nodes if node.is_alive]

    def has_master(self):
        return any(node.replica.is_master for node in self.live_nodes)

    def run(self, seconds, until=lambda: False):
        deadline = self.world.now + seconds
        while self.world.now < deadline and not until():
            self.world.run(self.world.now + STEP_SECONDS)
            for node in self.live_nodes:
                state = node.replica.state
                moment = state.term, state.voters, state.successor, tuple(state.nodes), repr(node.disk.vote)
                if state.has_joined(node.name) and moment not in self._backups[node.name]:
                    self._backups[node.name][moment] = take_backup(node)

    def promote(self, node, *, force=False):
        command = PromoteNode(node_id=node.name, force=force)
        submission = Submission(command_id=f"x{next(self._command_ids)}", by=By(node=node.name), command=command)
        node.submit(submission, lambda _result: None)
        self.run(3)

    def restart_some_from_backups(self):
        for node in self.live_nodes:
            node.kill()
        for node in self.rng.sample(self.nodes, self.rng.randint(2, len(self.nodes))):
            if self.rng.random() < 0.7:
                self.rng.choice(list(self._backups[node.name].values())).restore()
            node.start()


@pytest.mark.parametrize("is_strict", [False, True], ids=["available", "strict"])
@pytest.mark.parametrize("seed", sample(range(200), 0, 1, rest=pytest.mark.explore))
def test_any_mix_of_backups_finds_a_master(seed, is_strict):
    """A strict cluster may need `exo cluster recover`, which one of its nodes must then accept."""
    cluster = BackedUpCluster(seed, is_strict=is_strict)
    for _ in range(N_RESTARTS):
        cluster.promote(cluster.rng.choice(cluster.live_nodes))
        cluster.restart_some_from_backups()
        cluster.run(30, until=cluster.has_master)
        for node in cluster.live_nodes:
            if is_strict and not cluster.has_master():
                cluster.promote(node, force=True)
        assert cluster.has_master(), "\n".join(cluster.world.format_trace(20))
        cluster.run(4)
