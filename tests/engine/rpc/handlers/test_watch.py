"""Watching and waiting: every state that passes counts, and who comes back goes on where he was."""

from pathlib import Path
from types import SimpleNamespace

import pytest
import trio

from exo_cli.engine.core.errors import BadStateError, ExitCode, NotFoundError, UsageError, WaitTimeoutError
from exo_cli.engine.core.events import (
    InstanceCreated,
    InstanceDeleted,
    NodeJoined,
    NodeTimedOut,
    RunnerStatusUpdated,
    TaskCreated,
    TaskDeleted,
    TaskStatusUpdated,
)
from exo_cli.engine.core.protocol.log_format import SegmentHeader
from exo_cli.engine.core.reducer import apply
from exo_cli.engine.core.tasks import TaskStatus
from exo_cli.engine.log.memory import MemoryLog
from exo_cli.engine.node.event_loop import EventLoop
from exo_cli.engine.rpc.handlers.watch import WatchHandlers
from exo_cli.engine.store.presets import PresetStore
from tests.support.builders import a_card, a_node, a_record, a_state, a_status, a_task, an_instance

PLACED = an_instance("i", ("a",))
CREATED = InstanceCreated(instance=PLACED)
READY = {"i-ab-0": "Ready", "i-ac-0": "Ready"}


def status(name, runner_id="i-0", **fields):
    return RunnerStatusUpdated(runner_id=runner_id, runner_status=a_status(name, **fields), attempt=1)


class Node:
    """A node to which each batch of events happens at once, when something waits for one; then the watch ends."""

    watch = trio.CancelScope()
    node_id, runner_log_dir = "a", Path("/logs")
    store = SimpleNamespace(presets=PresetStore(Path("/nowhere")))

    def __init__(self, *batches, **parts):
        self.replica = SimpleNamespace(
            state=a_state(**parts), membership=SimpleNamespace(heard={}, is_suspect=lambda *_: False)
        )
        self.pump = EventLoop(self.replica, self._log(), *[None] * 6, writes_to_disk=False)
        self.event_log, self.read_records = self.pump.log, self.pump.read_records
        self.batches, self.processes = list(batches), set()

    def _log(self):
        return MemoryLog(self.header())

    def header(self):
        state = self.state
        plain = {"version": "1", "cluster_id": "c", "node_id": "a", "state_hash": "0"}
        return SegmentHeader(**plain, base_index=state.index, base_term=state.term, state=state.dump())

    @property
    def state(self):
        return self.replica.state

    def happen(self, *events):
        for event in events:
            record = a_record(event, self.state.index + 1)
            self.pump.log.append([record])
            apply(self.state, record)

    def adopt(self, state):
        """Go on from another history."""
        self.replica.state = state
        self.pump.log.restart(self.header())

    def has_runner_process(self, instance_id):
        return instance_id in self.processes

    async def wait_changed(self, seconds):
        if self.batches:
            self.happen(*self.batches.pop(0))
        else:
            self.watch.cancel()
            await trio.sleep(seconds)


async def watched(node, what="runners", **params):
    """What is told until nothing has happened for a while."""
    told = []

    async def tell(event):
        told.append(event)

    with trio.CancelScope() as node.watch:
        await WatchHandlers(node, tasks_of(node)).watch({"what": what, **params}, tell)
    return told


def tasks_of(node):
    async def tasks(_params, _tell):
        await node.wait_changed(0)
        return {"items": [{"task_id": each} for each in node.state.tasks]}

    return tasks


def statuses(told):
    return [(each["revision"], [item["status"] for item in each["items"]]) for each in told]


async def test_each_state_is_told_however_fast_it_passes():
    node = Node([CREATED, status("Idle"), status("Loading"), status("Ready")], [NodeTimedOut(node_id="b")])
    told = await watched(node)
    assert statuses(told) == [
        (100, []),
        (101, [None]),
        (102, ["RunnerIdle"]),
        (103, ["RunnerLoading"]),
        (104, ["RunnerReady"]),
    ]
    assert [each["gap"] for each in told] == [False] * 5


async def test_who_comes_back_goes_on_where_he_was():
    node = Node(instances=[PLACED])
    node.happen(status("Idle"), status("Loading"), status("Loaded"))
    told = await watched(node, after=102, term=1)
    assert statuses(told) == [(102, ["RunnerLoading"]), (103, ["RunnerLoaded"])]
    assert not any(each["gap"] for each in told)


@pytest.mark.parametrize(("after", "term"), [(102, 2), (99, 1), (500, 1)])
async def test_what_the_log_cannot_say_is_a_gap(after, term):
    node = Node(instances=[PLACED])
    node.happen(status("Idle"), status("Loading"), status("Loaded"))
    (told,) = await watched(node, after=after, term=term)
    assert (told["gap"], told["revision"]) == (True, 103)


