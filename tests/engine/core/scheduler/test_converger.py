"""Declarations and their rollouts, step by step, through the real `apply` and `place` handlers."""

from copy import copy

import pytest
import trio

from exo_cli.engine.core.declaration import MAX_ANCESTORS
from exo_cli.engine.core.desired_state import desired_instances
from exo_cli.engine.core.errors import BadDataError, InfeasibleError
from exo_cli.engine.core.events import (
    DeleteReason,
    DownloadKind,
    DownloadProgress,
    InstanceCreated,
    InstanceDeleted,
    NodeDownloadProgress,
    PlacementDeleted,
    RunnerStatusUpdated,
)
from exo_cli.engine.core.protocol.commands import CordonNode, UncordonNode
from exo_cli.engine.core.protocol.instance_json import instance_items
from exo_cli.engine.core.reducer import apply
from exo_cli.engine.core.scheduler.decider import decide
from exo_cli.engine.core.scheduler.marks import Need
from exo_cli.engine.core.scheduler.partition_merge import diff_placements
from exo_cli.engine.core.scheduler.rollout_status import rollout_faults
from exo_cli.engine.core.state import MAX_DELETED_DECLARATIONS, is_serving
from exo_cli.engine.rpc.handlers.instances import InstanceHandlers
from exo_cli.engine.rpc.node_json import _instance_faults
from exo_cli.engine.store.catalogue import load_catalog
from tests.sim.rollouts import Operator
from tests.support import reconciling
from tests.support.builders import MIB, make_adopted_card, make_record, make_state, make_status
from tests.support.machines import make_machine
from tests.support.reconciling import declared_specs
from tests.support.stand_in_node import CatalogStore

REPLICA_BYTES = 700 * MIB


class Cluster(Operator):
    """Nodes with room for some replicas each. Instances load and drain only when a test says so."""

    def __init__(self, **n_replicas):
        nodes = {name: make_machine(name, 64, max_memory_bytes=n * REPLICA_BYTES) for name, n in n_replicas.items()}
        self.digests = {}
        super().__init__(make_state(nodes=nodes), self.digests)

    def log(self, *events):
        for event in events:
            apply(self.state, make_record(event, self.state.index + 1))

    def command(self, command):
        events = decide(self.state, command, f"c-{self.state.index}")
        self.log(*events)
        return events

    def reconcile(self, need, placement_id="", **flags):
        events = reconciling.step(self.state, need, placement_id, **flags)
        self.log(*events)
        return events

    def step(self):
        """Take every step that needs no load to end, and delete the drained instances."""
        while True:
            for instance in [each for each in self.state.instances.values() if each.is_terminating]:
                self.log(InstanceDeleted(instance_id=instance.instance_id, reason=DeleteReason.DRAINED))
            for placement_id in [*self.state.pending_placements]:
                self.reconcile(Need.INSTANCE, placement_id)
            if not self.reconcile(Need.ROLLOUT):
                return self.summarize()

    def load(self, failing_context=None):
        for instance in [each for each in self.state.instances.values() if not is_serving(self.state, each)]:
            status = make_status("Ready")
            if instance.context_tokens == failing_context:
                status = make_status("Failed", error_message="no such tensor", is_permanent=True)
            self.log(RunnerStatusUpdated(runner_id=instance.runner_ids[0], runner_status=status))
        return self.step()

    def settle(self, text=None, **params):
        if text:
            self.apply(text, **params)
        summary = None
        while summary != (summary := self.load()):
            pass
        return summary

    def summarize(self):
        """List the instances as MODEL:CONTEXT@NODE, with a question mark if they do not serve."""
        marks = [(each, "" if is_serving(self.state, each) else "?") for each in desired_instances(self.state)]
        return sorted(
            f"{each.model_card.model_id}:{each.context_tokens}@{each.node_ids[0]}{mark}" for each, mark in marks
        )

    def changes(self, text, **params):
        return [(item["action"], item["why"]) for item in self.apply(text, dry_run=True, **params)["items"]]

    def delete(self, name):
        trio.run(InstanceHandlers(self).delete, {"instance_id": name}, None)

    def split(self):
        """Return the other side of a partition."""
        other = copy(self)
        other.state = self.state.copy()
        other.state.index += 10_000  # Its commands get other IDs.
        return other

    def merge(self, other):
        if command := diff_placements(other.state, self.state):
            self.command(command)
        assert diff_placements(other.state, self.state) is None
        return self.settle()


