"""Watching: what changes in a list, and waiting until something is as it should be. Both follow every record.

Who lost the connection, or its node, says behind which record he was, and misses nothing as long as the log has it.

Awaited: one thing that somebody waits for, judged by each state that passes.

It is bound to an id when it is first seen: what has its name later is another thing. It is to be `created`, `running`
(the processes, or the chat, are at work), `ready` (every runner answers; a node takes new work), `deleted`, or
`PATH=VALUE`: what stands at a path in its item. Once it was so, in whichever state, it is done.

Passing: the committed state as it was after each record, for who must miss nothing between two looks.

A node's state changes in place, often by many records at a time. This folds the same records once more on a copy, one
by one. It can also begin where somebody left off, as long as the log still says what came since.

Kinds of things that can be waited for: what each is called by, when it is ready, and what it never recovers from.
"""

import json
from collections import deque
from collections.abc import Awaitable, Callable, Mapping
from difflib import get_close_matches
from typing import NamedTuple, cast

import trio

from exo_cli.engine.core.errors import (
    BadStateError,
    ExitCode,
    ExoError,
    FailedError,
    NotFoundError,
    UsageError,
    WaitTimeoutError,
)
from exo_cli.engine.core.events import Record
from exo_cli.engine.core.ids import instance_id_in, model_name_fault
from exo_cli.engine.core.lib.json_values import at
from exo_cli.engine.core.protocol.views import Item, going_items, instance_item, instance_items, runner_items
from exo_cli.engine.core.reducer import apply
from exo_cli.engine.core.runners import SERVING
from exo_cli.engine.core.state import State, load
from exo_cli.engine.core.tasks import GENERATIONS, OPEN, GenerationTask, TaskStatus
from exo_cli.engine.rpc.context import ClusterView, EventLogReader, RunnerView, WatchContext
from exo_cli.engine.rpc.handlers.presets import answers_for, meant
from exo_cli.engine.rpc.handlers.router import was_deleted
from exo_cli.engine.rpc.handlers.status import runner_list
from exo_cli.engine.rpc.params import chosen, chosen_instance, seconds, text
from exo_cli.engine.rpc.server import Method, Params, Tell
from exo_cli.engine.rpc.views import node_items

_ENDING = {"RunnerShuttingDown", "RunnerShutdown", "RunnerFailed"}
_AT_WORK = {TaskStatus.RUNNING, TaskStatus.COMPLETE}


class Kind(NamedTuple):
    """A kind: the keys that name a thing of it (its id first), where to look for more, its items (each with a `status`)
    in a state, and what they say. `fault` is given the id, and the item if it is still there.
    """

    keys: tuple[str, ...]
    hint: str
    items: Callable[[ClusterView, State], list[Item]]
    is_ready: Callable[[Item, State], bool]
    is_running: Callable[[Item, State], bool]
    fault: Callable[[str, Item | None, State], ExoError | None]


def _runs(runner_id: str, state: State) -> bool:
    runner = state.runners.get(runner_id)
    return runner is not None and runner.status.type not in _ENDING


def _is_running_whole(item: Item, state: State) -> bool:
    runner_ids = cast("list[str]", item["runners"])
    return item["instance_id"] in state.instances and all(_runs(each, state) for each in runner_ids)


def _fault_of_instance(instance_id: str, _item: Item | None, state: State) -> ExoError | None:
    instance = state.instances.get(instance_id)
    if instance is None:
        return was_deleted(instance_id)
    item = instance_item(state, instance)
    if item["status"] != "failed":
        return None
    failures = state.failures.get(instance_id)
    look = f"exo runners logs {failures.runner_id if failures else instance.runner_ids[0]}"
    mend = f"exo runners restart {instance_id}"
    return BadStateError(
        f"instance {instance_id} failed: {item['error']}",
        look if failures else f"{mend}  # when that is mended",
        f"exo delete {instance_id}",
        code="instance_failed",
        details={"instance_id": instance_id},
    )


def _task_items(_node: ClusterView, state: State) -> list[Item]:
    """As the log has them: with their outcome, and without what moves meanwhile."""
    generations = (cast("GenerationTask", each) for each in state.tasks.values() if type(each) in GENERATIONS)
    return [
        {
            "task_id": each.task_id,
            "kind": each.type,
            "status": each.task_status.value,
            "instance_id": each.instance_id,
            "finish_reason": each.finish_reason,
            "tokens": each.tokens,
            "client": each.client,
            "error": each.error_message,
        }
        for each in generations
    ]


