"""Explain, for each planner rule, why it does or does not fire for a runner.

The planner itself determines whether a rule fires; this module supplies the reason when it does not. A runner is the
process of one rank, and its siblings are the other ranks of its instance. Its attempt number changes when it restarts.

Upstream exo is a separate project whose logs this one can also replay. The `upstream` flag models that project's
planner, which does not kill a runner when a sibling restarts, and so deadlocks.
"""

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from datetime import datetime

from exo_cli.engine.core.events import DownloadKind
from exo_cli.engine.core.instance import Instance, Shard
from exo_cli.engine.core.protocol import rpc
from exo_cli.engine.core.runners import SERVING
from exo_cli.engine.core.scheduler.planner import (
    RULES,
    Action,
    LocalRunner,
    LocalState,
    PlannerView,
    is_connecting_to_stale_group,
)
from exo_cli.engine.core.state import Runner, State
from exo_cli.engine.core.tasks import ACTIVE_TASK_STATUSES, GenerationTask, TaskStatus

_TRANSIENT_STATUSES = frozenset({"RunnerConnecting", "RunnerLoading", "RunnerWarmingUp", "RunnerShuttingDown"})


@dataclass(frozen=True, slots=True)
class RuleVerdict:
    """Whether a planner rule fires for a runner, and why."""

    rule: str
    fires: bool
    reason: str


@dataclass(frozen=True, slots=True)
class _RunnerContext:
    view: PlannerView
    instance: Instance
    shard: Shard

    @property
    def status_name(self) -> str:
        """The runner's status name, for use in messages."""
        return self.view.runner_status(self.shard.runner_id) or "not in the state"

    def is_target_of(self, action: Action) -> bool:
        """Return whether an action is for this runner. One that names no runner is for its whole instance."""
        runner_id = getattr(action, "runner_id", None)
        if runner_id and runner_id != self.shard.runner_id:
            return False
        return action.instance_id == self.instance.instance_id

    def siblings(self) -> Iterator[Shard]:
        return (shard for shard in self.instance.shards if shard.runner_id != self.shard.runner_id)

    def describe_rank(self, shard: Shard, connective: str = "") -> str:
        """Describe a rank's runner, node and status. `connective` is inserted before the verb."""
        runner = self.view.state.runners.get(shard.runner_id)
        status = "not in the state" if runner is None else f"{runner.status.type} since record {runner.since_index}"
        return f"{shard.runner_id} on node {shard.node_id}{connective} is {status}"

    def describe_wait_for(self, sibling: Shard) -> str:
        """Return a phrase such as "waits for r1 on node n2, which is RunnerLoading since record 42"."""
        return f"waits for {self.describe_rank(sibling, connective=', which')}"

    def describe_blocker(self, allowed_statuses: frozenset[str]) -> str | None:
        """Describe the first sibling whose status is not in `allowed_statuses`, or return None if there is none."""
        for sibling in self.siblings():
            if self.view.runner_status(sibling.runner_id) not in allowed_statuses:
                return self.describe_wait_for(sibling)
        return None


def explain_runner(state: State, runner_id: str, at: datetime | None, *, upstream: bool = False) -> list[RuleVerdict]:
    """Return each rule's verdict for a runner, in priority order. The list is empty if the runner has no instance."""
    instance = state.instance_of_runner(runner_id)
    shard = instance.shard_for_runner(runner_id) if instance is not None else None
    if instance is None or shard is None:
        return []
    state = _restrict_to_instance(state, instance)
    local = _infer_local_state(state, shard.node_id, at)
    now = at.timestamp() if at else 0.0
    view = PlannerView(local, state, _generation_tasks(state), now)
    context = _RunnerContext(view, instance, shard)
    return [_evaluate_rule(context, rule, upstream=upstream) for rule in RULES]


