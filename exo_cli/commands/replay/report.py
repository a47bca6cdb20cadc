"""The default mode of `exo replay`: the summary and queries."""

from collections.abc import Callable

from exo_cli.api import Host
from exo_cli.commands.replay.options import ReplayArgs, ReplayFormat
from exo_cli.engine.client.endpoint import Message
from exo_cli.engine.core.errors import NotFoundError
from exo_cli.engine.core.lib.json_values import get_json_path
from exo_cli.engine.replay import replay
from exo_cli.engine.replay.query import ReplayQuery
from exo_cli.ui import replay as ui_replay
from exo_cli.ui import views


def run_report(args: ReplayArgs) -> int:
    """Replay the log, print the summary or query results, and return the exit code."""
    event_rows: list[Message] = []
    query = ReplayQuery(
        explain=args.explain,
        why=args.why,
        node=args.node,
        stats=args.stats,
        filters=args.filters,
        first=args.first,
        last=args.last,
        on_event=_make_event_handler(args, event_rows) if args.prints_events else None,
    )
    result = _replay_log(args, query)
    item: Message = result["item"]
    if args.output is ReplayFormat.TEXT:
        _print_text_report(args, item)
    elif args.prints_events and args.output is ReplayFormat.JSONL:
        _print_jsonl_results(args, item)
    else:
        item |= {"moments": event_rows} if args.prints_events else {}
        args.print_json(views.item_document("Replay", result.get("revision"), item))
    return int(result["exit_code"])


def _make_event_handler(args: ReplayArgs, event_rows: list[Message]) -> Callable[[Message], None]:
    """Return a callback that prints each event, or collects it in `event_rows` for JSON output."""
    if args.output is ReplayFormat.JSON:
        return event_rows.append
    return lambda row: print_event(args.host, row, args.output)


def run_show(args: ReplayArgs) -> int:
    """Print the part of the state selected by --show as JSON."""
    result = _replay_log(args, ReplayQuery(last=args.last))
    if (part := get_json_path(result["item"]["state"], args.show or "")) is None:
        raise NotFoundError(f"path {args.show!a} not found in the state", "exo replay LOG -o json")
    args.print_json(part)
    return int(result["exit_code"])


def _replay_log(args: ReplayArgs, query: ReplayQuery) -> Message:
    cache = args.host.config.sidecars
    result: Message = replay(
        args.path, at=args.stop_point, check=args.check, query=query, cache=cache, **args.strictness_kwargs
    )
    warn_of_torn_tail(args.host, result["item"])
    return result


def warn_of_torn_tail(host: Host, item: Message) -> None:
    """Print a warning if the log's last record is truncated."""
    if item.get("torn_tail"):
        host.console.info(f"warning: the log ends in the middle of a record: {views.format_cell(item['torn_tail'])}")


def print_event(host: Host, row: Message, output: ReplayFormat) -> None:
    """Print an event as one line of text or JSON."""
    if output is ReplayFormat.TEXT:
        host.console.data(ui_replay.format_event_row(row))
    else:
        host.console.json_line(row)


def _print_jsonl_results(args: ReplayArgs, item: Message) -> None:
    """Print each query result and finding as a single-key JSON object on its own line."""
    for name in ("story", "why", "statistics"):
        if name in item:
            args.host.console.json_line({name: item[name]})
    for finding in item["findings"] if args.check else ():
        args.host.console.json_line({"finding": finding})


def _print_text_report(args: ReplayArgs, item: Message) -> None:
    console = args.host.console
    if (history := item.get("story")) is not None:
        for line in ui_replay.format_event_trace(history):
            console.data(line)
    if (reasons := item.get("why")) is not None:
        for line in ui_replay.format_planner_reasons(reasons):
            console.data(line)
    if (statistics := item.get("statistics")) is not None:
        for table in ui_replay.build_statistics_tables(statistics):
            console.table(table)
            console.data("")
        for line in ui_replay.format_floods(statistics, args.logs):
            console.data(line)
    has_query_output = args.prints_events or bool(item.keys() & {"story", "why", "statistics"})
    if has_query_output and not args.check:
        return
    if has_query_output and statistics is None:
        console.data("")
    console.table(ui_replay.build_replay_summary(item, checked=args.check), headers=False)
    for line in (
        *ui_replay.format_findings(item["findings"], args.logs),
        *ui_replay.format_suggestions(item, args.logs),
    ):
        console.data(line)
