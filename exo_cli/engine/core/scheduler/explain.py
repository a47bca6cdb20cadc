"""Explain, for each planner rule, why it does or does not fire for a runner.

The planner itself determines whether a rule fires; this module supplies the reason when it does not. With `upstream`,
it models upstream exo's planner, which never restarts a runner in a stale process group and so deadlocks when a sibling
restarts.
"""

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from datetime import datetime

from exo_cli.engine.core.events import DownloadKind
from exo_cli.engine.core.runners import SERVING, RunnerFailed
from exo_cli.engine.core.scheduler.planner import RULES, Local, LocalRunner, View
from exo_cli.engine.core.shards import Instance, Shard
from exo_cli.engine.core.state import State
from exo_cli.engine.core.tasks import OPEN, GenerationTask, TaskStatus

_MOVING = frozenset({"RunnerConnecting", "RunnerLoading", "RunnerWarmingUp", "RunnerShuttingDown"})


@dataclass(frozen=True, slots=True)
class Verdict:
    """Whether a planner rule fires for a runner, and why."""

    rule: str
    acts: bool
    why: str


@dataclass(frozen=True, slots=True)
class _Case:
    view: View
    instance: Instance
    shard: Shard

    @property
    def kind(self) -> str:
        """The runner's status name, for use in messages."""
        return self.view.status_of(self.shard.runner_id) or "not in the state"

    def siblings(self) -> Iterator[Shard]:
        """Iterate over the shards of the instance's other ranks."""
        return (shard for shard in self.instance.shards if shard.runner_id != self.shard.runner_id)

    def where(self, shard: Shard, which: str = "") -> str:
        """Describe a rank's runner, node and status. `connective` is inserted before the verb."""
        runner = self.view.state.runners.get(shard.runner_id)
        status = "not in the state" if runner is None else f"{runner.status.type} since record {runner.since_index}"
        return f"{shard.runner_id} on node {shard.node_id}{which} is {status}"

    def waits_for(self, allowed: frozenset[str]) -> str | None:
        """Describe the first sibling whose status is not in `allowed`, or return None if there is none."""
        blocker = next(
            (sibling for sibling in self.siblings() if self.view.status_of(sibling.runner_id) not in allowed), None
        )
        return None if blocker is None else f"waits for {self.where(blocker, ', which')}"


def reasons(state: State, runner_id: str, at: datetime | None, *, foreign: bool = False) -> list[Verdict]:
    """Return each rule's verdict for a runner, in priority order. The list is empty if the runner has no instance."""
    instance = state.instance_of_runner(runner_id)
    shard = instance.shard_of(runner_id) if instance is not None else None
    if instance is None or shard is None:
        return []
    state = _alone(state, instance)
    view = View(_local(state, shard.node_id, at), state, _admitted(state), at.timestamp() if at else 0.0)
    context = _Case(view, instance, shard)
    return [_judged(context, rule, foreign=foreign) for rule in RULES]


def _judged(case: _Case, rule: str, *, foreign: bool) -> Verdict:
    runner_id, instance_id = case.shard.runner_id, case.instance.instance_id
    actions = (
        candidate
        for candidate in RULES[rule](case.view)
        if (getattr(candidate, "runner_id", None) or runner_id) == runner_id and candidate.instance_id == instance_id
    )
    action = next(actions, None)
    if action is None or (rule == "kill runner" and foreign and not _is_killed_there(case)):
        return Verdict(rule, False, _FACTS[rule](case))
    return Verdict(rule, True, f"{action.type} is next")


def _is_killed_there(case: _Case) -> bool:
    statuses = [case.view.status_of(runner_id) for runner_id in case.instance.runner_ids]
    return "RunnerFailed" in statuses


