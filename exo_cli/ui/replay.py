"""Format the results of `exo replay` as tables and lines of text.

A finding is a violated invariant. A journal is a node's local diagnostic file, with what never reached the log.
"""

from __future__ import annotations

import json
import re
from typing import TYPE_CHECKING, Final

from exo_cli.engine.core.consensus.terms import format_term
from exo_cli.engine.core.hints import quote
from exo_cli.engine.core.invariants.findings import LOG_ENTITY_ID, UNREPORTED, FindingJson
from exo_cli.engine.core.lib.units import format_bytes, format_count
from exo_cli.ui.console import sanitize
from exo_cli.ui.table import Role, Table
from exo_cli.ui.views import Column, Kind, field_formatter, format_cell

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence

    from exo_cli.engine.core.lib.json_values import JsonObject
    from exo_cli.engine.core.protocol.rpc import Reason, Rule
    from exo_cli.engine.core.replay import reports

LOG_ALIGNMENT = Kind(
    "LogComparison",
    "log",
    "path",
    (
        Column("LOG", field_formatter("path"), elastic=True),
        Column("NODE", field_formatter("node")),
        Column("CLUSTER", field_formatter("cluster")),
        Column("FIRST", field_formatter("first_index")),
        Column("LAST", field_formatter("last_index")),
        Column("TERM", lambda log: format_term(log["last_term"])),
        Column("LAG", lambda log: format_cell(log["lag"]) if log["current"] else "abandoned"),
        Column("DIVERGES AT", field_formatter("divergence_index")),
    ),
)


def format_alignment(item: reports.LogComparison) -> Iterator[str]:
    """Describe where several nodes' logs diverge, which suffixes were discarded, and which log is authoritative."""
    authoritative_path = sanitize(item["authoritative_log"])
    index = item["last_common_index"]
    overlap = f"logs match up to record {index}" if index >= 0 else "logs have no record in common"
    yield f"{overlap}; the authoritative log is {authoritative_path}"
    difference = item["first_difference"]
    if difference is not None:
        yield f"first difference: record {difference['index']}"
        for record in difference["records"]:
            timestamp = f" at {record['at']}" if record["at"] else ""
            term = format_term(record["term"])
            yield sanitize(f"  {record['path']}: term {term}{timestamp}: {record['type']} {record['text']}")
    for log in item["logs"]:
        yield from map(sanitize, _format_log_anomalies(log))


def _format_log_anomalies(log: reports.ComparedLog) -> Iterator[str]:
    """Yield a line for each way in which a log is unusual: divergence, a snapshot, missing records or a torn write."""
    if log["divergence_index"] is not None:
        has_same_term_as_other_log = log["divergence"] == "contested"
        if has_same_term_as_other_log:
            outcome = "conflict with another log of the same term"
        elif log["current"]:  # The node still uses this log.
            outcome = "are of another term, as during a partition"
        else:
            outcome = "were replaced in a merge, which keeps placements and deletions"
        yield f"{log['path']}: records {log['divergence_index']} to {log['last_index']} {outcome}"
    replaced_log = log["adopted_from"] or {}  # The last index and term of the log that a peer's snapshot replaced.
    has_replaced_records = replaced_log.get("index", -1) >= 0
    if has_replaced_records:
        extent = f"up to record {replaced_log.get('index')} of term {format_term(replaced_log.get('term', 0))}"
        yield f"{log['path']}: snapshot installed at record {log['base_index']}, replacing the previous log ({extent})"
    if log["missing"]:
        yield f"{log['path']}: {format_count(log['missing'], 'record')} missing"
    if log["torn"]:
        yield f"{log['path']}: the last record is incomplete (torn write)"


MAX_VALUE_CHARS = 300
# Collapse a sequence of up to MAX_PERIOD events that repeats at least MIN_REPEATS times.
MIN_REPEATS, MAX_PERIOD = 3, 8
MAX_UNREADY_LISTED = 3
MAX_WAITING_LISTED = 2
_NUMBER = re.compile(r"(?<![\w-])[0-9]+(?![\w-])")


