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
from exo_cli.engine.node.event_loop import EventLoop
from exo_cli.engine.rpc.handlers.watch import WatchHandlers
from exo_cli.engine.store.presets import PresetStore
from tests.support.builders import (
    make_card,
    make_instance,
    make_node_facts,
    make_record,
    make_state,
    make_status,
    make_task,
)
from tests.support.memory_log import MemoryLog

INSTANCE = make_instance("i", ("a",))
CREATED = InstanceCreated(instance=INSTANCE)
READY = {"i-ab-0": "Ready", "i-ac-0": "Ready"}


def make_status_event(name, runner_id="i-0", **fields):
    return RunnerStatusUpdated(runner_id=runner_id, runner_status=make_status(name, **fields), attempt=1)


class FakeNode:
    """Apply one batch of events per `wait_changed` call, then cancel the watch."""

    cancel_scope = trio.CancelScope()
    node_id, runner_log_dir = "a", Path("/logs")
    store = SimpleNamespace(names=set, presets=PresetStore(Path("/nowhere")))

    def __init__(self, *batches, **state_fields):
        self.replica = SimpleNamespace(
            is_master=True,
            state=make_state(**state_fields),
            membership=SimpleNamespace(peers={}, is_suspect=lambda *_: False),
        )
        self.event_loop = EventLoop(self.replica, self._make_log(), *[None] * 6)
        self.event_log, self.read_records = self.event_loop.log, self.event_loop.read_records
        self.batches, self.processes, self.list_conditions = list(batches), set(), list

    def _make_log(self):
        return MemoryLog(self.build_header())

    def build_header(self):
        state = self.state
        plain = {"version": "1", "cluster_id": "c", "node_id": "a", "state_hash": "0"}
        return SegmentHeader(**plain, base_index=state.index, base_term=state.term, state=state.dump())

    @property
    def state(self):
        return self.replica.state

    def apply_events(self, *events):
        for event in events:
            record = make_record(event, self.state.index + 1)
            self.event_loop.log.append([record])
            apply(self.state, record)

    def adopt(self, state):
        """Replace the state and log with a divergent history."""
        self.replica.state = state
        self.event_loop.log.restart(self.build_header())

    def has_runner_process(self, instance_id):
        return instance_id in self.processes

    async def wait_changed(self, seconds):
        if self.batches:
            self.apply_events(*self.batches.pop(0))
        else:
            self.cancel_scope.cancel()
            await trio.sleep(seconds)


async def run_watch(node, resource="runners", **params):
    """Return the events that `watch` emits until the node runs out of batches."""
    events = []

    async def emit(event):
        events.append(event)

    with trio.CancelScope() as node.cancel_scope:
        await WatchHandlers(node, make_tasks_method(node)).watch({"what": resource, **params}, emit)
    return events


def make_tasks_method(node):
    async def tasks(_params, _emit):
        await node.wait_changed(0)
        return {"items": [{"task_id": task_id} for task_id in node.state.tasks]}

    return tasks


def extract_statuses(events):
    return [(event["revision"], [item["status"] for item in event["items"]]) for event in events]


async def test_watch_emits_every_transient_state():
    node = FakeNode(
        [CREATED, make_status_event("Idle"), make_status_event("Loading"), make_status_event("Ready")],
        [NodeTimedOut(node_id="b")],
    )
    events = await run_watch(node)
    assert extract_statuses(events) == [
        (100, []),
        (101, [None]),
        (102, ["RunnerIdle"]),
        (103, ["RunnerLoading"]),
        (104, ["RunnerReady"]),
    ]
    assert [event["gap"] for event in events] == [False] * 5


async def test_watch_resumes_from_revision():
    node = FakeNode(instances=[INSTANCE])
    node.apply_events(make_status_event("Idle"), make_status_event("Loading"), make_status_event("Loaded"))
    events = await run_watch(node, after=102, term=1)
    assert extract_statuses(events) == [(102, ["RunnerLoading"]), (103, ["RunnerLoaded"])]
    assert not any(event["gap"] for event in events)


@pytest.mark.parametrize(("after", "term"), [(102, 2), (99, 1), (500, 1)])
async def test_watch_reports_gap_for_revision_not_in_log(after, term):
    node = FakeNode(instances=[INSTANCE])
    node.apply_events(make_status_event("Idle"), make_status_event("Loading"), make_status_event("Loaded"))
    (event,) = await run_watch(node, after=after, term=term)
    assert (event["gap"], event["revision"]) == (True, 103)


async def test_watch_reports_gap_after_history_is_replaced():
    node = FakeNode([make_status_event("Ready")], instances=[INSTANCE], runners={"i-0": "Loading"})
    other = make_state(instances=[make_instance("j")], runners={"j-0": "Ready"})

    def tasks():
        raise AssertionError

    events = []

    async def emit(event):
        events.append((event["gap"], [item["runner_id"] for item in event["items"]]))
        if len(events) == 2:
            node.adopt(other)
            node.batches = [[make_status_event("Failed", "j-0")]]

    with trio.CancelScope() as node.cancel_scope:
        await WatchHandlers(node, tasks).watch({"what": "runners"}, emit)
    assert events == [(False, ["i-0"]), (False, ["i-0"]), (True, ["j-0"]), (False, ["j-0"])]


