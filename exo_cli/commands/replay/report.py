"""Reporting modes of `exo replay`: summary and queries, log comparison, export and follow."""

from collections.abc import Callable

from exo_cli.api import Host
from exo_cli.commands.replay.options import Asked, ReplayFormat
from exo_cli.engine.client.endpoint import Message
from exo_cli.engine.core.errors import NotFoundError
from exo_cli.engine.core.lib.json_values import at
from exo_cli.engine.replay import follow as replay_follow
from exo_cli.engine.replay import replay
from exo_cli.engine.replay.compare import compare, explain
from exo_cli.engine.replay.export import export
from exo_cli.engine.replay.query import Questions
from exo_cli.engine.replay.source import Lenient
from exo_cli.ui import replay as ui_replay
from exo_cli.ui import views
from exo_cli.ui.console import visible


def run_compare(asked: Asked) -> int:
    """Print each log's lag, divergence and unreported failures, or with --explain an entity's history."""
    skip_policy = Lenient(asked.skip_bad, asked.skip_unknown or not asked.strict)
    if asked.explain is not None:
        return _explain(asked, asked.explain, skip_policy)
    result: Message = compare(asked.logs, check=asked.check, lenient=skip_policy)
    item: Message = result["item"]
    if asked.output is ReplayFormat.TEXT:
        _summarize_comparison(asked, item)
    else:
        asked.say(views.item_document("Alignment", result["revision"], item))
    return int(result["exit_code"])


def _explain(asked: Asked, name: str, lenient: Lenient) -> int:
    result: Message = explain(asked.logs, name, check=asked.check, lenient=lenient)
    if asked.output is not ReplayFormat.TEXT:
        asked.say(views.item_document("Replay", result["revision"], result["item"]))
        return int(result["exit_code"])
    for line in ui_replay.story_lines(result["item"]["story"]):
        asked.host.console.data(line)
    return int(result["exit_code"])


def _summarize_comparison(asked: Asked, item: Message) -> None:
    console = asked.host.console
    # Hide the empty log that a node abandons when it first joins a cluster.
    visible_logs = [log for log in item["logs"] if log["kept"] or log["last_index"] >= 0]
    console.table(views.table(ui_replay.ALIGNED, visible_logs))
    console.data("")
    for line in ui_replay.alignment_lines(item):
        console.data(line)
    for line in ui_replay.finding_lines(item["findings"], asked.logs, item["history"]):
        console.data(line)


def run_report(asked: Asked) -> int:
    """Replay the log, print the summary or query results, and return the exit code."""
    event_rows: list[Message] = []
    query = Questions(
        explain=asked.explain,
        why=asked.why,
        node=asked.node,
        stats=asked.stats,
        filters=asked.filters,
        first=asked.first,
        last=asked.last,
        on_event=_hearer(asked, event_rows) if asked.is_telling else None,
    )
    result = _fold(asked, query)
    item: Message = result["item"]
    if asked.output is ReplayFormat.TEXT:
        _summarise(asked, item)
    elif asked.is_telling and asked.output is ReplayFormat.JSONL:
        _say_lines(asked, item)
    else:
        item |= {"moments": event_rows} if asked.is_telling else {}
        asked.say(views.item_document("Replay", result.get("revision"), item))
    return int(result["exit_code"])


def _hearer(asked: Asked, moments: list[Message]) -> Callable[[Message], None]:
    """Return a callback that prints each event, or collects it in `event_rows` for JSON output."""
    if asked.output is ReplayFormat.JSON:
        return moments.append
    return lambda row: say_event(asked.host, row, asked.output)


def run_show(asked: Asked) -> int:
    """Print the part of the state selected by --show as JSON."""
    result = _fold(asked, Questions(last=asked.last))
    if (part := at(result["item"]["state"], asked.show or "")) is None:
        raise NotFoundError(f"path {asked.show!a} not found in the state", "exo replay LOG -o json")
    asked.say(part)
    return int(result["exit_code"])


def _fold(asked: Asked, questions: Questions) -> Message:
    cache = asked.host.config.sidecars
    result: Message = replay(
        asked.path, at=asked.point, check=asked.check, questions=questions, cache=cache, **asked.lenient
    )
    warn_of_torn_tail(asked.host, result["item"])
    return result


def warn_of_torn_tail(host: Host, item: Message) -> None:
    """Print a warning if the log's last record is truncated."""
    if item.get("torn_tail"):
        host.console.say(f"warning: the log ends in the middle of a record: {views.said(item['torn_tail'])}")


def say_event(host: Host, row: Message, output: ReplayFormat) -> None:
    """Print an event as one line of text or JSON."""
    if output is ReplayFormat.TEXT:
        host.console.data(ui_replay.event_line(row))
    else:
        host.console.json_line(row)


def _say_lines(asked: Asked, item: Message) -> None:
    """Print each query result and finding as a single-key JSON object on its own line."""
    for name in ("story", "why", "statistics"):
        if name in item:
            asked.host.console.json_line({name: item[name]})
    for finding in item["findings"] if asked.check else ():
        asked.host.console.json_line({"finding": finding})


def _summarise(asked: Asked, item: Message) -> None:
    console = asked.host.console
    if (history := item.get("story")) is not None:
        for line in ui_replay.story_lines(history):
            console.data(line)
    if (reasons := item.get("why")) is not None:
        for line in ui_replay.reason_lines(reasons):
            console.data(line)
    if (statistics := item.get("statistics")) is not None:
        for table in ui_replay.statistics_tables(statistics):
            console.table(table)
            console.data("")
        for line in ui_replay.flood_lines(statistics, asked.logs):
            console.data(line)
    has_query_output = asked.is_telling or bool(item.keys() & {"story", "why", "statistics"})
    if has_query_output and not asked.check:
        return
    if has_query_output and statistics is None:
        console.data("")
    console.table(ui_replay.replay_summary(item, checked=asked.check), headers=False)
    for line in (
        *ui_replay.finding_lines(item["findings"], asked.logs),
        *ui_replay.question_lines(item, asked.logs),
    ):
        console.data(line)


def run_export(asked: Asked) -> int:
    """Export the log and report the number of events written."""
    file = asked.export or ""
    skip_policy = Lenient(asked.skip_bad, asked.skip_unknown)
    item = export(asked.path, file, redact=asked.redact, first=asked.first, last=asked.last, lenient=skip_policy)
    warn_of_torn_tail(asked.host, item)
    asked.host.console.say(f"{item['events']} events written to {'stdout' if file == '-' else file}")
    return 0


def run_follow(asked: Asked) -> int:
    """Print new events, and findings as they start and resolve, until interrupted."""
    host, output = asked.host, ReplayFormat.TEXT if asked.output is ReplayFormat.TEXT else ReplayFormat.JSONL

    def say_finding(finding: Message) -> None:
        if output is ReplayFormat.JSONL:
            host.console.json_line({"finding": finding})
            return
        # A single-record finding is never resolved, so it is printed once, with its remedy.
        state = "finding" if finding["until_index"] in {None, finding["since_index"]} else "over"
        host.console.data(f"{state:>8}{ui_replay.finding_line(finding)}")
        if state == "finding":
            for line in ui_replay.advice_lines(finding):
                host.console.data(visible(line))

    query = Questions(filters=asked.filters, first=asked.first, on_event=lambda row: say_event(host, row, output))
    replay_follow.follow(asked.path, query, say_finding)
    return 0
