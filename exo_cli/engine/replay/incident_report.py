"""Describe a log's incidents for output: cause, effect, time to recovery and the commands to run next.

An incident is a root fault, the further faults that it caused, and its outages: the periods in which a replica did not
serve. Its `condition`, if any, is a logged impairment of a node or link. `cleared` is when the fault ended, and `end`
when the outages had too. It `is_retired` if its machine left the cluster permanently. The journal is a node's local
diagnostic file. A fold is a replayed log; `fold.is_done` means that it stopped at a requested index or time.
"""

import re
import shlex
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from copy import copy, deepcopy
from datetime import UTC, datetime
from itertools import chain
from pathlib import Path
from typing import Literal, NamedTuple

from exo_cli.engine.core.desired_state import desired_instances
from exo_cli.engine.core.diagnostics import NO_MASTER
from exo_cli.engine.core.hints import quote, split_hint
from exo_cli.engine.core.invariants.findings import FindingJson
from exo_cli.engine.core.lib.units import format_count, format_elapsed
from exo_cli.engine.core.protocol.instance_json import format_rfc3339
from exo_cli.engine.core.quorum import diagnose_no_quorum
from exo_cli.engine.core.replay import reports
from exo_cli.engine.core.replay.fold import LogFold
from exo_cli.engine.core.replay.incidents import (
    ABSENCE_KINDS,
    HOST_KINDS,
    MAX_REQUESTS,
    RUNNER_KINDS,
    Incident,
    Outage,
    Position,
)
from exo_cli.engine.core.replay.recurrence import Pattern, measure_pattern, merge_recurrences
from exo_cli.engine.core.replay.root_cause import combine, group_by_root_cause
from exo_cli.engine.core.replay.signals import summarize_error
from exo_cli.engine.core.state import with_reachable_nodes
from exo_cli.engine.replay.abandoned import replay_abandoned_logs
from exo_cli.engine.replay.journal import iter_unlogged_signals, read_journal_entries
from exo_cli.engine.replay.names import Names
from exo_cli.engine.replay.remedies import choose_remedy, diagnose_placement, has_given_up
from exo_cli.engine.store.catalogue import shorten_model_name

CRASH_LOOP_FAILURES = 3
_MIN_RECURRING_COUNT = 3
MAX_REJECTIONS = 20
# The context that a suggested query shows around an incident's first record.
_RECORDS_BEFORE = 5
_RECORDS_AFTER = 10
_NO_RECORD = Position(-1, None)
_KINDS_THAT_NEED_A_MASTER = HOST_KINDS - {"version_mismatch"} | {
    "cluster_down",
    "placement_pending",
    "placement_lost",
    "rollout_blocked",
}
_ROLLED_BACK_INSTANCE = re.compile(r"created (i-\w+)[,)]")
REPLAY_COMMAND = "exo replay LOG"
"""The start of a suggested replay command. The CLI substitutes the path that it was given."""


class Period(NamedTuple):
    """The part of a log whose incidents are listed. `since` and `until` are the times that selected it, if any."""

    first: int | None = None
    last: int | None = None
    since: datetime | None = None
    until: datetime | None = None

    def overlaps(self, incident: Incident) -> bool:
        """Return whether an incident, from its start to its end or any later report of it, overlaps the period."""
        end = incident.end
        last_index = None if end is None else max(end.index, incident.detected.index)
        return self.overlaps_indexes(incident.start.index, last_index)

    def overlaps_indexes(self, first_index: int, last_index: int | None) -> bool:
        """Return whether a range of records overlaps the period. Without `last_index`, the range is ongoing."""
        if self.last is not None and first_index > self.last:
            return False
        return last_index is None or self.first is None or last_index >= self.first


WHOLE_LOG = Period()


