"""The default mode of `exo replay`: incidents, the summary and queries."""

import shlex
import sys
from collections.abc import Sequence
from difflib import unified_diff
from typing import Final

from exo_cli.api import Host
from exo_cli.commands.replay.options import ReplayArgs, ReplayFormat
from exo_cli.engine.core.errors import NotFoundError, UsageError
from exo_cli.engine.core.invariants.findings import LOG_ENTITY_ID, FindingJson
from exo_cli.engine.core.lib.json_values import JsonObject, diff_json, get_json_path
from exo_cli.engine.core.lib.units import format_count
from exo_cli.engine.core.replay.fold import UPSTREAM_FORMAT
from exo_cli.engine.core.replay.reports import Diagnosis, EventRow, History, Incident, Replay, Result, TornTail
from exo_cli.engine.core.scheduler.cluster_file import format_cluster_file
from exo_cli.engine.core.state import load
from exo_cli.engine.replay import replay
from exo_cli.engine.replay.incident_report import REPLAY_COMMAND
from exo_cli.engine.replay.names import Names
from exo_cli.engine.replay.query import ReplayQuery
from exo_cli.ui import replay as ui_replay
from exo_cli.ui import replay_incidents, views
from exo_cli.ui.console import sanitize
from exo_cli.ui.requests import format_request_report

_PLACEMENT_FILE: Final = "placement-file"
_QUERY_RESULTS: Final = ("history", "why", "causes", "request", "statistics")


def run_report(args: ReplayArgs) -> int:
    """Replay the log, print the summary or query results, and return the exit code."""
    records: list[EventRow] = []
    query = ReplayQuery(
        explain=args.explain,
        why=args.why,
        node=args.node,
        stats=args.stats,
        filters=args.filters or (),
        first=args.first_index,
        last=args.last_index,
    )
    query.since, query.until = args.time_range
    if args.prints_events:
        # A JSON document collects the events. Text and JSON Lines print each one while the log is read.
        is_document = args.output is ReplayFormat.JSON
        query.on_event = records.append if is_document else lambda row: print_event(args, row, query.names)
    result = replay_log(args, query)

    if args.prints_events:
        if args.output is ReplayFormat.JSONL:  # The results follow the events, as more lines.
            _print_jsonl_results(args, result["item"])
            return result["exit_code"]
        result["item"]["records"] = records
    return args.print_report("Replay", result, lambda item: _print_text_report(args, item))


def run_show(args: ReplayArgs) -> int:
    """Print the part of the state selected by --show, or with --from how the records from there on changed it."""
    is_file = args.show == _PLACEMENT_FILE
    if is_file and args.output is not ReplayFormat.TEXT and "output" not in args.implicit_options:
        raise UsageError(f"--show {_PLACEMENT_FILE} prints only TOML", "exo replay --show declarations")
    query = ReplayQuery(state_only=True, first=args.first_index, last=args.last_index)
    result = replay_log(args, query)
    item = result["item"]
    start_state = None if args.first is None else query.start_state or item["state"]  # The range may be empty.
    if is_file and item["format"] == UPSTREAM_FORMAT:
        raise UsageError("upstream exo logs have no declarations", "exo replay LOG --show instances")
    if is_file:
        _print_placement_file(args, start_state, item["state"])
    else:
        _print_state_part(args, start_state, item)
    return result["exit_code"]


def _print_placement_file(args: ReplayArgs, start_state: JsonObject | None, state: JsonObject) -> None:
    lines = format_cluster_file(load(state), {})
    if start_state is not None:
        old_lines = format_cluster_file(load(start_state), {})
        lines = list(unified_diff(old_lines, lines, "before", "after", n=len(lines), lineterm=""))
    for line in lines:
        args.host.console.data(sanitize(line))


def _print_state_part(args: ReplayArgs, start_state: JsonObject | None, item: Replay) -> None:
    path = Names(item["hosts"]).resolve_path(args.show or "", item["state"]["downloads"])
    old_part, part = get_json_path(start_state, path), get_json_path(item["state"], path)
    if part is None and old_part is None:
        raise NotFoundError(f"path {args.show!a} not found in the state", "exo replay LOG -o json")
    if start_state is None:
        args.print_json(part)
    else:
        changes = diff_json(old_part, part, path.strip("."))
        args.print_json([{"path": key, "old": old, "new": new} for key, old, new in changes])


def replay_log(args: ReplayArgs, query: ReplayQuery) -> Result[Replay]:
    """Replay the single log as the options ask, and warn if it is truncated."""
    result = replay(
        args.path,
        at=args.stop_point,
        check=args.check,
        strict=args.strict,
        skip_bad=args.skip_bad,
        skip_unknown=args.skip_unknown,
        query=query,
        cache=args.host.paths.sidecars,
        warn=args.host.console.warning,
    )
    warn_of_torn_tail(args.host, result["item"]["torn_tail"])
    fill_in_log_path(args, result["item"]["incidents"], args.path)
    return result


def fill_in_log_path(args: ReplayArgs, incidents: list[Incident], path: str) -> None:
    """Complete each incident's `next` command with the log's path and the options needed to read it."""
    words = ["exo", "replay"]
    if path != str(args.host.paths.find_replay_log()):
        words.append(path)
    if args.skip_bad:
        words.append("--skip-bad")
    if args.skip_unknown:
        words.append("--skip-unknown")
    for incident in incidents:
        incident["next"] = incident["next"].replace(f"{REPLAY_COMMAND} ", f"{shlex.join(words)} ", 1)


