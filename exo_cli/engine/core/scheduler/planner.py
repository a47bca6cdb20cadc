"""The planner: what this machine should do next. A pure function whose rules are tried in order.

It compares the state with what this node really runs (`Local`), and answers with one action or None. It never waits
for a runner: an action that is under way is marked in `Local` by whoever carries it out. Rank order: ranks 0..n-2
connect first and n-1 last; ranks 1..n-1 warm up first and 0 last. The rules and their cases are the field's (P1 to
P21); where the public system raises or locks up there, this one does not.

A keyed back-off: how long to leave a thing alone after it failed. Takes the time as an argument.

Actions: what the planner answers with. The worker's steps, or a generation task to hand to its runner.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from math import inf
from typing import Literal

from exo_cli.engine.core.runners import SERVING, RunnerFailed, RunnerStatus, Value
from exo_cli.engine.core.shards import Instance, Shard
from exo_cli.engine.core.state import Runner, State
from exo_cli.engine.core.tasks import (
    OPEN,
    CancelTask,
    ConnectToGroup,
    CreateRunner,
    DownloadModel,
    GenerationTask,
    LoadModel,
    Shutdown,
    StartWarmup,
    TaskStatus,
)

Action = (
    CancelTask | Shutdown | CreateRunner | DownloadModel | ConnectToGroup | LoadModel | StartWarmup | GenerationTask
)


class CancelDownload(Value):
    """Stop bringing a model that nobody wants here any more; what has come stays. No runner is concerned."""

    type: Literal["CancelDownload"] = "CancelDownload"
    model_id: str


@dataclass(slots=True)
class KeyedBackoff:
    """After the n-th failure in a row a key waits `base_seconds` * 2^(n-1), at most `cap_seconds`.

    0.5, 1, 2, 4, 8, 10, 10 ... with the defaults. Success resets a key; `forbid` leaves it alone until then.
    """

    base_seconds: float = 0.5
    cap_seconds: float = 10.0
    _failed: dict[str, tuple[int, float]] = field(default_factory=dict[str, tuple[int, float]])

    def record_failure(self, key: str, now: float) -> None:
        """Count a failure at `now` (monotonic seconds)."""
        count = self.attempts(key) + 1
        self._failed[key] = (count, now + min(self.cap_seconds, self.base_seconds * 2.0 ** min(count - 1, 60)))

    def forbid(self, key: str) -> None:
        """No further try can help."""
        self._failed[key] = (self.attempts(key) + 1, inf)

    def may_proceed(self, key: str, now: float) -> bool:
        """Whether the key may be tried at `now`."""
        return now >= self.until(key)

    def until(self, key: str) -> float:
        """The time from which on the key may be tried (-inf when it never failed)."""
        return self._failed[key][1] if key in self._failed else -inf

    def attempts(self, key: str) -> int:
        """How often it failed in a row."""
        return self._failed[key][0] if key in self._failed else 0

    def reset(self, key: str) -> None:
        """Forget its failures."""
        self._failed.pop(key, None)

    def keys(self) -> set[str]:
        """What failed and was not reset."""
        return set(self._failed)

    def next_time(self, now: float) -> float:
        """When the next key becomes free again (inf: none waits)."""
        return min((until for _, until in self._failed.values() if until > now), default=inf)


@dataclass(slots=True)
class LocalRunner:
    """A runner process of this node.

    `status` None: started, nothing heard yet. `asked`: an order it has not obeyed. `unsettled`: reports of it that the
    master has not answered yet. `group`: the attempts of its siblings whose endpoints it was told to connect to.
    `is_unknown`: all its reports were refused, as when its instance was lost and placed anew at once.
    """

    runner_id: str
    instance: Instance
    attempt: int
    status: RunnerStatus | None = None
    asked: str | None = None
    unsettled: int = 0
    is_unknown: bool = False
    group: dict[str, int | None] = field(default_factory=dict[str, int | None])
    forwarded: set[str] = field(default_factory=set[str])
    cancelled: set[str] = field(default_factory=set[str])

    @property
    def shard(self) -> Shard:
        """Its part of the model."""
        shard = self.instance.shard_of(self.runner_id)
        assert shard is not None, f"{self.runner_id} is no runner of {self.instance.instance_id}"
        return shard

    @property
    def kind(self) -> str:
        """The name of its status."""
        return self.status.type if self.status else "starting"


@dataclass(slots=True)
class Local:
    """What this node really has: processes, downloads under way, and what is backed off until when."""

    node_id: str
    runners: dict[str, LocalRunner] = field(default_factory=dict[str, LocalRunner])
    downloading: set[str] = field(default_factory=set[str])
    downloads: KeyedBackoff = field(default_factory=KeyedBackoff)
    starts: KeyedBackoff = field(default_factory=KeyedBackoff)


@dataclass(frozen=True, slots=True)
class View:
    """What the rules look at: the local truth, the state, who is admitted, and the time (monotonic seconds)."""

    local: Local
    state: State
    admitted: Mapping[str, GenerationTask]
    now: float

    def status_of(self, runner_id: str) -> str | None:
        """The name of a runner's status: the process here knows better than the state, which hears of it later."""
        if (mine := self.local.runners.get(runner_id)) is not None:
            return mine.kind
        runner = self.state.runners.get(runner_id)
        return runner.status.type if runner else None

    def statuses(self, instance: Instance) -> list[str | None]:
        """The names of all its runners' statuses, in order of rank (None: not in the state)."""
        return [self.status_of(runner_id) for runner_id in instance.runner_ids]

    def has_files(self, instance: Instance, node_id: str) -> bool:
        """Whether a node has all files that its shard of an instance needs."""
        progress = self.state.downloads.get(node_id, {}).get(instance.model_card.model_id)
        shard = instance.shard_on(node_id)
        return progress is not None and progress.serves(shard.part if shard else None)


