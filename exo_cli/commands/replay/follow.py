"""`exo replay --follow`: print events and findings as a log grows."""

from exo_cli.commands.replay.options import ReplayArgs, ReplayFormat
from exo_cli.commands.replay.report import print_event
from exo_cli.engine.core.invariants.findings import FindingJson
from exo_cli.engine.replay import follow as replay_follow
from exo_cli.engine.replay.query import ReplayQuery
from exo_cli.ui import replay as ui_replay
from exo_cli.ui.console import sanitize


def run_follow(args: ReplayArgs) -> int:
    """Print new events, and findings (invariant violations) as they start and resolve, until interrupted."""
    host = args.host
    query = ReplayQuery(filters=args.filters or (), first=args.first_index)
    query.on_event = lambda row: print_event(args, row, query.names)

    def print_finding(finding: FindingJson) -> None:
        if args.output is not ReplayFormat.TEXT:
            host.console.json_line({"finding": finding})
            return
        is_unresolved = finding["until_index"] is None
        concerns_one_record = finding["until_index"] == finding["since_index"]  # Such a finding is printed only once.
        is_new = is_unresolved or concerns_one_record
        label = "finding" if is_new else "over"
        host.console.prose(f"{label:>8}{ui_replay.format_finding(query.names.substitute_prose(finding))}")
        if is_new:
            args.print_lines(map(sanitize, ui_replay.format_remedy(finding)))

    replay_follow.follow_log(args.path, query, print_finding)
    return 0
