"""RPC handlers that watch resource lists and wait for conditions.

Both evaluate the state after every record. A client that reconnects passes its last index and term, and misses nothing
that the log still retains.
"""

import json
from collections import deque
from collections.abc import Awaitable, Callable, Mapping
from difflib import get_close_matches
from functools import partial
from typing import Any, NamedTuple, NoReturn, cast

import trio

from exo_cli.engine.core.desired_state import desired_instances, is_obsolete, placement_status
from exo_cli.engine.core.errors import (
    BadDataError,
    BadStateError,
    ExitCode,
    ExoError,
    FailedError,
    NotFoundError,
    UsageError,
    WaitTimeoutError,
)
from exo_cli.engine.core.events import DeleteReason, Record
from exo_cli.engine.core.hints import Hint
from exo_cli.engine.core.ids import instance_id_from_runner_id, validate_model_name
from exo_cli.engine.core.instance import Instance
from exo_cli.engine.core.lib.json_values import JsonObject, get_json_path
from exo_cli.engine.core.links import describe_blocked_port, find_blocked_hop
from exo_cli.engine.core.placement.eligibility import is_in_use
from exo_cli.engine.core.protocol import rpc
from exo_cli.engine.core.protocol.instance_json import (
    deleting_instance_items,
    instance_item,
    instance_items,
    runner_items,
)
from exo_cli.engine.core.reducer import apply
from exo_cli.engine.core.runners import SERVING
from exo_cli.engine.core.scheduler.failure_remedies import list_failure_hints
from exo_cli.engine.core.scheduler.marks import Mark, Need
from exo_cli.engine.core.scheduler.request_routing import instance_deleted_error
from exo_cli.engine.core.scheduler.rescheduler import plan_relocation
from exo_cli.engine.core.scheduler.reverts import will_revert
from exo_cli.engine.core.scheduler.rollout_status import (
    describe_revert,
    rollout_item,
    rollout_items,
    suggest_accepting_revert,
)
from exo_cli.engine.core.state import State, load
from exo_cli.engine.core.tasks import ACTIVE_TASK_STATUSES, GENERATION_TYPES, GenerationTask, TaskStatus
from exo_cli.engine.rpc.context import RpcContext
from exo_cli.engine.rpc.deadline import WaitDeadline
from exo_cli.engine.rpc.handlers.status import runner_items_with_logs
from exo_cli.engine.rpc.names import (
    find_rollouts,
    resolve_instance,
    resolve_item,
    resolve_model_name,
    resolve_node,
    serves_model,
)
from exo_cli.engine.rpc.node_json import node_items
from exo_cli.engine.rpc.progress import node_progress_items
from exo_cli.engine.rpc.wait_notices import WaitNotifier, format_notice

_STOPPED_RUNNER_STATUSES = {"RunnerShuttingDown", "RunnerShutdown", "RunnerFailed"}
_STARTED_TASK_STATUSES = {TaskStatus.RUNNING, TaskStatus.COMPLETE}


class ResourceKind[ItemT](NamedTuple):
    """How to list and evaluate one kind of resource that clients can wait for.

    `keys` are the identifying fields, ID first. Every item has a `status`. `terminal_error` takes the ID and the item
    (None if deleted) and returns an error if the resource cannot recover. `select` lists only the item with an ID, for
    a kind that can have thousands.
    """

    keys: tuple[str, ...]
    hint: str
    items: Callable[[RpcContext, State], list[ItemT]]
    is_ready: Callable[[ItemT, State], bool]
    is_running: Callable[[ItemT, State], bool]
    terminal_error: Callable[[str, ItemT | None, State], ExoError | None]
    select: Callable[[State, str], list[ItemT]] | None = None

    def list_candidates(self, node: RpcContext, state: State, name: str) -> list[ItemT]:
        """Return the items among which a name or an ID selects."""
        return (self.select and self.select(state, name)) or self.items(node, state)

    @property
    def id_key(self) -> str:
        return self.keys[0]


def _is_runner_running(runner_id: str, state: State) -> bool:
    runner = state.runners.get(runner_id)
    return runner is not None and runner.status.type not in _STOPPED_RUNNER_STATUSES


def _is_instance_running(item: rpc.Instance, state: State) -> bool:
    return item["instance_id"] in state.instances and all(
        _is_runner_running(runner_id, state) for runner_id in item["runners"]
    )


