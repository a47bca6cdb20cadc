"""`exo replay LOG LOG...`: compare the logs of several nodes."""

from exo_cli.commands.replay.options import ReplayArgs, ReplayFormat
from exo_cli.engine.client.endpoint import Message
from exo_cli.engine.replay.compare import compare_logs, explain_across_logs
from exo_cli.engine.replay.source import SkipPolicy
from exo_cli.ui import replay as ui_replay
from exo_cli.ui import views


def run_compare(args: ReplayArgs) -> int:
    """Print each log's lag, divergence and unreported failures, or with --explain an entity's history."""
    skip_policy = SkipPolicy(args.skip_bad, args.skip_unknown or not args.strict)
    if args.explain is not None:
        return _print_history_across_logs(args, args.explain, skip_policy)
    result: Message = compare_logs(args.logs, check=args.check, skip_policy=skip_policy)
    item: Message = result["item"]
    if args.output is ReplayFormat.TEXT:
        _print_comparison(args, item)
    else:
        args.print_json(views.item_document("Alignment", result["revision"], item))
    return int(result["exit_code"])


def _print_history_across_logs(args: ReplayArgs, name: str, skip_policy: SkipPolicy) -> int:
    result: Message = explain_across_logs(args.logs, name, check=args.check, skip_policy=skip_policy)
    if args.output is not ReplayFormat.TEXT:
        args.print_json(views.item_document("Replay", result["revision"], result["item"]))
        return int(result["exit_code"])
    for line in ui_replay.format_event_trace(result["item"]["story"]):
        args.host.console.data(line)
    return int(result["exit_code"])


def _print_comparison(args: ReplayArgs, item: Message) -> None:
    console = args.host.console
    # Hide the empty log that a node abandons when it first joins a cluster.
    visible_logs = [log for log in item["logs"] if log["kept"] or log["last_index"] >= 0]
    console.table(views.build_table(ui_replay.LOG_ALIGNMENT, visible_logs))
    console.data("")
    for line in ui_replay.format_alignment(item):
        console.data(line)
    for line in ui_replay.format_findings(item["findings"], args.logs, item["history"]):
        console.data(line)
