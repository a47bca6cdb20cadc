"""The `watch` and `wait` methods: observing transient states and resuming from a revision."""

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
    """Apply one batch of events per `wait_changed` call, then cancel the watch."""

    cancel_scope = trio.CancelScope()
    node_id, runner_log_dir = "a", Path("/logs")
    store = SimpleNamespace(presets=PresetStore(Path("/nowhere")))

    def __init__(self, *batches, **state_fields):
        self.replica = SimpleNamespace(
            state=a_state(**state_fields), membership=SimpleNamespace(peers={}, is_suspect=lambda *_: False)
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
        """Replace the state and log with a divergent history."""
        self.replica.state = state
        self.pump.log.restart(self.header())

    def has_runner_process(self, instance_id):
        return instance_id in self.processes

    async def wait_changed(self, seconds):
        if self.batches:
            self.happen(*self.batches.pop(0))
        else:
            self.cancel_scope.cancel()
            await trio.sleep(seconds)


async def watched(node, what="runners", **params):
    """Return the events that `watch` emits until the node runs out of batches."""
    events = []

    async def tell(event):
        events.append(event)

    with trio.CancelScope() as node.cancel_scope:
        await WatchHandlers(node, tasks_of(node)).watch({"what": what, **params}, tell)
    return events


def tasks_of(node):
    async def tasks(_params, _tell):
        await node.wait_changed(0)
        return {"items": [{"task_id": task_id} for task_id in node.state.tasks]}

    return tasks


def statuses(told):
    return [(event["revision"], [item["status"] for item in event["items"]]) for event in told]


async def test_watch_emits_every_transient_state():
    node = Node([CREATED, status("Idle"), status("Loading"), status("Ready")], [NodeTimedOut(node_id="b")])
    events = await watched(node)
    assert statuses(events) == [
        (100, []),
        (101, [None]),
        (102, ["RunnerIdle"]),
        (103, ["RunnerLoading"]),
        (104, ["RunnerReady"]),
    ]
    assert [event["gap"] for event in events] == [False] * 5


async def test_watch_resumes_from_revision():
    node = Node(instances=[PLACED])
    node.happen(status("Idle"), status("Loading"), status("Loaded"))
    events = await watched(node, after=102, term=1)
    assert statuses(events) == [(102, ["RunnerLoading"]), (103, ["RunnerLoaded"])]
    assert not any(event["gap"] for event in events)


@pytest.mark.parametrize(("after", "term"), [(102, 2), (99, 1), (500, 1)])
async def test_watch_reports_gap_for_revision_not_in_log(after, term):
    node = Node(instances=[PLACED])
    node.happen(status("Idle"), status("Loading"), status("Loaded"))
    (event,) = await watched(node, after=after, term=term)
    assert (event["gap"], event["revision"]) == (True, 103)


async def test_watch_reports_gap_after_history_is_replaced():
    node = Node([status("Ready")], instances=[PLACED], runners={"i-0": "Loading"})
    other = a_state(instances=[an_instance("j")], runners={"j-0": "Ready"})

    def tasks():
        raise AssertionError

    events = []

    async def tell(event):
        events.append((event["gap"], [item["runner_id"] for item in event["items"]]))
        if len(events) == 2:
            node.adopt(other)
            node.batches = [[status("Failed", "j-0")]]

    with trio.CancelScope() as node.cancel_scope:
        await WatchHandlers(node, tasks).watch({"what": "runners"}, tell)
    assert events == [(False, ["i-0"]), (False, ["i-0"]), (True, ["j-0"]), (False, ["j-0"])]


async def test_watch_supports_nodes_instances_and_tasks():
    joined = NodeJoined(node_id="b", incarnation=1, facts=a_node("b"))
    events = await watched(Node([joined], nodes="a"), "nodes")
    assert [[item["name"] for item in event["items"]] for event in events] == [["a"], ["a", "b"]]
    assert len(await watched(Node([CREATED], [InstanceDeleted(instance_id="i")]), "instances")) == 3
    events = await watched(Node([], [TaskCreated(task_id="t", task=a_task("t"))]), "tasks")
    assert [event["items"] for event in events] == [[], [{"task_id": "t"}]]
    with pytest.raises(UsageError, match="cannot watch 'x'"):
        await watched(Node(), "x")


# Waiting -------------------------------------------------------------------------------------------------------------


async def waited(node, *targets, goal="ready", within=300.0, **params):
    """Run `wait` and return the targets that reached the goal."""
    progress = []

    async def tell(event):
        progress.append(event)

    request = {"targets": list(targets), "for": goal, "timeout_seconds": within, **params}
    reply = await WatchHandlers(node, None).wait(request, tell)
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
async def test_wait_matches_transient_state_of_future_instance(goal, batch):
    node = Node([], batch)
    assert await waited(node, "instance/i", goal=goal) == ["instance/i"]


async def test_wait_fails_immediately_with_runner_error():
    failures = [status("Failed", error_message="out of memory")] * 5
    node = Node([CREATED, status("Idle")], *[[event] for event in failures])
    for target in ("i", "instance/i", "runner/i-0"):
        with pytest.raises(BadStateError, match="out of memory"):
            await waited(node, target)
    assert await waited(node, "i", goal="status=failed") == ["instance/i"]


async def test_wait_fails_when_instance_is_deleted():
    node = Node([InstanceDeleted(instance_id="i")], instances=[PLACED])
    with pytest.raises(BadStateError, match="instance i was deleted"):
        await waited(node, "i")
    with pytest.raises(BadStateError, match="instance i was deleted"):
        await waited(node, "i")


async def test_wait_timeout_reports_status_of_pending_targets(autojump_clock):
    node = Node(instances=[PLACED], runners={"i-0": a_status("Loading", layers_loaded=3, total_layers=12)})
    start = trio.current_time()
    with pytest.raises(WaitTimeoutError) as caught:
        await waited(node, "i", "instance/j", "node/a", within=300)
    assert trio.current_time() - start == pytest.approx(300)
    assert caught.value.message == (
        "not ready after 300 s\n  instance/i is loading: loading layer 3/12\n  instance/j does not exist"
    )
    with pytest.raises(Exception, match="not ready yet") as caught:
        await waited(node, "i", within=0)
    assert caught.value.exit_code is ExitCode.PENDING
    assert await waited(node, "node/a", within=0) == ["node/a"]


async def test_wait_resolves_instance_by_model():
    model, file = a_card("org/tiny"), a_card("tiny", source="gguf", path="/models/tiny.gguf")
    node = Node(instances=[an_instance("i-ab", card=model), an_instance("i-ac", card=file)], runners=READY)
    for target, instance_id in (("org/tiny", "i-ab"), ("/models/tiny.gguf", "i-ac")):
        assert await waited(node, target) == [f"instance/{instance_id}"]
    assert await waited(node, "org/gone", "/models/gone.gguf", goal="deleted") == ["org/gone", "/models/gone.gguf"]


async def test_wait_covers_all_instances_of_model(autojump_clock):
    replicas = [an_instance(instance_id, card=a_card("org/tiny")) for instance_id in ("i-ab", "i-ac")]
    node = Node([status("Ready", "i-ac-0")], instances=replicas, runners={"i-ab-0": "Ready", "i-ac-0": "Loading"})
    assert await waited(node, "org/tiny") == ["instance/i-ab", "instance/i-ac"]
    node = Node([InstanceDeleted(instance_id="i-ab")], instances=replicas)
    with pytest.raises(WaitTimeoutError, match="instance/i-ac is"):
        await waited(node, "org/tiny", goal="deleted")


async def test_wait_any_returns_first_ready_target():
    node = Node([status("Ready", "j-0")], instances=[PLACED, an_instance("j")])
    assert await waited(node, "i", "j", any=True) == ["instance/j"]
    node = Node([InstanceDeleted(instance_id="i")], [status("Ready", "j-0")], instances=[PLACED, an_instance("j")])
    assert await waited(node, "i", "j", any=True) == ["instance/j"]
    with pytest.raises(BadStateError):
        await waited(node, "i", "j")


async def test_wait_rejects_missing_ambiguous_or_invalid_arguments():
    node = Node(instances=[an_instance("i-ab"), an_instance("i-ac")])
    with pytest.raises(NotFoundError, match="'instance/x' not found"):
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


async def test_wait_distinguishes_nodes_with_same_name():
    replacement = NodeJoined(node_id="n-2", incarnation=1, facts=a_node("desk"))
    node = Node([NodeTimedOut(node_id="n-1"), replacement], nodes={"a": a_node("a"), "n-1": a_node("desk")})
    assert await waited(node, "node/desk", goal="deleted") == ["node/n-1"]


async def test_wait_for_deletion_includes_runner_process_exit(autojump_clock):
    node = Node([status("Shutdown")], [InstanceDeleted(instance_id="i")], instances=[PLACED], runners={"i-0": "Ready"})
    node.processes = {"i"}
    with pytest.raises(WaitTimeoutError, match="instance/i is deleting"):
        await waited(node, "i", goal="deleted", within=20)
    node.processes = set()
    assert await waited(node, "i", goal="deleted", within=0) == ["instance/i"]


async def test_wait_observes_short_lived_task():
    created = TaskCreated(task_id="t-1", task=a_task("t-1", status=TaskStatus.RUNNING))
    completed = TaskStatusUpdated(task_id="t-1", task_status=TaskStatus.COMPLETE, tokens=3)
    failed = TaskStatusUpdated(task_id="t-1", task_status=TaskStatus.FAILED, error_message="no memory")
    deleted = TaskDeleted(task_id="t-1")
    assert await waited(Node([created, completed, deleted]), "task/t-1", goal="status=Complete") == ["task/t-1"]
    assert await waited(Node([created, failed, deleted]), "t-1", goal="running") == ["task/t-1"]
    with pytest.raises(BadStateError, match="task t-1 is Failed: no memory"):
        await waited(Node([created, failed, deleted]), "t-1", goal="status=Complete")
    with pytest.raises(BadStateError, match="task t-1 has already ended"):
        await waited(Node([created, completed, deleted]), "t-1", goal="status=Failed")


async def test_resumed_wait_is_evaluated_from_original_revision():
    node = Node(instances=[PLACED])
    node.happen(status("Ready"), status("Failed"))
    assert await waited(node, "i", within=0, after=100, term=1) == ["instance/i"]
    with pytest.raises(Exception, match="not ready yet"):
        await waited(node, "i", within=0)


async def test_wait_accepts_instance_id_parameter():
    async def tell(_event):
        pass

    request = {"instance_id": "i", "for": "ready"}
    reply = await WatchHandlers(Node([status("Ready")], instances=[PLACED]), None).wait(request, tell)
    assert (reply["item"]["instance_id"], reply["item"]["status"]) == ("i", "ready")
    with pytest.raises(BadStateError, match="instance i was deleted"):
        await WatchHandlers(Node(), None).wait(request, tell)