def build_replay_summary(item: reports.Replay, *, checked: bool) -> Table:
    """Build the key-value table that summarizes a replayed log."""
    state = item["state"]
    findings = item["findings"]
    differences = item.get("upstream_differences")
    entity_counts = [format_count(len(state[f"{noun}s"]), noun) for noun in ("node", "instance", "runner", "task")]
    window_note = ", a window of a longer log" if item["is_window"] else ""
    rows = [
        ("format", format_cell(item["format"])),
        ("events", f"{item['events']} ({format_cell(item['first_index'])} to {item['last_index']}){window_note}"),
        ("state", ", ".join(entity_counts)),
        ("state hash", item["state_hash"]),
        ("torn tail", format_cell(item["torn_tail"])),
    ]
    if differences is not None:
        rows.append(("upstream state", _format_state_differences(differences)))
    rows.append(
        ("findings", str(len(findings)) if checked else f"{len(findings)} now (--check adds those of the past)")
    )
    rows.append(("incidents", str(len(item["incidents"]) + item["incidents_omitted"])))
    return Table(("", ""), tuple(rows))


def format_suggestions(item: reports.Replay, logs: Sequence[str]) -> Iterator[str]:
    """Suggest commands for the entity that dominates the log, and for unready instances not reported otherwise."""
    dominant = item["notes"].get("dominant_entity")
    if dominant is not None:
        yield sanitize(
            f"{dominant['events']} of {item['events']} events are about {dominant['entity_type']} {dominant['id']}"
        )
        yield sanitize(f"  trace:  exo replay {_quote_paths(logs)} --explain {quote(dominant['id'])}")
    reported_ids = {finding["id"] for finding in item["findings"]}
    for incident in item["incidents"]:
        if incident["status"] == "ongoing":
            reported_ids.update(incident["instance_ids"])
    unready = [instance_id for instance_id in _find_unready_instances(item["state"]) if instance_id not in reported_ids]
    for instance_id in unready[:MAX_UNREADY_LISTED]:
        yield sanitize(f"instance {instance_id} is not ready")
        yield sanitize(f"  why:    exo replay {_quote_paths(logs)} --why {quote(instance_id)}")
    if len(unready) > MAX_UNREADY_LISTED:
        n_more = len(unready) - MAX_UNREADY_LISTED
        yield f"and {n_more} more {'is' if n_more == 1 else 'are'} not ready"


def _find_unready_instances(state: JsonObject) -> Iterator[str]:
    """Yield the IDs of instances with at least one runner that is not serving."""
    # Imported lazily: it loads pydantic, which would slow down `exo runners`, another user of this module.
    from exo_cli.engine.core.runners import SERVING

    runners = state.get("runners") or {}
    for instance_id, instance in (state.get("instances") or {}).items():
        statuses = [runners.get(shard["runner_id"], {}).get("status", {}).get("type") for shard in instance["shards"]]
        if not SERVING.issuperset(statuses):
            yield instance_id


def _format_state_differences(differences: Sequence[reports.StateDifference]) -> str:
    if not differences:
        return "identical"
    descriptions = [
        f"{diff['path']} is {format_cell(diff['theirs'])} upstream, {format_cell(diff['ours'])} in replay"
        for diff in differences
    ]
    return f"{format_count(len(differences), 'difference')}: {'; '.join(descriptions[:5])}"


