"""Scripted outages in the simulator, and mutations that each violate one desired-state invariant."""

from itertools import count

import pytest

from exo_cli.engine.core.consensus import handlers
from exo_cli.engine.core.consensus.effects import FactsChanged
from exo_cli.engine.core.events import By, InstanceCreated, PlacementRestored
from exo_cli.engine.core.protocol.commands import CordonNode, DeleteInstance, MergePlacements, Submission, UncordonNode
from exo_cli.engine.core.scheduler import partition_merge, planner, reconciler, rescheduler
from exo_cli.engine.core.scheduler.marks import Need
from exo_cli.engine.store.adapters import card_from_adapter_config
from tests.sim.invariants import check_all
from tests.sim.scenario import make_world
from tests.sim.workload import Clients, resolve_placement
from tests.sim.world import InvariantViolationError
from tests.support.builders import make_card, make_place_command

pytestmark = pytest.mark.long


class Cluster:
    """A simulated cluster without random faults. `n0` starts as the master."""

    def __init__(self, n_nodes, *, is_strict=False):
        self.world = make_world(1, n_nodes)
        self.nodes, self._command_ids = list(self.world.nodes.values()), count()
        for node in self.nodes:
            node.facts = node.facts.model_copy(update={"founds_strict": is_strict or None})
            node.start()
        self.run(8)

    def run(self, seconds):
        self.world.run(self.world.now + seconds)

    def submit(self, command, via=0):
        results, node = [], self.nodes[via]
        submission = Submission(command_id=f"x{next(self._command_ids)}", by=By(node=node.name), command=command)
        node.submit(submission, results.append)
        self.run(5)
        assert [result.status for result in results] == ["committed"]
        return results[0].subject

    def place(self, model="good", via=0, **options):
        card = make_card(model) if isinstance(model, str) else model
        command = make_place_command(card, **options)
        return self.submit(resolve_placement(self.nodes[via], command), via)

    def isolate(self, name):
        others = self.world.nodes.keys() - {name}
        self.world.partitions |= {pair for other in others for pair in ((name, other), (other, name))}
        self.run(25)

    def settle(self):
        """Heal the network, check all invariants and return the instances."""
        self.world.partitions.clear()
        self.run(35)
        check_all(self.world, Clients(self.world))
        return list(self.nodes[0].replica.state.instances.values())


@pytest.mark.parametrize("laptop", [0, 1])
def test_split_model_returns_after_a_laptop_sleeps(laptop):
    cluster = Cluster(2)
    placement_id = cluster.place(min_nodes=2, context_tokens=256)
    cluster.nodes[laptop].freeze(30)
    cluster.run(29)
    assert list(cluster.nodes[1 - laptop].replica.state.pending_placements) == [placement_id]
    [instance] = cluster.settle()
    assert (instance.placement_id, instance.context_tokens, len(instance.shards)) == (placement_id, 256, 2)


@pytest.mark.parametrize("late", [0, 1])
def test_staggered_reboot(late):
    cluster = Cluster(2)
    placement_id = cluster.place(min_nodes=2)
    for node in cluster.nodes:
        node.kill()
    cluster.nodes[1 - late].start()
    cluster.run(25)
    cluster.nodes[late].start()
    assert [instance.placement_id for instance in cluster.settle()] == [placement_id]


@pytest.mark.parametrize("side", [0, 1])
def test_changes_on_either_side_of_a_partition_survive(side):
    cluster = Cluster(2)
    deleted = cluster.place()
    cluster.isolate("n1")
    cluster.submit(DeleteInstance(instance_id=deleted), via=side)
    placed = cluster.place(via=side, context_tokens=256)
    assert [instance.placement_id for instance in cluster.settle()] == [placed]


@pytest.mark.parametrize("side", [0, 1])
def test_cordons_on_either_side_of_a_partition_survive(side):
    cluster, own, other = Cluster(2), f"n{side}", f"n{1 - side}"
    cluster.submit(CordonNode(node_id=other))
    cluster.isolate("n1")
    cluster.submit(UncordonNode(node_id=other), via=side)
    cluster.submit(CordonNode(node_id=own), via=side)
    cluster.settle()
    assert [*cluster.nodes[0].replica.state.cordons] == [own]


@pytest.mark.parametrize("n_nodes", [2, 3])
def test_partition_leaves_no_duplicates(n_nodes):
    cluster = Cluster(n_nodes)
    cluster.place(nodes=["n0", "n1"])
    cluster.isolate("n1")
    for side in (0, 1):
        cluster.place("other", via=side)
        assert len(cluster.nodes[side].replica.state.instances) == 2
    assert sorted(instance.model_card.model_id for instance in cluster.settle()) == ["good", "other"]


