"""`exo replay LOG LOG...`: compare the logs of several nodes."""

from dataclasses import replace

from exo_cli.commands.replay.options import ReplayArgs
from exo_cli.commands.replay.report import fill_in_log_path, print_history, print_incidents
from exo_cli.engine.core.replay.reports import LogComparison
from exo_cli.engine.replay.compare import compare_logs, explain_across_logs
from exo_cli.engine.replay.names import Names
from exo_cli.engine.replay.source import SkipPolicy
from exo_cli.ui import replay as ui_replay
from exo_cli.ui import views
from exo_cli.ui.console import sanitize


def run_compare(args: ReplayArgs) -> int:
    """Print each log's lag, divergence and unreported failures, or with --explain an entity's history."""
    skip_policy = SkipPolicy(args.skip_bad, skip_unknown=args.skip_unknown or not args.strict)
    if args.explain is not None:
        return _explain_entity(args, args.explain, skip_policy)
    result = compare_logs(args.paths, check=args.check, skip_policy=skip_policy)
    fill_in_log_path(args, result["item"]["incidents"], result["item"]["authoritative_log"])
    return args.print_report("LogComparison", result, print_text=lambda item: _print_comparison(args, item))


def _explain_entity(args: ReplayArgs, entity: str, skip_policy: SkipPolicy) -> int:
    result, log_path = explain_across_logs(args.paths, entity, check=args.check, skip_policy=skip_policy)
    fill_in_log_path(args, result["item"]["incidents"], log_path)
    names = Names(result["item"]["hosts"])
    return args.print_report(
        "Replay", result, print_text=lambda item: print_history(args, names.substitute_prose(item["history"]))
    )


def _print_comparison(args: ReplayArgs, item: LogComparison) -> None:
    console = args.host.console
    names = Names(item["hosts"])
    # Hide the empty log that a node abandons when it first joins a cluster.
    visible_logs = [log for log in item["logs"] if log["current"] or log["last_index"] >= 0]
    table = views.build_table(ui_replay.LOG_ALIGNMENT, visible_logs)
    host_labels = {node_id: sanitize(names.format_host(node_id)) for node_id in names.hosts}
    node_column = table.headers.index("NODE")
    console.table(replace(table, value_labels={**table.value_labels, node_column: host_labels}))
    console.data("")
    print_incidents(args, item)
    args.print_lines(
        ui_replay.format_alignment(item),
        ui_replay.format_findings(names.substitute_prose(item["findings"]), args.paths, item["authoritative_log"]),
    )