def table(context, replicas=1, name="m", extra=""):
    return f"[models.{name}]\ncontext = {context}\nreplicas = {replicas}\n{extra}\n"


@pytest.mark.long
def test_repeated_apply_leaves_the_last_serving_replica():
    cluster = Cluster(a=1, b=1)
    cluster.settle(table(128, 2))
    assert cluster.apply(table(256, 2))["warnings"] == []
    assert cluster.step() == ["m:128@b", "m:256@a?"]
    index = cluster.state.index
    cluster.apply(table(256, 2))
    assert (cluster.step(), cluster.state.index) == (["m:128@b", "m:256@a?"], index)
    assert "0 of 2 replicas ready, 1 old still serving" in next(rollout_faults(cluster.state))["what"]
    assert cluster.load() == ["m:256@a", "m:256@b?"]
    assert (cluster.load(), [*rollout_faults(cluster.state)]) == (["m:256@a", "m:256@b"], [])


def test_outage_is_announced_if_no_node_has_room():
    cluster = Cluster(a=1)
    cluster.settle(table(128))
    [warning] = cluster.apply(table(256), dry_run=True)["warnings"]
    assert warning.startswith("m cannot answer")
    assert cluster.changes(table(256))[1] == ("deleted", "context 128 -> 256; deleted first to make room for m")
    assert cluster.step() == ["m:128@a"]


@pytest.mark.long
def test_successor_serves_before_the_last_replica_makes_room_for_another_model():
    cluster = Cluster(a=1, b=1, c=1)
    cluster.settle(table(128, extra="nodes = ['a']") + table(128, name="x", extra="nodes = ['c']"))
    text = table(128, name="y", extra="nodes = ['a']") + table(256)
    assert cluster.apply(text)["warnings"] == []
    assert cluster.step() == ["m:128@a", "m:256@b?", "x:128@c"]
    assert cluster.settle() == ["m:256@b", "x:128@c", "y:128@a"]


@pytest.mark.long
@pytest.mark.parametrize("can_load", [True, False])
def test_bridge_serves_on_a_node_that_another_model_gets_later(can_load):
    cluster = Cluster(a=1, b=1)
    cluster.settle(table(128, extra="nodes = ['a']"))
    assert cluster.apply(table(256) + table(128, name="y", extra="nodes = ['b']"))["warnings"] == []
    assert cluster.step() == ["m:128@a", "m:256@b?"]
    if can_load:
        assert cluster.load() == ["m:256@a?", "m:256@b"]
        assert cluster.load() == ["m:256@a", "y:128@b?"]
    else:
        assert cluster.load(failing_context=256) == ["m:128@a", "y:128@b?"]


@pytest.mark.long
@pytest.mark.parametrize("room", [{"a": 1}, {"a": 2}, {"a": 1, "b": 1}, {"a": 2, "b": 2}], ids=str)
def test_version_that_cannot_load_stops_and_leaves_the_old_one(room):
    cluster = Cluster(**room)
    old = cluster.settle(table(128, len(room)))
    for _ in range(2):
        cluster.apply(table(256, len(room)))
        cluster.step()
        cluster.load(failing_context=256)
        assert cluster.settle() == old
        [fault] = rollout_faults(cluster.state)
        assert (fault["fatal"], "no such tensor" in fault["what"]) == (True, True)
        assert declared_specs(cluster.state)["m"].context_tokens == 128
    assert {action for action, _ in cluster.changes(table(128, len(room)))} == {"unchanged"}
    assert (cluster.settle(table(128, len(room))), [*rollout_faults(cluster.state)]) == (old, [])


