"""Format the results of `exo replay` as tables and lines of text."""

import json
import re
import shlex
from collections.abc import Iterator, Sequence

from exo_cli.engine.core.invariants.findings import LOG, UNREPORTED
from exo_cli.engine.core.lib.units import bytes_said
from exo_cli.ui.console import visible
from exo_cli.ui.table import Table
from exo_cli.ui.views import Column, Item, Kind, said, shown

ALIGNED = Kind(
    "Alignment",
    "log",
    "path",
    (
        Column("LOG", shown("path"), elastic=True),
        Column("NODE", shown("node")),
        Column("CLUSTER", shown("cluster")),
        Column("FIRST", shown("first_index")),
        Column("LAST", shown("last_index")),
        Column("TERM", shown("last_term")),
        Column("LAG", lambda item: said(item.get("lag")) if item.get("kept") else "put aside"),
        Column("DIFFERS FROM", shown("parts_at"), label="DIVERGES AT"),
    ),
)


def alignment_lines(item: Item) -> Iterator[str]:
    """Describe where several nodes' logs diverge, which suffixes were discarded, and which log is authoritative."""
    history = visible(str(item["history"]))
    yield f"logs match up to record {said(item['agreed_upto'])}; the authoritative log is {history}"
    if (difference := item["first_difference"]) is not None:
        yield f"first difference: record {difference['index']}"
        for record in difference["records"]:
            timestamp = f" at {record['at']}" if record["at"] else ""
            yield visible(f"  {record['path']}: term {record['term']}{timestamp}: {record['type']} {record['text']}")
    for log in item["logs"]:
        yield from map(visible, _suffix_lines(log))


def _suffix_lines(log: Item) -> Iterator[str]:
    if log["parts_at"] is not None:
        outcome = "were discarded" if log["fate"] == "abandoned" else "conflict with another log of the same term"
        yield f"{log['path']}: records {log['parts_at']} to {log['last_index']} {outcome}"
    if (previous := log["adopted_from"]) is not None and previous.get("index", -1) >= 0:
        extent = f"up to record {previous.get('index')} of term {previous.get('term')}"
        yield f"{log['path']}: snapshot installed at record {log['base_index']}, replacing the previous log ({extent})"
    if log["missing"]:
        yield f"{log['path']}: {log['missing']} records are missing"
    if log["torn"]:
        yield f"{log['path']}: the last record is incomplete (torn write)"


VALUE_CHARACTERS = 300
# Collapse a sequence of up to MAX_PERIOD events that repeats at least MIN_REPEATS times.
TIMES_LEAST, PERIOD_MAX = 3, 8
WAITING_TOLD = 3
_NUMBER = re.compile(r"(?<![\w-])[0-9]+(?![\w-])")


def replay_summary(item: Item, *, checked: bool) -> Table:
    """Build the key-value table that summarizes a replayed log."""
    state: Item = item.get("state") or {}
    findings = item.get("findings") or ()
    sizes = [f"{len(state[key])} {key}" for key in ("nodes", "instances", "runners", "tasks") if key in state]
    rows = [
        ("format", said(item.get("format"))),
        ("events", f"{said(item.get('events'))} ({said(item.get('first_index'))} to {said(item.get('last_index'))})"),
        ("state", ", ".join(sizes) or "-"),
        ("state hash", said(item.get("state_hash"))),
        ("torn tail", said(item.get("torn_tail"))),
        *([] if "compared" not in item else [("its own state", _compared(item["compared"]))]),
        ("findings", str(len(findings)) if checked or findings else "not checked (use --check)"),
    ]
    return Table(("", ""), tuple(rows))


def question_lines(item: Item, logs: Sequence[str]) -> Iterator[str]:
    """Suggest follow-up commands for the object that dominates the log and for instances that are not ready."""
    if (dominant := item["notes"].get("mostly")) is not None:
        yield visible(f"{dominant['events']} of {item['events']} events are about {dominant['sort']} {dominant['id']}")
        yield visible(f"  trace:  exo replay {_called(logs)} --explain {shlex.quote(dominant['id'])}")
    reported_ids = {entry["id"] for entry in item["findings"]}
    unready = [entry for entry in _waiting(item.get("state") or {}) if entry not in reported_ids]
    for instance_id in unready[:WAITING_TOLD]:
        yield visible(f"instance {instance_id} is not ready")
        yield visible(f"  why:    exo replay {_called(logs)} --why {shlex.quote(instance_id)}")
    if len(unready) > WAITING_TOLD:
        yield f"and {len(unready) - WAITING_TOLD} more are not ready"


def _waiting(state: Item) -> Iterator[str]:
    """Yield the IDs of instances with at least one runner that is not serving."""
    # Imported lazily: it loads pydantic, which would slow down `exo runners`, another user of this module.
    from exo_cli.engine.core.runners import SERVING

    runners = state.get("runners") or {}
    for instance_id, instance in (state.get("instances") or {}).items():
        statuses = [runners.get(shard["runner_id"], {}).get("status", {}).get("type") for shard in instance["shards"]]
        if not SERVING.issuperset(statuses):
            yield instance_id