def describe_incidents(
    fold: LogFold, path: str, period: Period = WHOLE_LOG, peer_logs: Sequence[str] = ()
) -> list[reports.Incident]:
    """Return the incidents of a replayed log, of its journal and of abandoned records, oldest first."""
    names = Names.of_fold(fold)
    fold, missing_since = _add_unlogged_faults(fold, path)
    # A recurring fault is counted and dated within the period.
    incidents = merge_recurrences(filter(period.overlaps, _collect_incidents(fold, missing_since)))
    items = [_describe_incident(incident, fold, names) for incident in incidents]
    # Without a master, a lost node cannot be retired and a model cannot be placed, so that remedy comes first.
    if blocker := next((item for item in items if item["kind"] in {"no_quorum", "no_master"}), None):
        for item in items:
            if item["status"] == "ongoing" and item["kind"] in _KINDS_THAT_NEED_A_MASTER:
                item.update({"remedy": blocker["remedy"], "advice": blocker["advice"]})
    abandoned = dict(chain.from_iterable(map(replay_abandoned_logs, (path, *peer_logs))))
    # The others have no index in this log, so each goes before the first item with a later time.
    others = [
        *_describe_rejections(fold, path, names, period),
        *_describe_abandoned(fold, abandoned, period),
        *_describe_dropped_placements(fold, (path, *peer_logs), abandoned, period),
    ]
    for other in others:
        later_positions = (position for position, item in enumerate(items) if (item["at"] or "") > (other["at"] or ""))
        items.insert(next(later_positions, len(items)), {**other, "since_index": None, "until_index": None})
    return items


def describe_downtime(fold: LogFold, path: str, period: Period = WHOLE_LOG) -> list[reports.Downtime]:
    """Return the downtime of all models that overlaps a period, oldest first."""
    fold, _ = _add_unlogged_faults(fold, path)
    items: list[reports.Downtime] = []
    for downtime in fold.incidents.downtime.list_all():
        start, end = downtime.start, downtime.end
        if not period.overlaps_indexes(start.index, None if end is None else end.index):
            continue
        status = "recovered" if downtime.has_recovered else "ended"
        items.append(
            {
                "model": shorten_model_name(downtime.model_id),
                "model_id": downtime.model_id,
                "status": "ongoing" if end is None else status,
                "is_first_load": downtime.is_first_load,
                "at": format_rfc3339(start.at),
                "since_index": start.index,
                "until_at": None if end is None else format_rfc3339(end.at),
                "until_index": None if end is None else end.index,
                "seconds": _measure_seconds(start, end),
            }
        )
    return items


def _add_unlogged_faults(fold: LogFold, path: str) -> tuple[LogFold, dict[str, datetime]]:
    """Return a copy of a fold with the faults that its node has journaled since, for lack of a master.

    Also return when each node went missing that no master could log as lost.
    """
    state = fold.state
    if fold.last_at is None or fold.is_done:
        return fold, {}
    missing_since: dict[str, datetime] = {}
    if signals := list(iter_unlogged_signals(path, fold.last_at, state.index)):
        fold = copy(fold)
        fold.incidents = deepcopy(fold.incidents)
    for signal, at in signals:
        fold.incidents.observe(signal, state.index, at)
        if signal.kind == "node_lost":
            missing_since[signal.node_id] = at
            fold.incidents.observe_state(with_reachable_nodes(state, lambda key: key not in missing_since), at)
    return fold, missing_since


def _collect_incidents(fold: LogFold, missing_since: Mapping[str, datetime]) -> list[Incident]:
    """Group the faults of a log by cause. The nodes in `missing_since` have left the cluster without a master."""
    state = fold.state
    tracker = fold.incidents
    incidents = group_by_root_cause(tracker.incidents, tracker.deleted_instances | tracker.instances)
    incidents = [combine(root, rest) if rest else root for root, rest in tracker.changes.group_reverts(incidents)]
    incidents += tracker.changes.iter_blocked_rollouts(state)
    is_locked_out = any(fault.root_cause == "other" for fault in tracker.iter_uncleared("condition"))
    if not missing_since or is_locked_out:  # Its peers then have a master, and a second one would split the cluster.
        return incidents
    start = Position(state.index, min(missing_since.values()), tracker.setback_seconds)
    if state.is_strict:
        cause, remedy = diagnose_no_quorum(state, {node_id: node_id for node_id in missing_since})
    else:
        cause, remedy = NO_MASTER.fill(host=state.master)
    blocker = Incident("no_quorum" if state.is_strict else "no_master", "host", start, "", cause, remedy=remedy)
    blocker.note = "no model can be placed, moved or deleted"
    losses = [incident for incident in incidents if incident.reason == "unlogged"]
    return [*(incident for incident in incidents if incident not in losses), combine(blocker, losses)]