def test_displaced_replica_returns_even_if_it_may_not_be_rescheduled():
    cluster = Cluster(a=1)
    old = cluster.settle(table(128, extra="reschedule = false"))
    cluster.apply(table(256))
    cluster.step()
    cluster.load(failing_context=256)
    assert cluster.settle() == old


@pytest.mark.long
def test_repeated_apply_replaces_a_first_version_that_has_failed():
    cluster = Cluster(a=3)
    for _ in range(3):
        cluster.apply(table(256))
        cluster.step()
        assert cluster.load(failing_context=256) == ["m:256@a?"]
    assert cluster.changes(table(256))[1] == ("deleted", "has failed")


def test_changed_weights_are_rolled_out():
    cluster = Cluster(a=2)
    cluster.settle(table(128))
    cluster.digests["m"] = "2" * 64
    assert [action for action, _ in cluster.changes(table(128))] == ["created", "deleted"]
    cluster.settle(table(128))
    assert [each.model_card.digest for each in cluster.state.instances.values()] == ["2" * 64]


@pytest.mark.parametrize("nodes", [{"a": 9}, {"a": 9, "b": 9}])
def test_old_weights_serve_until_the_new_ones_do_if_both_fit(nodes):
    cluster = Cluster(**nodes)
    cluster.settle(table(128, 2))
    cluster.digests["m"] = "2" * 64
    assert not any("make room" in why for _, why in cluster.changes(table(128, 2)))
    cluster.apply(table(128, 2))
    assert sorted(each.endswith("?") for each in cluster.step()) == [False, False, True, True]
    assert {each[-1] for each in cluster.settle()} == set(nodes)


@pytest.mark.parametrize("text", [table(256), table(128)], ids=["replaced", "scaled-down"])
def test_replica_that_idles_out_before_the_old_one_has_drained_stays_saved(text):
    cluster = Cluster(a=3)
    cluster.settle(table(128, 2))
    cluster.apply(text)
    cluster.step()
    [replica_id] = cluster.state.declarations["m"].placed_ids
    cluster.log(InstanceDeleted(instance_id=replica_id, reason=DeleteReason.IDLE))
    assert cluster.settle() == []
    assert cluster.state.declarations["m"].unloaded_ids == (replica_id,)
    cluster.place("m", again=True, takes_turns=True)
    declaration = cluster.state.declarations["m"]
    assert (declaration.n_replicas, declaration.placed_ids) == (1, tuple(cluster.state.instances))


@pytest.mark.parametrize("reason", [DeleteReason.REQUESTED, DeleteReason.NODE_LOST])
def test_only_a_deletion_withdraws_the_declaration_of_an_unloaded_model(reason):
    cluster = Cluster(a=1)
    cluster.settle(table(128))
    [instance_id] = cluster.state.instances
    cluster.log(InstanceDeleted(instance_id=instance_id, reason=DeleteReason.IDLE))
    assert cluster.state.declarations["m"].unloaded_ids == (instance_id,)
    cluster.log(PlacementDeleted(placement_id=instance_id, reason=reason))
    assert cluster.state.declarations["m"].n_replicas == 1
    cluster.delete("m")
    assert cluster.state.declarations["m"].groups == ()


def test_pruned_model_stays_until_its_successor_serves():
    cluster = Cluster(a=2)
    cluster.settle(table(128, name="old"))
    assert len(cluster.changes(table(128))) == 1
    cluster.apply(table(128), prune=True)
    assert cluster.step() == ["m:128@a?", "old:128@a"]
    assert (cluster.load(), [*declared_specs(cluster.state)]) == (["m:128@a"], ["m"])