def format_findings(findings: Sequence[FindingJson], logs: Sequence[str], history: str | None = None) -> Iterator[str]:
    """Describe each finding with its record range, cause, trace command and remedy.

    `logs` are the paths to put in the trace commands. If there are several, `history` is the one that was replayed.
    """
    for finding in findings:
        since_index, until_index = finding["since_index"], finding["until_index"]
        until = "" if until_index in {None, since_index} else f" until {until_index}"
        if finding["id"] == LOG_ENTITY_ID:  # The log itself has no trace, so show the surrounding records.
            paths = logs if history is None else [history]
            trace_args = f"{_quote_paths(paths)} --events --from {max(0, since_index - 5)} --to {since_index + 5}"
        else:
            trace_args = f"{_quote_paths(logs)} --explain {quote(finding['id'])}"
        yield ""
        yield sanitize(f"{finding['kind']} {finding['id']}, {_format_onset(finding)}{until}")
        yield sanitize(f"  {finding['why']}")
        yield sanitize(f"  trace:  exo replay {trace_args}")
        yield from map(sanitize, format_remedy(finding))


def _quote_paths(logs: Sequence[str]) -> str:
    return " ".join(map(quote, logs))


def _format_onset(finding: FindingJson) -> str:
    # An unreported failure has no record; its index is the node's log position at the time.
    return f"{'after' if finding['kind'] == UNREPORTED else 'since'} record {finding['since_index']}"


def format_remedy(finding: FindingJson) -> Iterator[str]:
    """Yield a finding's remedy and, if no command fixes it, a command to investigate it."""
    yield f"  remedy: {finding['remedy']}"
    if finding.get("look"):
        yield f"  check:  {finding['look']}"


def format_reducer_divergence(item: reports.ReducerDivergence) -> Iterator[str]:
    """Describe where a custom reducer diverges from the built-in one, with state diffs there and at the end."""
    if item["diverging_record"] is None:
        yield f"{format_count(item['records'], 'record')}, no difference"
        return
    yield "reducers diverge at:"
    yield format_event_row(item["diverging_record"])
    sections = {"after that record:": item["first_differences"], "at the end:": item["final_differences"]}
    for heading, differences in sections.items():
        yield heading
        for diff in differences:
            yield sanitize(
                f"  {diff['path']}: {format_cell(diff['ours'])} (built-in), {format_cell(diff['theirs'])} (custom)"
            )


def format_event_row(row: reports.EventRow) -> str:
    """Format a log event as one line: index, time, description, origin and cause."""
    timestamp = f"{row['at']}  " if row.get("at") else ""
    client = f" for {row['client']}" if row.get("client") else ""
    origin = f"  ({row['by']}{client})" if row.get("by") else ""
    cause = f"  [caused by {row['cause']}]" if row.get("cause") is not None else ""
    return sanitize(f"{format_cell(row.get('index')):>8}  {timestamp}{format_cell(row.get('what'))}{origin}{cause}")


def format_finding(finding: FindingJson) -> str:
    """Format a finding as one indented line."""
    return sanitize(f"  {finding['kind']} {finding['id']}, {_format_onset(finding)}: {finding['why']}")


def format_event_trace(trace: reports.History) -> list[str]:
    """Format an object's event trace, followed by its final state, findings and process output."""
    records = trace["records"]
    resume_index = trace["resume_index"]
    # A long trace omits events in its middle, and continues at `resume_index`.
    after_gap = [] if resume_index is None else [row for row in records if row["index"] >= resume_index]
    before_gap = records[: len(records) - len(after_gap)]
    lines = list(_format_trace_events(before_gap))
    if trace["records_omitted"]:
        lines.append(f"          ... {trace['records_omitted']} events omitted")
        lines += _format_trace_events(after_gap)
    lines += map(_format_journal_entry, trace["journal"])

    lines += ["", sanitize(f"{trace['name']}: {trace['final_state']}")]
    for finding in trace["findings"]:
        lines.append(sanitize(f"finding: {finding['kind']}, {_format_onset(finding)}: {finding['why']}"))
        lines += [sanitize(line) for line in format_remedy(finding)]
    if trace["output"]:
        lines += ["", "last lines of process output:", *(sanitize(f"  {line}") for line in trace["output"])]
    return lines