def _describe_dropped_placements(
    fold: LogFold, paths: Sequence[str], abandoned: Mapping[Path, LogFold], period: Period
) -> Iterator[reports.Incident]:
    """Yield an incident for each placement that a merge dropped. Only the losing side's journal records that."""
    dropped_at = dict[str, str]()
    for entry in chain.from_iterable(read_journal_entries(path, "undone") for path in paths):
        for instance_id in _ROLLED_BACK_INSTANCE.findall(str(entry.get("why"))):
            dropped_at[instance_id] = str(entry.get("at"))
    for instance_id, at in list(dropped_at.items())[-MAX_REJECTIONS:]:
        if instance_id in fold.state.instances or not _is_in_period(at, period, fold):
            continue
        model_id = ""
        query = f"{REPLAY_COMMAND} --show instances"
        for log, side in abandoned.items():
            if instance := (side.incidents.deleted_instances | side.incidents.instances).get(instance_id):
                model_id = instance.model_id
                query = f"exo replay {quote(log)} --explain {instance_id}"
        cause = f"{model_id or instance_id} was placed on the losing side of a partition, and the merge dropped it"
        if recovery := _find_recovery(fold, at):
            command = f"exo cluster recover on {recovery.node_id}"
            cause = f"{model_id or instance_id} was placed on machines that were cut off, and {command} discarded that"
        incident = Incident("placement_dropped", "partition", _NO_RECORD, "", cause, _NO_RECORD, model_id=model_id)
        is_placed = any(each.model_card.model_id == model_id for each in desired_instances(fold.state))
        incident.note = "the model has another placement" if is_placed else "place it again if it is still needed"
        item = _describe_incident(incident, fold, Names.of_fold(fold))
        yield {**item, "at": at, "instance_ids": [instance_id], "next": query}


def _find_recovery(fold: LogFold, merged_at: str) -> Incident | None:
    """Return the `exo cluster recover` that chose the master of a merge, unless another was chosen in between."""
    for fault in reversed(fold.incidents.incidents):
        is_earlier = fault.start.at is not None and _format_sortable_time(fault.start.at) <= merged_at
        if is_earlier and fault.kind in {"cluster_recovered", "master_changed"}:
            return fault if fault.kind == "cluster_recovered" else None
    return None


def _describe_abandoned(fold: LogFold, abandoned: Mapping[Path, LogFold], period: Period) -> Iterator[reports.Incident]:
    """Yield the incidents that only the losing side of a merge has logged."""
    known_times = {None, *(at for fault in fold.incidents.incidents for at in (fault.start.at, fault.detected.at))}
    for log, side in abandoned.items():
        if side.state.cluster_id != fold.state.cluster_id:
            continue
        tracker = side.incidents
        faults = [fault for fault in tracker.incidents if fault.detected.at not in known_times]
        known_times.update(fault.detected.at for fault in faults)
        for incident in merge_recurrences(group_by_root_cause(faults, tracker.deleted_instances | tracker.instances)):
            if incident.kind == "master_changed" or incident.cleared is None:
                continue  # This is the partition itself, or outlasted it, so the winning side has logged it too.
            item = _describe_incident(incident, side, Names.of_fold(side))
            item["next"] = item["next"].replace(REPLAY_COMMAND, f"exo replay {quote(log)}", 1)
            if item["status"] == "ongoing":
                item.update({"status": "ended", "effect": f"when the logs merged: {item['effect']}"})
            if _is_in_period(item["at"] or "", period, fold):
                yield {**item, "remedy": None, "advice": None}


def incident_mentions(incident: reports.Incident, entity_id: str) -> bool:
    """Return whether an incident involves a node, model, instance, runner or request."""
    subjects = (incident["node_id"], incident["runner_id"], *(item["node_id"] for item in incident["consequences"]))
    return entity_id in (*subjects, *incident["model_ids"], *incident["instance_ids"], *incident["task_ids"])


