"""Format the incidents and causes that `exo replay` reports."""

import re
from collections import Counter
from collections.abc import Iterator, Sequence
from datetime import datetime

from exo_cli.engine.core.lib.units import format_count, format_elapsed
from exo_cli.engine.core.replay.reports import Cause, Consequence, Downtime, Incident
from exo_cli.ui.console import sanitize, wrap_prose
from exo_cli.ui.table import truncate

MAX_LISTED = 20
SCREEN_LINES = 30
MIN_BRIEFLY_LISTED, MAX_BRIEFLY_LISTED = 3, 7
MAX_BRIEF_REMEDIES = 3
MAX_CONSEQUENCES_LISTED = 5
MAX_RELATED_LISTED = 3
MAX_BRIEF_CAUSES = 3
MAX_BRIEF_INCIDENTS = 2
_WAITING_STATUSES = frozenset({"not ready", "pending", "not as declared"})
_UTC_TIME = re.compile(r"\d{4}-\d\d-\d\dT[\d:.]+Z")


def format_incident_list(
    incidents: Sequence[Incident],
    n_omitted: int = 0,
    limit: int = MAX_LISTED,
    *,
    brief_columns: int | None = None,
    max_remedies: int = MAX_BRIEF_REMEDIES,
) -> Iterator[str]:
    """List up to `limit` incidents under a heading, preferring ongoing and recent ones. Ends with a blank line.

    With `brief_columns`, each takes two lines of that width, and the last `max_remedies` remedies follow the list.
    """
    if not incidents:
        return
    heading = format_incident_count(incidents, n_omitted)
    if len(incidents) > limit:
        heading += f" ({limit} shown; -o json lists {len(incidents)})"
    yield heading
    yield ""
    # Rank ended incidents below ongoing ones, and older below newer. Show the highest, in their original order.
    ranked_indexes = sorted(range(len(incidents)), key=lambda index: (incidents[index]["status"] == "ongoing", index))
    shown = [incidents[index] for index in sorted(ranked_indexes[-limit:])]
    if brief_columns is not None:
        yield from _format_briefly(shown, brief_columns, max_remedies)
        return
    for incident in shown:
        yield from map(sanitize, _format_incident(incident))
        yield ""


def fit_incident_list(
    incidents: Sequence[Incident], n_omitted: int, columns: int, other_lines: Sequence[str]
) -> list[str]:
    """List as many incidents briefly as fit on one screen together with `other_lines`, but at least a few."""
    lines = list[str]()
    for limit in range(MAX_BRIEFLY_LISTED, MIN_BRIEFLY_LISTED - 1, -1):
        lines = list(format_incident_list(incidents, n_omitted, limit, brief_columns=columns))
        if sum(len(wrap_prose(line, columns)) for line in (*lines, *other_lines)) <= SCREEN_LINES:
            break
    return lines


def _format_briefly(incidents: Sequence[Incident], columns: int, max_remedies: int) -> Iterator[str]:
    for incident in incidents:
        start = re.sub(r"^\d+-(.+)T(\d+:\d+).*", r"\1 \2", format_start(incident))
        outcome = format_outcome(incident, "  [{}]")
        yield truncate(sanitize(f"{start}  {format_title(incident)}"), max(20, columns - len(outcome))) + outcome
        clauses = [incident["cause"], incident["change"]]
        if n_failed := incident["failed_requests"]:
            clauses.insert(0, f"{format_count(n_failed, 'request')} failed")
        yield truncate(sanitize(f"  {'; '.join(filter(None, clauses))}"), columns)
    yield ""
    # Several incidents may share a remedy. It is said once, for the most urgent of them.
    ranked = sorted(incidents, key=lambda incident: incident["status"] == "ongoing")
    by_remedy = {(incident["remedy"], incident["advice"]): incident for incident in ranked if incident["remedy"]}
    urgent = [incident for incident in ranked if incident in by_remedy.values()][-max_remedies:]
    for incident in incidents:
        if incident in urgent:
            yield sanitize(format_title(incident))
            if incident["effect"] and incident["status"] == "ongoing":
                yield sanitize(f"  effect: {incident['effect']}")
            yield from (sanitize(f"  {label}: {incident[label]}") for label in ("advice", "remedy") if incident[label])
            yield ""