def _format_trace_events(events: Sequence[reports.EventRow]) -> Iterator[str]:
    """Yield one line per event, collapsing each repeating sequence into a single line."""
    # Events that differ only in their numbers count as repetitions.
    patterns = [(_NUMBER.sub("N", event["what"]), event.get("by"), event.get("client")) for event in events]
    start = 0
    while start < len(events):
        period, repeats = _find_repetition(patterns, start)
        end = start + period * repeats
        if repeats == 1:
            yield format_event_row(events[start])
        else:
            yield format_event_row(_collapse_repetition(events[start:end], period, repeats))
        start = end


def _find_repetition(patterns: Sequence[object], start: int) -> tuple[int, int]:
    """Return the period and repeat count of the longest repetition at `start`, or (1, 1) if there is none."""
    best_period, best_repeats = 1, 1
    for period in range(1, MAX_PERIOD + 1):
        cycle = patterns[start : start + period]
        repeats = 1
        while patterns[start + period * repeats : start + period * (repeats + 1)] == cycle:
            repeats += 1
        if repeats >= MIN_REPEATS and period * repeats > best_period * best_repeats:
            best_period, best_repeats = period, repeats
    return best_period, best_repeats


def _collapse_repetition(events: Sequence[reports.EventRow], period: int, repeats: int) -> reports.EventRow:
    """Summarize a repeating sequence as one event, using the descriptions from its last cycle."""
    descriptions = [event["what"] for event in events[-period:]]
    subjects = {description.partition(": ")[0] for description in descriptions}
    if len(subjects) == 1:  # Only the first description keeps the shared `subject: ` prefix.
        descriptions[1:] = [description.partition(": ")[2] for description in descriptions[1:]]
    summary = f"{repeats} times, up to record {events[-1]['index']}: {', then '.join(descriptions)}"
    return {**events[0], "what": summary, "cause": None}


def _format_journal_entry(entry: JsonObject) -> str:
    outcome = "failed" if entry["kind"] == "failed" else "rejected"
    return sanitize(
        f"{outcome:>8}  {format_cell(entry.get('at'))}  "
        f"{format_cell(entry.get('reason') or entry.get('why'))} (journal only)"
    )


PLANNER_REASON = Kind(
    "Reason",
    "runner",
    "runner_id",
    (Column("RUNNER", field_formatter("runner_id")), Column("STATUS", field_formatter("status"))),
)


def format_planner_reasons(reasons: Sequence[Reason]) -> list[str]:
    """List the planner's rules for each runner, starring those that fire, then its next action or blocker."""
    lines: list[str] = []
    for reason in reasons:
        if lines:
            lines.append("")
        lines.append(f"{reason['runner_id']} on node {reason['node_id']}: {format_cell(reason['status'])}")
        for rule in reason["rules"]:
            marker = "*" if rule["acts"] else " "
            lines.append(f"  {marker} {rule['rule']:<22} {rule['why']}")
        if reason["stuck"]:
            lines.append("  deadlock: no runner in this instance can make progress")
        else:
            lines.append(f"  {_describe_next_action(reason['rules'])}")
    return [sanitize(line) for line in lines]


def format_waiting_runners(reasons: Sequence[Reason]) -> Iterator[str]:
    """Yield one line for each of the first runners that are not serving, with its next action or blocker."""
    from exo_cli.engine.core.runners import SERVING  # Imported lazily, because it loads pydantic.

    waiting = [reason for reason in reasons if reason["status"] not in SERVING]
    for reason in waiting[:MAX_WAITING_LISTED]:
        action = "deadlock" if reason["stuck"] else _describe_next_action(reason["rules"])
        yield sanitize(f"{reason['runner_id']} on {reason['node_id']}: {action}")


