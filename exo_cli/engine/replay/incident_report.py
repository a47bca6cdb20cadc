"""Describe a log's incidents for output: cause, effect, time to recovery and the commands to run next."""

import shlex
from collections.abc import Iterator

from exo_cli.engine.core.desired_state import describe_pending_reason
from exo_cli.engine.core.events import PendingReason
from exo_cli.engine.core.lib.units import format_count, format_elapsed
from exo_cli.engine.core.protocol.instance_json import format_rfc3339
from exo_cli.engine.core.replay import reports
from exo_cli.engine.core.replay.fold import LogFold
from exo_cli.engine.core.replay.incidents import ABSENCE_KINDS, MAX_REQUESTS, RUNNER_KINDS, Incident, Outage, Position
from exo_cli.engine.core.replay.root_cause import group_by_root_cause
from exo_cli.engine.core.replay.signals import summarize_error
from exo_cli.engine.replay.journal import read_journal_entries
from exo_cli.engine.replay.names import Names
from exo_cli.engine.store.catalogue import shorten_model_name

CRASH_LOOP_FAILURES = 3
MAX_REJECTIONS = 20
_RESOURCES = {"memory": "memory", "disk": "disk space"}
_NO_RECORD = Position(-1, None)
_Remedy = tuple[list[str], str]
"""The arguments of an `exo` command, and a comment on it."""
REPLAY_COMMAND = "exo replay LOG"
"""The start of a suggested replay command. The CLI substitutes the path that it was given."""


def describe_incidents(fold: LogFold, path: str) -> list[reports.Incident]:
    """Return the incidents of a replayed log, and the rejected placements in its journal, oldest first."""
    names = Names.of_fold(fold)
    items = [_describe_incident(incident, fold, names) for incident in group_by_root_cause(fold.incidents.incidents)]
    for rejection in _describe_rejections(fold, path, names):
        later = (number for number, item in enumerate(items) if (item["at"] or "") > (rejection["at"] or ""))
        items.insert(next(later, len(items)), rejection)
    return items


def incident_mentions(incident: reports.Incident, entity_id: str) -> bool:
    """Return whether an incident involves a node, model, instance, runner or request."""
    subjects = (incident["node_id"], incident["runner_id"], *(item["node_id"] for item in incident["consequences"]))
    return entity_id in (*subjects, *incident["model_ids"], *incident["instance_ids"], *incident["task_ids"])


def _describe_incident(incident: Incident, fold: LogFold, names: Names) -> reports.Incident:
    start, end, outages = incident.start, incident.end, incident.outages
    model_ids = list(dict.fromkeys(filter(None, [incident.model_id, *(outage.model_id for outage in outages)])))
    has_recovered = end not in {None, start} and not (outages and all(item.status == "deleted" for item in outages))
    is_loop = incident.kind == "runner_crashed" and incident.count >= CRASH_LOOP_FAILURES
    return {
        "kind": "crash_loop" if is_loop else incident.kind,
        "root_cause": incident.root_cause,
        "status": "ongoing" if end is None else "recovered" if has_recovered else "ended",
        "at": format_rfc3339(start.at),
        "since_index": start.index,
        "until_index": None if end is None else end.index,
        "until_at": None if end is None else format_rfc3339(end.at),
        "recovery_seconds": end.seconds_since(start) if end is not None and has_recovered else None,
        "host": names.format_host(incident.node_id) or None,
        "node_id": incident.node_id or None,
        "peer": names.format_host(incident.peer_id) or None,
        "peer_id": incident.peer_id or None,
        "models": [shorten_model_name(model_id) for model_id in model_ids],
        "model_ids": model_ids,
        "instance_ids": [instance_id for outage in outages for instance_id in outage.instance_ids],
        "runner_id": incident.runner_id or None,
        "task_ids": incident.task_ids,
        "migrated": incident.n_migrated,
        "count": incident.count,
        "cause": names.substitute(incident.cause),
        "consequences": [_describe_consequence(item, names) for item in incident.consequences],
        "effect": names.substitute("; ".join(_iter_effects(incident, fold))) or "no model was affected",
        "next": f"{REPLAY_COMMAND} {shlex.join(_suggest_query(incident, fold, names))}",
        "remedy": _suggest_remedy(incident, fold, names) if fold.timed and end is None else None,
    }


