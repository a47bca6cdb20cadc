"""Replay views: what `exo replay` found in a log, as tables and lines.

The logs of several nodes side by side, as `exo replay LOG LOG...` shows them.
"""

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
        Column("DIFFERS FROM", shown("parts_at")),
    ),
)


def alignment_lines(item: Item) -> Iterator[str]:
    """Where logs of several nodes part, what was adopted and abandoned, and whose history counts."""
    history = visible(str(item["history"]))
    yield f"the same up to record {said(item['agreed_upto'])}; the history that counts is that of {history}"
    if (difference := item["first_difference"]) is not None:
        yield f"first difference: record {difference['index']}"
        for each in difference["records"]:
            at = f" at {each['at']}" if each["at"] else ""
            yield visible(f"  {each['path']}: term {each['term']}{at}: {each['type']} {each['text']}")
    for log in item["logs"]:
        yield from map(visible, _suffix_lines(log))


def _suffix_lines(log: Item) -> Iterator[str]:
    if log["parts_at"] is not None:
        what = "was abandoned" if log["fate"] == "abandoned" else "is contested: another log has the same term"
        yield f"{log['path']}: what it has from record {log['parts_at']} to {log['last_index']} {what}"
    if (left := log["adopted_from"]) is not None and left.get("index", -1) >= 0:
        was = f"up to record {left.get('index')} of term {left.get('term')}"
        yield f"{log['path']}: adopted at record {log['base_index']}, in place of what it had ({was})"
    if log["missing"]:
        yield f"{log['path']}: {log['missing']} records are missing in it"
    if log["torn"]:
        yield f"{log['path']}: its end is torn"


VALUE_CHARACTERS = 300
# What comes at least so often, in turns of at most so many events, is told once.
TIMES_LEAST, PERIOD_MAX = 3, 8
# Of the instances that are not ready so many are named.
WAITING_TOLD = 3
_NUMBER = re.compile(r"(?<![\w-])[0-9]+(?![\w-])")


def replay_summary(item: Item, *, checked: bool) -> Table:
    """What a fold came to, as rows."""
    state: Item = item.get("state") or {}
    found = item.get("findings") or ()
    sizes = [f"{len(state[key])} {key}" for key in ("nodes", "instances", "runners", "tasks") if key in state]
    rows = [
        ("format", said(item.get("format"))),
        ("events", f"{said(item.get('events'))} ({said(item.get('first_index'))} to {said(item.get('last_index'))})"),
        ("state", ", ".join(sizes) or "-"),
        ("state hash", said(item.get("state_hash"))),
        ("torn tail", said(item.get("torn_tail"))),
        *([] if "compared" not in item else [("its own state", _compared(item["compared"]))]),
        ("findings", str(len(found)) if checked or found else "not looked for (--check)"),
    ]
    return Table(("", ""), tuple(rows))


def question_lines(item: Item, logs: Sequence[str]) -> Iterator[str]:
    """What is no finding, and still worth a question: what most of a log is about, and what is not ready at its end."""
    if (mostly := item["notes"].get("mostly")) is not None:
        yield visible(f"{mostly['events']} of {item['events']} events are about {mostly['sort']} {mostly['id']}")
        yield visible(f"  story:  exo replay {_called(logs)} --explain {shlex.quote(mostly['id'])}")
    told = {each["id"] for each in item["findings"]}
    waiting = [each for each in _waiting(item.get("state") or {}) if each not in told]
    for instance_id in waiting[:WAITING_TOLD]:
        yield visible(f"instance {instance_id} is not ready")
        yield visible(f"  why:    exo replay {_called(logs)} --why {shlex.quote(instance_id)}")
    if len(waiting) > WAITING_TOLD:
        yield f"and {len(waiting) - WAITING_TOLD} more are not"


def _waiting(state: Item) -> Iterator[str]:
    """The instances in which a runner does not serve."""
    # pydantic comes with it, and `exo runners`, which has its views here too, need not wait for that.
    from exo_cli.engine.core.runners import SERVING

    runners = state.get("runners") or {}
    for instance_id, instance in (state.get("instances") or {}).items():
        known = [runners.get(each["runner_id"], {}).get("status", {}).get("type") for each in instance["shards"]]
        if not SERVING.issuperset(known):
            yield instance_id


def _compared(differences: Sequence[Item]) -> str:
    said_of = [f"{each['path']} is {said(each['theirs'])} there, {said(each['ours'])} here" for each in differences]
    return "the same" if not differences else f"{len(differences)} differences: {'; '.join(said_of[:5])}"