def _evaluate_rule(context: _RunnerContext, rule: str, *, upstream: bool) -> RuleVerdict:
    """Return whether a rule yields an action for this runner or its whole instance, or else why it does not."""
    actions = RULES[rule](context.view)
    action = next(filter(context.is_target_of, actions), None)
    # `upstream` models the planner of the upstream exo project, which kills a runner only after a rank has failed.
    is_skipped_upstream = rule == "kill runner" and upstream and not _has_failed_rank(context)
    if action is None or is_skipped_upstream:
        return RuleVerdict(rule, fires=False, reason=_EXPLAINERS[rule](context))
    return RuleVerdict(rule, fires=True, reason=f"{action.type} is next")


def _has_failed_rank(context: _RunnerContext) -> bool:
    return "RunnerFailed" in context.view.statuses(context.instance)


def _infer_local_state(state: State, node_id: str, at: datetime | None) -> LocalState:
    """Reconstruct a node's local state, assuming that each logged runner is alive and each failure caused a backoff."""
    local = LocalState(node_id)
    running_task_ids = {task_id for task_id, task in state.tasks.items() if task.task_status == TaskStatus.RUNNING}
    for instance in state.instances.values():
        shard = instance.shard_on_node(node_id)
        runner = state.runners.get(shard.runner_id) if shard is not None else None
        if shard is not None and runner is not None:
            local.runners[shard.runner_id] = LocalRunner(
                shard.runner_id,
                instance,
                attempt=runner.attempt or 0,
                status=runner.status,
                group_attempts=_infer_group_attempts(state, instance, runner),
                forwarded=running_task_ids,
            )
        failures = state.failures.get(instance.instance_id)
        if at is not None and failures is not None and failures.last_at is not None:
            for _ in range(failures.count):
                local.start_backoff.record_failure(instance.instance_id, failures.last_at.timestamp())
    for model_id, progress in state.downloads.get(node_id, {}).items():
        if progress.kind == DownloadKind.ONGOING:
            local.downloading.add(model_id)
        if progress.permanent:
            local.download_backoff.block(model_id)
    return local


def _infer_group_attempts(state: State, instance: Instance, runner: Runner) -> dict[str, int | None]:
    """Infer the attempt number that each rank of the instance had when `runner` connected to the process group.

    A rank whose status was logged after `runner`'s may have restarted in between, so its entry is None (unknown).
    """
    attempts: dict[str, int | None] = {}
    for member_id in instance.runner_ids:
        member = state.runners.get(member_id)
        if member is not None:
            has_newer_status = member.since_index > runner.since_index
            attempts[member_id] = None if has_newer_status else member.attempt
    return attempts


def _restrict_to_instance(state: State, instance: Instance) -> State:
    """Return the state without other instances. There may be thousands, and the rules treat them independently."""
    instance_id = instance.instance_id
    return State(
        instances={instance_id: instance},
        runners={
            runner_id: state.runners[runner_id] for runner_id in instance.runner_ids if runner_id in state.runners
        },
        tasks={task_id: task for task_id, task in state.tasks.items() if task.instance_id == instance_id},
        failures=state.failures,
        downloads=state.downloads,
    )


def _generation_tasks(state: State) -> dict[str, GenerationTask]:
    return {task_id: task for task_id, task in state.tasks.items() if isinstance(task, GenerationTask)}


def _explain_no_cancel(context: _RunnerContext) -> str:
    cancelled = [task_id for task_id, task in context.view.admitted.items() if task.task_status == TaskStatus.CANCELLED]
    return f"task {cancelled[0]} is cancelled but not on this runner" if cancelled else "no cancelled tasks"


def _explain_no_kill(context: _RunnerContext) -> str:
    failures = context.view.state.failures.get(context.instance.instance_id)
    if failures is not None and failures.terminal:
        summary = f"{failures.runner_id} {failures.summary}"
        return f"{summary}; restart or delete {context.instance.instance_id} to clear the failure"
    if failures is not None and failures.is_held:
        return f"{failures.runner_id} has failed, and the master is deciding how to recover"
    return f"instance {context.instance.instance_id} is placed and no rank has failed"