async def test_watch_supports_nodes_instances_and_tasks():
    joined = NodeJoined(node_id="b", incarnation=1, facts=make_node_facts("b"))
    events = await run_watch(FakeNode([joined], nodes="a"), "nodes")
    assert [[item["name"] for item in event["items"]] for event in events] == [["a"], ["a", "b"]]
    assert len(await run_watch(FakeNode([CREATED], [InstanceDeleted(instance_id="i")]), "instances")) == 3
    events = await run_watch(FakeNode([], [TaskCreated(task_id="t", task=make_task("t"))]), "tasks")
    assert [event["items"] for event in events] == [[], [{"task_id": "t"}]]
    with pytest.raises(UsageError, match="cannot watch 'x'"):
        await run_watch(FakeNode(), "x")


# Waiting -------------------------------------------------------------------------------------------------------------


async def run_wait(node, *targets, goal="ready", within=300.0, **params):
    """Run `wait` and return the targets that reached the goal."""
    progress = []

    async def emit(event):
        progress.append(event)

    request = {"targets": list(targets), "for": goal, "timeout_seconds": within, **params}
    reply = await WatchHandlers(node, None).wait(request, emit)
    assert progress[0]["type"] == "begun"
    return [item["target"] for item in reply["items"]]


@pytest.mark.parametrize(
    ("goal", "batch"),
    [
        ("created", [CREATED, InstanceDeleted(instance_id="i")]),
        (
            "running",
            [CREATED, make_status_event("Idle"), make_status_event("Failed"), InstanceDeleted(instance_id="i")],
        ),
        ("ready", [CREATED, make_status_event("Ready"), make_status_event("Failed"), InstanceDeleted(instance_id="i")]),
        ("status=loading", [CREATED, make_status_event("Loading"), make_status_event("Ready")]),
        ("nodes.0=a", [CREATED]),
        ("keep_alive_seconds=null", [CREATED]),
        ("deleted", [CREATED, InstanceDeleted(instance_id="i")]),
    ],
)
async def test_wait_matches_transient_state_of_future_instance(goal, batch):
    node = FakeNode([], batch)
    assert await run_wait(node, "instance/i", goal=goal) == ["instance/i"]


async def test_wait_fails_immediately_with_runner_error():
    failures = [make_status_event("Failed", error_message="out of memory")] * 5
    node = FakeNode([CREATED, make_status_event("Idle")], *[[event] for event in failures])
    for target in ("i", "instance/i", "runner/i-0"):
        with pytest.raises(BadStateError, match="out of memory"):
            await run_wait(node, target)
    assert await run_wait(node, "i", goal="status=failed") == ["instance/i"]


async def test_wait_fails_when_instance_is_deleted():
    node = FakeNode([InstanceDeleted(instance_id="i")], instances=[INSTANCE])
    with pytest.raises(BadStateError, match="instance i was deleted"):
        await run_wait(node, "i")
    with pytest.raises(BadStateError, match="instance i was deleted"):
        await run_wait(node, "i")


@pytest.mark.long
async def test_wait_timeout_reports_status_of_pending_targets(autojump_clock):
    node = FakeNode(instances=[INSTANCE], runners={"i-0": make_status("Loading", layers_loaded=3, total_layers=12)})
    start = trio.current_time()
    with pytest.raises(WaitTimeoutError) as caught:
        await run_wait(node, "i", "instance/j", "node/a", within=300)
    assert trio.current_time() - start == pytest.approx(300)
    assert caught.value.message == (
        "not ready after 300 s\n  instance/i is loading: loading layer 3/12\n  instance/j does not exist"
    )
    with pytest.raises(Exception, match="not ready yet") as caught:
        await run_wait(node, "i", within=0)
    assert caught.value.exit_code is ExitCode.PENDING
    assert await run_wait(node, "node/a", within=0) == ["node/a"]


async def test_wait_resolves_instance_by_model():
    model, file = make_card("org/tiny"), make_card("tiny", source="gguf", path="/models/tiny.gguf")
    node = FakeNode(instances=[make_instance("i-ab", card=model), make_instance("i-ac", card=file)], runners=READY)
    for target, instance_id in (("org/tiny", "i-ab"), ("/models/tiny.gguf", "i-ac")):
        assert await run_wait(node, target) == [f"instance/{instance_id}"]
    assert await run_wait(node, "org/gone", "/models/gone.gguf", goal="deleted") == ["org/gone", "/models/gone.gguf"]