def finding_lines(found: Sequence[Item], logs: Sequence[str], history: str | None = None) -> Iterator[str]:
    """What is wrong, since when, why, how to see how it came to that, and what to do. `history` is that of the logs in
    which it was found.
    """
    for each in found:
        until = each["until_index"]
        until = "" if until is None or until == each["since_index"] else f" until {until}"
        if each["id"] == LOG:
            events = f"--events --from {max(0, each['since_index'] - 5)} --to {each['since_index'] + 5}"
            story = f"{_called(logs if history is None else [history])} {events}"
        else:
            story = f"{_called(logs)} --explain {shlex.quote(each['id'])}"
        yield ""
        yield visible(f"{each['kind']} {each['id']}, {_since(each)}{until}")
        yield visible(f"  {each['why']}")
        yield visible(f"  story:  exo replay {story}")
        yield from map(visible, advice_lines(each))


def _called(logs: Sequence[str]) -> str:
    return " ".join(map(shlex.quote, logs))


def _since(finding: Item) -> str:
    # What no log has stands nowhere: its node had come so far when it happened.
    return f"{'after' if finding['kind'] == UNREPORTED else 'since'} record {finding['since_index']}"


def advice_lines(finding: Item) -> Iterator[str]:
    """What is to be done about it; and, where no command does that, the one that shows it."""
    yield f"  remedy: {finding['remedy']}"
    if finding.get("look"):
        yield f"  look:   {finding['look']}"


def parting_lines(item: Item) -> Iterator[str]:
    """Where another reducer and ours part ways, and what is different there and at the end."""
    if item["parts_at"] is None:
        yield f"{item['records']} records, and nowhere a difference"
        return
    yield "they part at:"
    yield event_line(item["parts_at"])
    for heading, key in (("behind it:", "there"), ("at the end:", "at_end")):
        yield heading
        for each in item[key]:
            yield visible(f"  {each['path']}: {said(each['ours'])} here, {said(each['theirs'])} there")


def event_line(row: Item) -> str:
    """An event of a log, as one line: index, time, who, what."""
    at = f"{row['at']}  " if row.get("at") else ""
    by = f"  ({row['by']}{' for ' + str(row['client']) if row.get('client') else ''})" if row.get("by") else ""
    cause = f"  [follows {row['cause']}]" if row.get("cause") is not None else ""
    return visible(f"{said(row.get('index')):>8}  {at}{said(row.get('what'))}{by}{cause}")


def finding_line(finding: Item) -> str:
    """A finding, as one line below a heading."""
    return visible(f"  {finding['kind']} {finding['id']}, {_since(finding)}: {finding['why']}")


def story_lines(story: Item) -> list[str]:
    """The story of one thing, from its beginning to how it stands at the end."""
    resumes_at = story["left_out_before"]
    behind = [] if resumes_at is None else [each for each in story["moments"] if each["index"] >= resumes_at]
    lines = list(_moment_lines(story["moments"][: len(story["moments"]) - len(behind)]))
    if story["left_out"]:
        lines += [f"          ... {story['left_out']} events are left out", *_moment_lines(behind)]
    lines += map(_untold_line, story["refused"])
    lines += ["", visible(f"{story['id']}: {story['now']}")]
    for each in story["findings"]:
        lines.append(visible(f"finding: {each['kind']}, {_since(each)}: {each['why']}"))
        lines += [visible(line) for line in advice_lines(each)]
    if story["output"]:
        lines += ["", "the last lines of its process:", *(visible(f"  {line}") for line in story["output"])]
    return lines


def _moment_lines(moments: Sequence[Item]) -> Iterator[str]:
    """An event a line; but of what comes again and again in the same order, all of it in one."""
    shapes = [(_NUMBER.sub("N", str(each["what"])), each.get("by"), each.get("client")) for each in moments]
    place = 0
    while place < len(moments):
        period, times = _repeated(shapes, place)
        end = place + period * times
        yield event_line(moments[place] if times == 1 else _run(moments[place:end], period, times))
        place = end


def _repeated(shapes: Sequence[object], place: int) -> tuple[int, int]:
    """How many events from a place on come again and again, and how often: the most that are told so."""
    best = (1, 1)
    for period in range(1, PERIOD_MAX + 1):
        first, times = shapes[place : place + period], 1
        while shapes[place + period * times : place + period * (times + 1)] == first:
            times += 1
        if times >= TIMES_LEAST and period * times > best[0] * best[1]:
            best = (period, times)
    return best