def _instance_or_pending_error(instance_id: str, item: rpc.Instance | None, state: State) -> ExoError | None:
    """Like `_instance_error`, but return None while the instance's listing, `item`, says it awaits rescheduling."""
    awaits_rescheduling = item is not None and item.get("pending_reason")
    return None if awaits_rescheduling else _instance_error(instance_id, state)


def _instance_error(instance_id: str, state: State) -> ExoError | None:
    """Return the error that ends a wait for an instance, or None if it is ready or may still become so."""
    instance = state.instances.get(instance_id)
    if instance is None:
        return instance_deleted_error(instance_id)
    summary = instance_item(state, instance)
    if summary["status"] == "ready":
        return None
    if summary["status"] != "failed":  # It can still become ready, unless a firewall is in the way.
        return _blocked_ring_error(state, instance)
    return BadStateError(
        f"instance {instance_id} failed: {summary['error']}",
        list_failure_hints(state, instance)[0],
        f"exo delete {instance_id}",
        code="instance_failed",
        details={"instance_id": instance_id},
    )


def _blocked_ring_error(state: State, instance: Instance) -> ExoError | None:
    """Return an error if a firewall blocks a link between the ranks, and the scheduler cannot move the instance."""
    edge = find_blocked_hop(state, instance)
    if edge is None:
        return None
    if plan_relocation(
        state, Mark(Need.RELOCATION, instance.placement_id, allow_download=True)
    ):  # The scheduler will act, so the wait continues.
        return None
    return BadStateError(
        f"instance {instance.instance_id} cannot start: {describe_blocked_port(state, edge)}",
        Hint(f"exo cluster topology --measure && exo wait {instance.instance_id}", "after opening the ports"),
        f"exo delete {instance.instance_id}",
        code="ring_blocked",
        details={"instance_id": instance.instance_id, "node_id": edge.sink, "port": edge.blocked_port},
    )


def _rollout_error(model_id: str, item: rpc.Rollout | None, state: State) -> ExoError | None:
    """Return the error that ends a wait for a rollout: it has stopped, or the instance that it waits for is stuck."""
    if item is None:
        return None
    declaration = state.declarations[model_id]
    if declaration.error_message:
        message = f"the rollout of {model_id} has stopped: {describe_revert(declaration)}"
        return BadStateError(message, suggest_accepting_revert(declaration), code="instance_failed")
    instance = state.instances.get(item["instance_id"] or "")
    if instance is None or is_obsolete(state, instance) or will_revert(state, declaration):
        return None
    return _instance_error(instance.instance_id, state)


def _task_items(_node: RpcContext, state: State) -> list[JsonObject]:
    """List the generation tasks in the replicated state, which has their outcome but no live progress."""
    generations = (cast("GenerationTask", task) for task in state.tasks.values() if type(task) in GENERATION_TYPES)
    return [
        {
            "task_id": task.task_id,
            "kind": task.type,
            "status": task.task_status.value,
            "instance_id": task.instance_id,
            "finish_reason": task.finish_reason,
            "tokens": task.tokens,
            "client": task.client,
            "error": task.error_message,
        }
        for task in generations
    ]


def _task_error(task_id: str, item: JsonObject | None, _state: State) -> ExoError | None:
    """Return the error that ends a wait for a task: it has left the state, or ended without completing."""
    if item is None:
        return BadStateError(f"task {task_id} has already ended", "exo tasks", code="task_over")
    if item["status"] in {*ACTIVE_TASK_STATUSES, TaskStatus.COMPLETE}:
        return None
    reason = f": {item['error']}" if item["error"] else ""
    return BadStateError(f"task {task_id} is {item['status']}{reason}", "exo tasks", code="task_failed")


def _node_items(node: RpcContext, state: State) -> list[JsonObject]:
    return [{**item, "status": item["cordon"] or item["state"]} for item in node_items(node, state)]