async def test_another_history_is_a_gap():
    node = Node([status("Ready")], instances=[PLACED], runners={"i-0": "Loading"})
    other = a_state(instances=[an_instance("j")], runners={"j-0": "Ready"})

    def tasks():
        raise AssertionError

    told = []

    async def tell(event):
        told.append((event["gap"], [item["runner_id"] for item in event["items"]]))
        if len(told) == 2:
            node.adopt(other)
            node.batches = [[status("Failed", "j-0")]]

    with trio.CancelScope() as node.watch:
        await WatchHandlers(node, tasks).watch({"what": "runners"}, tell)
    assert told == [(False, ["i-0"]), (False, ["i-0"]), (True, ["j-0"]), (False, ["j-0"])]


async def test_nodes_instances_and_tasks_are_watched_too():
    joined = NodeJoined(node_id="b", incarnation=1, facts=a_node("b"))
    told = await watched(Node([joined], nodes="a"), "nodes")
    assert [[item["name"] for item in each["items"]] for each in told] == [["a"], ["a", "b"]]
    assert len(await watched(Node([CREATED], [InstanceDeleted(instance_id="i")]), "instances")) == 3
    told = await watched(Node([], [TaskCreated(task_id="t", task=a_task("t"))]), "tasks")
    assert [each["items"] for each in told] == [[], [{"task_id": "t"}]]
    with pytest.raises(UsageError, match="cannot watch 'x'"):
        await watched(Node(), "x")


# Waiting -------------------------------------------------------------------------------------------------------------


async def waited(node, *targets, goal="ready", within=300.0, **params):
    """The names of those that are as they should be."""
    progress = []

    async def tell(event):
        progress.append(event)

    asked = {"targets": list(targets), "for": goal, "timeout_seconds": within, **params}
    reply = await WatchHandlers(node, None).wait(asked, tell)
    assert progress[0]["type"] == "begun"
    return [item["target"] for item in reply["items"]]


@pytest.mark.parametrize(
    ("goal", "batch"),
    [
        ("created", [CREATED, InstanceDeleted(instance_id="i")]),
        ("running", [CREATED, status("Idle"), status("Failed"), InstanceDeleted(instance_id="i")]),
        ("ready", [CREATED, status("Ready"), status("Failed"), InstanceDeleted(instance_id="i")]),
        ("status=loading", [CREATED, status("Loading"), status("Ready")]),
        ("nodes.0=a", [CREATED]),
        ("keep_alive_seconds=null", [CREATED]),
        ("deleted", [CREATED, InstanceDeleted(instance_id="i")]),
    ],
)
async def test_what_is_not_there_is_waited_for_and_a_moment_counts(goal, batch):
    node = Node([], batch)
    assert await waited(node, "instance/i", goal=goal) == ["instance/i"]


async def test_a_failure_ends_it_at_once_with_the_reason():
    failures = [status("Failed", error_message="out of memory")] * 5
    node = Node([CREATED, status("Idle")], *[[each] for each in failures])
    for target in ("i", "instance/i", "runner/i-0"):
        with pytest.raises(BadStateError, match="out of memory"):
            await waited(node, target)
    assert await waited(node, "i", goal="status=failed") == ["instance/i"]


async def test_what_is_deleted_meanwhile_never_becomes_ready():
    node = Node([InstanceDeleted(instance_id="i")], instances=[PLACED])
    with pytest.raises(BadStateError, match="instance i was deleted"):
        await waited(node, "i")
    with pytest.raises(BadStateError, match="instance i was deleted"):
        await waited(node, "i")


async def test_a_timeout_says_where_each_of_them_stands(autojump_clock):
    node = Node(instances=[PLACED], runners={"i-0": a_status("Loading", layers_loaded=3, total_layers=12)})
    began = trio.current_time()
    with pytest.raises(WaitTimeoutError) as caught:
        await waited(node, "i", "instance/j", "node/a", within=300)
    assert trio.current_time() - began == pytest.approx(300)
    assert caught.value.message == (
        "not ready after 300 s\n  instance/i is loading: loading layer 3/12\n  instance/j is not there"
    )
    with pytest.raises(Exception, match="not ready yet") as caught:
        await waited(node, "i", within=0)
    assert caught.value.exit_code is ExitCode.PENDING
    assert await waited(node, "node/a", within=0) == ["node/a"]


async def test_an_instance_is_called_by_its_model_too():
    model, file = a_card("org/tiny"), a_card("tiny", source="gguf", path="/models/tiny.gguf")
    node = Node(instances=[an_instance("i-ab", card=model), an_instance("i-ac", card=file)], runners=READY)
    for target, found in (("org/tiny", "i-ab"), ("/models/tiny.gguf", "i-ac")):
        assert await waited(node, target) == [f"instance/{found}"]
    assert await waited(node, "org/gone", "/models/gone.gguf", goal="deleted") == ["org/gone", "/models/gone.gguf"]