def _describe_consequence(fault: Incident, names: Names) -> reports.Consequence:
    return {
        "kind": fault.kind,
        "at": format_rfc3339(fault.start.at),
        "since_index": fault.start.index,
        "host": names.format_host(fault.node_id) or None,
        "node_id": fault.node_id or None,
        "cause": names.substitute(fault.note or fault.cause),
    }


def _iter_effects(incident: Incident, fold: LogFold) -> Iterator[str]:
    if incident.note:
        yield incident.note
    yield from dict.fromkeys(_describe_outage(outage, fold) for outage in incident.outages)
    if n_requests := len(incident.task_ids):
        requests = f"{'at least ' if n_requests == MAX_REQUESTS else ''}{format_count(n_requests, 'request')}"
        migrated = f", {incident.n_migrated} migrated after {format_elapsed(incident.pause_seconds)}"
        yield f"{requests} interrupted{migrated if incident.n_migrated else ''}"
    absences = {fault.node_id: fault for fault in (incident, *incident.consequences) if fault.kind in ABSENCE_KINDS}
    for node_id, fault in absences.items():
        if fault.cleared is None:
            yield f"{node_id} has not rejoined"
        else:
            yield f"{node_id} rejoined {_format_delay(incident.start, fault.cleared)}"
    if incident.kind == "download_failed" and not incident.outages:
        yield "the model's files are incomplete" if incident.cleared is None else "a later attempt succeeded"


def _format_delay(start: Position, end: Position) -> str:
    seconds = end.seconds_since(start)
    return f"at record {end.index}" if seconds is None else f"after {format_elapsed(seconds)}"


def _describe_outage(outage: Outage, fold: LogFold) -> str:
    model, nodes, is_replaced = outage.model_id, ", ".join(outage.node_ids), len(outage.instance_ids) > 1
    condition = f"pending ({outage.blocker})" if outage.blocker else "down"
    match outage.status:
        case "recovered" if outage.is_resumed:
            return f"{model} was paused until its nodes were back"
        case "recovered":
            return f"{model} was {condition} until it {f'was placed again on {nodes}' if is_replaced else 'loaded'}"
        case "deleted":
            return f"{model} was {condition} until it was deleted"
        case "pending" if pending := fold.state.pending_placements.get(outage.placement_id):
            return f"{model} is pending ({describe_pending_reason(pending.reason, pending.missing_bytes)})"
        case "unplaced":
            return f"{model} was deleted and not placed again"
        case "down" if _has_given_up(outage, fold):
            return f"{model} is down and is no longer retried"
        case _:
            return f"{model} was placed again on {nodes} but is not ready" if is_replaced else f"{model} is down"


def _has_given_up(outage: Outage, fold: LogFold) -> bool:
    failures = fold.state.failures.get(outage.instance_ids[-1])
    downloads = (fold.state.downloads.get(node_id, {}).get(outage.model_id) for node_id in outage.node_ids)
    is_terminal = fold.timed and failures is not None and failures.terminal
    return is_terminal or any(progress is not None and progress.permanent for progress in downloads)


def _suggest_query(incident: Incident, fold: LogFold, names: Names) -> list[str]:
    """Return replay options that show more about an incident. They need no running cluster."""
    tracker = fold.incidents
    for outage in incident.outages:
        instance_id = outage.instance_ids[-1]
        if outage.end is None and (instance_id in tracker.instances or instance_id in tracker.deleted_instances):
            return ["--why", instance_id, *(["--at", str(fold.state.index)] if fold.is_done else [])]
    first = ["--from", str(max(0, incident.start.index - 5))]
    is_from_snapshot = incident.start.index < (fold.first_index or 0) or (fold.timed and incident.start.at is None)
    if is_from_snapshot or incident.kind in {"master_changed", "request_migrated"} or not incident.node_id:
        return ["--events", *first, "--to", str(incident.start.index + 10)]
    subject = incident.runner_id if incident.kind in RUNNER_KINDS else names.select_host_argument(incident.node_id)
    return ["--explain", subject, *first]


