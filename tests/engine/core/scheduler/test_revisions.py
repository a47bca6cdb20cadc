"""A model's history, going back in it, and the reverts that the master makes by itself."""

import pytest
import trio

from exo_cli.engine.core.declaration import MAX_FAULTS, MAX_REVISIONS
from exo_cli.engine.core.errors import ConflictError, InfeasibleError, NotFoundError
from exo_cli.engine.core.events import (
    DeleteReason,
    InstanceDeleted,
    RunnerStatusUpdated,
    TaskCreated,
    TaskStatusUpdated,
)
from exo_cli.engine.core.placement.eligibility import is_closed
from exo_cli.engine.core.scheduler.reverts import plan_revert
from exo_cli.engine.core.scheduler.revision_json import revision_items
from exo_cli.engine.core.scheduler.rollout_status import rollout_faults
from exo_cli.engine.core.state import MAX_DELETED_DECLARATIONS
from exo_cli.engine.core.tasks import TaskStatus
from exo_cli.engine.rpc.handlers.apply import ApplyHandlers
from exo_cli.engine.rpc.handlers.instances import InstanceHandlers
from tests.engine.core.scheduler.test_converger import Cluster, table
from tests.support.builders import make_status, make_task
from tests.support.reconciling import run_reconciler


def history(cluster):
    items = revision_items(cluster.state, cluster.state.declarations["m"])
    return [(item["number"], item["action"], item["status"], item["why"]) for item in items]


def undo(cluster, **params):
    trio.run(ApplyHandlers(cluster).apply, {"undo": "m", **params}, None)
    return cluster.settle()


def answer(cluster):
    [instance] = cluster.state.instances.values()
    task = make_task(f"t{cluster.state.index}", instance.instance_id)
    cluster.log(TaskCreated(task_id=task.task_id, task=task))
    cluster.log(TaskStatusUpdated(task_id=task.task_id, task_status=TaskStatus.COMPLETE, tokens=3))


def crash(cluster, n_times):
    [instance] = cluster.state.instances.values()
    for _ in range(n_times):
        for status in (make_status("Ready"), make_status("Failed", error_message="abort"), make_status("Shutdown")):
            cluster.log(RunnerStatusUpdated(runner_id=instance.runner_ids[0], runner_status=status))


def unload(cluster):
    cluster.log(*(InstanceDeleted(instance_id=key, reason=DeleteReason.IDLE) for key in cluster.state.instances))


def test_history_says_what_each_revision_changed():
    cluster = Cluster(a=2)
    for text in (table(128), table(256), table(256), table(256, 2)):
        cluster.settle(text)
    assert history(cluster)[1:] == [
        (2, "apply", "superseded", "context 128 -> 256"),
        (3, "apply", "current", "replicas 1 -> 2"),
    ]


@pytest.mark.long
def test_undo_goes_back_and_forth_or_to_a_number():
    cluster = Cluster(a=2)
    for context in (128, 256, 512):
        cluster.settle(table(context))
    assert undo(cluster) == ["m:256@a"]
    assert undo(cluster) == ["m:512@a"]
    assert undo(cluster, to_revision=1) == ["m:128@a"]
    with pytest.raises(NotFoundError, match="m has no revision 9"):
        undo(cluster, to_revision=9)


def test_undo_brings_back_a_deleted_model():
    cluster = Cluster(a=1)
    cluster.settle(table(128))
    cluster.delete("m")
    assert (cluster.settle(), undo(cluster)) == ([], ["m:128@a"])


@pytest.mark.long
def test_full_history_keeps_the_revision_that_answered():
    cluster = Cluster(a=2)
    cluster.settle(table(64))
    answer(cluster)
    for context in range(128, 128 + 2 * MAX_REVISIONS):
        cluster.settle(table(context))
    numbers = [number for number, *_ in history(cluster)]
    assert (len(numbers), numbers[0], numbers[-1]) == (MAX_REVISIONS, 1, 2 * MAX_REVISIONS + 1)


def test_unloaded_model_survives_a_version_that_cannot_load():
    cluster = Cluster(a=1)
    cluster.settle(table(128))
    unload(cluster)
    cluster.apply(table(256))
    cluster.step()
    cluster.load(failing_context=256)
    assert cluster.settle() == ["m:128@a"]
    assert [entry[1:3] for entry in history(cluster)] == [("apply", "current"), ("apply", "reverted")]
    assert "revision 1 runs instead" in next(rollout_faults(cluster.state))["what"]


@pytest.mark.parametrize(
    ("has_answered", "n_crashes", "context"), [(False, MAX_FAULTS, 128), (False, MAX_FAULTS - 1, 256), (True, 4, 256)]
)
def test_version_is_reverted_only_if_it_keeps_crashing_before_its_first_answer(has_answered, n_crashes, context):
    cluster = Cluster(a=2)
    cluster.settle(table(128))
    cluster.settle(table(256))
    if has_answered:
        answer(cluster)
    crash(cluster, n_crashes)
    cluster.step()
    run_reconciler(cluster.state)  # A reverted version ends at once, so that it loses no further request.
    assert [each.context_tokens for each in cluster.state.instances.values()] == [context]