def _explain_no_create(context: _RunnerContext) -> str:
    """Say why no runner is created: it exists, the instance or a sibling has failed, or a backoff is running."""
    state = context.view.state
    instance_id = context.instance.instance_id
    if context.shard.runner_id in context.view.local.runners:
        return f"already exists: {context.describe_rank(context.shard)}"
    failures = state.failures.get(instance_id)
    if failures is not None and failures.terminal:  # The summary is a phrase such as "failed 5 times in a row".
        return f"instance {instance_id} {failures.summary}; last error: {failures.last_error}"
    for sibling in context.siblings():
        if context.view.runner_status(sibling.runner_id) == "RunnerFailed":  # A failed sibling must restart first.
            return context.describe_wait_for(sibling)
    backoff_seconds = context.view.local.start_backoff.retry_at(instance_id) - context.view.now
    last_error = failures.last_error if failures is not None else None
    return f"retrying in {backoff_seconds:.1f} s; last error: {last_error}"


def _explain_no_download(context: _RunnerContext) -> str:
    """Say why no download starts.

    A download starts if files are missing, the runner exists and has not begun to load the model, and no earlier
    download is running or waiting for a retry.
    """
    model_id = context.instance.model_card.model_id
    node_id = context.shard.node_id
    progress = context.view.state.downloads.get(node_id, {}).get(model_id)
    if context.view.has_files(context.instance, node_id):
        return f"{model_id} is on node {node_id}"
    runner_exists = context.shard.runner_id in context.view.local.runners
    if not runner_exists:
        return f"runner is {context.status_name}"
    if progress is None:  # There is no earlier download, so the only reason left is the runner's status.
        return f"runner is {context.status_name}, past the download phase"
    return _describe_download(context, node_id)


def _describe_download(context: _RunnerContext, node_id: str) -> str:
    model_id = context.view.missing_model(context.instance, node_id) or context.instance.model_card.model_id
    progress = context.view.state.downloads.get(node_id, {}).get(model_id)
    if progress is None:
        return f"node {node_id} has reported no download of {model_id}"
    error = f": {progress.error_message}" if progress.error_message else ""
    return (
        f"{model_id} on node {node_id} is {progress.kind}, {progress.downloaded_bytes} of {progress.total_bytes}{error}"
    )


def _explain_no_connect(context: _RunnerContext) -> str:
    """Say why the runner does not connect to its process group: its own status, a sibling's status, or rank order."""
    if context.shard.world_size == 1:
        return "a single rank needs no group"
    if context.status_name != "RunnerIdle":
        return f"runner is {context.status_name}, not RunnerIdle"
    if blocker := context.describe_blocker(allowed_statuses=frozenset({"RunnerIdle", "RunnerConnecting"})):
        return blocker
    runners = context.view.state.runners
    for sibling in context.siblings():
        if is_connecting_to_stale_group(idle=runners[context.shard.runner_id], connecting=runners[sibling.runner_id]):
            return f"{context.describe_wait_for(sibling)}, to leave an earlier group"
    # Every rank is idle or connecting, so assume that this runner is waiting for its turn.
    if context.instance.transport == "rdma":
        return "rank 0 connects first, because it coordinates the RDMA group"
    # With other transports, only the last rank has to wait. It waits until all its siblings are connecting.
    blocker = context.describe_blocker(allowed_statuses=frozenset({"RunnerConnecting"}))
    return f"the last rank connects last: {blocker}"


def _explain_no_load(context: _RunnerContext) -> str:
    """Say why the model is not loading: the runner's status, a node without its files, or a sibling's status."""
    required_status = "RunnerIdle" if context.shard.world_size == 1 else "RunnerConnected"
    if context.status_name != required_status:
        return f"runner is {context.status_name}, not {required_status}"
    for shard in context.instance.shards:
        if not context.view.has_files(context.instance, shard.node_id):
            download = _describe_download(context, shard.node_id)
            return f"waits for node {shard.node_id}: {context.describe_rank(shard)}; {download}"
    connected_statuses = frozenset({"RunnerConnected", "RunnerLoading", "RunnerLoaded"})
    return context.describe_blocker(allowed_statuses=connected_statuses) or "not blocked"