RESOURCE_KINDS: Mapping[str, ResourceKind[Any]] = {
    "instance": ResourceKind[rpc.Instance](
        ("instance_id",),
        "exo runners",
        lambda _node, state: [*instance_items(state), *deleting_instance_items(state)],
        lambda item, _state: item["status"] == "ready",
        _is_instance_running,
        _instance_or_pending_error,
    ),
    "runner": ResourceKind[rpc.Runner](
        ("runner_id",),
        "exo runners",
        lambda _node, state: runner_items(state),
        lambda item, _state: item["status"] in SERVING,
        lambda item, state: _is_runner_running(item["runner_id"], state),
        lambda runner_id, _item, state: _instance_error(instance_id_from_runner_id(runner_id), state),
    ),
    "task": ResourceKind[JsonObject](
        ("task_id",),
        "exo tasks",
        _task_items,
        lambda item, _state: item["status"] in _STARTED_TASK_STATUSES,
        lambda item, _state: item["status"] in _STARTED_TASK_STATUSES,
        _task_error,
    ),
    "node": ResourceKind[JsonObject](
        ("node_id", "name"),
        "exo node list",
        _node_items,
        lambda item, _state: item["status"] == "alive",
        lambda item, _state: item["state"] == "alive",
        lambda _node_id, _item, _state: None,
    ),
    "rollout": ResourceKind[rpc.Rollout](
        ("model",),
        "exo status",
        lambda _node, state: rollout_items(state),
        lambda item, _state: item["status"] == "ready",
        lambda item, _state: item["status"] in {"rolling", "ready"},
        _rollout_error,
        lambda state, key: [rollout_item(state, state.declarations[key])] if key in state.declarations else [],
    ),
}
_BARE_NAME_KINDS = ("instance", "runner", "task", "node")
"""A name without a kind is resolved in this order."""


class StateCursor:
    """Steps through the committed state one record at a time, starting at the current state.

    The node mutates its state in place and in batches, so the cursor reapplies the records to a copy. `has_gap` is set
    when records were skipped, and the caller clears it.
    """

    def __init__(self, node: RpcContext) -> None:
        self._node = node
        self._pending_records = deque[Record]()
        self.has_gap = False
        self._reset(node.state, node.state.copy())

    def _reset(self, live_state: State, state: State) -> None:
        # The node replaces its state object when it installs a snapshot; `advance` detects that by identity.
        self._live_state = live_state
        self.state = state
        self._pending_records.clear()

    def _skip_to_latest(self) -> None:
        self._reset(self._node.state, self._node.state.copy())
        self.has_gap = True

    async def advance(self) -> bool:
        """Apply the next record, or jump to the latest state if records were lost. Return False if nothing is new."""
        if not self._pending_records:
            try:
                self._pending_records.extend(await self._node.read_records(self.state.index + 1))
            except NotFoundError, BadDataError:  # the log no longer retains these records, or cannot be read
                self._skip_to_latest()
                return True
        if self._node.state is not self._live_state:  # The node has installed a snapshot, possibly during the read.
            self._skip_to_latest()
            return True
        if not self._pending_records:
            return False
        apply(self.state, self._pending_records.popleft())
        return True

    async def seek(self, index: int, term: int) -> None:
        """Move to the state just after the record with this `index` and `term`.

        If the log does not have that record, move to the latest state instead and set `has_gap`.
        """
        live_state = self._node.state
        header = self._node.event_log.header
        is_in_log = header.base_index <= index <= live_state.index
        if is_in_log:  # Replay from the snapshot at the start of the log.
            self._reset(live_state=live_state, state=load(header.state))
            while self.state.index < index and not self.has_gap:
                await self.advance()
        if (self.state.index, self.state.term) != (index, term):
            self._skip_to_latest()


WAIT_CONDITIONS = ("ready", "running", "created", "deleted")


def _is_model_reference(target: str) -> bool:
    """Return whether a `target` with a slash is a model's path or ORG/NAME, rather than a mistyped KIND/ID."""
    if target.startswith("/"):
        return True
    name_error = validate_model_name(target)
    if name_error:
        return False
    prefix, _, _ = target.partition("/")
    similar_kinds = get_close_matches(prefix, (*RESOURCE_KINDS, "model"))  # "instnace" is similar to "instance".
    return not similar_kinds


