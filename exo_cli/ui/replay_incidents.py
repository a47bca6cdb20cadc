"""Format the incidents and causes that `exo replay` reports."""

from collections.abc import Iterator, Sequence
from datetime import datetime

from exo_cli.engine.core.lib.units import format_count, format_elapsed
from exo_cli.engine.core.replay.reports import Cause, Consequence, Incident
from exo_cli.ui.console import sanitize

MAX_LISTED = 20
MAX_CONSEQUENCES_LISTED = 5
MAX_RELATED_LISTED = 3


def format_incident_list(incidents: Sequence[Incident], n_omitted: int = 0, limit: int = MAX_LISTED) -> Iterator[str]:
    """List up to `limit` incidents under a heading, preferring ongoing and recent ones. Ends with a blank line."""
    if not incidents:
        return
    ranked = sorted(range(len(incidents)), key=lambda number: incidents[number]["status"] == "ongoing")
    heading = format_incident_count(incidents, n_omitted)
    yield heading + (f" ({limit} shown; -o json lists {len(incidents)})" if len(incidents) > limit else "")
    yield ""
    for number in sorted(ranked[-limit:]):
        yield from map(sanitize, _format_incident(incidents[number]))
        yield ""


def format_incident_count(incidents: Sequence[Incident], n_omitted: int = 0) -> str:
    """Summarize incidents, e.g. `3 incidents, 1 ongoing`."""
    n_ongoing = sum(incident["status"] == "ongoing" for incident in incidents)
    return f"{format_count(len(incidents) + n_omitted, 'incident')}, {n_ongoing or 'none'} ongoing"


def _format_incident(incident: Incident) -> Iterator[str]:
    yield "  ".join(filter(None, (format_start(incident), format_title(incident), format_outcome(incident, "[{}]"))))
    rows = [
        ("cause", incident["cause"]),
        ("recurs", format_pattern(incident)),
        *(("then", line) for line in format_consequences(incident)),
        ("effect", incident["effect"]),
        ("next", incident["next"]),
        ("advice", incident["advice"]),
        ("remedy", incident["remedy"]),
    ]
    yield from (f"  {f'{label}:':<8}{text}" for label, text in rows if text)


def format_consequences(incident: Incident) -> list[str]:
    """Format the further faults of an incident, e.g. `master changed: studio (mini became master)`."""
    lines = list(
        dict.fromkeys(
            f"{_format_kind(item)}{': ' + item['host'] if item['host'] else ''} ({item['cause']})"
            for item in incident["consequences"]
        )
    )
    n_omitted = len(lines) - MAX_CONSEQUENCES_LISTED
    return lines[:MAX_CONSEQUENCES_LISTED] + [f"{n_omitted} more (-o json lists them)"] * (n_omitted > 0)


def _format_kind(fault: Incident | Consequence, name: str | None = None) -> str:
    name = name or fault["kind"].replace("_", " ").replace("mtu", "MTU").replace("cpu", "CPU")
    return f"{name}, {fault['count']} times" if fault["count"] > 1 else name


def format_pattern(incident: Incident) -> str:
    """Format how a fault recurs, e.g. `every 42.0 s on average, typically for 12.0 s; last at ...`."""
    if (pattern := incident["pattern"]) is None:
        return ""
    period = pattern["period_seconds"]
    length = pattern["typical_seconds"]
    parts = (
        period and f"every {format_elapsed(period)} on average",
        length and f"typically for {format_elapsed(length)}",
    )
    last = f"last at {_format_position(pattern['last_at'], pattern['last_index'])}"
    return "; ".join(filter(None, (", ".join(part for part in parts if part), last)))


def format_start(incident: Incident) -> str:
    """Format an incident's start as local time in RFC 3339, or its record if the time is unknown."""
    return _format_position(incident["at"], incident["since_index"])


def _format_position(at: str | None, index: int | None) -> str:
    if not at:
        return f"record {index}"
    try:
        local = datetime.fromisoformat(at).astimezone()
    except (ValueError, OverflowError):  # A damaged journal, or a year at the end of the calendar.
        return at
    return local.isoformat(timespec="seconds").replace("+00:00", "Z")


def format_title(incident: Incident) -> str:
    """Format an incident's kind, hosts and models, e.g. `node lost: studio (qwen3-4b)`."""
    if incident["kind"] == "master_changed":
        return f"{_format_kind(incident)}{',' * (incident['count'] > 1)} from {incident['host']}"
    name = None
    host = incident["host"]
    models = ", ".join(incident["models"])
    if incident["root_cause"] in {"partition", "link"} and incident["peer"]:  # Either end may be at fault.
        host = f"{host} and {incident['peer']}"
    if incident["kind"] == "node_lost":
        name = {"partition": "partition", "address": "address changed"}.get(incident["root_cause"])
    subject = f"{host} ({models})" if host and models else host or models
    return f"{_format_kind(incident, name)}{f': {subject}' if subject else ''}"


def format_outcome(incident: Incident, template: str = "{}") -> str:
    """Format `ongoing` or the time to recovery. Return an empty string if the incident has neither."""
    seconds = incident["recovery_seconds"]
    delay = f"at record {incident['until_index']}" if seconds is None else f"after {format_elapsed(seconds)}"
    recovered = "recovered each time" if incident["pattern"] else f"recovered {delay}"
    outcome = {"ongoing": "ongoing", "recovered": recovered}.get(incident["status"])
    return template.format(outcome) if outcome else ""


def format_causes(causes: Sequence[Cause]) -> Iterator[str]:
    """State each cause in one line, followed by the latest related incidents."""
    incidents: list[Incident] = []
    for cause in causes:
        hosts = ", ".join(cause["hosts"])
        subject = " on ".join(filter(None, (cause["model"], hosts)))
        verb = "was" if cause["status"] == "deleted" else "is"
        yield sanitize(f"{subject} ({cause['id']}) {verb} {cause['status']}: {cause['cause']}")
        incidents += [incident for incident in cause["incidents"] if incident not in incidents]
    yield ""
    yield from format_related_incidents(incidents)


def format_related_incidents(incidents: Sequence[Incident]) -> Iterator[str]:
    """List the latest incidents of a queried entity, without suggesting the query again."""
    return format_incident_list([{**incident, "next": ""} for incident in incidents], limit=MAX_RELATED_LISTED)