def _explain_no_warm_up(context: _RunnerContext) -> str:
    if context.status_name != "RunnerLoaded":
        return f"runner is {context.status_name}, not RunnerLoaded"
    allowed = frozenset({"RunnerWarmingUp", *SERVING})
    if context.shard.rank != 0:  # Rank 0 warms up last.
        allowed |= {"RunnerLoaded"}
    return context.describe_blocker(allowed) or "not blocked"


def _explain_no_forward(context: _RunnerContext) -> str:
    if not any(task.task_status in ACTIVE_TASK_STATUSES for task in context.view.admitted.values()):
        return "no active tasks"
    if context.status_name not in SERVING:
        return f"runner is {context.status_name}, not RunnerReady"
    return context.describe_blocker(SERVING) or "all active tasks were forwarded"


_EXPLAINERS: dict[str, Callable[[_RunnerContext], str]] = {
    "cancel tasks": _explain_no_cancel,
    "kill runner": _explain_no_kill,
    "create runner": _explain_no_create,
    "download model": _explain_no_download,
    "connect group": _explain_no_connect,
    "load model": _explain_no_load,
    "warm up": _explain_no_warm_up,
    "forward pending tasks": _explain_no_forward,
}


def is_stuck(state: State, instance: Instance, at: datetime | None, *, upstream: bool = False) -> bool:
    """Return whether an instance is deadlocked: it is not serving, nothing is in progress and no rule fires.

    `at` is the time at which restart backoffs are evaluated, or None to ignore them. `upstream` applies the rules of
    the upstream exo project's planner instead of this project's.
    """
    runners = [state.runners.get(runner_id) for runner_id in instance.runner_ids]
    statuses = [runner.status.type if runner is not None else None for runner in runners]
    failures = state.failures.get(instance.instance_id)
    if failures is not None and failures.terminal:
        return False  # The master has given up on it.
    is_in_transition = any(status in _TRANSIENT_STATUSES for status in statuses)
    if is_in_transition or all(status in SERVING for status in statuses):
        return False
    if "RunnerFailed" in statuses:
        return False  # Recovery from the failure comes next.
    if any(progress.kind == DownloadKind.ONGOING for progress in state.downloads_of(instance)):
        return False
    return not any(
        verdict.fires
        for runner_id in instance.runner_ids
        for verdict in explain_runner(state, runner_id, at, upstream=upstream)
    )


def explain_matching_runners(
    state: State, prefix: str, at: datetime | None, *, node: str = "", upstream: bool = False
) -> list[rpc.Reason]:
    """Return the rule verdicts, as JSON values, for each placed runner that matches `prefix`.

    The prefix is matched against the runner, instance, model and node IDs and the node name. `node` is a prefix that
    the node ID must also have. `at` is the time at which restart backoffs are evaluated, or None to ignore them.
    `upstream` applies the rules of the upstream exo project's planner instead of this project's.
    """
    rows: list[rpc.Reason] = []
    for instance in state.instances.values():
        for shard in instance.shards:
            member = state.nodes.get(shard.node_id)
            node_name = member.facts.name if member is not None else ""
            names = (instance.instance_id, shard.runner_id, shard.node_id, node_name, instance.served_card.model_id)
            is_match = any(name.startswith(prefix) for name in names) and shard.node_id.startswith(node)
            if not is_match:
                continue
            runner = state.runners.get(shard.runner_id)
            rows.append(
                {
                    "runner_id": shard.runner_id,
                    "node_id": shard.node_id,
                    "status": runner.status.type if runner is not None else None,
                    "stuck": is_stuck(state, instance, at, upstream=upstream),
                    "rules": [
                        {"rule": verdict.rule, "acts": verdict.fires, "why": verdict.reason}
                        for verdict in explain_runner(state, shard.runner_id, at, upstream=upstream)
                    ],
                }
            )
    return rows