def _run(moments: Sequence[Item], period: int, times: int) -> Item:
    """One event for all of them, with the words of the last ones."""
    words = [str(each["what"]) for each in moments[-period:]]
    subjects = {each.partition(": ")[0] for each in words}
    if len(subjects) == 1:
        words[1:] = [each.partition(": ")[2] for each in words[1:]]
    what = f"{times} times, up to record {moments[-1]['index']}: {', then '.join(words)}"
    return {**moments[0], "what": what, "cause": None}


def _untold_line(note: Item) -> str:
    what = "failed" if note["kind"] == "failed" else "refused"
    return visible(f"{what:>8}  {said(note.get('at'))}  {said(note.get('reason') or note.get('why'))} (in no log)")


REASON = Kind(
    "Reason", "runner", "runner_id", (Column("RUNNER", shown("runner_id")), Column("STATUS", shown("status")))
)


def reason_lines(reasons: Sequence[Item]) -> list[str]:
    """For each runner the planner's rules in order, and what they come to."""
    lines: list[str] = []
    for each in reasons:
        lines += [*([""] if lines else []), f"{each['runner_id']} on node {each['node_id']}: {said(each['status'])}"]
        lines += [f"  {'*' if rule['acts'] else ' '} {rule['rule']:<22} {rule['why']}" for rule in each["rules"]]
        stuck = "no progress: nothing in its instance can move again"
        lines.append(f"  {stuck if each['stuck'] else _what_next(each['rules'])}")
    return [visible(line) for line in lines]


def _what_next(rules: Sequence[Item]) -> str:
    """What a runner's rules come to: the one that acts, else what the first that cannot waits for."""
    acts = (rule["why"] for rule in rules if rule["acts"])
    waits = (rule["why"] for rule in rules if "waits for" in rule["why"])
    return next(acts, None) or next(waits, "nothing is to be done")


def statistics_tables(statistics: Item) -> list[Table]:
    """What a log is made of."""
    types = [(said(each["type"]), said(each["events"]), bytes_said(each["bytes"])) for each in statistics["types"]]
    busiest = [
        (
            "flood" if each["flood"] else "",
            *(
                said(each[key])
                for key in ("sort", "id", "type", "events", "most_in_minute", "first_index", "last_index")
            ),
        )
        for each in statistics["busiest"]
    ]
    counted = (("NODE", statistics["nodes"]), ("HOUR", statistics["hours"]))
    return [
        Table(("TYPE", "EVENTS", "BYTES"), tuple(types)),
        *(
            Table((header, "EVENTS"), tuple((name, said(count)) for name, count in counts.items()))
            for header, counts in counted
            if counts
        ),
        Table(("", "SORT", "ID", "TYPE", "EVENTS", "IN A MINUTE", "FIRST", "LAST"), tuple(busiest)),
    ]


def flood_lines(statistics: Item, logs: Sequence[str]) -> Iterator[str]:
    """What floods a log, and how to see what it is."""
    for each in statistics["busiest"]:
        if each["flood"]:
            most = "" if each["most_in_minute"] is None else f", up to {each['most_in_minute']} in a minute"
            yield visible(f"flood {each['sort']} {each['id']}: {each['events']} {each['type']}{most}")
            yield visible(f"  story:  exo replay {_called(logs)} --explain {shlex.quote(each['id'])}")
            yield ""


def rerun_lines(item: Item) -> Iterator[str]:
    """That a rerun has no difference, or where it has the first: the input, and what of its effects is not the same."""
    if (difference := item["difference"]) is None:
        yield f"{item['inputs']} inputs, no difference"
        return
    at = f"input {difference['input']} (line {difference['line']}) at {difference['at']}"
    yield f"{at} differs from what version {item['version']} did: {difference['type']}"
    yield from (f"  {name}: {_in_short(each)}" for name, each in difference["fields"].items())
    for each in difference["changes"]:
        yield f"effects.{each['path']}"
        yield f"  recorded {_in_short(each['recorded'])}"
        yield f"  now      {_in_short(each['now'])}"
    if difference["more_changes"]:
        yield f"... and {difference['more_changes']} more"


def _in_short(value: object) -> str:
    text = "nothing" if value is None else json.dumps(value, ensure_ascii=False)
    return text if len(text) <= VALUE_CHARACTERS else f"{text[: VALUE_CHARACTERS - 1]}…"
