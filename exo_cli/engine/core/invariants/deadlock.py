"""Detect instances that are not serving and cannot make progress.

The check runs only at the current end of the log, because most earlier waits are transient. A log that is not `timed`
has no timestamps. It comes from upstream exo, a separate project, and is judged by the rules of upstream's planner.
"""

from collections.abc import Iterator
from datetime import datetime

from exo_cli.engine.core.diagnostics import Diagnostic
from exo_cli.engine.core.hints import quote
from exo_cli.engine.core.instance import Instance
from exo_cli.engine.core.invariants.checker import CONVERGENCE_TIMEOUT, InvariantChecker
from exo_cli.engine.core.invariants.convergence import format_failure
from exo_cli.engine.core.invariants.findings import Finding
from exo_cli.engine.core.runners import RunnerIdle
from exo_cli.engine.core.scheduler.explain import explain_runner, is_stuck
from exo_cli.engine.core.state import State

NO_PROGRESS = "no_progress"


def check_deadlocks(checker: InvariantChecker, state: State, at: datetime | None, *, timed: bool) -> None:
    """Report new deadlocks and resolve cleared ones. `at` is the time of the last record, or the current time."""
    findings = checker.findings
    deadlocks = {
        (NO_PROGRESS, deadlock.id): deadlock
        for deadlock in _find_deadlocks(state, at, is_upstream_log=not timed)
        if checker.shows_instance(state, state.instances[deadlock.id])
    }
    for key, active_finding in list(findings.active.items()):
        kind, _ = key
        if kind == NO_PROGRESS and key not in deadlocks:
            findings.resolve(key, state.index, active_finding.events)
    for key, finding in deadlocks.items():
        if key not in findings.active:
            findings.add(finding)


def _find_deadlocks(state: State, now: datetime | None, *, is_upstream_log: bool) -> Iterator[Finding]:
    """Yield a finding for each stuck instance. `now` is None if the time is unknown.

    An instance gets more time if one of its runners changed status recently. That does not apply to a log written by
    upstream exo, which has no timestamps.
    """
    for instance in state.instances.values():
        runners = [state.runners[runner_id] for runner_id in instance.runner_ids if runner_id in state.runners]
        wait_times = [now - runner.since for runner in runners if now and runner.since]
        has_changed_recently = any(wait_time < CONVERGENCE_TIMEOUT for wait_time in wait_times)
        if has_changed_recently and not is_upstream_log:
            continue
        if is_stuck(state, instance, upstream=is_upstream_log):
            since_index = max((runner.since_index for runner in runners), default=state.index)
            remedy = f"exo runners restart {quote(instance.instance_id)}"
            diagnostic = Diagnostic(_explain_deadlock(state, instance, now, is_upstream_log), remedy)
            key = NO_PROGRESS, instance.instance_id
            yield Finding.from_diagnostic(key, diagnostic, since_index, events=[since_index])


def _explain_deadlock(state: State, instance: Instance, now: datetime | None, is_upstream_log: bool) -> str:
    """Explain a stuck instance: by a partial restart, else by what its runners wait for, else by their statuses."""
    # In a partial restart, one runner restarts while the others keep running. Only upstream exo cannot recover from it.
    if is_upstream_log and (reason := _explain_partial_restart(state, instance)):
        return f"instance {instance.instance_id} is not serving: {reason}"
    waits = [
        f"{runner_id} {verdict.reason}"
        for runner_id in instance.runner_ids
        for verdict in explain_runner(state, runner_id, now, upstream=is_upstream_log)
        if "waits for" in verdict.reason
    ]
    statuses: list[str] = []
    for runner_id in instance.runner_ids:
        runner = state.runners.get(runner_id)
        statuses.append(f"{runner_id} is {runner.status.type if runner else 'missing'}")
    detail = "; ".join(waits) or ", ".join(statuses)
    return f"instance {instance.instance_id} is not serving, and no planner rule applies: {detail}"


def _explain_partial_restart(state: State, instance: Instance) -> str | None:
    """Describe a rank that failed and restarted while a peer kept running, or return None if there is none.

    Upstream exo's planner cannot recover from that.
    """
    failures = state.failures.get(instance.instance_id)
    if failures is None:
        return None
    failed_runner = state.runners.get(failures.runner_id)
    has_restarted = failed_runner is not None and failed_runner.since_index > failures.last_index
    if not has_restarted:
        return None
    for runner_id in instance.runner_ids:
        runner = state.runners.get(runner_id)
        if runner is None or isinstance(runner.status, RunnerIdle):
            continue
        if runner.since_index < failures.last_index:  # Its status has not changed since before the failure.
            failure_text = format_failure(f" at record {failures.last_index}", failures.last_error)
            peer_text = f"{runner_id} did not: it has been {runner.status.type} since record {runner.since_index}"
            return f"{failures.runner_id} {failure_text} and restarted, but {peer_text}"
    return None