def _compared(differences: Sequence[Item]) -> str:
    descriptions = [
        f"{diff['path']} is {said(diff['theirs'])} upstream, {said(diff['ours'])} in replay" for diff in differences
    ]
    return "identical" if not differences else f"{len(differences)} differences: {'; '.join(descriptions[:5])}"


def finding_lines(found: Sequence[Item], logs: Sequence[str], history: str | None = None) -> Iterator[str]:
    """Describe each finding with its record range, cause, trace command and remedy.

    `history` is the log, among `logs`, that the findings come from.
    """
    for finding in found:
        until = finding["until_index"]
        until = "" if until is None or until == finding["since_index"] else f" until {until}"
        if finding["id"] == LOG:
            event_args = f"--events --from {max(0, finding['since_index'] - 5)} --to {finding['since_index'] + 5}"
            trace_args = f"{_called(logs if history is None else [history])} {event_args}"
        else:
            trace_args = f"{_called(logs)} --explain {shlex.quote(finding['id'])}"
        yield ""
        yield visible(f"{finding['kind']} {finding['id']}, {_since(finding)}{until}")
        yield visible(f"  {finding['why']}")
        yield visible(f"  trace:  exo replay {trace_args}")
        yield from map(visible, advice_lines(finding))


def _called(logs: Sequence[str]) -> str:
    return " ".join(map(shlex.quote, logs))


def _since(finding: Item) -> str:
    # An unreported failure has no record; its index is the node's log position at the time.
    return f"{'after' if finding['kind'] == UNREPORTED else 'since'} record {finding['since_index']}"


def advice_lines(finding: Item) -> Iterator[str]:
    """Yield a finding's remedy and, if no command fixes it, a command to investigate it."""
    yield f"  remedy: {finding['remedy']}"
    if finding.get("look"):
        yield f"  check:  {finding['look']}"


def parting_lines(item: Item) -> Iterator[str]:
    """Describe where a custom reducer diverges from the built-in one, with state diffs there and at the end."""
    if item["parts_at"] is None:
        yield f"{item['records']} records, no difference"
        return
    yield "reducers diverge at:"
    yield event_line(item["parts_at"])
    for heading, key in (("after that record:", "there"), ("at the end:", "at_end")):
        yield heading
        for diff in item[key]:
            yield visible(f"  {diff['path']}: {said(diff['ours'])} (built-in), {said(diff['theirs'])} (custom)")


def event_line(row: Item) -> str:
    """Format a log event as one line: index, time, description, origin and cause."""
    timestamp = f"{row['at']}  " if row.get("at") else ""
    origin = f"  ({row['by']}{' for ' + str(row['client']) if row.get('client') else ''})" if row.get("by") else ""
    cause = f"  [caused by {row['cause']}]" if row.get("cause") is not None else ""
    return visible(f"{said(row.get('index')):>8}  {timestamp}{said(row.get('what'))}{origin}{cause}")


def finding_line(finding: Item) -> str:
    """Format a finding as one indented line."""
    return visible(f"  {finding['kind']} {finding['id']}, {_since(finding)}: {finding['why']}")


def story_lines(story: Item) -> list[str]:
    """Format an object's event trace, followed by its final state, findings and process output."""
    resumes_at = story["left_out_before"]
    after_gap = [] if resumes_at is None else [entry for entry in story["moments"] if entry["index"] >= resumes_at]
    lines = list(_moment_lines(story["moments"][: len(story["moments"]) - len(after_gap)]))
    if story["left_out"]:
        lines += [f"          ... {story['left_out']} events omitted", *_moment_lines(after_gap)]
    lines += map(_untold_line, story["refused"])
    lines += ["", visible(f"{story['id']}: {story['now']}")]
    for entry in story["findings"]:
        lines.append(visible(f"finding: {entry['kind']}, {_since(entry)}: {entry['why']}"))
        lines += [visible(line) for line in advice_lines(entry)]
    if story["output"]:
        lines += ["", "last lines of process output:", *(visible(f"  {line}") for line in story["output"])]
    return lines


def _moment_lines(moments: Sequence[Item]) -> Iterator[str]:
    """Yield one line per event, collapsing each repeating sequence into a single line."""
    patterns = [(_NUMBER.sub("N", str(event["what"])), event.get("by"), event.get("client")) for event in moments]
    start = 0
    while start < len(moments):
        period, repeats = _repeated(patterns, start)
        end = start + period * repeats
        yield event_line(moments[start] if repeats == 1 else _run(moments[start:end], period, repeats))
        start = end


def _repeated(shapes: Sequence[object], place: int) -> tuple[int, int]:
    """Return the period and repeat count of the longest repetition at `start`, or (1, 1) if there is none."""
    best = (1, 1)
    for period in range(1, PERIOD_MAX + 1):
        cycle, repeats = shapes[place : place + period], 1
        while shapes[place + period * repeats : place + period * (repeats + 1)] == cycle:
            repeats += 1
        if repeats >= TIMES_LEAST and period * repeats > best[0] * best[1]:
            best = (period, repeats)
    return best