def _describe_incident(incident: Incident, fold: LogFold, names: Names) -> reports.Incident:
    """Convert an incident to its output form, with names for IDs, its recurrence pattern, effects and remedy."""
    pattern = measure_pattern(incident)
    start = pattern.first  # If the fault recurred, `incident.start` may belong to a later occurrence.
    end = incident.end
    status = _classify_status(incident, start)
    model_ids, instance_ids = _list_affected_ids(incident)
    kind = _get_reported_kind(incident)
    if kind == "runner_crashed" and pattern.count >= CRASH_LOOP_FAILURES:
        kind = "crash_loop"
    is_merged_from_repeats = bool(incident.occurrences)  # Even two repeats are merged if they are close together.
    is_recurring = is_merged_from_repeats or pattern.count >= _MIN_RECURRING_COUNT
    # A log without timestamps comes from upstream exo, where this CLI's commands do not apply.
    remedy = choose_remedy(incident, fold, names, is_recurring=is_recurring) if fold.timed else None
    command, advice = split_hint(remedy or "")
    item: reports.Incident = {
        "kind": kind,
        "root_cause": incident.root_cause,
        "status": status,
        "at": format_rfc3339(start.at),
        "since_index": start.index,
        "until_index": None if end is None else end.index,
        "until_at": None if end is None else format_rfc3339(end.at),
        "recovery_seconds": _measure_seconds(start, end) if status == "recovered" else None,
        "host": names.format_host(incident.node_id) or None,
        "node_id": incident.node_id or None,
        "peer": names.format_host(incident.peer_id) or None,
        "peer_id": incident.peer_id or None,
        "models": [shorten_model_name(model_id) for model_id in model_ids],
        "model_ids": model_ids,
        "instance_ids": instance_ids,
        "runner_id": incident.runner_id or None,
        "task_ids": incident.task_ids,
        "migrated": incident.n_migrated,
        "failed_requests": incident.n_failed_requests,
        "count": pattern.count,
        "pattern": _describe_pattern(pattern) if pattern.count > 1 else None,
        "cause": names.substitute(incident.cause),
        "change": _describe_change(incident, fold, names),
        "finding_ids": [],
        "consequences": _describe_consequences(incident, names),
        "effect": names.substitute("; ".join(dict.fromkeys(_iter_effects(incident, fold))))
        or _describe_no_effect(fold),
        "next": f"{REPLAY_COMMAND} {shlex.join(_suggest_query(incident, fold, names))}",
        "remedy": command or None,
        "advice": " ".join(names.substitute(advice).split()) or None,
    }
    if incident.failure_cause:
        item["failure_cause"] = incident.failure_cause.value
    return item


def _describe_change(incident: Incident, fold: LogFold, names: Names) -> str | None:
    if (change := fold.incidents.changes.find_preceding(incident)) is None:
        return None
    seconds = _measure_seconds(change.start, incident.start)
    return names.substitute(f"{'' if seconds is None else format_elapsed(seconds)} after {change.description}").strip()


def attach_findings(incidents: Sequence[reports.Incident], findings: Sequence[FindingJson], fold: LogFold) -> None:
    """Give each active finding to the last incident that concerned its entity before it began."""
    for finding in findings:
        entity_ids = list_finding_subjects(finding, fold)
        earlier = [each for each in incidents if (each["since_index"] or 0) <= finding["since_index"]]
        related = [each for each in earlier if any(incident_mentions(each, key) for key in entity_ids)]
        if related and finding["until_index"] is None:
            related[-1]["finding_ids"].append(finding["id"])


def list_finding_subjects(finding: FindingJson, fold: LogFold) -> list[str]:
    """Return a finding's entity, and if that is a runner, its instance."""
    instances = fold.incidents.deleted_instances | fold.incidents.instances
    return [finding["id"], *(key for key, info in instances.items() if finding["id"] in info.runner_ids)]


def _classify_status(incident: Incident, first_occurrence: Position) -> Literal["ongoing", "recovered", "ended"]:
    """Classify an incident as "ongoing", "recovered", or "ended", which means over without a recovery."""
    if incident.end is None:
        return "ongoing"
    has_no_duration = incident.end == first_occurrence
    machine_removed_at = incident.cleared if incident.is_retired else None
    if has_no_duration or incident.end == machine_removed_at:
        return "ended"
    is_impairment = incident.condition is not None  # For example, a lossy link. It recovers regardless of the models.
    has_no_outages = not incident.outages
    has_model_returned = any(outage.status not in {"deleted", "superseded"} for outage in incident.outages)
    return "recovered" if is_impairment or has_no_outages or has_model_returned else "ended"


