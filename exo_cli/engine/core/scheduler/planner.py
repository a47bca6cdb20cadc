"""The planner: a pure function that selects a node's next action from an ordered list of rules.

It compares the cluster state with the node's `LocalState`. It never blocks: the caller marks actions in progress in
`LocalState`. The last rank connects last, and rank 0 warms up last. The rules follow upstream exo's planner, except in
the cases where that one raises or deadlocks.

A runner is the process of one rank. Its siblings are the other ranks of its instance, and its attempt number changes
when it restarts. A `LocalRunner` is this node's record of a runner. A "logged runner" is the runner's entry in the
cluster state, which lags behind. A rank's ring endpoint is the address at which it listens for the other ranks.

When an instance loses a node, the master may pause it: the instance and its runners are removed from the state, but the
surviving processes stay loaded. If the node returns, the master resumes the instance by creating it again.
"""

from collections.abc import Callable, Collection, Iterator, Mapping
from dataclasses import dataclass, field
from math import inf
from typing import Literal, NamedTuple

from exo_cli.engine.core.instance import Instance, Shard
from exo_cli.engine.core.lib.frozen import FrozenModel
from exo_cli.engine.core.links import should_move_ring
from exo_cli.engine.core.runners import PRE_LOAD_STATUSES, SERVING, RunnerFailed, RunnerStatus
from exo_cli.engine.core.scheduler.pause import find_pause, is_memory_needed
from exo_cli.engine.core.scheduler.recovery import may_be_replaced
from exo_cli.engine.core.state import Runner, State
from exo_cli.engine.core.tasks import (
    ACTIVE_TASK_STATUSES,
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


class Blocked(NamedTuple):
    """Why a rule that applies to a runner yields no action for it yet. `exo runners why` shows the reason."""

    reason: str


class CancelDownload(FrozenModel):
    """Cancel a download that this node no longer needs, keeping the data received so far."""

    type: Literal["CancelDownload"] = "CancelDownload"
    model_id: str


@dataclass(slots=True)
class KeyedBackoff:
    """Per-key exponential backoff: the n-th consecutive failure waits `base_seconds * 2^(n-1)`, up to `cap_seconds`."""

    base_seconds: float = 0.5
    cap_seconds: float = 10.0
    _failures: dict[str, tuple[int, float]] = field(default_factory=dict[str, tuple[int, float]])

    def record_failure(self, key: str, now: float) -> None:
        """Count a failure at `now` (monotonic seconds)."""
        count = self.attempts(key) + 1
        delay_seconds = min(self.cap_seconds, self.base_seconds * 2.0 ** min(count - 1, 60))
        self._failures[key] = (count, now + delay_seconds)

    def block(self, key: str, until: float = inf) -> None:
        """Record a lasting failure, which blocks retries until the given time or `reset`."""
        self._failures[key] = (self.attempts(key) + 1, until)

    def may_proceed(self, key: str, now: float) -> bool:
        return now >= self.retry_at(key)

    def retry_at(self, key: str) -> float:
        """Return the earliest time at which the key may be retried, or -inf if it has no failures."""
        return self._failures[key][1] if key in self._failures else -inf

    def attempts(self, key: str) -> int:
        """Return the key's number of consecutive failures."""
        return self._failures[key][0] if key in self._failures else 0

    def reset(self, key: str) -> None:
        self._failures.pop(key, None)

    def keys(self) -> set[str]:
        return set(self._failures)


@dataclass(slots=True)
class LocalRunner:
    """A runner process on this node.

    Attributes:
        status: None until the process first reports.
        pending_command: A command that was sent to the runner and has not taken effect yet.
        differs_since: Since when its status has differed from the logged one.
        group_attempts: The attempt of each sibling that it was told to connect to.
        ring_endpoint: Where it listens for other ranks. The state forgets this during a pause.
        was_paused: Whether this node has seen its instance paused.
    """

    runner_id: str
    instance: Instance
    attempt: int
    status: RunnerStatus | None = None
    pending_command: str | None = None
    differs_since: float = inf
    group_attempts: dict[str, int | None] = field(default_factory=dict[str, int | None])
    forwarded: set[str] = field(default_factory=set[str])
    cancelled: set[str] = field(default_factory=set[str])
    ring_endpoint: str | None = None
    was_paused: bool = False

    @property
    def shard(self) -> Shard:
        shard = self.instance.shard_for_runner(self.runner_id)
        assert shard is not None, f"{self.runner_id} is not a runner of {self.instance.instance_id}"
        return shard

    @property
    def status_name(self) -> str:
        """The runner's status name, or "starting" before its first report."""
        return self.status.type if self.status else "starting"

    @property
    def can_pause(self) -> bool:
        """Whether the process may stay loaded in a pause: it serves, or is an idle rank that may still have weights."""
        is_idle_rank = self.status_name == "RunnerIdle" and self.shard.world_size > 1
        return not self.pending_command and (self.status_name in SERVING or is_idle_rank)

    def is_placed(self, state: State) -> bool:
        """Return whether the runner's instance still exists with the same shards.

        Instance IDs derive from command IDs, so a new master that lacks the log tail may place the same ID elsewhere.
        """
        instance = state.instances.get(self.instance.instance_id)
        return instance is not None and instance.shards == self.instance.shards

    def is_paused(self, state: State) -> bool:
        """Return whether the process stays loaded, because its instance is paused and its memory is not needed."""
        has_pause = self.can_pause and find_pause(state, self.instance) is not None
        return has_pause and not is_memory_needed(state, self.shard.node_id)

    def is_resumed(self, state: State) -> bool:
        """Return whether this process may have stayed loaded through a pause that has since ended.

        A pause removes the instance and its runners from the state. When the pause ends, the instance is created again,
        but each runner stays missing until it reports its status again.
        """
        logged_instance = state.instances.get(self.instance.instance_id)
        if logged_instance is None:
            return False
        has_been_paused = logged_instance.is_resumed or self.was_paused  # The log says so, or this node saw the pause.
        if not has_been_paused or not self.can_pause:  # A process that cannot pause would have exited in the pause.
            return False
        logged_runner = state.runners.get(self.runner_id)
        is_same_attempt = logged_runner is None or logged_runner.attempt == self.attempt
        return logged_instance.shards == self.instance.shards and is_same_attempt

    def follows_through_pause(self, state: State) -> bool:
        """Return whether this is a serving rank above 0 of a paused or resumed instance.

        Such a rank must still run every task that rank 0 announces, so that all ranks count the same tasks.
        """
        is_follower = self.shard.rank > 0 and self.status_name in SERVING
        return is_follower and (self.is_paused(state) or self.is_resumed(state))


@dataclass(slots=True)
class LocalState:
    """A node's unreplicated state: runner processes, active downloads, reports in flight and backoff timers."""

    node_id: str
    runners: dict[str, LocalRunner] = field(default_factory=dict[str, LocalRunner])
    downloading: set[str] = field(default_factory=set[str])
    unlogged_runners: set[str] = field(default_factory=set[str])
    unlogged_downloads: set[str] = field(default_factory=set[str])
    download_backoff: KeyedBackoff = field(default_factory=KeyedBackoff)
    start_backoff: KeyedBackoff = field(default_factory=KeyedBackoff)


@dataclass(frozen=True, slots=True)
class PlannerView:
    """The inputs to the planner rules. `now` is in monotonic seconds."""

    local: LocalState
    state: State
    admitted: Mapping[str, GenerationTask]
    now: float

    def runner_status(self, runner_id: str) -> str | None:
        """Return a runner's status name, preferring the local process over the cluster state, which lags behind."""
        if (local_runner := self.local.runners.get(runner_id)) is not None:
            return local_runner.status_name
        runner = self.state.runners.get(runner_id)
        return runner.status.type if runner else None

    def statuses(self, instance: Instance) -> list[str | None]:
        """Return the status names of an instance's runners in rank order, with None for unknown runners."""
        return [self.runner_status(runner_id) for runner_id in instance.runner_ids]

    def describe_rank(self, shard: Shard, connective: str = "") -> str:
        """Describe a rank's runner, node and logged status. `connective` is inserted before the verb."""
        runner = self.state.runners.get(shard.runner_id)
        status = "not in the state" if runner is None else f"{runner.status.type} since record {runner.since_index}"
        return f"{shard.runner_id} on node {shard.node_id}{connective} is {status}"

    def describe_wait(self, shards: Collection[Shard], statuses: Collection[str] = ()) -> str:
        """Describe the wait for the first of `shards` that has none of `statuses`. Return "" if there is none."""
        for shard in shards:
            if self.runner_status(shard.runner_id) not in statuses:
                return f"waits for {self.describe_rank(shard, ', which')}"
        return ""

    def describe_download(self, model_id: str, node_id: str) -> str:
        progress = self.state.downloads.get(node_id, {}).get(model_id)
        if progress is None:
            return f"node {node_id} has reported no download of {model_id}"
        amount = f"{progress.downloaded_bytes} of {progress.total_bytes}"
        error = f": {progress.error_message}" if progress.error_message else ""
        return f"{model_id} on node {node_id} is {progress.kind}, {amount}{error}"

    def missing_model(self, instance: Instance, node_id: str) -> str | None:
        """Return the ID of the next model whose files a node must download for an instance, or None if it has all."""
        if instance.uses_rpc and node_id != instance.node_ids[0]:
            return None  # In a llama.cpp RPC split, only rank 0 reads files.
        main_model, *draft_and_adapter = instance.components  # Each component describes the shards of one model.
        needed_components = [main_model, *(each for each in draft_and_adapter if node_id in each.node_ids)]
        for component in needed_components:
            progress = self.state.downloads.get(node_id, {}).get(component.model_card.model_id)
            shard = component.shard_on_node(node_id)
            needed_layers = shard.partial_layers if shard else None  # Without a shard, require the whole model (None).
            if progress is None or not progress.has_layers(needed_layers):
                return component.model_card.model_id
        return None


def plan_next_action(
    local: LocalState, state: State, admitted: Mapping[str, GenerationTask], now: float
) -> Action | None:
    """Return the action of the first rule that fires, or None.

    `admitted` holds the tasks that this node admitted or that rank 0 announced to it.
    """
    view = PlannerView(local, state, admitted, now)
    return next((step for rule in RULES.values() for step in rule(view) if not isinstance(step, Blocked)), None)


def _cancel_tasks(view: PlannerView) -> Iterator[Action]:
    """Cancel each canceled task, once, in the runners that have received it."""
    for task_id, task in view.admitted.items():
        if task.task_status != TaskStatus.CANCELLED:
            continue
        for runner in view.local.runners.values():
            is_same_instance = runner.instance.instance_id == task.instance_id
            if is_same_instance and task_id in runner.forwarded and task_id not in runner.cancelled:
                yield CancelTask(instance_id=task.instance_id, cancelled_task_id=task_id, runner_id=runner.runner_id)


def _shut_down_runners(view: PlannerView) -> Iterator[Action]:
    """Yield a `Shutdown` for each local runner that must stop and is not yet shutting down."""
    for runner in view.local.runners.values():
        if runner.pending_command != "Shutdown" and _should_shut_down(view, runner):
            keeps_weights = _may_keep_weights(view, runner)  # This lets a restarted runner skip loading the model.
            yield Shutdown(
                instance_id=runner.instance.instance_id, runner_id=runner.runner_id, keeps_weights=keeps_weights
            )


def _may_keep_weights(view: PlannerView, runner: LocalRunner) -> bool:
    """Return whether a runner that shuts down may leave its loaded process to its successor in the same instance."""
    state = view.state
    is_serving_rank_of_split = runner.shard.world_size > 1 and runner.status_name in SERVING
    if not is_serving_rank_of_split:
        return False
    if not runner.is_placed(state):
        return False  # The instance is gone, so there is no successor.
    if failures := state.failures.get(runner.instance.instance_id):
        if failures.terminal:
            return False  # The master has stopped the instance.
        if failures.is_held and may_be_replaced(failures):
            return False  # The master has yet to decide about the failure, and may replace the instance.
    logged_runner = state.runners.get(runner.runner_id)
    return not _is_restart_requested(logged_runner)  # A user's restart always gets a new process.


def _is_restart_requested(logged_runner: Runner | None) -> bool:
    """Return whether a user restarted a live runner. The master requests that by logging it as shutting down."""
    return logged_runner is not None and logged_runner.status.type == "RunnerShuttingDown"


def _should_shut_down(view: PlannerView, runner: LocalRunner) -> bool:
    """Return whether a runner must stop, either permanently or to be restarted."""
    if not runner.is_placed(view.state):  # The instance was deleted or paused. A paused runner stays loaded.
        return not runner.is_paused(view.state)
    if isinstance(runner.status, RunnerFailed):
        if runner.runner_id in view.local.unlogged_runners:
            return False  # Whether the failure blocks a restart is known only once the report is logged.
        # The runner whose failure blocks restarts stays visible, without a process, for as long as it blocks them.
        failures = view.state.failures.get(runner.instance.instance_id)
        return not (failures and failures.blocks_restart and failures.runner_id == runner.runner_id)
    sibling_ids = [sibling_id for sibling_id in runner.instance.runner_ids if sibling_id != runner.runner_id]
    has_failed_sibling = any(view.runner_status(sibling_id) == "RunnerFailed" for sibling_id in sibling_ids)
    if has_failed_sibling or any(_has_sibling_left(view.state, runner, sibling_id) for sibling_id in sibling_ids):
        return True  # The ranks must form a new process group.
    logged_runner = view.state.runners.get(runner.runner_id)
    if logged_runner is None or logged_runner.attempt != runner.attempt:
        return False  # The log says nothing about this process yet.
    return _is_restart_requested(logged_runner) or _has_better_ring_link(view, runner, logged_runner)


def _has_better_ring_link(view: PlannerView, runner: LocalRunner, logged_runner: Runner) -> bool:
    """Return whether a rank should restart to listen for the other ranks on a better network link."""
    # The cluster state (`logged_runner`) loses the endpoint in a pause, so fall back on this node's own record.
    endpoint = logged_runner.ring_endpoint or runner.ring_endpoint
    has_known_links = bool(view.state.edges)
    if not has_known_links or endpoint is None:
        return False
    is_idle = all(task.instance_id != runner.instance.instance_id for task in view.admitted.values())
    return should_move_ring(view.state, runner.instance, runner.shard.rank, endpoint, is_idle=is_idle)


def _has_sibling_left(state: State, runner: LocalRunner, sibling_id: str) -> bool:
    """Return whether a sibling exited or restarted after `runner` began to connect, which would deadlock `runner`."""
    if runner.status_name not in _IN_GROUP_STATUSES:
        return False
    sibling = state.runners.get(sibling_id)
    if sibling is None:  # The sibling has exited, unless a pause has ended and the sibling has yet to report again.
        return not runner.is_resumed(state)
    if sibling.status.type == "RunnerShuttingDown":
        return True
    sibling_attempt_at_connect = runner.group_attempts.get(sibling_id)
    if sibling.attempt != sibling_attempt_at_connect and sibling.status.type in _FORMING_STATUSES:
        return True  # The sibling has restarted, and waits to form a new process group.
    # Whatever its attempt number, an idle sibling never joins a runner that was connecting before the sibling started.
    logged_runner = state.runners.get(runner.runner_id)
    return logged_runner is not None and is_connecting_to_stale_group(idle=sibling, connecting=logged_runner)


def is_connecting_to_stale_group(idle: Runner, connecting: Runner) -> bool:
    """Return whether `connecting` began to connect before `idle` started, and so targets an earlier process group.

    Both nodes evaluate this condition: the idle runner waits, and the connecting runner shuts down.
    """
    if idle.status.type != "RunnerIdle" or connecting.status.type != "RunnerConnecting":
        return False
    return connecting.since_index <= _estimate_log_index_at_start(idle)  # Both are positions in the event log.


def _estimate_log_index_at_start(runner: Runner) -> int:
    """Estimate the latest log index at the time when a runner's process started, as the lower of two upper bounds."""
    bound_from_attempt = runner.attempt or 0  # A node gives a new process its latest log index, or more, as `attempt`.
    bound_from_status = runner.since_index - 1  # The process started before its status was logged at `since_index`.
    return min(bound_from_attempt, bound_from_status)


_FORMING_STATUSES = frozenset({"RunnerIdle", "RunnerConnecting"})
_IN_GROUP_STATUSES = frozenset(
    {"RunnerConnecting", "RunnerConnected", "RunnerLoading", "RunnerLoaded", "RunnerWarmingUp", *SERVING}
)


def _create_runner(view: PlannerView) -> Iterator[Action | Blocked]:
    """Create each missing local runner, unless a failure or the backoff holds it back."""
    for instance_id, instance in view.state.instances.items():
        shard = instance.shard_on_node(view.local.node_id)
        if shard is None or shard.runner_id in view.local.runners:
            continue
        failures = view.state.failures.get(instance_id)
        last_error = failures.last_error if failures else None
        failed_shards = [each for each in instance.shards if view.runner_status(each.runner_id) == "RunnerFailed"]
        backoff_seconds = view.local.start_backoff.retry_at(instance_id) - view.now
        if failures is not None and failures.blocks_restart:
            yield Blocked(f"instance {instance_id} {failures.summary}; last error: {last_error}")
        elif failed_shards and shard not in failed_shards:  # A failed sibling must restart first.
            yield Blocked(view.describe_wait(failed_shards))
        elif backoff_seconds > 0:
            yield Blocked(f"retrying in {backoff_seconds:.1f} s; last error: {last_error}")
        else:
            yield CreateRunner(instance_id=instance_id, runner_id=shard.runner_id)


def _download_model(view: PlannerView) -> Iterator[Action | Blocked]:
    """Download the next missing model of each runner that has not started loading."""
    local = view.local
    started_ids = local.downloading | local.unlogged_downloads
    for runner in local.runners.values():
        # Ranks connect while downloading, so a failed download must also be retried after connecting.
        if runner.status_name not in PRE_LOAD_STATUSES or not runner.is_placed(view.state):
            continue
        model_id = view.missing_model(runner.instance, local.node_id)
        if model_id is None:
            yield Blocked(f"{runner.instance.model_card.model_id} is on node {local.node_id}")
        # Check the backoff before anything is logged, so that a failing download cannot flood the log.
        elif model_id in started_ids or not local.download_backoff.may_proceed(model_id, view.now):
            yield Blocked(view.describe_download(model_id, local.node_id))
        else:
            yield DownloadModel(instance_id=runner.instance.instance_id, model_id=model_id)


def _connect_group(view: PlannerView) -> Iterator[Action | Blocked]:
    """Connect each idle rank of a split model to its process group."""
    for runner in view.local.runners.values():
        if runner.status_name != "RunnerIdle" or runner.pending_command:
            continue
        if reason := _find_reason_not_to_connect(view, runner):
            yield Blocked(reason)
        else:
            yield ConnectToGroup(instance_id=runner.instance.instance_id, runner_id=runner.runner_id)


def _find_reason_not_to_connect(view: PlannerView, runner: LocalRunner) -> str:
    shards = runner.instance.shards
    if runner.shard.world_size == 1:
        return "a single rank needs no group"
    if runner.runner_id in view.local.unlogged_runners:
        return "waits for the master to log its ring endpoint"
    if wait := view.describe_wait(shards, _FORMING_STATUSES):
        return wait
    # Connecting to a sibling in an earlier group would livelock: each one's restart would restart the other.
    logged_runner = view.state.runners.get(runner.runner_id)
    for shard in shards:
        sibling = view.state.runners.get(shard.runner_id)
        if logged_runner and sibling and is_connecting_to_stale_group(idle=logged_runner, connecting=sibling):
            return f"{view.describe_wait([shard])}, to leave an earlier group"
    if runner.instance.transport == "rdma":  # The other ranks dial rank 0 only a few times.
        if runner.shard.rank > 0 and (wait := view.describe_wait(shards[:1], {"RunnerConnecting"})):
            return f"rank 0 connects first, because it coordinates the RDMA group: {wait}"
    elif runner.shard == shards[-1] and (wait := view.describe_wait(shards[:-1], {"RunnerConnecting"})):
        return f"the last rank connects last: {wait}"
    return ""


def _load_model(view: PlannerView) -> Iterator[Action | Blocked]:
    """Load a runner's model once every node has its files and, for a split model, the group is connected.

    Load nothing while a deleted instance's runner is still exiting, because a new instance may need its memory.
    """
    for runner in view.local.runners.values():
        is_instance_deleted = not runner.is_placed(view.state) and not runner.is_paused(view.state)
        if is_instance_deleted:
            return
    for runner in view.local.runners.values():
        instance = runner.instance
        is_lone_and_idle = runner.status_name == "RunnerIdle" and runner.shard.world_size == 1
        if runner.pending_command or not (is_lone_and_idle or runner.status_name == "RunnerConnected"):
            continue
        wait = view.describe_wait(instance.shards, {runner.status_name, "RunnerLoading", "RunnerLoaded"})
        for shard in instance.shards:
            if model_id := view.missing_model(instance, shard.node_id):
                download = view.describe_download(model_id, shard.node_id)
                wait = f"waits for node {shard.node_id}: {view.describe_rank(shard)}; {download}"
                break
        if wait:
            yield Blocked(wait)
        else:
            yield LoadModel(instance_id=instance.instance_id, runner_id=runner.runner_id)


def _warm_up(view: PlannerView) -> Iterator[Action | Blocked]:
    """Warm up a loaded runner once all ranks are loaded. Rank 0 also waits until the others have begun to warm up."""
    for runner in view.local.runners.values():
        if runner.pending_command or runner.status_name != "RunnerLoaded":
            continue
        # If the engine's ranks are independent, some may have finished warming up already.
        if runner.shard.rank > 0:
            wait = view.describe_wait(runner.instance.shards, {"RunnerLoaded", "RunnerWarmingUp", *SERVING})
        else:
            wait = view.describe_wait(runner.instance.shards[1:], {"RunnerWarmingUp", *SERVING})
        if wait:
            yield Blocked(wait)
        else:
            yield StartWarmup(instance_id=runner.instance.instance_id, runner_id=runner.runner_id)


def _forward_tasks(view: PlannerView) -> Iterator[Action | Blocked]:
    """Yield each active task that the local runner of its instance has not received yet, and is ready to receive."""
    for task_id, task in view.admitted.items():
        if task.task_status not in ACTIVE_TASK_STATUSES:
            continue
        for runner in view.local.runners.values():
            if runner.instance.instance_id != task.instance_id or task_id in runner.forwarded:
                continue
            wait = view.describe_wait(runner.instance.shards, SERVING)
            if wait and not runner.follows_through_pause(view.state):  # A pause hides the other ranks from the state.
                yield Blocked(wait)
            else:
                yield task


Rule = Callable[[PlannerView], Iterator[Action | Blocked]]

RULES: dict[str, Rule] = {
    "cancel tasks": _cancel_tasks,
    "kill runner": _shut_down_runners,
    "create runner": _create_runner,
    "download model": _download_model,
    "connect group": _connect_group,
    "load model": _load_model,
    "warm up": _warm_up,
    "forward pending tasks": _forward_tasks,
}