def _describe_next_action(rules: Sequence[Rule]) -> str:
    """Say what a runner does next: the reason of the first rule that fires, or else of the first that is blocked."""
    actions = (rule["why"] for rule in rules if rule["acts"])
    # No field marks a blocked rule, so recognize the planner's wording.
    blockers = (rule["why"] for rule in rules if re.search("waits for|to clear the failure", rule["why"]))
    return next(actions, None) or next(blockers, "nothing to do")


def build_statistics_tables(statistics: reports.Statistics, labels: Mapping[str, str]) -> list[Table]:
    """Build tables of event counts by type, node and hour, and of the objects with the most events.

    On a terminal, `labels` replace IDs.
    """
    type_rows = [
        (format_cell(entry["type"]), format_cell(entry["events"]), format_bytes(entry["bytes"]))
        for entry in statistics["types"]
    ]
    tables = [Table(("TYPE", "EVENTS", "BYTES"), tuple(type_rows))]
    for header, counts in (("NODE", statistics["nodes"]), ("HOUR", statistics["hours"])):
        if counts:
            rows = tuple((name, format_cell(count)) for name, count in counts.items())
            tables.append(Table((header, "EVENTS"), rows, value_labels={0: labels}))
    return [*tables, _build_busiest_table(statistics, labels)]


def _build_busiest_table(statistics: reports.Statistics, labels: Mapping[str, str]) -> Table:
    """Build the table of the objects with the most events. Its first column marks those that flood the log."""
    headers = ("", "KIND", "ID", "TYPE", "EVENTS", "PEAK/MIN", "FIRST", "LAST")
    keys: Final = ("entity_type", "id", "type", "events", "peak_per_minute", "first_index", "last_index")
    busiest_rows = [
        ("flood" if entry["flood"] else "", *(format_cell(entry[key]) for key in keys))
        for entry in statistics["busiest"]
    ]
    roles = {headers.index(header): Role.OPTIONAL for header in ("KIND", "FIRST", "LAST")}
    return Table(headers, tuple(busiest_rows), value_labels={headers.index("ID"): labels}, roles=roles)


def format_floods(statistics: reports.Statistics, logs: Sequence[str]) -> Iterator[str]:
    """Describe each object that floods the log with events, with a command to trace it."""
    for entry in statistics["busiest"]:
        if entry["flood"]:
            peak = "" if entry["peak_per_minute"] is None else f", up to {entry['peak_per_minute']} per minute"
            yield sanitize(f"flood {entry['entity_type']} {entry['id']}: {entry['events']} {entry['type']}{peak}")
            yield sanitize(f"  trace:  exo replay {_quote_paths(logs)} --explain {quote(entry['id'])}")
            yield ""


def format_rerun(item: reports.Rerun) -> Iterator[str]:
    """Report that a rerun matched its recording, or show the first input whose effects differ."""
    if item["difference"] is None:
        yield f"{format_count(item['inputs'], 'input')}, no difference"
    else:
        yield from _format_input_difference(item["difference"], item["version"])


def _format_input_difference(difference: reports.InputDifference, version: str) -> Iterator[str]:
    """Describe the input at which a rerun departs from its recording, with the recorded and actual effects."""
    location = f"input {difference['input']} (line {difference['line']}) at {difference['at']}"
    yield f"{location} differs from the recording made by version {version}: {difference['type']}"
    yield from (f"  {name}: {_format_truncated(value)}" for name, value in difference["fields"].items())
    for value in difference["changes"]:
        yield f"effects.{value['path']}"
        yield f"  recorded {_format_truncated(value['recorded'])}"
        yield f"  actual   {_format_truncated(value['actual'])}"
    if difference["more_changes"]:
        yield f"... and {difference['more_changes']} more"


def _format_truncated(value: object) -> str:
    text = "nothing" if value is None else json.dumps(value, ensure_ascii=False)
    return text if len(text) <= MAX_VALUE_CHARS else f"{text[: MAX_VALUE_CHARS - 1]}…"