def _fault_of_task(task_id: str, item: Item | None, _state: State) -> ExoError | None:
    if item is None:
        return BadStateError(f"task {task_id} is over", "exo tasks", code="task_over")
    if item["status"] in {*OPEN, TaskStatus.COMPLETE}:
        return None
    why = f": {item['error']}" if item["error"] else ""
    return BadStateError(f"task {task_id} is {item['status']}{why}", "exo tasks", code="task_failed")


def _node_items(node: ClusterView, state: State) -> list[Item]:
    return [{**each, "status": each["cordon"] or each["state"]} for each in node_items(node, state)]


KINDS: Mapping[str, Kind] = {
    "instance": Kind(
        ("instance_id",),
        "exo runners",
        lambda _node, state: [*instance_items(state), *going_items(state)],
        lambda item, _state: item["status"] == "ready",
        _is_running_whole,
        _fault_of_instance,
    ),
    "runner": Kind(
        ("runner_id",),
        "exo runners",
        lambda _node, state: runner_items(state),
        lambda item, _state: item["status"] in SERVING,
        lambda item, state: _runs(str(item["runner_id"]), state),
        lambda runner_id, _item, state: _fault_of_instance(instance_id_in(runner_id), None, state),
    ),
    "task": Kind(
        ("task_id",),
        "exo tasks",
        _task_items,
        lambda item, _state: item["status"] in _AT_WORK,
        lambda item, _state: item["status"] in _AT_WORK,
        _fault_of_task,
    ),
    "node": Kind(
        ("node_id", "name"),
        "exo node list",
        _node_items,
        lambda item, _state: item["status"] == "alive",
        lambda item, _state: item["state"] == "alive",
        lambda _node_id, _item, _state: None,
    ),
}
"""A bare name is looked for in this order."""


class Passing:
    """The state after one record after another; `has_gap` once some were left out, until somebody clears it."""

    def __init__(self, node: EventLogReader) -> None:
        """Begin with the state as it is."""
        self._node = node
        self._ahead = deque[Record]()
        self.has_gap = False
        self._begin(node.state, node.state.copy())

    def _begin(self, whole: State, state: State) -> None:
        # A node that takes over a snapshot, or another history, has another state from then on.
        self._whole, self.state = whole, state
        self._ahead.clear()

    def _skip(self) -> None:
        self._begin(self._node.state, self._node.state.copy())
        self.has_gap = True

    async def go_on(self) -> bool:
        """Fold the next record; False when there is none yet."""
        if not self._ahead:
            try:
                self._ahead.extend(await self._node.read_records(self.state.index + 1))
            except NotFoundError:  # far behind: the log has let go of them
                self._skip()
                return True
        if self._node.state is not self._whole:
            self._skip()
            return True
        if not self._ahead:
            return False
        apply(self.state, self._ahead.popleft())
        return True

    async def return_to(self, index: int, term: int) -> None:
        """Begin anew behind a record that somebody saw last; with a gap where the log cannot do that any more."""
        whole, header = self._node.state, self._node.event_log.header
        if header.base_index <= index <= whole.index:
            self._begin(whole, load(header.state))
            while self.state.index < index and not self.has_gap:
                await self.go_on()
        if (self.state.index, self.state.term) != (index, term):
            self._skip()


GOALS = ("ready", "running", "created", "deleted")


def _is_model(kind: str, target: str) -> bool:
    """Whether it may be org/name, or the path of a file, and no kind that is a little wrong, as instances/ID."""
    return target.startswith("/") or not (model_name_fault(target) or get_close_matches(kind, (*KINDS, "model")))


