"""Models that do not fit together take turns, and return as they were placed."""

from itertools import count

import pytest

from exo_cli.engine.core.consensus.replica import Replica
from exo_cli.engine.core.declaration import Source
from exo_cli.engine.core.events import By
from exo_cli.engine.core.protocol.commands import DeleteInstance, PromoteNode, Submission
from exo_cli.engine.core.scheduler import turns
from exo_cli.engine.core.scheduler.model_specs import load_command
from exo_cli.engine.core.state import is_serving
from exo_cli.engine.rpc.names import find_named_replica
from tests.sim.availability import watch_availability
from tests.sim.impairments import set_impairment
from tests.sim.test_placements import Cluster
from tests.sim.world import InvariantViolationError
from tests.support.builders import make_card, make_task
from tests.support.reconciling import declared_specs

pytestmark = pytest.mark.long
TURN_SECONDS, SWAP_SECONDS = 8, 8


class SteadyClient:
    """Keeps a request in flight for a model, and acts as its node's router does."""

    def __init__(self, cluster, model, via):
        self.world, self.node, self.model = cluster.world, cluster.nodes[via], model
        self.is_active, self.longest_wait, self.instances = True, 0, {}
        self._host, self._ids, self._task_id, self._since = cluster.nodes[1], count(), None, self.world.now
        self._step()
        cluster.run(0.2)  # An idle model may be evicted as its first request arrives, which only a real router retries.

    def _step(self):
        if not self.is_active:
            return
        self.world.call_later(0.5, self._step)
        if self._task_id:
            if self._task_id in self._host.task_outcomes:
                assert self._host.task_outcomes[self._task_id] == "Complete"
                self._task_id, self._since = None, self.world.now
            return
        self.longest_wait = max(self.longest_wait, self.world.now - self._since)
        state, new_id = self.node.replica.state, f"{self.model}-{self.node.name}-{next(self._ids)}"
        instance = next((each for each in state.instances.values() if each.model_card.model_id == self.model), None)
        if instance is None:
            view = find_named_replica(state, self.model)
            command = load_command(state, view)
            command = command.model_copy(update={"evict": True, "takes_turns": True, "replica_id": view.placement_id})
            self.node.submit(Submission(command_id=new_id, by=By(node=self.node.name), command=command), lambda _: None)
        elif is_serving(state, instance) and instance.instance_id not in state.yielding:
            self._task_id, self.instances[instance.instance_id] = new_id, instance
            self._host.open_chat(make_task(new_id, instance.instance_id))


@pytest.fixture
def cluster(monkeypatch, request):
    """Node n1 has room for one of the models a, b and c, and holds a. The parameter makes the cluster strict."""
    monkeypatch.setattr(turns, "TURN_SECONDS", TURN_SECONDS)
    cluster = Cluster(2, is_strict=getattr(request, "param", False))
    watch_availability(cluster.world)
    for name in "cba":
        layer_bytes = cluster.nodes[1].facts.memory_available_bytes // 2 // make_card().n_layers
        card = make_card(name, layer_bytes=layer_bytes)
        cluster.place(card, nodes=("n1",), context_tokens=256, evict=True, source=Source.OWNER)
    assert len(cluster.nodes[0].replica.state.instances) == 1
    return cluster


@pytest.mark.parametrize(("models", "has_failover"), [("aab", False), ("abc", False), ("ab", True)])
def test_every_model_gets_its_turn_without_thrashing(cluster, models, has_failover):
    clients = [SteadyClient(cluster, model, number % 2) for number, model in enumerate(models)]
    cluster.run(TURN_SECONDS)
    if has_failover:
        cluster.submit(PromoteNode(node_id="n1"))
    cluster.run(60)
    n_turns = len(set(models)) - 1 + has_failover
    for client in clients:
        assert client.longest_wait <= n_turns * (TURN_SECONDS + SWAP_SECONDS) + SWAP_SECONDS
        assert 2 <= len(client.instances) <= 5
        assert {(each.context_tokens, each.node_ids) for each in client.instances.values()} == {(256, ("n1",))}
        client.is_active = False
    cluster.settle()
    assert cluster.nodes[0].replica.state.yielding == ()


def test_model_stops_yielding_to_a_client_that_left(cluster):
    steady, leaving = SteadyClient(cluster, "a", 0), SteadyClient(cluster, "b", 1)
    leaving.is_active = False
    cluster.run(turns.LEASE_SECONDS + 5)
    assert 1 < steady.longest_wait < turns.LEASE_SECONDS
    assert (len(steady.instances), cluster.nodes[1].replica.state.yielding) == (1, ())


def test_pinned_model_never_yields(cluster):
    saved = declared_specs(cluster.nodes[0].replica.state)["a"]
    cluster.place(saved.model_card, pin=True, source="owner")
    steady, other = SteadyClient(cluster, "a", 0), SteadyClient(cluster, "b", 1)
    cluster.run(2 * TURN_SECONDS)
    steady.is_active = False
    cluster.run(TURN_SECONDS)
    assert (steady.longest_wait < 1, other.instances) == (True, {})


def test_pin_also_stops_a_model_that_is_already_queued(cluster):
    steady, _ = SteadyClient(cluster, "a", 0), SteadyClient(cluster, "b", 1)
    cluster.place(declared_specs(cluster.nodes[0].replica.state)["a"].model_card, pin=True, source="owner")
    cluster.run(2 * TURN_SECONDS)
    assert steady.longest_wait < 1


@pytest.mark.parametrize("side", [0, 1])
def test_deletion_of_an_unloaded_model_survives_a_partition(cluster, side):
    cluster.isolate("n1")
    cluster.submit(
        DeleteInstance(instance_id=find_named_replica(cluster.nodes[0].replica.state, "b").placement_id), side
    )
    cluster.settle()
    assert declared_specs(cluster.nodes[0].replica.state).keys() == {"a", "c"}


MASTER_FAULTS = {
    "killed": lambda cluster: cluster.nodes[0].kill(),
    "cut off": lambda cluster: cluster.isolate("n0"),
    "asleep": lambda cluster: cluster.nodes[0].freeze(70),
    "cannot write": lambda cluster: set_impairment(cluster.nodes[0], "failing_appends", True),
}


def lose_master_after_a_turn(cluster, fault):
    steady, leaving = SteadyClient(cluster, "a", 1), SteadyClient(cluster, "b", 1)
    leaving.is_active = False
    cluster.run(TURN_SECONDS + 2)
    assert cluster.nodes[1].replica.state.yielding
    steady.is_active, cluster.world.has_impairments = False, True
    MASTER_FAULTS[fault](cluster)
    cluster.run(60)


@pytest.mark.parametrize("cluster", [False, True], indirect=True)
@pytest.mark.parametrize("fault", MASTER_FAULTS)
def test_model_stops_yielding_when_the_master_is_lost(cluster, fault):
    lose_master_after_a_turn(cluster, fault)
    survivor = cluster.nodes[1]
    assert not (survivor.replica.state.yielding and survivor.replica.has_working_master(survivor.now().seconds))


@pytest.mark.parametrize("cluster", [True], indirect=True)
def test_turn_that_outlives_its_master_violates_availability(cluster, monkeypatch):
    monkeypatch.setattr(Replica, "has_working_master", lambda *_: True)
    with pytest.raises(InvariantViolationError, match="which is loaded"):
        lose_master_after_a_turn(cluster, "killed")