def test_network_errors_are_retried_without_limit():
    cluster = Cluster(2)
    instance_id = cluster.place(min_nodes=2)
    executor = cluster.nodes[1].executor
    for _ in range(7):
        cluster.run(20)
        [process] = executor.processes.values()
        executor.report_status(process, "Failed", error_message="connection reset", is_network_error=True)
    assert [instance.instance_id for instance in cluster.settle()] == [instance_id]
    assert cluster.nodes[0].replica.state.failures[instance_id].count == 7


def never_retry_blocked_placements(patch):
    def plan_once(state, mark):
        is_blocked = state.pending_placements[mark.placement_id].reason != "rescheduling"
        return () if is_blocked else rescheduler.plan_pending(state, mark)

    patch.setitem(reconciler._RULES, Need.INSTANCE, reconciler._Rule(plan_once))


def keep_instances_of_both_sides(patch):
    def diff(local, snapshot, **_):
        known = snapshot.instances.keys() | snapshot.past_instances.keys()
        missing = tuple(PlacementRestored(instance=each) for key, each in local.instances.items() if key not in known)
        return MergePlacements(restored=missing) if missing else None

    patch.setattr(handlers, "diff_placements", diff)
    patch.setattr(
        partition_merge,
        "decide_merge",
        lambda _, merge, _id: tuple(InstanceCreated(instance=each.instance) for each in merge.restored),
    )


def discard_changes_of_the_losing_side(patch):
    patch.setattr(handlers, "diff_placements", lambda local, snapshot, **_: None)


def keep_runners_of_replaced_instances(patch):
    patch.setattr(planner.LocalRunner, "is_placed", lambda runner, state: True)


@pytest.mark.parametrize(
    ("mutation", "scenario", "argument", "violation"),
    [
        (never_retry_blocked_placements, test_staggered_reboot, 1, "fits but is pending"),
        (keep_instances_of_both_sides, test_partition_leaves_no_duplicates, 2, "is duplicated"),
        (discard_changes_of_the_losing_side, test_changes_on_either_side_of_a_partition_survive, 1, "returned"),
        (keep_runners_of_replaced_instances, test_partition_leaves_no_duplicates, 2, "but the state has None"),
    ],
)
def test_invariant_detects_mutation(monkeypatch, mutation, scenario, argument, violation):
    mutation(monkeypatch)
    with pytest.raises(InvariantViolationError, match=violation):
        scenario(argument)


def test_draft_model_is_downloaded_by_rank_0_and_follows_rescheduling():
    cluster = Cluster(4)
    cluster.place(min_nodes=2, nodes=("n1", "n2", "n3"), draft=make_card("small"))
    [first] = cluster.settle()
    state = cluster.nodes[0].replica.state
    assert [node_id for node_id, models in state.downloads.items() if "small" in models] == [first.node_ids[0]]
    cluster.isolate(first.node_ids[0])
    [second] = cluster.settle()
    assert (second.draft, second.node_ids[0] == first.node_ids[0]) == (first.draft, False)
    assert cluster.nodes[0].replica.state.downloads[second.node_ids[0]]["small"].has_layers(None)


def test_adapter_is_downloaded_by_every_rank_and_follows_rescheduling():
    cluster = Cluster(4)
    cluster.place(
        min_nodes=2, nodes=("n1", "n2", "n3"), adapter=card_from_adapter_config("tuned", {"peft_type": "LORA"}, 1000)
    )
    [first] = cluster.settle()
    state = cluster.nodes[0].replica.state
    assert {node_id for node_id, models in state.downloads.items() if "tuned" in models} == set(first.node_ids)
    cluster.isolate(first.node_ids[1])
    [second] = cluster.settle()
    assert (second.adapter, second.node_ids == first.node_ids) == (first.adapter, False)
    assert all(cluster.nodes[0].replica.state.downloads[key]["tuned"].has_layers(None) for key in second.node_ids)


def test_placed_model_keeps_its_engine_when_a_node_gains_another():
    cluster = Cluster(2)
    placed, other = (make_card(name, source="gguf") for name in ("good", "other"))
    instance_id = cluster.place(placed, engine="auto")
    node = cluster.nodes[1]
    node.facts = node.facts.model_copy(update={"engines": ("llamacpp",)})
    node.deliver(FactsChanged(node.facts))
    cluster.run(5)
    assert cluster.place(placed, via=1, engine="auto") == instance_id
    cluster.place(other, engine="auto")
    engines = {instance.model_card.model_id: instance.engine for instance in cluster.settle()}
    assert engines == {"good": "mlx", "other": "llamacpp"}
