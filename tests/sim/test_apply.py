"""Declarations and their rollouts in the simulator."""

import shlex

import pytest

from exo_cli.engine.core.consensus.effects import FactsChanged
from exo_cli.engine.core.declaration import Source
from exo_cli.engine.core.desired_state import desired_instances, spec_of
from exo_cli.engine.core.protocol.commands import CordonNode, DeleteInstance, UncordonNode
from exo_cli.engine.core.scheduler import converger, rebalancer
from exo_cli.engine.core.scheduler.rollout_status import misplaced_items, overruled_items
from tests.sim.rollouts import Operator, RolloutScenario
from tests.sim.test_placements import Cluster
from tests.sim.world import InvariantViolationError
from tests.support.reconciling import declared_specs

pytestmark = pytest.mark.long


@pytest.mark.parametrize("seed", range(200))
@pytest.mark.sweep(20)
def test_cluster_converges_on_the_winning_declaration(seed):
    RolloutScenario(seed).run().check()


@pytest.mark.parametrize("seed", [527, 621], ids=["bridge-in-a-pending-replicas-room", "failed-misplaced-replica"])
def test_rare_histories_converge(seed):
    RolloutScenario(seed, n_rounds=5).run().check()


@pytest.mark.explore
@pytest.mark.parametrize("seed", range(200, 1000))
def test_longer_histories_converge(seed):
    RolloutScenario(seed, n_rounds=5).run().check()


@pytest.mark.explore
def test_rollout_that_takes_the_last_replica_is_caught(monkeypatch):
    def run_seeds():
        for seed in range(1000):
            RolloutScenario(seed).run().check()

    monkeypatch.setattr(converger, "_find_room", lambda *_: None)
    with pytest.raises(InvariantViolationError, match="drains the last replica"):
        run_seeds()


def apply(cluster, text, via=0, **params):
    operator = Operator(cluster.nodes[via].replica.state, {})
    operator.apply(text, **params)
    cluster.submit(operator.submission.command, via)


def get_state(cluster):
    return cluster.nodes[0].replica.state


def list_hosts(cluster):
    return sorted(node_id for instance in get_state(cluster).instances.values() for node_id in instance.node_ids)


@pytest.mark.parametrize("trouble", ["sleep", "drain", "upgrade"])
def test_replicas_spread_again_and_then_the_cluster_rests(trouble, monkeypatch):
    cluster = Cluster(2)
    apply(cluster, "[models.m]\nreplicas = 2")
    placement_ids = {instance.placement_id for instance in cluster.settle()}
    laptop = cluster.nodes[1]
    if trouble == "drain":
        cluster.submit(CordonNode(node_id="n1"))
    elif trouble == "sleep":
        laptop.freeze(21)
    else:
        laptop.kill()
    cluster.run(20)
    assert list_hosts(cluster) == ["n0", "n0"]
    if trouble == "drain":
        cluster.submit(UncordonNode(node_id="n1"))
    elif trouble == "upgrade":
        laptop.start()
    cluster.run(45)
    assert {instance.placement_id for instance in cluster.settle()} == placement_ids
    assert list_hosts(cluster) == ["n0", "n1"]

    index = get_state(cluster).index
    monkeypatch.setattr(rebalancer, "plan_rescheduling", None)
    monkeypatch.setattr(converger, "plan_rollout", None)
    cluster.run(20)
    assert get_state(cluster).index == index


def test_replicas_spread_once_a_node_has_memory_again():
    cluster = Cluster(2)
    laptop = cluster.nodes[1]
    laptop.deliver(FactsChanged(laptop.facts.model_copy(update={"memory_available_bytes": 1, "model_memory_bytes": 1})))
    cluster.run(5)
    apply(cluster, "[models.m]\nreplicas = 2")
    cluster.run(40)
    assert list_hosts(cluster) == ["n0", "n0"]
    laptop.deliver(FactsChanged(laptop.facts))
    cluster.run(20)
    assert list_hosts(cluster) == ["n0", "n1"]


def test_laptop_that_keeps_dozing_off_stops_attracting_replicas():
    cluster = Cluster(2)
    apply(cluster, "[models.m]\nreplicas = 2")
    hosts = []
    for _ in range(4):
        cluster.nodes[1].freeze(20)
        cluster.run(100)
        hosts.append(list_hosts(cluster))
    assert hosts == [["n0", "n1"], ["n0", "n1"], ["n0", "n0"], ["n0", "n0"]]