def format_incident_count(incidents: Sequence[Incident], n_omitted: int = 0) -> str:
    """Summarize incidents, e.g. `3 incidents, 1 ongoing`."""
    n_ongoing = sum(incident["status"] == "ongoing" for incident in incidents)
    total = format_count(len(incidents) + n_omitted, "incident")
    if n_stale := sum(incident["status"] != "ongoing" and bool(incident["finding_ids"]) for incident in incidents):
        return f"{total}, {f'{n_ongoing} ongoing and ' if n_ongoing else ''}{n_stale} left stale state"
    return f"{total}, {n_ongoing or 'none'} ongoing"


def _format_incident(incident: Incident) -> Iterator[str]:
    headline = (format_start(incident), format_title(incident), format_outcome(incident, "[{}]"))
    yield "  ".join(part for part in headline if part)
    rows = [
        ("cause", incident["cause"]),
        ("change", incident["change"]),
        ("recurs", format_pattern(incident)),
        *(("then", line) for line in format_consequences(incident)),
        ("effect", incident["effect"]),
        ("next", incident["next"]),
        ("advice", incident["advice"]),
        ("remedy", incident["remedy"]),
    ]
    for label, text in rows:
        if text:
            yield f"  {label + ':':<8}{text}"


def format_consequences(incident: Incident) -> list[str]:
    """Format the further faults of an incident, e.g. `master changed: studio (mini became master)`."""
    lines = list[str]()
    for consequence in incident["consequences"]:
        host = f": {consequence['host']}" if consequence["host"] else ""
        lines.append(f"{_format_kind(consequence)}{host} ({consequence['cause']})")
    lines = list(dict.fromkeys(lines))
    n_omitted = len(lines) - MAX_CONSEQUENCES_LISTED
    if n_omitted > 0:
        return [*lines[:MAX_CONSEQUENCES_LISTED], f"{n_omitted} more (-o json lists them)"]
    return lines


def _format_kind(fault: Incident | Consequence, name: str | None = None) -> str:
    name = name or fault["kind"].replace("_", " ").replace("mtu", "MTU").replace("cpu", "CPU")
    return f"{name}, {fault['count']} times" if fault["count"] > 1 else name


def format_pattern(incident: Incident) -> str:
    """Format how a fault recurs, e.g. `every 42.0 s on average, typically for 12.0 s; last at ...`."""
    pattern = incident["pattern"]
    if pattern is None:
        return ""
    timing = list[str]()
    if period := pattern["period_seconds"]:
        timing.append(f"every {format_elapsed(period)} on average")
    if duration := pattern["typical_seconds"]:
        timing.append(f"typically for {format_elapsed(duration)}")
    last = f"last at {_format_position(pattern['last_at'], pattern['last_index'])}"
    return f"{', '.join(timing)}; {last}" if timing else last


def format_start(incident: Incident) -> str:
    """Format an incident's start as local time in RFC 3339, or its record if the time is unknown."""
    return _format_position(incident["at"], incident["since_index"])


def _format_position(at: str | None, index: int | None) -> str:
    if not at:
        return f"record {index}"
    try:
        local = datetime.fromisoformat(at).astimezone()
    except ValueError, OverflowError:  # A damaged journal, or a year at the end of the calendar.
        return at
    return local.isoformat(timespec="seconds").replace("+00:00", "Z")


def format_title(incident: Incident) -> str:
    """Format an incident's kind, hosts and models, e.g. `node lost: studio (qwen3-4b)`."""
    if incident["kind"] == "master_changed":
        comma = "," if incident["count"] > 1 else ""  # as in "master changed, 3 times, from HOST"
        return f"{_format_kind(incident)}{comma} from {incident['host']}"
    kind_label = None
    host = incident["host"]
    models = ", ".join(incident["models"])
    if incident["root_cause"] in {"partition", "link"} and incident["peer"]:  # Either end may be at fault.
        host = f"{host} and {incident['peer']}"
    if incident["kind"] == "node_lost":  # Name the root cause instead, if it was the network.
        kind_label = {"partition": "partition", "address": "address changed"}.get(incident["root_cause"])
    title = _format_kind(incident, kind_label)
    if host and models:
        return f"{title}: {host} ({models})"
    if host or models:
        return f"{title}: {host or models}"
    return title


