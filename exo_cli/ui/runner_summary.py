"""`exo runners why` in plain words: what each runner is doing or waiting for, and what to do about it."""

import re
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from exo_cli.engine.core.protocol import rpc

_ACTIVITIES = {
    None: "waiting to start",
    "RunnerIdle": "preparing to load",
    "RunnerConnecting": "connecting to the other ranks",
    "RunnerConnected": "preparing to load",
    "RunnerLoading": "loading",
    "RunnerLoaded": "waiting to warm up",
    "RunnerWarmingUp": "warming up",
    "RunnerReady": "ready",
    "RunnerRunning": "answering requests",
    "RunnerShuttingDown": "stopping",
    "RunnerFailed": "failed",
}
_SERVING = frozenset({"RunnerReady", "RunnerRunning"})


def summarize_runners(
    reasons: Sequence[rpc.Reason], runners: Sequence[rpc.Runner], instances: Sequence[rpc.Instance]
) -> Iterator[str]:
    """Yield each runner's activity from the planner's `reasons`, followed by indented details unless it is serving."""
    # An instance that is pending (waiting to be placed) has no real runner yet, only a placeholder row in `runners`.
    # The reason for such an instance has the instance's ID as its `runner_id`, so index the rows by both IDs.
    rows_by_id = dict[str, rpc.Runner]()
    for row in runners:
        rows_by_id[row["instance_id"]] = row
        rows_by_id[row["runner_id"]] = row
    progress_by_instance = {instance["instance_id"]: instance.get("progress") for instance in instances}
    for reason in reasons:
        runner_or_instance_id = reason["runner_id"]
        status = reason["status"]
        runner = rows_by_id.get(runner_or_instance_id) or {"runner_id": runner_or_instance_id}
        activity = _ACTIVITIES.get(status, status)
        host = "" if status == "pending" else f" on {reason['node_id']}"
        yield f"{runner.get('model') or runner_or_instance_id}{host}: {activity}"
        if status not in _SERVING:
            progress = progress_by_instance.get(runner.get("instance_id") or "")
            yield from _format_details(reason, runner, progress)


def _format_details(reason: rpc.Reason, runner: Mapping[str, Any], progress: str | None) -> Iterator[str]:
    """Yield a runner's error or progress, what blocks it, and the commands that may help."""
    error = runner.get("error") or runner.get("last_error")
    # The planner has a rule for each step of a runner's life (download, connect, load...), and explains each in order.
    # A pending instance has the rule `reschedule` instead, and may have a `remedy`.
    explanations = {rule["rule"]: rule["why"] for rule in reason["rules"]}
    blocker = next((text for text in explanations.values() if "waits for" in text), "")  # The earliest blocked step.
    details = [blocker] if error and error in blocker else [error or progress, blocker]
    if reason["stuck"]:
        details.append("deadlock: no runner of this model can make progress")
    for detail in filter(None, details):
        yield f"  {_use_plain_words(detail)}"
    if "remedy" in explanations:
        yield f"  hint: {explanations['remedy']}"
    if error:
        yield f"  see its log: exo runners logs {reason['runner_id']}"
    if reason["stuck"] or runner.get("given_up"):
        yield f"  try again: exo runners restart {reason['runner_id']}"


def _use_plain_words(text: str) -> str:
    return re.sub(r"\b(Runner[A-Z]\w+)( since record \d+)?", lambda match: _ACTIVITIES.get(match[1], match[0]), text)