def _parse_target(target: str) -> tuple[tuple[str, ...], str]:
    """Return the kinds of resource that `target` may be, and its name. Raises UsageError."""
    kind, slash, name = target.partition("/")
    if target and not slash:  # A bare name may be of any kind.
        return _BARE_NAME_KINDS, target
    if kind in RESOURCE_KINDS and name:
        return (kind,), name
    if slash and kind not in RESOURCE_KINDS and _is_model_reference(target):
        return ("instance",), target
    valid_forms = ", ".join(f"{prefix}/ID" for prefix in RESOURCE_KINDS)
    raise UsageError(f"invalid target {target!a}: expected {valid_forms} or an ID", "exo wait --help")


class WaitTarget:
    """A resource and the condition that a client waits for.

    The condition is `created`, `running` (its processes or request have started), `ready` (all runners serve, or the
    node accepts work), `deleted`, or `PATH=VALUE` on its item. Once met, it stays met. The target binds to an ID when
    first seen and ignores later resources of the same name. `error` is set if the condition can never be met.
    """

    error: ExoError | None = None
    is_done = False

    def __init__(self, node: RpcContext, target: str, condition: str, *, existed: bool = False) -> None:
        """Parse the target and condition. With `existed`, the target is a full ID and absence means deletion.

        Raises:
            UsageError: the target or condition is malformed.
        """
        candidate_kinds, name = _parse_target(target)
        path, equals, expected_value = condition.partition("=")
        is_comparison = equals and path.strip(".")
        if condition not in WAIT_CONDITIONS and not is_comparison:
            raise UsageError(
                f"invalid condition {condition!a}: expected {', '.join(WAIT_CONDITIONS)} or PATH=VALUE",
                "exo wait --help",
            )

        self.condition = condition
        self._path = path
        self._expected_value = expected_value
        self.item: JsonObject = {"status": "absent"}
        self._node = node
        self._target = target
        self._name = name
        self._candidate_kinds = candidate_kinds
        self._id = name if existed else None

    def evaluate(self, state: State, *, must_exist: bool) -> None:
        """Update `is_done`, `error` and `item` (the resource as JSON) from `state`, unless the outcome is final.

        Raises:
            UsageError: the name is ambiguous.
            NotFoundError: nothing matches and `must_exist` is set.
        """
        if self.is_done or self.error is not None:
            return
        live_item = self._bind_and_find_item(state)  # This sets `_id` when the resource is first found.
        if live_item is not None:
            self.item = live_item
        elif self._id is not None:  # The resource existed earlier, and is gone now.
            self.item = self._describe_deleted(self._id)
        elif must_exist:
            raise NotFoundError(f"{self._target!a} not found", self._kind.hint)

        self.is_done = self._is_satisfied(live_item, state)
        if self.is_done or self.condition in {"created", "deleted"}:  # A failed resource can still meet these.
            return
        if self._id is not None:
            self.error = self._kind.terminal_error(self._id, live_item, state)

    def _describe_deleted(self, resource_id: str) -> JsonObject:
        """Return the last known fields of a deleted resource. Its status is "deleting" until its processes exit."""
        status = "deleting" if self._node.has_runner_process(resource_id) else "deleted"
        last_known_fields: JsonObject = {self._kind.id_key: resource_id, **self.item}
        return {**last_known_fields, "status": status, "progress": None}

    @property
    def _kind(self) -> ResourceKind[Any]:
        """The target's kind, or the first candidate while that is unknown."""
        return RESOURCE_KINDS[self._candidate_kinds[0]]

    def _bind(self, kind_name: str, resource_id: str) -> None:
        self._candidate_kinds = (kind_name,)
        self._id = resource_id

    def _bind_to_latest_instance(self, state: State) -> None:
        """If the target is an instance ID, bind the target to that instance or to its replacement after a failover."""
        instance_id = self._id or self._name  # Before the first binding, the name that the user typed may be an ID.
        latest = placement_status(state, instance_id).latest_instance
        if latest is None:
            return
        if self.condition == "deleted" and self._was_moved(state):
            # Moving an instance, as a drain does, counts as deleting it. Bind the old ID to ignore the replacement.
            self._bind("instance", instance_id)
        else:
            self._bind("instance", latest.instance_id)

    def _bind_and_find_item(self, state: State) -> JsonObject | None:
        """Return the JSON item of the awaited resource, or None if the resource is absent.

        The first match binds the target to a kind and an ID. If an instance is replaced, the target is bound again.
        """
        if "instance" in self._candidate_kinds:
            self._bind_to_latest_instance(state)
        if self._id is None:
            return self._bind_by_name(state)
        items = self._kind.list_candidates(self._node, state, self._id)
        return next((item for item in items if item[self._kind.id_key] == self._id), None)

    def _bind_by_name(self, state: State) -> JsonObject | None:
        """Bind the target to the first resource that its name selects, and return that resource as a JSON item.

        Return None if no resource matches. If the name is the ID of a deleted instance, still bind the target to it.
        """
        for kind_name in self._candidate_kinds:
            kind = RESOURCE_KINDS[kind_name]
            items = kind.list_candidates(self._node, state, self._name)
            item: Any
            try:
                if kind_name == "instance":
                    item = resolve_instance(self._name, state, items)
                elif kind_name == "node":
                    item = resolve_node(self._name, items)
                else:
                    item = resolve_item(self._name, items, kind.keys, kind_name, kind.hint)
            except NotFoundError:
                continue
            self._bind(kind_name, item[kind.id_key])
            return cast("JsonObject", item)
        if "instance" in self._candidate_kinds and self._name in state.past_instances:
            self._bind("instance", self._name)
        return None

    def _was_moved(self, state: State) -> bool:
        tombstone = state.endings.get(self._id or self._name)
        return tombstone is not None and tombstone.reason is DeleteReason.MOVED

    def _is_satisfied(self, item: JsonObject | None, state: State) -> bool:
        match self.condition:
            case "created":
                return self._id is not None
            case "deleted":
                return item is None and not self._node.has_runner_process(self._id or self._name)
            case "ready":
                return item is not None and self._kind.is_ready(item, state)
            case "running":
                return item is not None and self._kind.is_running(item, state)
            case _:  # PATH=VALUE
                actual = get_json_path(item, self._path)
                actual_text = actual if isinstance(actual, str) else json.dumps(actual)
                return actual_text == self._expected_value

    def awaited_instance(self, state: State) -> Instance | None:
        """Return the instance that an unsatisfied target is or belongs to."""
        return None if self.is_done else state.instances.get(str(self.item.get("instance_id")))

    def node_progress(self, state: State) -> list[rpc.NodeProgress]:
        """Return the progress on each node, if the target is an instance that is starting."""
        is_rollout = self._candidate_kinds == ("rollout",)
        instance = self.awaited_instance(state) if is_rollout else state.instances.get(self._id or "")
        is_starting = self.condition != "deleted" and self.item.get("status") not in {"ready", "failed"}
        return node_progress_items(state, instance) if instance and is_starting and not self.is_done else []

    @property
    def progress_item(self) -> JsonObject:
        """The latest item, with the `target` reference that resumes the wait."""
        return {"target": self._target if self._id is None else f"{self._candidate_kinds[0]}/{self._id}", **self.item}

    @property
    def hint(self) -> str:
        """The command that shows what is blocking the target."""
        is_placed = self._id is not None and self._candidate_kinds[0] in {"instance", "runner"}
        return "exo runners why" if is_placed else self._kind.hint

    @property
    def status_line(self) -> str:
        item = self.progress_item
        if self._id is None:
            return f"{item['target']} does not exist"
        detail = f": {item['progress']}" if item.get("progress") else ""
        return f"{item['target']} is {item['status']}{detail}"