def _list_affected_ids(incident: Incident) -> tuple[list[str], list[str]]:
    """Return the IDs of the models and of the instances that an incident took down or exposed to a fault."""
    model_ids = [incident.model_id]
    instance_ids: list[str] = []
    for outage in incident.outages:
        model_ids.append(outage.model_id)
        instance_ids += outage.instance_ids
    for fault in incident.faults:
        model_ids += fault.exposed.values()
        instance_ids += fault.exposed.keys()
    return list(dict.fromkeys(filter(None, model_ids))), list(dict.fromkeys(instance_ids))


def _get_reported_kind(fault: Incident) -> str:
    if fault.root_cause == "files" and fault.failure_cause is not None:
        return fault.failure_cause.value
    return fault.kind if fault.condition is None else fault.condition.kind.value


def _describe_pattern(pattern: Pattern) -> reports.Pattern:
    return {
        "period_seconds": pattern.period_seconds,
        "typical_seconds": pattern.typical_seconds,
        "last_at": format_rfc3339(pattern.last.at),
        "last_index": pattern.last.index,
    }


def _describe_no_effect(fold: LogFold) -> str:
    return "no model in view was affected" if fold.is_window else "no model was affected"


def _describe_consequences(incident: Incident, names: Names) -> list[reports.Consequence]:
    """Describe each distinct fault that an incident caused, with the time of its first occurrence and its count."""
    faults = incident.consequences
    is_merged_from_repeats = bool(incident.occurrences)
    is_impairment = incident.condition is not None
    if is_merged_from_repeats or is_impairment:
        # Leave out the repeats of the root fault, because such an incident's own count already includes them.
        faults = [fault for fault in faults if fault.signature != incident.signature]
    items: dict[tuple[str, ...], reports.Consequence] = {}
    for fault in faults:
        new_item: reports.Consequence = {
            "kind": _get_reported_kind(fault),
            "at": format_rfc3339(fault.start.at),
            "since_index": fault.start.index,
            "host": names.format_host(fault.node_id) or None,
            "node_id": fault.node_id or None,
            "cause": names.substitute(fault.note or fault.cause),
            "count": 0,
        }
        key = (*fault.signature, fault.peer_id)  # The same fault on a link to another peer is not a repeat.
        item = items.setdefault(key, new_item)  # A repeat keeps the first occurrence's item, and adds to its count.
        item["count"] += fault.count
    return list(items.values())


def _iter_effects(incident: Incident, fold: LogFold) -> Iterator[str]:
    """Yield the clauses that say what an incident did to models, requests and nodes, and how it ended."""
    if incident.note:
        yield incident.note
    yield from _describe_outages(incident, fold)
    if models := ", ".join(_list_impaired_models(incident)):
        verb = "affects" if incident.end is None else "affected"
        yield f"it {verb} {models}"
    yield from _describe_requests(incident)
    yield from _describe_absences(incident)
    if incident.is_retired and incident.condition is not None:
        yield "it ended when its machine was retired"
    if incident.end is not None and incident.end.has_clock_step_since(incident.start):
        yield "the clock was set back meanwhile, so the duration is unknown"
    if incident.kind == "files_damaged" and incident.cleared is not None:
        yield f"{incident.node_id} fetched the files again"
    if incident.kind == "download_failed" and not incident.outages:
        yield "the model's files are incomplete" if incident.cleared is None else "a later attempt succeeded"


def _list_impaired_models(incident: Incident) -> list[str]:
    """Return the models that were exposed to a condition but stayed up."""
    exposed_ids = {model_id for fault in incident.faults if fault.condition for model_id in fault.exposed.values()}
    return sorted(exposed_ids - {outage.model_id for outage in incident.outages})


def _describe_requests(incident: Incident) -> Iterator[str]:
    """Yield how many requests failed, and how many went on. Each may have been interrupted several times."""
    bound = "at least " if len(incident.task_ids) == MAX_REQUESTS else ""
    if incident.n_failed_requests:
        yield f"{bound}{format_count(incident.n_failed_requests, 'request')} failed"
    if n_resumed := len({*incident.successor_ids} - {*incident.task_ids}):
        yield f"{bound}{format_count(n_resumed, 'request')} resumed after {format_elapsed(incident.pause_seconds)}"


