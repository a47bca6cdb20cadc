"""Safety checks that validate an event, its index and its term against the preceding state."""

from collections.abc import Callable, Mapping
from typing import Any, Final, NamedTuple

from exo_cli.engine.core.diagnostics import Diagnostic
from exo_cli.engine.core.events import InstanceCreated, Record, RunnerStatusUpdated, TaskStatusUpdated
from exo_cli.engine.core.hints import Hint, quote
from exo_cli.engine.core.invariants.findings import LOG_ENTITY_ID, Finding, Key
from exo_cli.engine.core.invariants.overcommitment import explain_overcommitment
from exo_cli.engine.core.runners import RunnerFailed, RunnerIdle, is_valid_transition
from exo_cli.engine.core.state import State
from exo_cli.engine.core.tasks import ACTIVE_TASK_STATUSES


class SafetyViolation(NamedTuple):
    """The result of a failed safety check, later reported as a Finding."""

    kind: str
    entity: Key
    diagnostic: Diagnostic


ORPHAN_TASK_REMEDY = Hint("exo node list", "restart every node: orphaned tasks are closed on startup")
_OTHER_LOG_REMEDY = Hint("exo node list", "replay another node's log: its copy may be intact")


def _check_runner_transition(state: State, event: RunnerStatusUpdated) -> SafetyViolation | None:
    """Return a violation for an invalid status transition within one attempt (process), or for an older attempt."""
    runner = state.runners.get(event.runner_id)
    if runner is None:
        return None
    old_status = runner.status.type
    new_status = event.runner_status.type
    if runner.attempt is not None and event.attempt is not None:
        if event.attempt > runner.attempt:
            return None  # A new process may report any status.
        if event.attempt < runner.attempt:
            reason = f"{new_status} of attempt {event.attempt} came after {old_status} of attempt {runner.attempt}"
            return _make_runner_violation("attempt_regression", event.runner_id, reason)

    if is_valid_transition(old_status, new_status) or runner.status == event.runner_status:
        return None
    # Without attempt numbers, Failed -> Idle is the only sign of a restart, so it is allowed.
    if event.attempt is None and type(runner.status) is RunnerFailed and type(event.runner_status) is RunnerIdle:
        return None
    reason = f"{new_status} cannot follow {old_status} in one attempt"
    return _make_runner_violation("illegal_transition", event.runner_id, reason)


def _make_runner_violation(kind: str, runner_id: str, reason: str) -> SafetyViolation:
    return SafetyViolation(kind, ("runner", runner_id), Diagnostic(reason, f"exo runners restart {quote(runner_id)}"))


def _check_task_transition(state: State, event: TaskStatusUpdated) -> SafetyViolation | None:
    """Return a violation if a finished task becomes active again."""
    task = state.tasks.get(event.task_id)
    if task is None or task.task_status in ACTIVE_TASK_STATUSES or event.task_status not in ACTIVE_TASK_STATUSES:
        return None
    reason = f"{event.task_status} cannot follow {task.task_status}"
    return SafetyViolation("illegal_transition", ("task", event.task_id), Diagnostic(reason, ORPHAN_TASK_REMEDY))


def _check_new_instance(state: State, event: InstanceCreated) -> SafetyViolation | None:
    """Return a violation if a new instance reuses the ID of a live one, or overcommits memory."""
    instance_id = event.instance.instance_id
    entity = ("instance", instance_id)
    remedy = f"exo delete {quote(instance_id)}"
    if instance_id in state.instances:
        reason = f"instance {instance_id} was created but already existed"
        return SafetyViolation("overwritten_instance", entity, Diagnostic(reason, remedy))
    if excess := explain_overcommitment(state, event.instance):
        return SafetyViolation("overcommitted_pool", entity, Diagnostic(excess, remedy))
    return None


# Event types not listed here are valid in any state.
SAFETY_CHECKS: Final[Mapping[type, Callable[[State, Any], SafetyViolation | None]]] = {
    RunnerStatusUpdated: _check_runner_transition,
    TaskStatusUpdated: _check_task_transition,
    InstanceCreated: _check_new_instance,
}


def check_record_order(state: State, record: Record) -> list[Finding]:
    """Return findings if a record's index is not the next one or its term regresses."""
    findings: list[Finding] = []
    if record.index != state.index + 1:
        findings.append(make_gap_finding(record.index, state.index, f"record {record.index} appears"))
    if record.term < state.term:
        reason = f"record {record.index} has term {record.term}, after term {state.term}"
        findings.append(make_log_finding("term_regression", record.index, Diagnostic(reason, _OTHER_LOG_REMEDY)))
    return findings


def make_gap_finding(index: int, last_index: int, description: str) -> Finding:
    """Build an `index_gap` finding for a log that jumps from `last_index` (-1 at its start) to `index`.

    `description` says what was found there, such as `record 7 appears`.
    """
    expected = last_index + 1
    missing = f"record {expected} is" if index == expected + 1 else f"records {expected} to {index - 1} are"
    if index <= expected:
        reason = f"{description} where {expected} was expected"
    elif last_index >= 0:
        reason = f"{description} after record {last_index}: {missing} missing"
    else:
        reason = f"{missing} missing"
    return make_log_finding("index_gap", index, Diagnostic(reason, _OTHER_LOG_REMEDY))


def make_log_finding(kind: str, index: int, diagnostic: Diagnostic) -> Finding:
    """Build a finding about the log itself at a single index."""
    return Finding.from_diagnostic((kind, LOG_ENTITY_ID), diagnostic, index, until_index=index, events=[index])