class Awaited:
    """See the module. `fault` is why it will never be as it should."""

    fault: ExoError | None = None
    is_done = False

    def __init__(self, node: RunnerView, target: str, goal: str, *, was_there: bool = False) -> None:
        """`was_there`: its whole id is given, and it is gone if it is not there.

        Raises:
            UsageError: nothing is called that, or becomes that.
        """
        kind, slash, name = target.partition("/") if "/" in target else ("", "", target)
        if slash and kind not in KINDS and _is_model(kind, target):
            cards = (each.model_card for each in node.state.instances.values() if answers_for(each, target))
            kind, name = "instance", next((card.model_id for card in cards), target)
        if (slash and kind not in KINDS) or not name:
            known = ", ".join(f"{each}/ID" for each in KINDS)
            raise UsageError(f"{target!a} is none of {known}, and no id", "exo wait --help")
        path, equals, self._value = goal.partition("=")
        if goal not in GOALS and not (equals and path.strip(".")):
            raise UsageError(f"{goal!a} is none of {', '.join(GOALS)}, PATH=VALUE", "exo wait --help")
        self.goal, self._path = goal, path
        self.item: Item = {"status": "absent"}
        self._node, self._target, self._name = node, target, name
        self._kinds = (kind,) if slash else tuple(KINDS)
        self._id = name if was_there else None

    def look(self, state: State, *, must_exist: bool) -> None:
        """Judge it as it was in a state, unless that is settled.

        Raises:
            UsageError: several things are called that.
            NotFoundError: none is, and one had to be.
        """
        if self.is_done or self.fault is not None:
            return
        found = self._found(state)
        if found is not None:
            self.item = found
        elif self._id is not None:
            key = KINDS[self._kinds[0]].keys[0]
            status = "deleting" if self._node.has_runner_process(self._id) else "deleted"
            self.item = {key: self._id, **self.item, "status": status, "progress": None}
        elif must_exist:
            raise NotFoundError(f"there is no {self._target!a}", KINDS[self._kinds[0]].hint)
        self.is_done = self._is_so(found, state)
        if not self.is_done and self._id is not None and self.goal not in {"created", "deleted"}:
            self.fault = KINDS[self._kinds[0]].fault(self._id, found, state)

    def _found(self, state: State) -> Item | None:
        """Its item, from which its id is known from now on."""
        for name in self._kinds:
            kind = KINDS[name]
            items = kind.items(self._node, state)
            if self._id is not None:
                return next((item for item in items if item[kind.keys[0]] == self._id), None)
            try:
                item = (
                    chosen_instance(self._name, items)
                    if name == "instance"
                    else chosen(self._name, items, kind.keys, name, kind.hint)
                )
            except NotFoundError:
                continue
            self._kinds, self._id = (name,), str(item[kind.keys[0]])
            return item
        if "instance" in self._kinds and self._name in state.past_instances:
            self._kinds, self._id = ("instance",), self._name
        return None

    def _is_so(self, found: Item | None, state: State) -> bool:
        match self.goal:
            case "created":
                return self._id is not None
            case "deleted":
                return found is None and not self._node.has_runner_process(self._id or self._name)
            case "ready":
                return found is not None and KINDS[self._kinds[0]].is_ready(found, state)
            case "running":
                return found is not None and KINDS[self._kinds[0]].is_running(found, state)
            case _:
                stands = at(found, self._path)
                return self._value == (stands if isinstance(stands, str) else json.dumps(stands))

    @property
    def told(self) -> Item:
        """Its item, and by which name it is found again."""
        return {"target": self._target if self._id is None else f"{self._kinds[0]}/{self._id}", **self.item}

    @property
    def hint(self) -> str:
        """Where to look for what keeps it."""
        is_placed = self._id is not None and self._kinds[0] in {"instance", "runner"}
        return "exo runners why" if is_placed else KINDS[self._kinds[0]].hint

    @property
    def standing(self) -> str:
        """Where it stands, in one line."""
        told = self.told
        if self._id is None:
            return f"{told['target']} is not there"
        return f"{told['target']} is {told['status']}" + (f": {told['progress']}" if told.get("progress") else "")


_LOOK_SECONDS = 1.0


