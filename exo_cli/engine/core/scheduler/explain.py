"""Explain, for each planner rule, why it does or does not fire for a runner.

It runs the planner on a node's local state as inferred from the log. The rules give their own reasons to wait.

Upstream exo is a separate project whose logs this one can also replay. The `upstream` flag models that project's
planner, which does not kill a runner when a sibling restarts, and so deadlocks.
"""

from dataclasses import dataclass
from datetime import datetime

from exo_cli.engine.core.events import DownloadKind
from exo_cli.engine.core.instance import Instance, Shard
from exo_cli.engine.core.protocol import rpc
from exo_cli.engine.core.runners import SERVING
from exo_cli.engine.core.scheduler.planner import RULES, Blocked, LocalRunner, LocalState, PlannerView
from exo_cli.engine.core.state import Runner, State
from exo_cli.engine.core.tasks import GenerationTask, TaskStatus

_TRANSIENT_STATUSES = frozenset({"RunnerConnecting", "RunnerLoading", "RunnerWarmingUp", "RunnerShuttingDown"})


@dataclass(frozen=True, slots=True)
class RuleVerdict:
    """Whether a planner rule fires for a runner, and why."""

    rule: str
    fires: bool
    reason: str


def explain_runner(state: State, runner_id: str, at: datetime | None, *, upstream: bool = False) -> list[RuleVerdict]:
    """Return each rule's verdict for a runner, in priority order. The list is empty if the runner has no instance."""
    instance = state.instance_of_runner(runner_id)
    shard = instance.shard_for_runner(runner_id) if instance is not None else None
    if instance is None or shard is None:
        return []
    view = _infer_view(state, instance, shard, at)
    verdicts = []
    for name, rule in RULES.items():
        step = next(rule(view), None)  # The view has no other runner on this node.
        if upstream and name == "kill runner" and "RunnerFailed" not in view.statuses(instance):
            step = None
        if step is None:
            verdicts.append(RuleVerdict(name, fires=False, reason=_describe_idle_rule(name, view, instance, shard)))
        elif isinstance(step, Blocked):
            verdicts.append(RuleVerdict(name, fires=False, reason=step.reason))
        else:
            verdicts.append(RuleVerdict(name, fires=True, reason=f"{step.type} is next"))
    return verdicts


def _describe_idle_rule(rule: str, view: PlannerView, instance: Instance, shard: Shard) -> str:
    """Describe the situation of a runner to which a rule does not apply."""
    failures = view.state.failures.get(instance.instance_id)
    match rule:
        case "cancel tasks":
            return "no cancelled tasks on this runner"
        case "kill runner" if failures and failures.terminal:
            summary = f"{failures.runner_id} {failures.summary}"
            return f"{summary}; restart or delete {instance.instance_id} to clear the failure"
        case "kill runner" if failures and failures.is_held:
            return f"{failures.runner_id} has failed, and the master is deciding how to recover"
        case "kill runner":
            return f"instance {instance.instance_id} is placed and no rank has failed"
        case "create runner":
            return f"already exists: {view.describe_rank(shard)}"
        case "forward pending tasks":
            return "no active tasks to forward"
        case _:
            return f"runner is {view.runner_status(shard.runner_id) or 'not in the state'}"


def _infer_view(state: State, instance: Instance, shard: Shard, at: datetime | None) -> PlannerView:
    """Reconstruct what a node knows of one runner, assuming that it is alive and that each failure caused a backoff."""
    instance_id = instance.instance_id
    runners: dict[str, Runner] = {key: state.runners[key] for key in instance.runner_ids if key in state.runners}
    generations = {task_id: task for task_id, task in state.tasks.items() if isinstance(task, GenerationTask)}
    local = LocalState(shard.node_id)
    if runner := runners.get(shard.runner_id):
        process = LocalRunner(shard.runner_id, instance, runner.attempt or 0, runner.status)
        process.forwarded = {task_id for task_id, task in generations.items() if task.task_status == TaskStatus.RUNNING}
        for rank_id, rank in runners.items():  # One with a later status may have restarted since they connected.
            process.group_attempts[rank_id] = None if rank.since_index > runner.since_index else rank.attempt
        local.runners[shard.runner_id] = process
    failures = state.failures.get(instance_id)
    if at is not None and failures is not None and failures.last_at is not None:
        for _ in range(failures.count):
            local.start_backoff.record_failure(instance_id, failures.last_at.timestamp())
    for model_id, progress in state.downloads.get(shard.node_id, {}).items():
        if progress.kind == DownloadKind.ONGOING:
            local.downloading.add(model_id)
        if progress.permanent:
            local.download_backoff.block(model_id)
    # Leave out the other instances. There may be thousands, and the rules treat them independently.
    own = State(instances={instance_id: instance}, runners=runners, failures=state.failures, downloads=state.downloads)
    return PlannerView(local, own, generations, at.timestamp() if at else 0.0)


def is_stuck(state: State, instance: Instance, *, upstream: bool = False) -> bool:
    """Return whether an instance is deadlocked: it is not serving, nothing is in progress and no rule fires.

    A restart backoff ends by itself, so it does not count. `upstream` applies the rules of upstream exo's planner.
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
        for verdict in explain_runner(state, runner_id, at=None, upstream=upstream)
    )


def explain_matching_runners(
    state: State, prefix: str, at: datetime | None, *, upstream: bool = False
) -> list[rpc.Reason]:
    """Return the rule verdicts, as JSON values, for each placed runner that matches `prefix`.

    The prefix is matched against the runner, instance, model and node IDs and the node name.
    `at` is the time at which restart backoffs are evaluated, or None to ignore them.
    `upstream` applies the rules of the upstream exo project's planner instead of this project's.
    """
    rows: list[rpc.Reason] = []
    for instance in state.instances.values():
        for shard in instance.shards:
            member = state.nodes.get(shard.node_id)
            node_name = member.facts.name if member is not None else ""
            names = (instance.instance_id, shard.runner_id, shard.node_id, node_name, instance.served_card.model_id)
            if not any(name.startswith(prefix) for name in names):
                continue
            runner = state.runners.get(shard.runner_id)
            rows.append(
                {
                    "runner_id": shard.runner_id,
                    "node_id": shard.node_id,
                    "status": runner.status.type if runner is not None else None,
                    "stuck": is_stuck(state, instance, upstream=upstream),
                    "rules": [
                        {"rule": verdict.rule, "acts": verdict.fires, "why": verdict.reason}
                        for verdict in explain_runner(state, shard.runner_id, at, upstream=upstream)
                    ],
                }
            )
    return rows