@pytest.mark.parametrize("n_replicas", [1, 2])
def test_version_takes_no_request_once_it_is_marked_for_its_faults(n_replicas):
    cluster = Cluster(a=4)
    for context in (128, 256):
        cluster.settle(table(context, n_replicas))
    for number in range(MAX_FAULTS):
        task = make_task(f"t{number}", next(iter(cluster.state.instances)))
        cluster.log(TaskCreated(task_id=task.task_id, task=task))
        cluster.log(
            TaskStatusUpdated(task_id=task.task_id, task_status=TaskStatus.FAILED, error_message="generation_failed")
        )
    cluster.log(*plan_revert(cluster.state))
    assert [is_closed(cluster.state, each) for each in cluster.state.instances.values()] == [True] * n_replicas
    assert cluster.settle() == ["m:128@a"] * n_replicas


def test_newest_revision_without_a_mark_runs():
    cluster = Cluster(a=3)
    cluster.settle(table(128))
    for context in (256, 512):
        cluster.apply(table(context))
        cluster.step()
    cluster.load(failing_context=512)
    assert cluster.load(failing_context=256) == ["m:128@a"]
    assert [entry[2] for entry in history(cluster)] == ["current", "reverted", "reverted"]


def test_prune_is_reverted_if_the_successor_cannot_load():
    cluster = Cluster(a=2)
    cluster.settle(table(128))
    cluster.apply(table(256, name="x"), prune=True)
    cluster.step()
    cluster.load(failing_context=256)
    assert "m:128@a" in cluster.settle()
    assert not cluster.state.declarations["m"].is_rolling


@pytest.mark.long
def test_no_limit_forgets_an_unloaded_model():
    cluster = Cluster(a=1)
    names = [f"m{number}" for number in range(MAX_DELETED_DECLARATIONS + 5)]
    cluster.apply("".join(table(128, name=name, extra="unloaded = 1") for name in names))
    assert [key for key, each in cluster.state.declarations.items() if each.unloaded_ids] == names


def test_going_back_resets_the_keys_that_the_earlier_revision_omitted():
    cluster = Cluster(a=2)
    cluster.settle(table(128))
    for extra in ("draft = 'lookup'", "keep-alive = '1h'"):
        cluster.settle(table(128, extra=extra))
        undo(cluster)
        [instance] = cluster.state.instances.values()
        assert (instance.draft, instance.keep_alive_seconds) == (None, None)


def test_failure_of_one_replica_does_not_revert_a_finished_rollout():
    cluster = Cluster(a=2, b=2)
    cluster.settle(table(128, 2))
    cluster.settle(table(256, 2))
    status = make_status("Failed", error_message="no such device", is_permanent=True)
    first, _ = cluster.state.instances.values()
    cluster.log(RunnerStatusUpdated(runner_id=first.runner_ids[0], runner_status=status))
    cluster.step()
    assert history(cluster)[-1][:3] == (2, "apply", "current")


def request(cluster, **params):
    trio.run(InstanceHandlers(cluster).place_model, {"model": "m", "again": True, **params})
    cluster.settle()


def test_placing_a_model_that_a_request_loaded_declares_only_the_owners_options():
    cluster = Cluster(a=2)
    request(cluster, context_tokens=256, keep_alive_seconds=300)
    assert cluster.export() == "[models]"
    request(cluster, again=False)
    [spec], [instance] = cluster.state.declarations["m"].specs, cluster.state.instances.values()
    assert (spec.context_tokens, spec.keep_alive_seconds, instance.keep_alive_seconds) == (None, None, None)


def test_placing_a_resized_replica_declares_its_context():
    cluster = Cluster(a=2)
    cluster.settle(table(128))
    request(cluster, context_tokens=256)
    request(cluster, again=False, context_tokens=256)
    assert "context = 256" in cluster.export()
    assert not any(each.placement.is_resized for each in cluster.state.instances.values() if each.replaces)


def test_deleting_a_temporary_replica_keeps_the_declaration():
    cluster = Cluster(a=2)
    cluster.settle(table(128))
    unload(cluster)
    exported = cluster.export()
    request(cluster, again=False, new=True, reschedule=False)
    cluster.delete(*cluster.state.instances)
    assert cluster.export() == exported


def test_mark_on_one_side_of_a_partition_does_not_overrule_a_fix_on_the_other():
    cluster = Cluster(a=3)
    for context in (128, 256):
        cluster.settle(table(context))
    other = cluster.split()
    other.settle(table(512))
    crash(cluster, MAX_FAULTS)
    assert cluster.settle() == ["m:128@a"]
    assert cluster.merge(other) == ["m:512@a"]
    assert not cluster.state.declarations["m"].error_message


def test_merge_keeps_the_commands_of_both_sides():
    cluster = Cluster(a=3)
    cluster.settle(table(64))
    other = cluster.split()
    cluster.settle(table(128))
    for context in (256, 512):
        other.settle(table(context))
    cluster.merge(other)
    revisions = cluster.state.declarations["m"].revisions
    assert [each.number for each in revisions] == [1, 2, 3, 4]
    assert sorted(each.specs[0].context_tokens for each in revisions) == [64, 128, 256, 512]
    assert undo(cluster) == [f"m:{revisions[-2].specs[0].context_tokens}@a"]