_POLL_SECONDS = 1.0


class WatchHandlers:
    """Handlers for the `watch` and `wait` methods."""

    def __init__(
        self, node: RpcContext, list_tasks: Callable[[rpc.Empty, object], Awaitable[rpc.ListResult[rpc.Task]]]
    ) -> None:
        """`list_tasks` queries all nodes for live task progress, which the log does not contain."""
        self._node = node
        self._list_tasks = list_tasks

    async def watch(self, params: rpc.WatchParams, emit: rpc.Emit[rpc.ListChanged]) -> NoReturn:
        """Emit `changed` with the full list of `what` (runners, instances, nodes, tasks), now and on every change.

        Runs until cancelled. `after` and `term` resume from an earlier event; `gap` marks skipped changes.
        """
        sources: dict[str, Callable[[State], list[Any]]] = {
            "runners": lambda state: runner_items_with_logs(self._node, state),
            "instances": instance_items,
            "nodes": lambda state: node_items(self._node, state),
        }
        resource = str(params.get("what"))
        if resource == "tasks":
            await self._watch_tasks(emit)  # Never returns.
        if resource not in sources:
            raise UsageError(f"cannot watch {resource!a}", "exo runners --watch")
        cursor = await self._open_cursor(params)
        last_items = None
        while True:
            items = sources[resource](cursor.state)
            if items != last_items or cursor.has_gap:
                last_items = items
                gap = cursor.has_gap
                cursor.has_gap = False
                await emit(_changed_event(cursor.state, items, gap=gap))
            if not await cursor.advance():
                await self._node.wait_changed(_POLL_SECONDS)

    async def _watch_tasks(self, emit: rpc.Emit[rpc.ListChanged]) -> NoReturn:
        """Poll the task list once per second. Tasks that start and end between polls are missed."""
        last_items: object = None
        while True:
            items = (await self._list_tasks({}, emit))["items"]
            if items != last_items:
                last_items = items
                await emit(_changed_event(self._node.state, items, gap=False))
            await trio.sleep(_POLL_SECONDS)

    async def _open_cursor(self, params: rpc.Cursor) -> StateCursor:
        cursor = StateCursor(self._node)
        if (index := params.get("after")) is not None and "term" in params:
            await cursor.seek(index, params["term"])
        return cursor

    async def wait(self, params: rpc.WaitParams, emit: rpc.Emit[rpc.ProgressEvent]) -> rpc.WaitResult:
        """Wait until targets meet a condition; return those that do as `items`, and the first as `item`.

        Emits `begun`, whose `after` and `term` resume the same wait, then `progress`. After every 15 seconds without
        progress, a `waiting` event says why.
        """
        deadline = WaitDeadline(params)
        targets = await self._parse_targets(params)
        cursor = await self._open_cursor(params)
        await emit({"type": "begun", "after": cursor.state.index, "term": cursor.state.term})
        notifier = WaitNotifier(emit, build_notice=partial(self._build_notice, targets))

        async def emit_progress(event: rpc.ProgressEvent) -> None:
            notifier.reset()  # Progress postpones the next `waiting` event.
            await emit(event)

        return await notifier.run(partial(self._await_targets, params, targets, cursor, deadline, emit_progress))

    def _build_notice(self, targets: list[WaitTarget], silent_seconds: float) -> rpc.ProgressEvent:
        """Return a `waiting` event that lists the unsatisfied targets, and any problems on their instances' nodes."""
        unsatisfied = [target for target in targets if not target.is_done]
        instance_ids = (str(target.item["instance_id"]) for target in unsatisfied if target.item.get("instance_id"))
        # An instance may have been replaced since the wait began, so look up its latest successor.
        instances = (placement_status(self._node.state, instance_id).latest_instance for instance_id in instance_ids)
        status = "still waiting: " + ", ".join(target.status_line for target in unsatisfied)
        text = format_notice(self._node, status, silent_seconds, list(filter(None, instances)))
        return {"type": "waiting", "text": text}

    async def _await_targets(
        self,
        params: rpc.WaitParams,
        targets: list[WaitTarget],
        cursor: StateCursor,
        deadline: WaitDeadline,
        emit: rpc.Emit[rpc.ProgressEvent],
    ) -> rpc.WaitResult:
        """Evaluate the targets after each record and emit their changes, until their condition is met.

        A target's `item` is its resource as JSON. Its `progress_item` adds the target's name, and describes the target
        both in events and in the result.
        """
        last_events: list[rpc.ProgressEvent | None] = [None] * len(targets)
        while True:
            for target in targets:
                target.evaluate(cursor.state, must_exist=bool(params.get("must_exist")))
            if satisfied := _satisfied_targets(targets, is_any=bool(params.get("any"))):
                descriptions = [cast("rpc.WaitTarget", target.progress_item) for target in satisfied]
                first_resource = cast("rpc.Instance", satisfied[0].item)
                return {"revision": cursor.state.index, "item": first_resource, "items": descriptions}

            for position, target in enumerate(targets):
                event: rpc.ProgressEvent = {"type": "progress", "item": cast("rpc.ProgressItem", target.progress_item)}
                if params.get("per_node"):
                    event |= {"position": position, "nodes": target.node_progress(cursor.state)}
                if event != last_events[position]:
                    last_events[position] = event
                    await emit(event)

            if not await cursor.advance():  # The cursor has caught up.
                await self._wait_for_change(params, targets, cursor.state, deadline)  # This raises at the deadline.

    async def _wait_for_change(
        self, params: rpc.WaitParams, targets: list[WaitTarget], state: State, deadline: WaitDeadline
    ) -> None:
        """Sleep until the state changes or the next poll is due. Raise the timeout error if the deadline has passed."""
        awaited_instances = [instance for target in targets if (instance := target.awaited_instance(state))]
        deadline.observe(state, awaited_instances)  # Their progress may extend the deadline.
        is_answering = any(each.is_terminating and is_in_use(state, each, busy=()) for each in awaited_instances)
        if is_answering and self._node.replica.has_working_master(trio.current_time()):  # Else its tasks may be stale.
            deadline.extend()
        remaining_seconds = deadline.expires_at - trio.current_time()
        if remaining_seconds <= 0:
            timeout_seconds = params.get("of_seconds", deadline.seconds)  # A resumed wait quotes its original timeout.
            raise _timeout_error(targets, timeout_seconds, is_total=deadline.is_total)
        await self._node.wait_changed(min(remaining_seconds, _POLL_SECONDS))

    async def _parse_targets(self, params: rpc.WaitParams) -> list[WaitTarget]:
        """Build the targets of a wait from `instance_id`, or else from the names in `targets`."""
        condition = params.get("for") or "ready"
        if (instance_id := params.get("instance_id")) is not None:
            # The caller knows that this exact instance existed, so its absence means that it was deleted.
            return [WaitTarget(self._node, f"instance/{instance_id}", condition, existed=True)]
        if not (typed_names := params.get("targets")):
            raise UsageError("no targets to wait for", "exo wait --help")
        targets = list[str]()
        for name in typed_names:
            is_rollout = name.startswith("rollout/")
            targets += (
                [name] if is_rollout else self._expand_model(await resolve_model_name(self._node, name), condition)
            )
        return [WaitTarget(self._node, target, condition) for target in targets]

    def _expand_model(self, target: str, condition: str) -> list[str]:
        """Expand a model into its rollout if it does not run as declared, or else into one target per instance."""
        if condition in {"ready", "created"} and (rollouts := find_rollouts(self._node.state, target)):
            return [f"rollout/{declaration.model_id}" for declaration in rollouts]
        # `serves_model` also accepts a placement ID, which names one instance and so is not expanded.
        replicas = [
            f"instance/{instance.instance_id}"
            for instance in desired_instances(self._node.state)
            if serves_model(instance, target) and target != instance.placement_id
        ]
        return replicas if len(replicas) > 1 else [target]