def plan(local: Local, state: State, admitted: Mapping[str, GenerationTask], now: float) -> Action | None:
    """The next action, or None. `admitted`: the tasks that this node admitted, or heard of from rank 0."""
    view = View(local, state, admitted, now)
    return next((action for rule in RULES.values() for action in rule(view)), None)


def _cancel_tasks(view: View) -> Iterator[Action]:
    for task_id, task in view.admitted.items():
        if task.task_status != TaskStatus.CANCELLED:
            continue
        for runner in view.local.runners.values():
            mine = runner.instance.instance_id == task.instance_id
            if mine and task_id in runner.forwarded and task_id not in runner.cancelled:
                yield CancelTask(instance_id=task.instance_id, cancelled_task_id=task_id, runner_id=runner.runner_id)


def _kill_runner(view: View) -> Iterator[Action]:
    for runner in view.local.runners.values():
        if runner.asked != "Shutdown" and _must_end(view, runner):
            yield Shutdown(instance_id=runner.instance.instance_id, runner_id=runner.runner_id)


def _must_end(view: View, runner: LocalRunner) -> bool:
    instance_id = runner.instance.instance_id
    if not _is_placed(view, runner) or runner.is_unknown:
        return True
    failures = view.state.failures.get(instance_id)
    if isinstance(runner.status, RunnerFailed):
        if runner.unsettled:
            return False  # whether it was one failure too many is known once the report is in the log
        # The last of too many failures stays to be seen, without a process, until somebody restarts or deletes it.
        return failures is None or not failures.terminal or failures.runner_id != runner.runner_id
    siblings = [each for each in runner.instance.runner_ids if each != runner.runner_id]
    if any(view.status_of(each) == "RunnerFailed" for each in siblings):
        return True
    if _is_left_behind(view, runner, siblings):
        return True
    told = view.state.runners.get(runner.runner_id)
    return told is not None and told.attempt == runner.attempt and told.status.type == "RunnerShuttingDown"


def _is_placed(view: View, runner: LocalRunner) -> bool:
    """Whether the state has its instance, and as it was when it began.

    An instance's id derives from the wish: a new master that never had the end of the log may place the same elsewhere.
    """
    placed = view.state.instances.get(runner.instance.instance_id)
    return placed is not None and placed.shards == runner.instance.shards


def _is_left_behind(view: View, runner: LocalRunner, siblings: Sequence[str]) -> bool:
    """Whether a sibling is gone, or began anew, since this one was told where its group is: nothing would move.

    A sibling that is idle in the state may only be ahead of its reports, so what counts is its attempt, and whether it
    waits for this one to begin anew.
    """
    known = view.state.runners.get(runner.runner_id)
    return runner.kind in _GROUPED and any(
        (sibling := view.state.runners.get(each)) is None
        or sibling.status.type == "RunnerShuttingDown"
        or (sibling.status.type in _FORMING and sibling.attempt != runner.group.get(each))
        or (known is not None and _is_later(sibling, known))
        for each in siblings
    )


def _is_later(idle: Runner, connecting: Runner) -> bool:
    """Whether a runner connects to an earlier group than that of an idle one: since before that one began and anybody
    heard of it. Both judge by this: who is idle waits, who connects ends.
    """
    kinds, since = (idle.status.type, connecting.status.type), connecting.since_index
    return kinds == ("RunnerIdle", "RunnerConnecting") and since <= (idle.attempt or 0) and since < idle.since_index


_FORMING = frozenset({"RunnerIdle", "RunnerConnecting"})
_GROUPED = frozenset(
    {
        "RunnerConnecting",
        "RunnerConnected",
        "RunnerLoading",
        "RunnerLoaded",
        "RunnerWarmingUp",
        "RunnerReady",
        "RunnerRunning",
    }
)