def test_adopted_replica_is_deleted_only_by_prune():
    cluster = Cluster(a=3)
    cluster.settle(table(128))
    [native] = cluster.state.instances.values()
    card = native.model_card.model_copy(update={"server": make_adopted_card("a").server})
    shards = (native.shards[0].model_copy(update={"runner_id": "adopted-0"}),)
    placement = native.placement.model_copy(update={"placement_id": "adopted"})
    fields = {"instance_id": "adopted", "model_card": card, "shards": shards, "placement": placement}
    cluster.log(InstanceCreated(instance=native.model_copy(update=fields)))
    text = table(128, extra="keep-alive = '1h'")
    assert cluster.changes(text) == [("changed", "keep-alive forever -> 1h")]
    assert cluster.changes(text, prune=True)[1:] == [("deleted", "not in the file")]


def test_place_and_delete_change_the_declaration():
    cluster = Cluster(a=3)
    ids = [cluster.place("m", context_tokens=128, new=True)["item"]["instance_id"] for _ in range(2)]
    assert cluster.state.declarations["m"].n_replicas == 2
    assert [action for action, _ in cluster.changes(table(128, 2))] == ["unchanged"] * 2
    cluster.delete(ids[0])
    assert (cluster.state.declarations["m"].n_replicas, cluster.settle()) == (1, ["m:128@a"])
    cluster.place("m", pin=True)
    assert (cluster.state.declarations["m"].specs[0].pin, cluster.state.declarations["m"].specs[0].context_tokens) == (
        True,
        128,
    )
    cluster.place("m", context_tokens=256)
    assert ([spec.context_tokens for spec in cluster.state.declarations["m"].specs], cluster.settle()) == (
        [256],
        ["m:256@a"],
    )


def test_deleting_the_new_replica_cancels_the_rollout():
    cluster = Cluster(a=2)
    cluster.settle(table(128))
    created, _deleted = cluster.apply(table(256))["items"]
    cluster.step()
    cluster.delete(created["instance_id"])
    assert (cluster.settle(), [*rollout_faults(cluster.state)]) == (["m:128@a"], [])


@pytest.mark.parametrize("is_deleted", [False, True])
def test_blocked_rollout_says_why_once_and_resumes_or_is_deleted(is_deleted):
    cluster = Cluster(a=1)
    cluster.apply(table(128))
    cluster.command(CordonNode(node_id="a"))
    assert cluster.step() == []
    [fault] = rollout_faults(cluster.state)
    assert "is blocked: 0 of 1 replica ready; too few available nodes" in fault["what"]
    if is_deleted:
        cluster.delete("m")
    cluster.command(UncordonNode(node_id="a"))
    assert (cluster.settle(), [*rollout_faults(cluster.state)]) == ([] if is_deleted else ["m:128@a"], [])


def test_rollout_that_can_no_longer_finish_keeps_the_last_replica():
    cluster = Cluster(a=1, b=1)
    assert cluster.settle(table(128, extra="nodes = ['a']")) == ["m:128@a"]
    cluster.apply(table(256, 2))
    cluster.command(CordonNode(node_id="b"))
    assert cluster.settle() == ["m:128@a"]


def test_file_that_does_not_fit_changes_nothing():
    cluster = Cluster(a=2)
    cluster.settle(table(128, name="old"))
    index = cluster.state.index
    with pytest.raises(InfeasibleError, match="even after its deletions: no room for replica 3 of 3") as refusal:
        cluster.apply(table(128, 3), prune=True)
    assert not any(hint.startswith("exo place") for hint in refusal.value.hints)
    with pytest.raises(InfeasibleError, match="cannot apply the file"):
        cluster.apply(table(128, extra="min-nodes = 3"))
    assert cluster.state.index == index


@pytest.mark.parametrize("is_listed", [False, True])
def test_catalog_name_replaces_its_other_format_unless_that_is_listed(is_listed):
    entry = load_catalog()["smollm2"]
    cluster = Cluster(a=8)
    cluster.store = CatalogStore()
    cluster.settle(f"[models.'{entry.gguf}']\ncontext = 128")
    text = "[models.smollm2]\nengine = 'mlx'\ncontext = 128\n" + is_listed * f"[models.'{entry.gguf}']"
    cluster.settle(text)
    assert {*declared_specs(cluster.state)} == {entry.repository, *[entry.gguf] * is_listed}
    assert len(cluster.state.instances) == 1 + is_listed
    with pytest.raises(BadDataError, match="are the same model"):
        cluster.apply(f"[models.smollm2]\nengine = 'mlx'\n[models.'{entry.repository}']")