def warn_of_torn_tail(host: Host, torn_tail: TornTail | None) -> None:
    """Print a warning if the log's last record is truncated."""
    if torn_tail:
        host.console.info(f"warning: the log ends in the middle of a record: {views.format_cell(torn_tail)}")


def print_event(args: ReplayArgs, row: EventRow, names: Names) -> None:
    """Print an event as one line of text or JSON."""
    if args.output is ReplayFormat.TEXT:
        args.host.console.prose(ui_replay.format_event_row(names.substitute_prose(row)))
    else:
        args.host.console.json_line(row)


def _print_jsonl_results(args: ReplayArgs, item: Replay) -> None:
    args.host.show_json_lines({name: item[name]} for name in _QUERY_RESULTS if name in item)
    args.host.show_json_lines({"finding": finding} for finding in item["findings"] if args.check)


def print_history(args: ReplayArgs, history: History) -> None:
    """Print an entity's event trace, then its latest incidents."""
    incidents = list(replay_incidents.format_related_incidents(history["incidents"]))
    if incidents:
        incidents = ["", *incidents[:-1]]  # Move the final blank line to the front.
    args.print_lines(ui_replay.format_event_trace(history), incidents)


def print_incidents(args: ReplayArgs, item: Diagnosis, other_lines: Sequence[str] = ()) -> None:
    """List the incidents briefly, leaving room on the screen for `other_lines`, or with --verbose in full."""
    console = args.host.console
    incidents, n_omitted = item["incidents"], item["incidents_omitted"]
    if console.verbose:
        args.print_lines(replay_incidents.format_incident_list(incidents, n_omitted))
    else:
        columns = console.columns or sys.maxsize
        args.print_lines(replay_incidents.fit_incident_list(incidents, n_omitted, columns, other_lines))


def _print_causes(args: ReplayArgs, item: Replay, names: Names) -> None:
    """Print the answer to --why on one screen, or with --verbose in full and with the rules of each node's planner."""
    console = args.host.console
    for reason in item["why"]:
        reason["node_id"] = names.format_host(reason["node_id"])
    columns = None if console.verbose else console.columns or sys.maxsize
    lines = list(replay_incidents.format_causes(item["causes"], item["downtime"], brief_columns=columns))
    if not console.verbose:
        lines += ui_replay.format_waiting_runners(item["why"])
        lines.append("--verbose shows every instance, the incidents in full and the planner's rules")
    elif item["why"]:
        lines += ui_replay.format_planner_reasons(item["why"])
    else:
        lines.pop()  # Nothing follows, so drop the final blank line.
    args.print_lines(lines)


def _print_query_results(args: ReplayArgs, item: Replay, names: Names) -> None:
    if "history" in item:
        print_history(args, item["history"])
    if "request" in item:
        args.print_lines(format_request_report(item["request"], names.substitute))
    elif "why" in item:
        _print_causes(args, item, names)
    if (statistics := item.get("statistics")) is not None:
        entity_ids = (*statistics["nodes"], *(entry["id"] for entry in statistics["busiest"]))
        labels = {entity_id: sanitize(names.substitute(entity_id)) for entity_id in entity_ids}
        for table in ui_replay.build_statistics_tables(statistics, labels):
            args.host.console.table(table)
            args.host.console.data("")
        args.print_lines(ui_replay.format_floods(statistics, args.paths))


def _select_current_findings(args: ReplayArgs, item: Replay) -> list[FindingJson]:
    """Return what is wrong with the final state: all of it without a query, or what concerns the subject of --why."""
    active = [each for each in item["findings"] if each["until_index"] is None and each["id"] != LOG_ENTITY_ID]
    if args.why is not None:
        return [each for each in active if each["id"] in item.get("why_finding_ids", ())]
    has_query = args.prints_events or any(name in item for name in _QUERY_RESULTS)
    return [] if has_query else active


def _print_text_report(args: ReplayArgs, item: Replay) -> None:
    """Print the query results. Without a query, or with --check, print the incidents, summary and findings."""
    console = args.host.console
    names = Names(item["hosts"])
    logs = args.paths
    item = names.substitute_prose(item)  # Show names instead of IDs.
    current = _select_current_findings(args, item)
    opening = [*ui_replay.format_findings(current, logs), ""][1:]  # Move the first blank line to the end.
    args.print_lines(opening)
    _print_query_results(args, item, names)
    has_query_output = args.prints_events or any(name in item for name in _QUERY_RESULTS)
    if has_query_output and not args.check:
        for finding in item["findings"]:
            if finding["kind"] in {"diverged", "spliced"}:  # These set the exit code.
                console.warning(f"{finding['why']}; {finding['remedy']}")
        return
    if has_query_output and item.get("statistics") is None:  # The statistics' tables already end with a blank line.
        console.data("")
    summary = ("" if item["incidents"] else "no incidents in ") + format_count(item["events"], "record")
    others = [finding for finding in item["findings"] if finding not in current]
    closing = [*ui_replay.format_findings(others, logs), *ui_replay.format_suggestions(item, logs)]
    print_incidents(args, item, [*opening, summary, *closing])
    if console.verbose or args.check or "upstream_differences" in item:
        console.table(ui_replay.build_replay_summary(item, checked=args.check), headers=False)
    else:
        console.prose(f"{summary}; --verbose shows details")
    args.print_lines(closing)