def _describe_absences(incident: Incident) -> Iterator[str]:
    """Yield a clause for each node that was lost, stopped or incompatible: whether it was retired or has rejoined.

    The end of an incident may be unknown until further nodes rejoin (`awaited_ids`). A last clause names those nodes.
    """
    faults = sorted(incident.faults, key=lambda fault: fault.detected.index)
    absences = [fault for fault in faults if fault.kind in ABSENCE_KINDS]
    last_absence_by_node = {fault.node_id: fault for fault in absences}
    # A node with another version is first lost and then refused, which is one absence recorded as two faults.
    absence_counts = Counter(fault.node_id for fault in absences if fault.kind != "version_mismatch")
    for node_id, fault in last_absence_by_node.items():
        if fault.is_retired:
            yield f"{node_id} was retired"
        elif fault.cleared is None:
            yield f"{node_id} has not rejoined"
        elif absence_counts[node_id] > 1:
            yield f"{node_id} rejoined each time"
        else:
            seconds = _measure_seconds(incident.start, fault.cleared)
            when = f"at record {fault.cleared.index}" if seconds is None else f"after {format_elapsed(seconds)}"
            yield f"{node_id} rejoined {when}"
    other_absent_ids = [node_id for node_id in incident.awaited_ids if node_id not in last_absence_by_node]
    if other_absent_nodes := ", ".join(other_absent_ids):
        yield f"whether it has ended is unknown while {other_absent_nodes} is away"


def _measure_seconds(start: Position, end: Position | None) -> float | None:
    """Return the time between two records, or None if either has no time or the clock was set back."""
    if end is None or end.has_clock_step_since(start):
        return None
    seconds = end.seconds_since(start)
    return None if seconds is None else round(seconds, 3)


def _describe_outages(incident: Incident, fold: LogFold) -> Iterator[str]:
    """Yield clauses that say whether each outage's model was down, and what became of the replicas."""
    groups: dict[tuple[str, str | None], dict[str, list[str]]] = {}
    for outage in incident.outages:
        if outage.move_target_ids:
            yield f"{outage.served_id} kept serving, but could not move to {', '.join(outage.move_target_ids)}"
            continue
        ids_by_outcome = groups.setdefault((outage.served_id, _describe_availability(outage, fold)), {})
        ids_by_outcome.setdefault(_describe_outcome(outage, incident, fold), []).append(outage.instance_ids[0])
    for (model, availability), ids_by_outcome in groups.items():
        if availability is None:
            yield from (f"{model} {outcome}" for outcome in ids_by_outcome)
            continue
        clauses: list[str] = []
        for outcome, ids in ids_by_outcome.items():
            replicas = f"its replica {ids[0]}" if len(ids) == 1 else f"each of {len(ids)} replicas"
            clauses.append(f"{replicas} {outcome}")
        yield f"{model} {availability} {', and '.join(clauses)}"


def _describe_availability(outage: Outage, fold: LogFold) -> str | None:
    """Say how a model fared during a replica's outage, up to a conjunction. Return None if it shared that outage."""
    periods = [downtime for downtime in fold.incidents.downtime.list_all() if downtime.overlaps(outage)]
    if not periods:
        return "kept serving, but"
    first, last = periods[0], periods[-1]
    is_replica_deleted = outage.status == "deleted"
    if last.end is None:
        return "is down, and" if is_replica_deleted else None
    began_later = first.start.index > outage.start.index
    is_back_sooner = outage.end is None or last.end.index < outage.end.index
    if not (began_later or (last.has_recovered and (is_back_sooner or is_replica_deleted))):
        return None
    seconds = _measure_seconds(first.start, first.end)
    length = f"for {format_elapsed(seconds)}" if len(periods) == 1 and seconds is not None else "for part of the time"
    return f"was down {length}, and"