def test_undo_to_a_version_that_has_answered_is_not_marked():
    cluster = Cluster(a=2)
    cluster.settle(table(128))
    answer(cluster)
    cluster.settle(table(256))
    undo(cluster)
    crash(cluster, MAX_FAULTS)
    assert cluster.settle() == ["m:128@a"]


def test_load_error_that_another_node_does_not_show_marks_nothing():
    cluster = Cluster(a=2, b=2)
    cluster.settle(table(128, 2))
    cluster.apply(table(256, 2))
    cluster.step()
    failing = next(each for each in cluster.state.instances.values() if each.context_tokens == 256)
    status = make_status("Failed", error_message="no such device", is_permanent=True)
    cluster.log(RunnerStatusUpdated(runner_id=failing.runner_ids[0], runner_status=status))
    cluster.step()
    assert history(cluster)[-1][:3] == (2, "apply", "current")


def test_stalls_in_the_warm_up_mark_a_version():
    cluster = Cluster(a=2)
    cluster.settle(table(128))
    cluster.apply(table(256))
    cluster.step()
    *_, instance = cluster.state.instances.values()
    stall = make_status("Failed", error_message="no progress", phase="RunnerWarmingUp", cause="stall")
    for status in [make_status("WarmingUp"), stall, make_status("Shutdown")] * MAX_FAULTS:
        cluster.log(RunnerStatusUpdated(runner_id=instance.runner_ids[0], runner_status=status))
    assert cluster.step() == ["m:128@a"]


def test_undo_without_a_name_takes_back_a_whole_file():
    cluster = Cluster(a=4)
    before = cluster.settle(table(128) + table(128, name="pruned"))
    cluster.settle(table(256) + table(128, name="added"), prune=True)
    assert undo(cluster, undo=[]) == before


def test_placing_a_model_that_a_file_is_pruning_keeps_it():
    cluster = Cluster(a=2)
    cluster.settle(table(128))
    cluster.apply(table(128, name="new"), prune=True)
    cluster.place("m", context_tokens=128, pin=True)
    assert cluster.settle() == ["m:128@a", "new:128@a"]


def test_edit_that_does_not_fit_changes_nothing():
    cluster = Cluster(a=1)
    cluster.settle(table(128))
    exported = cluster.export()
    with pytest.raises(InfeasibleError):
        cluster.place("m", min_nodes=2)
    assert (cluster.export(), cluster.settle()) == (exported, ["m:128@a"])


def test_edit_changes_every_table_and_makes_one_revision():
    cluster = Cluster(a=4)
    cluster.place("m", context_tokens=128, pin=True)
    cluster.place("m", context_tokens=256, pin=False, new=True)
    cluster.place("m", context_tokens=64, pin=True)
    assert cluster.settle() == ["m:64@a"] * 2
    assert all(each.is_pinned for each in cluster.state.instances.values())
    cluster.settle("[[models.m]]\ncontext = 64\npin = true\n[[models.m]]\ncontext = 256")
    assert undo(cluster) == ["m:64@a"] * 2


def test_deleting_one_replica_of_an_earlier_revision_is_refused():
    cluster = Cluster(a=4)
    cluster.settle(table(128, 2))
    cluster.apply(table(256, 2))
    cluster.step()
    cluster.load(failing_context=256)
    exported = cluster.export()
    with pytest.raises(ConflictError) as raised:
        cluster.delete(next(iter(cluster.state.instances)))
    assert raised.value.hints[0].startswith("exo apply --undo m --to-revision 1")
    assert cluster.export() == exported
    cluster.delete("m")
    assert cluster.settle() == []


def test_dry_run_of_an_edit_says_what_it_changes():
    cluster = Cluster(a=2)
    instance_id = cluster.place("m", context_tokens=128)["item"]["instance_id"]
    changes = [cluster.place("m", dry_run=True, **each)["item"] for each in ({}, {"pin": True}, {"context_tokens": 64})]
    assert [(each["changed"], each.get("replaced")) for each in changes] == [
        ("unchanged", None), ("changed", None), ("created", [instance_id])
    ]  # fmt: skip


def test_refusal_of_an_edit_suggests_dropping_the_declared_constraint():
    cluster = Cluster(a=2, b=2)
    cluster.place("m", context_tokens=128, min_nodes=2)
    with pytest.raises(InfeasibleError) as raised:
        cluster.place("m", nodes=["a"])
    assert raised.value.hints[0].endswith(" --min-nodes 1")
    cluster.place("m", nodes=["a"], min_nodes=1)
    assert cluster.settle() == ["m:128@a"]


def test_request_for_an_unplaced_replica_keeps_the_unloaded_ones():
    cluster = Cluster(a=3)
    cluster.apply(table(128, 3, extra="unloaded = 2"))
    request(cluster)
    declaration = cluster.state.declarations["m"]
    assert (declaration.n_replicas, len(declaration.groups)) == (3, 1)