def _local(state: State, node_id: str, at: datetime | None) -> Local:
    """Reconstruct a node's local state, assuming that each logged runner is alive and each failure caused a backoff."""
    local = Local(node_id)
    running_task_ids = {task_id for task_id, task in state.tasks.items() if task.task_status == TaskStatus.RUNNING}
    for instance in state.instances.values():
        shard = instance.shard_on(node_id)
        runner = state.runners.get(shard.runner_id) if shard is not None else None
        if shard is not None and runner is not None:
            # A sibling that reported later is not the incarnation that this runner connected to.
            group: dict[str, int | None] = {
                member_id: member.attempt if member.since_index <= runner.since_index else None
                for member_id in instance.runner_ids
                if (member := state.runners.get(member_id)) is not None
            }
            local.runners[shard.runner_id] = LocalRunner(
                shard.runner_id, instance, runner.attempt or 0, runner.status, group=group, forwarded=running_task_ids
            )
        failures = state.failures.get(instance.instance_id)
        if at is not None and failures is not None and failures.last_at is not None:
            for _ in range(failures.count):
                local.starts.record_failure(instance.instance_id, failures.last_at.timestamp())
    for model_id, progress in state.downloads.get(node_id, {}).items():
        if progress.kind == DownloadKind.ONGOING:
            local.downloading.add(model_id)
        if progress.permanent:
            local.downloads.forbid(model_id)
    return local


def _alone(state: State, instance: Instance) -> State:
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


def _admitted(state: State) -> dict[str, GenerationTask]:
    return {task_id: task for task_id, task in state.tasks.items() if isinstance(task, GenerationTask)}


def _no_cancel(case: _Case) -> str:
    cancelled = [task_id for task_id, task in case.view.admitted.items() if task.task_status == TaskStatus.CANCELLED]
    return f"task {cancelled[0]} is cancelled but not on this runner" if cancelled else "no cancelled tasks"


def _no_kill(case: _Case) -> str:
    failures = case.view.state.failures.get(case.instance.instance_id)
    if failures is not None and failures.terminal:
        summary = f"{failures.runner_id} failed {failures.count} times in a row"
        return f"{summary}; restart or delete {case.instance.instance_id} to clear the failure"
    return f"instance {case.instance.instance_id} is placed and no rank has failed"


def _no_create(case: _Case) -> str:
    state, instance_id = case.view.state, case.instance.instance_id
    if case.shard.runner_id in case.view.local.runners:
        return f"already exists: {case.where(case.shard)}"
    failures = state.failures.get(instance_id)
    if failures is not None and failures.terminal:
        return f"instance {instance_id} failed {failures.count} times in a row; last error: {failures.last_error}"
    failed_sibling = next(
        (sibling for sibling in case.siblings() if case.view.status_of(sibling.runner_id) == "RunnerFailed"), None
    )
    if failed_sibling is not None:
        return f"waits for {case.where(failed_sibling, ', which')}"
    backoff_seconds = case.view.local.starts.until(instance_id) - case.view.now
    last_error = failures.last_error if failures is not None else None
    return f"retrying in {backoff_seconds:.1f} s; last error: {last_error}"


def _no_download(case: _Case) -> str:
    model_id, node_id = case.instance.model_card.model_id, case.shard.node_id
    progress = case.view.state.downloads.get(node_id, {}).get(model_id)
    if case.view.has_files(case.instance, node_id):
        return f"{model_id} is on node {node_id}"
    if case.shard.runner_id not in case.view.local.runners:
        return f"runner is {case.kind}"
    return _download(case, node_id) if progress is not None else f"runner is {case.kind}, past the download phase"


def _download(case: _Case, node_id: str) -> str:
    model_id = case.instance.model_card.model_id
    progress = case.view.state.downloads.get(node_id, {}).get(model_id)
    if progress is None:
        return f"node {node_id} has reported no download of {model_id}"
    error = f": {progress.error_message}" if progress.error_message else ""
    return (
        f"{model_id} on node {node_id} is {progress.kind}, {progress.downloaded_bytes} of {progress.total_bytes}{error}"
    )


def _no_connect(case: _Case) -> str:
    if case.shard.world_size == 1:
        return "a single rank needs no group"
    if case.kind != "RunnerIdle":
        return f"runner is {case.kind}, not RunnerIdle"
    if blocker := case.waits_for(frozenset({"RunnerIdle", "RunnerConnecting"})):
        return blocker
    return f"the last rank connects last: {case.waits_for(frozenset({'RunnerConnecting'}))}"