def test_failed_download_stops_the_rollout_on_the_node_of_the_old_version():
    cluster = Cluster(a=2)
    old = cluster.settle(table(128))
    cluster.digests["m"] = "2" * 64
    cluster.apply(table(128))
    cluster.step()
    failure = DownloadProgress(node_id="a", model_id="m", kind=DownloadKind.FAILED, error_message="404", permanent=True)
    cluster.log(NodeDownloadProgress(download_progress=failure))
    assert cluster.step() == old
    assert [fault["fatal"] for fault in rollout_faults(cluster.state)] == [True]
    cluster.digests.clear()
    assert [action for action, _ in cluster.changes(table(128))] == ["unchanged"]


def test_request_gives_a_blocked_rollout_its_turn():
    cluster = Cluster(a=1)
    cluster.settle(table(128))
    [old_id] = cluster.state.instances
    cluster.apply(table(256))
    while cluster.reconcile(Need.ROLLOUT):
        pass
    cluster.log(InstanceDeleted(instance_id=old_id, reason=DeleteReason.DRAINED))
    cluster.place("x", again=True, takes_turns=True, context_tokens=128)
    assert cluster.settle() == ["x:128@a"]
    cluster.place("m", again=True, takes_turns=True, evict=True)
    assert (cluster.settle(), [*rollout_faults(cluster.state)]) == (["m:256@a"], [])
    assert declared_specs(cluster.state)["m"].context_tokens == 256
    assert cluster.state.declarations["m"].unloaded_ids == ()


def test_spreading_is_no_fault():
    cluster = Cluster(a=2, b=2)
    cluster.command(CordonNode(node_id="b"))
    cluster.settle(table(128, 2))
    cluster.command(UncordonNode(node_id="b"))
    assert cluster.reconcile(Need.SPREAD, next(iter(cluster.state.instances)), allow_download=True)
    assert [*_instance_faults(cluster, instance_items(cluster.state))] == []
    cluster.command(CordonNode(node_id="a"))
    assert [fault["starting"] for fault in _instance_faults(cluster, instance_items(cluster.state))] == [True]


@pytest.mark.parametrize("is_deleted", [False, True])
def test_merge_keeps_a_placement_that_the_other_side_placed_another_beside(is_deleted):
    cluster = Cluster(a=3)
    cluster.settle(table(128))
    other = cluster.split()
    placed = other.place("m", context_tokens=256, new=True)["item"]
    if is_deleted:
        other.delete(placed["instance_id"])
    expected = other.settle()
    assert ("m:128@a" in expected, cluster.merge(other)) == (True, expected)


def test_merge_ends_a_placement_that_the_other_side_replaced_and_then_deleted():
    cluster = Cluster(a=3)
    cluster.settle(table(128))
    other = cluster.split()
    other.settle(table(256))
    other.delete("m")
    assert cluster.merge(other) == []


def test_merge_keeps_a_new_model_when_the_declarations_are_full():
    cluster = Cluster(a=2)
    cluster.settle(table(128, name="gone"))
    cluster.delete("gone")
    [tombstone] = cluster.state.declarations.values()
    cluster.state.declarations |= {f"gone-{number}": tombstone for number in range(MAX_DELETED_DECLARATIONS)}
    other = cluster.split()
    other.settle(table(128))
    assert cluster.merge(other) == ["m:128@a"]


@pytest.mark.long
def test_node_that_missed_many_declarations_does_not_bring_back_a_deleted_model():
    cluster = Cluster(a=2)
    cluster.settle(table(128))
    other = cluster.split()
    for number in range(MAX_ANCESTORS + 1):
        cluster.settle(table(129 + number))
    cluster.delete("m")
    assert cluster.merge(other) == []