def _create_runner(view: View) -> Iterator[Action]:
    for instance in view.state.instances.values():
        shard = instance.shard_on(view.local.node_id)
        if shard is None or shard.runner_id in view.local.runners:
            continue
        failures = view.state.failures.get(instance.instance_id)
        if failures is not None and failures.terminal:
            continue
        own = view.status_of(shard.runner_id)
        others = [view.status_of(each) for each in instance.runner_ids if each != shard.runner_id]
        if "RunnerFailed" in others and own != "RunnerFailed":
            continue
        if not view.local.starts.may_proceed(instance.instance_id, view.now):
            continue
        yield CreateRunner(instance_id=instance.instance_id, runner_id=shard.runner_id)


# Ranks connect while their files still come, so a download that failed is tried again in a group too.
_BEFORE_LOADING = frozenset({"RunnerIdle", "RunnerConnecting", "RunnerConnected"})


def _download_model(view: View) -> Iterator[Action]:
    for runner in view.local.runners.values():
        instance_id, model_id = runner.instance.instance_id, runner.instance.model_card.model_id
        if not _is_placed(view, runner) or model_id in view.local.downloading:
            continue
        if runner.kind not in _BEFORE_LOADING or view.has_files(runner.instance, view.local.node_id):
            continue
        # The gate stands before anything is written down, so that a failing download cannot flood the log.
        if view.local.downloads.may_proceed(model_id, view.now):
            yield DownloadModel(instance_id=instance_id, model_id=model_id)


def _connect_group(view: View) -> Iterator[Action]:
    for runner in view.local.runners.values():
        # Unsettled: the others, and this node's own order to it, find its ring endpoint in the state.
        if runner.asked or runner.unsettled or runner.kind != "RunnerIdle" or runner.shard.world_size == 1:
            continue
        statuses = view.statuses(runner.instance)
        if _waits_elsewhere(view, runner) or not all(status in _FORMING for status in statuses):
            continue
        others = [status for rank, status in enumerate(statuses) if rank != runner.shard.rank]
        is_last = runner.shard.rank == runner.shard.world_size - 1
        if not is_last or all(status == "RunnerConnecting" for status in others):
            yield ConnectToGroup(instance_id=runner.instance.instance_id, runner_id=runner.runner_id)


def _waits_elsewhere(view: View, runner: LocalRunner) -> bool:
    """Whether a sibling connects to an earlier group still. Whoever went after it would be left behind as soon as it
    begins anew, and leave it behind in turn, for ever.
    """
    runners = view.state.runners
    siblings = (runners.get(each) for each in runner.instance.runner_ids)
    known = runners.get(runner.runner_id)
    return known is not None and any(each is not None and _is_later(known, each) for each in siblings)


def _load_model(view: View) -> Iterator[Action]:
    if not all(_is_placed(view, each) for each in view.local.runners.values()):
        return  # What was deleted has its memory until its process is gone, and somebody was promised that already.
    for runner in view.local.runners.values():
        instance = runner.instance
        if runner.asked or not all(view.has_files(instance, node_id) for node_id in instance.node_ids):
            continue
        alone = runner.shard.world_size == 1 and runner.kind == "RunnerIdle"
        grouped = runner.kind == "RunnerConnected" and all(
            status in {"RunnerConnected", "RunnerLoading", "RunnerLoaded"} for status in view.statuses(instance)
        )
        if alone or grouped:
            yield LoadModel(instance_id=instance.instance_id, runner_id=runner.runner_id)


def _warm_up(view: View) -> Iterator[Action]:
    for runner in view.local.runners.values():
        if runner.asked or runner.kind != "RunnerLoaded":
            continue
        statuses = view.statuses(runner.instance)
        # An engine whose ranks need nothing of each other may be through with it already.
        if runner.shard.rank > 0:
            ready = all(status in {"RunnerLoaded", "RunnerWarmingUp", *SERVING} for status in statuses)
        else:
            ready = all(status in {"RunnerWarmingUp", *SERVING} for status in statuses[1:])
        if ready:
            yield StartWarmup(instance_id=runner.instance.instance_id, runner_id=runner.runner_id)


def _forward_tasks(view: View) -> Iterator[Action]:
    for task_id, task in view.admitted.items():
        if task.task_status not in OPEN:
            continue
        for runner in view.local.runners.values():
            if runner.instance.instance_id != task.instance_id or task_id in runner.forwarded:
                continue
            if runner.kind in SERVING and all(status in SERVING for status in view.statuses(runner.instance)):
                yield task


Rule = Callable[[View], Iterator[Action]]

RULES: dict[str, Rule] = {
    "cancel tasks": _cancel_tasks,
    "kill runner": _kill_runner,
    "create runner": _create_runner,
    "download model": _download_model,
    "connect group": _connect_group,
    "load model": _load_model,
    "warm up": _warm_up,
    "forward pending tasks": _forward_tasks,
}