def _describe_outcome(outage: Outage, incident: Incident, fold: LogFold) -> str:
    """Say how an outage ended or why it continues, as a predicate."""
    nodes = ", ".join(outage.node_ids)
    is_replaced = len(outage.instance_ids) > 1
    down_state = f"pending ({outage.blocker})" if outage.blocker else "down"
    match outage.status:
        case "recovered" if outage.is_resumed:
            return "was paused until its nodes were back"
        case "recovered" if is_replaced:
            return f"was {down_state} until it was placed again on {nodes}"
        case "recovered":
            return f"was {down_state} until it loaded"
        case "superseded":
            return f"was {down_state}, and stayed so for another reason"
        case "deleted" if incident.kind == "rollout_reverted":
            return f"was {down_state} until the revert"
        case "deleted":
            return f"was {down_state} until it was deleted"
        case "pending" if pending := fold.state.pending_placements.get(outage.placement_id):
            return f"is pending ({diagnose_placement(fold, pending).cause})"
        case "unplaced":
            return "was deleted and not placed again"
        case "down" if has_given_up(outage, fold):
            return "is down and is no longer retried"
        case _ if is_replaced:
            return f"was placed again on {nodes} but is not ready"
        case _:
            return "is down"


def _suggest_query(incident: Incident, fold: LogFold, names: Names) -> list[str]:
    """Return the `exo replay` options that best explain an incident. They need no running cluster."""
    known_ids = fold.incidents.instances.keys() | fold.incidents.deleted_instances.keys()
    for outage in incident.outages:
        if outage.end is None and outage.latest_instance_id in known_ids:
            at_option = ["--at", str(fold.state.index)] if fold.is_done else []
            return ["--why", outage.latest_instance_id, *at_option]
    start = incident.start
    from_option = ["--from", str(max(0, start.index - _RECORDS_BEFORE))]
    is_from_snapshot = (fold.timed and start.at is None) or start.index < (fold.first_index or 0)
    if incident.root_cause == "change":
        return ["--explain", incident.model_id, *from_option]
    has_no_subject = not incident.node_id or incident.kind in {"master_changed", "request_migrated", "clock_jumped"}
    if is_from_snapshot or has_no_subject:
        return ["--events", *from_option, "--to", str(start.index + _RECORDS_AFTER)]
    subject = incident.runner_id if incident.kind in RUNNER_KINDS else names.select_host_argument(incident.node_id)
    return ["--explain", subject, *from_option]


def _is_in_period(at: str, period: Period, fold: LogFold) -> bool:
    """Return whether an incident at the time `at` that is not in the log belongs in the report on `period`.

    A period is bounded by record indexes (`first`, `last`), and possibly also by times (`since`, `until`).
    """
    since = period.since
    until = period.until
    stopped_before_log_end = fold.is_done
    if until is None and stopped_before_log_end:
        until = fold.last_at  # The time of the last replayed record.
    starts_at_index_only = since is None and period.first is not None
    ends_at_index_only = until is None and period.last is not None
    if starts_at_index_only or ends_at_index_only:
        return False
    if since is not None and at < _format_sortable_time(since):
        return False
    return until is None or at <= _format_sortable_time(until)


def _format_sortable_time(time: datetime) -> str:
    """Format a time as RFC 3339 in UTC, which sorts as text."""
    return format_rfc3339(time.astimezone(UTC)) or ""


def _describe_rejections(fold: LogFold, path: str, names: Names, period: Period) -> Iterator[reports.Incident]:
    """Yield an incident for each of the latest MAX_REJECTIONS causes of a rejected placement.

    A rejection changes no state and so has no log record. It is read from the node's journal instead.
    """
    latest_by_cause: dict[str, tuple[str, int]] = {}
    for entry in read_journal_entries(path, "refused"):
        at = entry.get("at")
        if entry.get("code") not in ("infeasible", "cordoned") or not isinstance(at, str):
            continue
        if not _is_in_period(at, period, fold):
            continue
        first_line = str(entry.get("reason")).partition("\n")[0]
        cause = names.substitute(summarize_error(first_line))
        _, count = latest_by_cause.pop(cause, ("", 0))  # Reinserting a cause moves it to the end.
        latest_by_cause[cause] = at, count + 1
        if len(latest_by_cause) > MAX_REJECTIONS:
            oldest_cause = next(iter(latest_by_cause))
            del latest_by_cause[oldest_cause]
    for cause, (at, count) in latest_by_cause.items():
        incident = Incident("placement_rejected", "other", _NO_RECORD, "", cause, cleared=_NO_RECORD)
        incident.note = "the model was not placed"
        item = _describe_incident(incident, fold, names)
        yield {**item, "at": at, "cause": cause, "count": count, "next": f"{REPLAY_COMMAND} --show nodes"}