def _suggest_remedy(incident: Incident, fold: LogFold, names: Names) -> str:
    """Return a command for an ongoing incident. Its comment says where to run it, or what to do first."""
    outages = [outage for outage in incident.outages if outage.end is None]
    faults = (incident, *incident.consequences)
    shortages = (fault for fault in faults if fault.root_cause in _RESOURCES)
    precondition = next((f"after freeing {_RESOURCES[item.root_cause]} on {item.node_id}" for item in shortages), "")
    remedies_by_priority = (
        *(_suggest_placement(outage, fold) for outage in outages),
        *(_suggest_repair(fault) for fault in faults if fault.cleared is None),
        *(_suggest_recovery(outage, fold, precondition) for outage in outages),
    )
    download = ["models", "pull", incident.model_id], precondition or f"on {incident.node_id}"
    command, comment = next(filter(None, remedies_by_priority), download)
    return f"{shlex.join(['exo', *command])}  # {' '.join(names.substitute(comment).split())}".removesuffix("  # ")


def _suggest_placement(outage: Outage, fold: LogFold) -> _Remedy | None:
    """Return the command that places a model again, if the cluster will not reschedule it."""
    instance = fold.incidents.deleted_instances.get(outage.instance_ids[-1])
    if outage.status != "unplaced" or instance is None:
        return None
    return ["place", instance.path or shorten_model_name(outage.model_id)], ""


def _suggest_repair(fault: Incident) -> _Remedy | None:
    """Return the remedy for a fault of a host or of the network."""
    match fault.kind:
        case "version_mismatch":
            return ["version"], f"on {fault.node_id}; then install the same version on every node"
        case "node_lost" | "node_stopped":
            return ["node", "start"], f"on {fault.node_id}; if it is running, run exo doctor network there"
        case "port_blocked":
            return ["cluster", "topology", "--measure"], f"after opening the ring ports on {fault.node_id}"
        case "link_lost":
            return ["doctor", "network"], f"after checking the link between {fault.peer_id} and {fault.node_id}"
        case _:
            return None


def _suggest_recovery(outage: Outage, fold: LogFold, precondition: str) -> _Remedy:
    """Return the remedy for a model that is down although its hosts and links work."""
    model, pending = shorten_model_name(outage.model_id), fold.state.pending_placements.get(outage.placement_id)
    if outage.status == "down" and _has_given_up(outage, fold):
        return ["runners", "restart", outage.instance_ids[-1]], precondition
    if pending is not None and pending.reason is PendingReason.INSUFFICIENT_MEMORY:
        plan = ["place", pending.instance.model_card.path or model, "--new", "--dry-run"]
        return plan, "shows what fits; the model returns once enough memory is free"
    return ["wait", model], precondition or "the cluster is still trying"


def _describe_rejections(fold: LogFold, path: str, names: Names) -> list[reports.Incident]:
    """Describe the latest placements that did not fit. They changed no state, so they have no record."""
    latest: dict[str, tuple[str, int]] = {}
    until = (format_rfc3339(fold.last_at) or "") if fold.is_done else None
    for entry in read_journal_entries(path, "refused"):
        at = entry.get("at")
        if entry.get("code") not in ("infeasible", "cordoned") or not isinstance(at, str):
            continue
        if until is not None and at > until:
            continue
        cause = names.substitute(summarize_error(str(entry.get("reason")).partition("\n")[0]))
        _, count = latest.pop(cause, ("", 0))
        latest[cause] = at, count + 1
        if len(latest) > MAX_REJECTIONS:
            del latest[next(iter(latest))]
    rejection = Incident(
        kind="placement_rejected",
        root_cause="other",
        start=_NO_RECORD,
        cleared=_NO_RECORD,
        node_id="",
        cause="",
        note="the model was not placed",
    )
    template = _describe_incident(rejection, fold, names)
    template.update({"since_index": None, "until_index": None, "next": f"{REPLAY_COMMAND} --show nodes"})
    return [{**template, "at": at, "cause": cause, "count": count} for cause, (at, count) in latest.items()]
