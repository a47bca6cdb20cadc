"""The default mode of `exo replay`: incidents, the summary and queries."""

import shlex
from collections.abc import Callable

from exo_cli.api import Host
from exo_cli.commands.replay.options import ReplayArgs, ReplayFormat
from exo_cli.engine.client.endpoint import Message
from exo_cli.engine.core.errors import NotFoundError
from exo_cli.engine.core.lib.json_values import get_json_path
from exo_cli.engine.replay import replay
from exo_cli.engine.replay.incident_report import REPLAY_COMMAND
from exo_cli.engine.replay.names import Names
from exo_cli.engine.replay.query import ReplayQuery
from exo_cli.ui import replay as ui_replay
from exo_cli.ui import replay_incidents, views
from exo_cli.ui.console import sanitize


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
    )
    if args.prints_events:
        query.on_event = _make_event_handler(args, query, event_rows)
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


def _make_event_handler(args: ReplayArgs, query: ReplayQuery, event_rows: list[Message]) -> Callable[[Message], None]:
    """Return a callback that prints each event, or collects it in `event_rows` for JSON output."""
    if args.output is ReplayFormat.JSON:
        return event_rows.append
    return lambda row: print_event(args.host, row, args.output, query.names)


def run_show(args: ReplayArgs) -> int:
    """Print the part of the state selected by --show as JSON."""
    result = _replay_log(args, ReplayQuery(last=args.last))
    state = result["item"]["state"]
    path = Names(result["item"]["hosts"]).resolve_path(args.show or "", state["downloads"])
    if (part := get_json_path(state, path)) is None:
        raise NotFoundError(f"path {args.show!a} not found in the state", "exo replay LOG -o json")
    args.print_json(part)
    return int(result["exit_code"])


def _replay_log(args: ReplayArgs, query: ReplayQuery) -> Message:
    cache = args.host.paths.sidecars
    result: Message = replay(
        args.path, at=args.stop_point, check=args.check, query=query, cache=cache, **args.strictness_kwargs
    )
    warn_of_torn_tail(args.host, result["item"])
    fill_in_log_path(args, result["item"], args.path)
    return result


def fill_in_log_path(args: ReplayArgs, item: Message, path: str) -> None:
    """Complete each incident's `next` command with the log's path and the options needed to read it."""
    words = ["exo", "replay", *([] if path == str(args.host.paths.log) else [path])]
    words += [flag for flag, is_set in (("--skip-bad", args.skip_bad), ("--skip-unknown", args.skip_unknown)) if is_set]
    for incident in item["incidents"]:
        incident["next"] = shlex.join(words) + incident["next"].removeprefix(REPLAY_COMMAND)


def warn_of_torn_tail(host: Host, item: Message) -> None:
    """Print a warning if the log's last record is truncated."""
    if item.get("torn_tail"):
        host.console.info(f"warning: the log ends in the middle of a record: {views.format_cell(item['torn_tail'])}")


def print_event(host: Host, row: Message, output: ReplayFormat, names: Names) -> None:
    """Print an event as one line of text or JSON."""
    if output is ReplayFormat.TEXT:
        host.console.prose(ui_replay.format_event_row(names.substitute_prose(row)))
    else:
        host.console.json_line(row)


def _print_jsonl_results(args: ReplayArgs, item: Message) -> None:
    """Print each query result and finding as a single-key JSON object on its own line."""
    for name in ("story", "why", "causes", "statistics"):
        if name in item:
            args.host.console.json_line({name: item[name]})
    for finding in item["findings"] if args.check else ():
        args.host.console.json_line({"finding": finding})


def print_history(host: Host, history: Message) -> None:
    """Print an entity's event trace, then its latest incidents."""
    incidents = list(replay_incidents.format_related_incidents(history["incidents"]))
    for line in (*ui_replay.format_event_trace(history), *(["", *incidents[:-1]] if incidents else [])):
        host.console.prose(line)


def _print_text_report(args: ReplayArgs, item: Message) -> None:
    console, names = args.host.console, Names(item["hosts"])
    item = names.substitute_prose(item)
    if (history := item.get("story")) is not None:
        print_history(args.host, history)
    if (reasons := item.get("why")) is not None:
        lines = list(replay_incidents.format_causes(item["causes"]))
        for line in lines if reasons else lines[:-1]:
            console.prose(line)
        reasons = [reason | {"node_id": names.format_host(reason["node_id"])} for reason in reasons]
        for line in ui_replay.format_planner_reasons(reasons):
            console.prose(line)
    if (statistics := item.get("statistics")) is not None:
        entity_ids = (*statistics["nodes"], *(entry["id"] for entry in statistics["busiest"]))
        labels = {entity_id: sanitize(names.substitute(entity_id)) for entity_id in entity_ids}
        for table in ui_replay.build_statistics_tables(statistics, labels):
            console.table(table)
            console.data("")
        for line in ui_replay.format_floods(statistics, args.logs):
            console.prose(line)
    has_query_output = args.prints_events or bool(item.keys() & {"story", "why", "statistics"})
    if has_query_output and not args.check:
        return
    if has_query_output and statistics is None:
        console.data("")
    for line in replay_incidents.format_incident_list(item["incidents"], item["incidents_omitted"]):
        console.prose(line)
    console.table(ui_replay.build_replay_summary(item, checked=args.check), headers=False)
    for line in (
        *ui_replay.format_findings(item["findings"], args.logs),
        *ui_replay.format_suggestions(item, args.logs),
    ):
        console.prose(line)