class Watching:
    """Methods that follow the state."""

    def __init__(self, node: WatchContext, tasks: Callable[[Params, Tell], Awaitable[Item]]) -> None:
        """`tasks` asks all nodes for what they work on: no log has that."""
        self._node, self._tasks = node, tasks

    def methods(self) -> dict[str, Method]:
        """By the names that clients ask for."""
        return {"watch": self.watch, "wait": self.wait}

    async def watch(self, params: Params, tell: Tell) -> Item:
        """`what` (runners, instances, nodes, tasks); tells `changed` with all items now, and after each change; has no
        result. With `after` and `term` of the last one that was heard it goes on there; `gap`: something was left out.
        """
        sources: dict[str, Callable[[State], list[Item]]] = {
            "runners": lambda state: runner_list(self._node, state),
            "instances": instance_items,
            "nodes": lambda state: node_items(self._node, state),
        }
        what = str(params.get("what"))
        if what == "tasks":
            return await self._watch_tasks(tell)
        if what not in sources:
            raise UsageError(f"cannot watch {what!a}", "exo runners --watch")
        passing, told = await self._from(params), None
        while True:
            items = sources[what](passing.state)
            if items != told or passing.has_gap:
                told, gap, passing.has_gap = items, passing.has_gap, False
                await tell(_changed(passing.state, items, gap=gap))
            if not await passing.go_on():
                await self._node.wait_changed(_LOOK_SECONDS)

    async def _watch_tasks(self, tell: Tell) -> Item:
        """They are looked at once a second; what begins and ends in between is not told."""
        told: object = None
        while True:
            items = cast("list[Item]", (await self._tasks({}, tell))["items"])
            if items != told:
                told = items
                await tell(_changed(self._node.state, items, gap=False))
            await trio.sleep(_LOOK_SECONDS)

    async def _from(self, params: Params) -> Passing:
        passing = Passing(self._node)
        match params.get("after"), params.get("term"):
            case int(index), int(term):
                await passing.return_to(index, term)
            case _:
                pass
        return passing

    async def wait(self, params: Params, tell: Tell) -> Item:
        """`targets` (`instance/ID`, `node/NAME`, ..., or beginnings of ids), or one `instance_id` placed before;
        `for` (see `awaited`), `any` or all of them, `must_exist`, `timeout_seconds` (0: one look). Tells `begun`, whose
        `after` and `term` begin the same wait again, and `progress` with an item. Results in the `items` that are as
        they should be, and in `item`, the first of them.
        """
        began_at, timeout = trio.current_time(), seconds(params, 600.0)
        awaited = await self._awaited(params)
        passing = await self._from(params)
        await tell({"type": "begun", "after": passing.state.index, "term": passing.state.term})
        told: list[Item | None] = [None] * len(awaited)
        while True:
            for each in awaited:
                each.look(passing.state, must_exist=bool(params.get("must_exist")))
            if done := _done(awaited, is_any=bool(params.get("any"))):
                items = [each.told for each in done]
                return {"revision": passing.state.index, "item": done[0].item, "items": items}
            for number, each in enumerate(awaited):
                if each.told != told[number]:
                    told[number] = each.told
                    await tell({"type": "progress", "item": each.told})
            if not await passing.go_on():
                left = began_at + timeout - trio.current_time()
                if left <= 0:
                    raise _too_late(awaited, seconds({"timeout_seconds": params.get("of_seconds")}, timeout))
                await self._node.wait_changed(min(left, _LOOK_SECONDS))

    async def _awaited(self, params: Params) -> list[Awaited]:
        goal = text(params, "for") or "ready"
        if (instance_id := text(params, "instance_id")) is not None:
            return [Awaited(self._node, f"instance/{instance_id}", goal, was_there=True)]
        targets = params.get("targets")
        if not isinstance(targets, list) or not targets:
            raise UsageError("nothing is named that could be waited for", "exo wait --help")
        named = [await meant(self._node, str(each)) for each in cast("list[object]", targets)]
        return [Awaited(self._node, each, goal) for target in named for each in self._replicas(target)]

    def _replicas(self, target: str) -> list[str]:
        """Of a model that several instances run: those that do so now."""
        found = [f"instance/{key}" for key, each in self._node.state.instances.items() if answers_for(each, target)]
        return found if len(found) > 1 else [target]


def _changed(state: State, items: list[Item], *, gap: bool) -> Item:
    return {"type": "changed", "revision": state.index, "term": state.term, "gap": gap, "items": items}


def _done(awaited: list[Awaited], *, is_any: bool) -> list[Awaited]:
    """Those that are as they should be, once that is enough. Raises the first failure that no other makes up for."""
    done = [each for each in awaited if each.is_done]
    faults = [each.fault for each in awaited if each.fault is not None]
    if faults and (not is_any or len(faults) == len(awaited)):
        raise faults[0]
    return done if is_any or len(done) == len(awaited) else []


def _too_late(awaited: list[Awaited], timeout_seconds: float) -> ExoError:
    """Where each of them stands."""
    left = [each for each in awaited if not each.is_done]
    lines, hints = "".join(f"\n  {each.standing}" for each in left), dict.fromkeys(each.hint for each in left)
    details: dict[str, object] = {"items": [each.told for each in left]}
    if timeout_seconds == 0:
        pending = f"not {left[0].goal} yet{lines}"
        return FailedError(pending, *hints, code="pending", exit_code=ExitCode.PENDING, details=details)
    return WaitTimeoutError(f"not {left[0].goal} after {timeout_seconds:g} s{lines}", *hints, details=details)