async def test_all_that_run_a_model_are_waited_for(autojump_clock):
    replicas = [an_instance(each, card=a_card("org/tiny")) for each in ("i-ab", "i-ac")]
    node = Node([status("Ready", "i-ac-0")], instances=replicas, runners={"i-ab-0": "Ready", "i-ac-0": "Loading"})
    assert await waited(node, "org/tiny") == ["instance/i-ab", "instance/i-ac"]
    node = Node([InstanceDeleted(instance_id="i-ab")], instances=replicas)
    with pytest.raises(WaitTimeoutError, match="instance/i-ac is"):
        await waited(node, "org/tiny", goal="deleted")


async def test_one_is_enough_of_any():
    node = Node([status("Ready", "j-0")], instances=[PLACED, an_instance("j")])
    assert await waited(node, "i", "j", any=True) == ["instance/j"]
    node = Node([InstanceDeleted(instance_id="i")], [status("Ready", "j-0")], instances=[PLACED, an_instance("j")])
    assert await waited(node, "i", "j", any=True) == ["instance/j"]
    with pytest.raises(BadStateError):
        await waited(node, "i", "j")


async def test_what_must_exist_and_what_is_not_clear():
    node = Node(instances=[an_instance("i-ab"), an_instance("i-ac")])
    with pytest.raises(NotFoundError, match="there is no 'instance/x'"):
        await waited(node, "instance/x", must_exist=True)
    with pytest.raises(UsageError, match="instance 'i-a' is ambiguous"):
        await waited(node, "i-a")
    for target in ("", "instance/", "model/x", "instances/i-ab", "a b/c"):
        with pytest.raises(UsageError):
            await waited(node, target)
    for goal in ("done", "=x", ".=x"):
        with pytest.raises(UsageError):
            await waited(node, "i-ab", goal=goal)
    with pytest.raises(UsageError):
        await waited(node)


async def test_a_node_that_has_the_name_of_another_is_another():
    again = NodeJoined(node_id="n-2", incarnation=1, facts=a_node("desk"))
    node = Node([NodeTimedOut(node_id="n-1"), again], nodes={"a": a_node("a"), "n-1": a_node("desk")})
    assert await waited(node, "node/desk", goal="deleted") == ["node/n-1"]


async def test_an_instance_is_gone_when_its_processes_are(autojump_clock):
    node = Node([status("Shutdown")], [InstanceDeleted(instance_id="i")], instances=[PLACED], runners={"i-0": "Ready"})
    node.processes = {"i"}
    with pytest.raises(WaitTimeoutError, match="instance/i is deleting"):
        await waited(node, "i", goal="deleted", within=20)
    node.processes = set()
    assert await waited(node, "i", goal="deleted", within=0) == ["instance/i"]


async def test_a_task_is_over_in_a_moment():
    begun = TaskCreated(task_id="t-1", task=a_task("t-1", status=TaskStatus.RUNNING))
    done = TaskStatusUpdated(task_id="t-1", task_status=TaskStatus.COMPLETE, tokens=3)
    failed = TaskStatusUpdated(task_id="t-1", task_status=TaskStatus.FAILED, error_message="no memory")
    over = TaskDeleted(task_id="t-1")
    assert await waited(Node([begun, done, over]), "task/t-1", goal="status=Complete") == ["task/t-1"]
    assert await waited(Node([begun, failed, over]), "t-1", goal="running") == ["task/t-1"]
    with pytest.raises(BadStateError, match="task t-1 is Failed: no memory"):
        await waited(Node([begun, failed, over]), "t-1", goal="status=Complete")
    with pytest.raises(BadStateError, match="task t-1 is over"):
        await waited(Node([begun, done, over]), "t-1", goal="status=Failed")


async def test_a_wait_that_is_put_again_is_judged_from_where_it_began():
    node = Node(instances=[PLACED])
    node.happen(status("Ready"), status("Failed"))
    assert await waited(node, "i", within=0, after=100, term=1) == ["instance/i"]
    with pytest.raises(Exception, match="not ready yet"):
        await waited(node, "i", within=0)


async def test_one_that_was_placed_is_followed_by_its_id_alone():
    async def tell(_event):
        pass

    asked = {"instance_id": "i", "for": "ready"}
    reply = await WatchHandlers(Node([status("Ready")], instances=[PLACED]), None).wait(asked, tell)
    assert (reply["item"]["instance_id"], reply["item"]["status"]) == ("i", "ready")
    with pytest.raises(BadStateError, match="instance i was deleted"):
        await WatchHandlers(Node(), None).wait(asked, tell)