@pytest.mark.parametrize("cause", ["engine_error", "host_memory"])
def test_move_to_a_node_that_cannot_load_is_given_up(cause):
    cluster = Cluster(2)
    cluster.submit(CordonNode(node_id="n1"))
    apply(cluster, "[models.m]\nreplicas = 2")
    instance_ids = {instance.instance_id for instance in cluster.settle()}
    cluster.world.load_faults["n1"] = cause
    cluster.submit(UncordonNode(node_id="n1"))
    cluster.run(120)
    index = get_state(cluster).index
    cluster.run(60)
    assert cluster.nodes[1].executor.load_attempts
    assert (list_hosts(cluster), get_state(cluster).index, get_state(cluster).failures) == (["n0", "n0"], index, {})
    assert get_state(cluster).instances.keys() == instance_ids


def test_drained_replica_returns_to_its_declared_node():
    cluster = Cluster(2)
    apply(cluster, "[models.m]\nnodes = ['n1']")
    cluster.submit(CordonNode(node_id="n1"))
    cluster.run(10)
    assert [item["node_names"] for item in misplaced_items(get_state(cluster))] == [["n0"]]
    cluster.submit(UncordonNode(node_id="n1"))
    [instance] = cluster.run(10) or cluster.settle()
    assert (instance.node_ids, spec_of(get_state(cluster), instance).nodes) == (("n1",), ("n1",))


@pytest.mark.parametrize("later_side", [0, 1])
@pytest.mark.parametrize("way", ["place", "apply", "edit"])
def test_merge_keeps_the_later_options_and_names_the_others(way, later_side):
    cluster = Cluster(2)
    if way == "edit":
        apply(cluster, "[models.m]\nreplicas = 2\ncontext = 128")
    cluster.isolate("n1")
    if way == "place":
        cluster.place("m", via=1 - later_side, context_tokens=512, pin=True, source=Source.OWNER)
        cluster.place("m", via=later_side, context_tokens=256, source=Source.OWNER)
    else:
        apply(cluster, "[models.m]\ncontext = 512\npin = true", 1 - later_side)
        apply(cluster, "[models.m]\ncontext = 256", later_side)
    assert [(each.context_tokens, each.is_pinned) for each in cluster.settle()] == [(256, False)]

    [overruled] = overruled_items(get_state(cluster))
    _printf, _format, *lines = shlex.split(overruled["remedy"].removesuffix(" | exo apply -f -"))
    apply(cluster, "\n".join(lines))
    assert [(each.context_tokens, each.is_pinned) for each in cluster.settle()] == [(512, True)]
    assert [*overruled_items(get_state(cluster))] == []


@pytest.mark.parametrize("side", [0, 1])
@pytest.mark.parametrize(
    ("text", "contexts"), [("[models.m]\ncontext = 256", [256]), ("[models]", []), ("delete", []), ("drain", [])]
)
def test_change_on_one_side_of_a_partition_survives_without_a_notice(side, text, contexts):
    cluster = Cluster(2)
    apply(cluster, "[models.m]\ncontext = 128")
    [placement_id] = get_state(cluster).instances
    cluster.isolate("n1")
    if text in {"delete", "drain"}:
        cluster.submit(DeleteInstance(instance_id=placement_id, drain=text == "drain"), side)
    else:
        apply(cluster, text, side, prune=True)
    cluster.settle()
    state = get_state(cluster)
    assert [each.context_tokens for each in desired_instances(state)] == contexts
    assert [each.context_tokens for each in declared_specs(state).values()] == contexts
    assert (state.declarations["m"].n_replicas, state.declarations["m"].overruled) == (len(contexts), ())


def test_replica_that_served_through_a_partition_gets_the_pin_declared_meanwhile():
    cluster = Cluster(2)
    apply(cluster, "[models.m]\nreplicas = 2")
    instance_ids = {*get_state(cluster).instances}
    cluster.isolate("n1")
    apply(cluster, "[models.m]\nreplicas = 2\npin = true")
    assert {(each.instance_id, each.is_pinned) for each in cluster.settle()} == {(key, True) for key in instance_ids}