def format_outcome(incident: Incident, template: str = "{}") -> str:
    """Insert `ongoing` or how the incident recovered into `template`. Return "" if it ended without a recovery."""
    if incident["finding_ids"]:
        return template.format("left stale state")
    if incident["status"] == "ongoing":
        return template.format("ongoing")
    if incident["status"] != "recovered":
        return ""
    if incident["pattern"]:  # The fault occurred more than once.
        return template.format("recovered each time")
    if incident["recovery_seconds"] is None:
        index = incident["until_index"]
        return template.format("recovered" if index is None else f"recovered at record {index}")
    return template.format(f"recovered after {format_elapsed(incident['recovery_seconds'])}")


def format_causes(
    causes: Sequence[Cause], downtime: Sequence[Downtime], *, brief_columns: int | None = None
) -> Iterator[str]:
    """Yield the answer to `--why`: each instance's or host's status and cause, the downtime, and related incidents.

    With `brief_columns`, the answer is cut to fit a screen of that width, and lists ready instances only if all are.
    """
    shown = causes
    if brief_columns is not None:
        unready = [cause for cause in causes if cause["status"] != "ready"]
        shown = (unready or causes)[:MAX_BRIEF_CAUSES]
    for cause in shown:
        hosts = ", ".join(cause["hosts"])
        subject = " on ".join(filter(None, (cause["model"], hosts)))
        verb = "was" if cause["status"] == "deleted" else "is"
        reason = _UTC_TIME.sub(lambda match: _format_position(match[0], None), cause["cause"])
        yield sanitize(f"{subject} ({cause['id']}) {verb} {cause['status']}: {reason}")
        if steps := cause.get("next_steps"):
            yield sanitize(f"  the master's next step: {'; '.join(steps)}")
        elif steps is not None and cause["status"] in _WAITING_STATUSES:
            yield "  the master has no next step while this lasts"
    if statuses := Counter(cause["status"] for cause in causes if cause not in shown):
        yield f"and {statuses.total()} more: {', '.join(f'{count} {status}' for status, count in statuses.items())}"
    for model in dict.fromkeys(cause["model"] for cause in shown):
        if periods := [period for period in downtime if period["model"] == model]:
            yield sanitize(_format_downtime(periods[-1]))
    yield ""
    yield from _format_incidents_of_causes(causes, brief_columns)


def _format_incidents_of_causes(causes: Sequence[Cause], brief_columns: int | None) -> Iterator[str]:
    incidents: list[Incident] = []
    for cause in causes:
        incidents += [incident for incident in cause["incidents"] if incident not in incidents]
    incidents.sort(key=lambda incident: (incident["since_index"] is None, incident["since_index"]))
    limit = MAX_LISTED if brief_columns is None else MAX_BRIEF_INCIDENTS
    related: list[Incident] = [{**incident, "next": ""} for incident in incidents]
    if brief_columns is not None:
        related = [{**incident, "effect": ""} for incident in related]  # The lines above have said that.
    yield from format_incident_list(related, limit=limit, brief_columns=brief_columns, max_remedies=1)


def _format_downtime(period: Downtime) -> str:
    start = _format_position(period["at"], period["since_index"])
    if period["status"] == "ongoing":
        return f"{period['model']} has been down since {start}"
    if period["is_first_load"] and period["status"] == "recovered":
        end = _format_position(period["until_at"], period["until_index"])
        return f"{period['model']} has had no downtime since it loaded at {end}"
    if period["seconds"] is None:
        return f"{period['model']} was last down from {start} to record {period['until_index']}"
    return f"{period['model']} was last down at {start}, for {format_elapsed(period['seconds'])}"


def format_related_incidents(incidents: Sequence[Incident]) -> Iterator[str]:
    """List the latest incidents of a queried entity, without suggesting the query again."""
    return format_incident_list([{**incident, "next": ""} for incident in incidents], limit=MAX_RELATED_LISTED)