def _run(moments: Sequence[Item], period: int, times: int) -> Item:
    """Summarize a repeating sequence as one event, using the descriptions from its last cycle."""
    descriptions = [str(entry["what"]) for entry in moments[-period:]]
    subjects = {entry.partition(": ")[0] for entry in descriptions}
    if len(subjects) == 1:
        descriptions[1:] = [entry.partition(": ")[2] for entry in descriptions[1:]]
    summary = f"{times} times, up to record {moments[-1]['index']}: {', then '.join(descriptions)}"
    return {**moments[0], "what": summary, "cause": None}


def _untold_line(note: Item) -> str:
    outcome = "failed" if note["kind"] == "failed" else "rejected"
    return visible(
        f"{outcome:>8}  {said(note.get('at'))}  {said(note.get('reason') or note.get('why'))} (journal only)"
    )


REASON = Kind(
    "Reason", "runner", "runner_id", (Column("RUNNER", shown("runner_id")), Column("STATUS", shown("status")))
)


def reason_lines(reasons: Sequence[Item]) -> list[str]:
    """List each runner's planner rules in order, followed by the runner's next action or blocker."""
    lines: list[str] = []
    for reason in reasons:
        lines += [
            *([""] if lines else []),
            f"{reason['runner_id']} on node {reason['node_id']}: {said(reason['status'])}",
        ]
        lines += [f"  {'*' if rule['acts'] else ' '} {rule['rule']:<22} {rule['why']}" for rule in reason["rules"]]
        stuck = "deadlock: no runner in this instance can make progress"
        lines.append(f"  {stuck if reason['stuck'] else _what_next(reason['rules'])}")
    return [visible(line) for line in lines]


def _what_next(rules: Sequence[Item]) -> str:
    """Return the reason of the first rule that fires, or else of the first rule that is blocked."""
    actions = (rule["why"] for rule in rules if rule["acts"])
    blockers = (rule["why"] for rule in rules if "waits for" in rule["why"])
    return next(actions, None) or next(blockers, "nothing to do")


def statistics_tables(statistics: Item) -> list[Table]:
    """Build tables of event counts by type, node and hour, and of the objects with the most events."""
    types = [(said(entry["type"]), said(entry["events"]), bytes_said(entry["bytes"])) for entry in statistics["types"]]
    busiest = [
        (
            "flood" if entry["flood"] else "",
            *(
                said(entry[key])
                for key in ("sort", "id", "type", "events", "most_in_minute", "first_index", "last_index")
            ),
        )
        for entry in statistics["busiest"]
    ]
    breakdowns = (("NODE", statistics["nodes"]), ("HOUR", statistics["hours"]))
    return [
        Table(("TYPE", "EVENTS", "BYTES"), tuple(types)),
        *(
            Table((header, "EVENTS"), tuple((name, said(count)) for name, count in counts.items()))
            for header, counts in breakdowns
            if counts
        ),
        Table(
            ("", "SORT", "ID", "TYPE", "EVENTS", "IN A MINUTE", "FIRST", "LAST"),
            tuple(busiest),
            labels=("", "KIND", "ID", "TYPE", "EVENTS", "PEAK/MIN", "FIRST", "LAST"),
        ),
    ]


def flood_lines(statistics: Item, logs: Sequence[str]) -> Iterator[str]:
    """Describe each object that floods the log with events, with a command to trace it."""
    for entry in statistics["busiest"]:
        if entry["flood"]:
            peak = "" if entry["most_in_minute"] is None else f", up to {entry['most_in_minute']} per minute"
            yield visible(f"flood {entry['sort']} {entry['id']}: {entry['events']} {entry['type']}{peak}")
            yield visible(f"  trace:  exo replay {_called(logs)} --explain {shlex.quote(entry['id'])}")
            yield ""


def rerun_lines(item: Item) -> Iterator[str]:
    """Report that a rerun matched its recording, or show the first input whose effects differ."""
    if (difference := item["difference"]) is None:
        yield f"{item['inputs']} inputs, no difference"
        return
    location = f"input {difference['input']} (line {difference['line']}) at {difference['at']}"
    yield f"{location} differs from the recording made by version {item['version']}: {difference['type']}"
    yield from (f"  {name}: {_in_short(value)}" for name, value in difference["fields"].items())
    for value in difference["changes"]:
        yield f"effects.{value['path']}"
        yield f"  recorded {_in_short(value['recorded'])}"
        yield f"  now      {_in_short(value['now'])}"
    if difference["more_changes"]:
        yield f"... and {difference['more_changes']} more"


def _in_short(value: object) -> str:
    text = "nothing" if value is None else json.dumps(value, ensure_ascii=False)
    return text if len(text) <= VALUE_CHARACTERS else f"{text[: VALUE_CHARACTERS - 1]}…"