async def test_wait_covers_all_instances_of_model(autojump_clock):
    replicas = [make_instance(instance_id, card=make_card("org/tiny")) for instance_id in ("i-ab", "i-ac")]
    node = FakeNode(
        [make_status_event("Ready", "i-ac-0")], instances=replicas, runners={"i-ab-0": "Ready", "i-ac-0": "Loading"}
    )
    assert await run_wait(node, "org/tiny") == ["instance/i-ab", "instance/i-ac"]
    node = FakeNode([InstanceDeleted(instance_id="i-ab")], instances=replicas)
    with pytest.raises(WaitTimeoutError, match="instance/i-ac is"):
        await run_wait(node, "org/tiny", goal="deleted")


async def test_wait_any_returns_first_ready_target():
    node = FakeNode([make_status_event("Ready", "j-0")], instances=[INSTANCE, make_instance("j")])
    assert await run_wait(node, "i", "j", any=True) == ["instance/j"]
    node = FakeNode(
        [InstanceDeleted(instance_id="i")],
        [make_status_event("Ready", "j-0")],
        instances=[INSTANCE, make_instance("j")],
    )
    assert await run_wait(node, "i", "j", any=True) == ["instance/j"]
    with pytest.raises(BadStateError):
        await run_wait(node, "i", "j")


async def test_wait_rejects_missing_ambiguous_or_invalid_arguments():
    node = FakeNode(instances=[make_instance("i-ab"), make_instance("i-ac")])
    with pytest.raises(NotFoundError, match="'instance/x' not found"):
        await run_wait(node, "instance/x", must_exist=True)
    with pytest.raises(UsageError, match="instance 'i-a' is ambiguous"):
        await run_wait(node, "i-a")
    for target in ("", "instance/", "model/x", "instances/i-ab", "a b/c"):
        with pytest.raises(UsageError):
            await run_wait(node, target)
    for goal in ("done", "=x", ".=x"):
        with pytest.raises(UsageError):
            await run_wait(node, "i-ab", goal=goal)
    with pytest.raises(UsageError):
        await run_wait(node)


async def test_wait_distinguishes_nodes_with_same_name():
    replacement = NodeJoined(node_id="n-2", incarnation=1, facts=make_node_facts("desk"))
    node = FakeNode(
        [NodeTimedOut(node_id="n-1"), replacement], nodes={"a": make_node_facts("a"), "n-1": make_node_facts("desk")}
    )
    assert await run_wait(node, "node/desk", goal="deleted") == ["node/n-1"]


async def test_wait_for_deletion_includes_runner_process_exit(autojump_clock, inline_threads):
    node = FakeNode(
        [make_status_event("Shutdown")],
        [InstanceDeleted(instance_id="i")],
        instances=[INSTANCE],
        runners={"i-0": "Ready"},
    )
    node.processes = {"i"}
    with pytest.raises(WaitTimeoutError, match="instance/i is deleting"):
        await run_wait(node, "i", goal="deleted", within=20)
    node.processes = set()
    assert await run_wait(node, "i", goal="deleted", within=0) == ["instance/i"]


async def test_wait_observes_short_lived_task():
    created = TaskCreated(task_id="t-1", task=make_task("t-1", status=TaskStatus.RUNNING))
    completed = TaskStatusUpdated(task_id="t-1", task_status=TaskStatus.COMPLETE, tokens=3)
    failed = TaskStatusUpdated(task_id="t-1", task_status=TaskStatus.FAILED, error_message="no memory")
    deleted = TaskDeleted(task_id="t-1")
    assert await run_wait(FakeNode([created, completed, deleted]), "task/t-1", goal="status=Complete") == ["task/t-1"]
    assert await run_wait(FakeNode([created, failed, deleted]), "t-1", goal="running") == ["task/t-1"]
    with pytest.raises(BadStateError, match="task t-1 is Failed: no memory"):
        await run_wait(FakeNode([created, failed, deleted]), "t-1", goal="status=Complete")
    with pytest.raises(BadStateError, match="task t-1 has already ended"):
        await run_wait(FakeNode([created, completed, deleted]), "t-1", goal="status=Failed")


async def test_resumed_wait_is_evaluated_from_original_revision():
    node = FakeNode(instances=[INSTANCE])
    node.apply_events(make_status_event("Ready"), make_status_event("Failed"))
    assert await run_wait(node, "i", within=0, after=100, term=1) == ["instance/i"]
    with pytest.raises(Exception, match="not ready yet"):
        await run_wait(node, "i", within=0)


async def test_wait_accepts_instance_id_parameter():
    async def emit(_event):
        pass

    request = {"instance_id": "i", "for": "ready"}
    reply = await WatchHandlers(FakeNode([make_status_event("Ready")], instances=[INSTANCE]), None).wait(request, emit)
    assert (reply["item"]["instance_id"], reply["item"]["status"]) == ("i", "ready")
    with pytest.raises(BadStateError, match="instance i was deleted"):
        await WatchHandlers(FakeNode(), None).wait(request, emit)
