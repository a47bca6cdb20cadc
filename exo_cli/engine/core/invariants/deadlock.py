"""Standstill: instances that serve nobody and in which nothing can move again, as far as a log goes.

That is judged where the log ends, or has come to for now: on the way most of what waits goes on a moment later.
"""

import shlex
from collections.abc import Iterator
from datetime import datetime

from exo_cli.engine.core.invariants.checker import SETTLED
from exo_cli.engine.core.invariants.convergence import failure_told
from exo_cli.engine.core.invariants.findings import Finding, Findings
from exo_cli.engine.core.runners import RunnerIdle
from exo_cli.engine.core.scheduler.explain import is_stuck, reasons
from exo_cli.engine.core.shards import Instance
from exo_cli.engine.core.state import State

KIND = "no_progress"


def judge_standstill(findings: Findings, state: State, at: datetime | None, *, timed: bool) -> None:
    """Bring the findings up to date: `at` is the time of the last record, or now. What moves again is over."""
    found = {(KIND, each.id): each for each in _standing_still(state, at, timed=timed)}
    for key, known in list(findings.lasting.items()):
        if key[0] == KIND and key not in found:
            findings.end(key, state.index, known.events)
    for key, finding in found.items():
        if key not in findings.lasting:
            findings.add(finding)


def _standing_still(state: State, at: datetime | None, *, timed: bool) -> Iterator[Finding]:
    for instance in state.instances.values():
        known = [each for runner_id in instance.runner_ids if (each := state.runners.get(runner_id))]
        waited = [at - each.since for each in known if at and each.since]
        if timed and min(waited, default=SETTLED) < SETTLED:
            continue
        if is_stuck(state, instance, at, foreign=not timed):
            since = max((each.since_index for each in known), default=state.index)
            remedy = f"exo runners restart {shlex.quote(instance.instance_id)}"
            yield Finding(KIND, instance.instance_id, since, _why(state, instance, at, timed), remedy, events=[since])


def _why(state: State, instance: Instance, at: datetime | None, timed: bool) -> str:
    """What each rank waits for; or, where that is why, the rank that failed and the one that was not ended with it."""
    if not timed and (why := _left_behind(state, instance)) is not None:
        return f"instance {instance.instance_id} serves nobody: {why}"
    waits = [
        f"{runner_id} {verdict.why}"
        for runner_id in instance.runner_ids
        for verdict in reasons(state, runner_id, at, foreign=not timed)
        if "waits for" in verdict.why
    ]
    where = ", ".join(
        f"{each} is {runner.status.type if (runner := state.runners.get(each)) else 'not there'}"
        for each in instance.runner_ids
    )
    return f"instance {instance.instance_id} serves nobody, and no rule of the planner can move it: " + (
        "; ".join(waits) or where
    )


def _left_behind(state: State, instance: Instance) -> str | None:
    """A rank failed and began anew, and another goes on as before: there the public system's planner has no rule."""
    failures = state.failures.get(instance.instance_id)
    again = state.runners.get(failures.runner_id) if failures is not None else None
    if failures is None or again is None or again.since_index <= failures.last_index:
        return None
    for runner_id in instance.runner_ids:
        runner = state.runners.get(runner_id)
        if runner is None or isinstance(runner.status, RunnerIdle):
            continue
        if runner.since_index < failures.last_index:
            failed = failure_told(f" at record {failures.last_index}", failures.last_error)
            how = f"{runner_id} did not: it is {runner.status.type} since record {runner.since_index}"
            return f"{failures.runner_id} {failed} and began anew, and {how}"
    return None
