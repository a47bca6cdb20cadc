"""`exo replay LOG LOG...`: compare the logs of several nodes."""

from dataclasses import replace

from exo_cli.commands.replay.options import ReplayArgs, ReplayFormat
from exo_cli.commands.replay.report import fill_in_log_path, print_history
from exo_cli.engine.client.endpoint import Message
from exo_cli.engine.replay.compare import compare_logs, explain_across_logs
from exo_cli.engine.replay.names import Names
from exo_cli.engine.replay.source import SkipPolicy
from exo_cli.ui import replay as ui_replay
from exo_cli.ui import replay_incidents, views
from exo_cli.ui.console import sanitize


def run_compare(args: ReplayArgs) -> int:
    """Print each log's lag, divergence and unreported failures, or with --explain an entity's history."""
    skip_policy = SkipPolicy(args.skip_bad, args.skip_unknown or not args.strict)
    if args.explain is not None:
        return _print_history_across_logs(args, args.explain, skip_policy)
    result: Message = compare_logs(args.logs, check=args.check, skip_policy=skip_policy)
    item: Message = result["item"]
    fill_in_log_path(args, item, item["history"])
    if args.output is ReplayFormat.TEXT:
        _print_comparison(args, item)
    else:
        args.print_json(views.item_document("Alignment", result["revision"], item))
    return int(result["exit_code"])


def _print_history_across_logs(args: ReplayArgs, name: str, skip_policy: SkipPolicy) -> int:
    result: Message = explain_across_logs(args.logs, name, check=args.check, skip_policy=skip_policy)
    fill_in_log_path(args, result["item"], result["path"])
    if args.output is not ReplayFormat.TEXT:
        args.print_json(views.item_document("Replay", result["revision"], result["item"]))
        return int(result["exit_code"])
    print_history(args.host, Names(result["item"]["hosts"]).substitute_prose(result["item"]["story"]))
    return int(result["exit_code"])


def _print_comparison(args: ReplayArgs, item: Message) -> None:
    console, names = args.host.console, Names(item["hosts"])
    # Hide the empty log that a node abandons when it first joins a cluster.
    visible_logs = [log for log in item["logs"] if log["kept"] or log["last_index"] >= 0]
    table = views.build_table(ui_replay.LOG_ALIGNMENT, visible_logs)
    hosts = {node_id: sanitize(names.format_host(node_id)) for node_id in names.hosts}
    console.table(replace(table, value_labels={**table.value_labels, table.headers.index("NODE"): hosts}))
    console.data("")
    for line in replay_incidents.format_incident_list(item["incidents"], item["incidents_omitted"]):
        console.prose(line)
    for line in ui_replay.format_alignment(item):
        console.prose(line)
    for line in ui_replay.format_findings(names.substitute_prose(item["findings"]), args.logs, item["history"]):
        console.prose(line)