def _no_load(case: _Case) -> str:
    pending_node_id = next(
        (candidate for candidate in case.instance.node_ids if not case.view.has_files(case.instance, candidate)), None
    )
    required_status = "RunnerIdle" if case.shard.world_size == 1 else "RunnerConnected"
    if case.kind != required_status:
        return f"runner is {case.kind}, not {required_status}"
    if pending_node_id is not None:
        shard = next(candidate for candidate in case.instance.shards if candidate.node_id == pending_node_id)
        return f"waits for node {pending_node_id}: {case.where(shard)}; {_download(case, pending_node_id)}"
    return case.waits_for(frozenset({"RunnerConnected", "RunnerLoading", "RunnerLoaded"})) or "not blocked"


def _no_warm_up(case: _Case) -> str:
    if case.kind != "RunnerLoaded":
        return f"runner is {case.kind}, not RunnerLoaded"
    warm_statuses = frozenset({"RunnerWarmingUp", *SERVING})
    return case.waits_for(warm_statuses if case.shard.rank == 0 else warm_statuses | {"RunnerLoaded"}) or "not blocked"


def _no_forward(case: _Case) -> str:
    if not any(task.task_status in OPEN for task in case.view.admitted.values()):
        return "no active tasks"
    if case.kind not in SERVING:
        return f"runner is {case.kind}, not RunnerReady"
    return case.waits_for(SERVING) or "all active tasks were forwarded"


_FACTS: dict[str, Callable[[_Case], str]] = {
    "cancel tasks": _no_cancel,
    "kill runner": _no_kill,
    "create runner": _no_create,
    "download model": _no_download,
    "connect group": _no_connect,
    "load model": _no_load,
    "warm up": _no_warm_up,
    "forward pending tasks": _no_forward,
}


def is_stuck(state: State, instance: Instance, at: datetime | None, *, foreign: bool = False) -> bool:
    """Return whether an instance is deadlocked: it is not serving, nothing is in progress and no rule fires."""
    runners = [state.runners.get(runner_id) for runner_id in instance.runner_ids]
    statuses = [runner.status.type if runner is not None else None for runner in runners]
    failures = state.failures.get(instance.instance_id)
    is_terminal = failures is not None and failures.terminal
    if is_terminal or all(status in SERVING for status in statuses) or _MOVING & set(statuses):
        return False
    if any(runner is not None and isinstance(runner.status, RunnerFailed) for runner in runners):
        return False
    model_id = instance.model_card.model_id
    for node_id in instance.node_ids:
        progress = state.downloads.get(node_id, {}).get(model_id)
        if progress is not None and progress.kind == DownloadKind.ONGOING:
            return False
    return not any(
        verdict.acts for runner_id in instance.runner_ids for verdict in reasons(state, runner_id, at, foreign=foreign)
    )


def reason_items(
    state: State, wanted: str, at: datetime | None, *, node: str = "", foreign: bool = False
) -> list[dict[str, object]]:
    """Return the rule verdicts, as JSON values, for each placed runner that matches `prefix`.

    The prefix is matched against the runner, instance, model and node IDs and the node name.
    """
    rows: list[dict[str, object]] = []
    for instance in state.instances.values():
        for shard in instance.shards:
            member = state.nodes.get(shard.node_id)
            node_name = member.facts.name if member is not None else ""
            names = (instance.instance_id, shard.runner_id, shard.node_id, node_name, instance.model_card.model_id)
            if not any(name.startswith(wanted) for name in names) or not shard.node_id.startswith(node):
                continue
            runner = state.runners.get(shard.runner_id)
            rows.append(
                {
                    "runner_id": shard.runner_id,
                    "node_id": shard.node_id,
                    "status": runner.status.type if runner is not None else None,
                    "stuck": is_stuck(state, instance, at, foreign=foreign),
                    "rules": [
                        {"rule": verdict.rule, "acts": verdict.acts, "why": verdict.why}
                        for verdict in reasons(state, shard.runner_id, at, foreign=foreign)
                    ],
                }
            )
    return rows