def _changed_event(state: State, items: list[Any], *, gap: bool) -> rpc.ListChanged:
    return {"type": "changed", "revision": state.index, "term": state.term, "gap": gap, "items": items}


def _satisfied_targets(targets: list[WaitTarget], *, is_any: bool) -> list[WaitTarget]:
    """Return the satisfied targets if the wait is over, or [] if it must continue.

    With `is_any`, one satisfied target ends the wait. Otherwise all targets must be satisfied.
    Raises the first of the targets' errors once the wait can no longer succeed.
    """
    satisfied = [target for target in targets if target.is_done]
    errors = [target.error for target in targets if target.error is not None]
    if is_any:
        if errors and len(errors) == len(targets):
            raise errors[0]
        return satisfied
    if errors:
        raise errors[0]
    return satisfied if len(satisfied) == len(targets) else []


def _timeout_error(targets: list[WaitTarget], timeout_seconds: float, *, is_total: bool) -> ExoError:
    unsatisfied = [target for target in targets if not target.is_done]
    lines = "".join(f"\n  {target.status_line}" for target in unsatisfied)
    hints = dict.fromkeys(target.hint for target in unsatisfied)
    details: dict[str, object] = {"items": [target.progress_item for target in unsatisfied]}
    if timeout_seconds == 0:  # The client only polled, so report "pending" instead of a timeout.
        message = f"not {unsatisfied[0].condition} yet{lines}"
        return FailedError(message, *hints, code="pending", exit_code=ExitCode.PENDING, details=details)
    elapsed = f"{timeout_seconds:g} s" + ("" if is_total else " without progress")
    return WaitTimeoutError(f"not {unsatisfied[0].condition} after {elapsed}{lines}", *hints, details=details)
