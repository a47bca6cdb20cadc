"""`exo replay --follow`: print events and findings as a log grows."""

from exo_cli.commands.replay.options import ReplayArgs, ReplayFormat
from exo_cli.commands.replay.report import print_event
from exo_cli.engine.core.invariants.findings import FindingJson
from exo_cli.engine.replay import follow as replay_follow
from exo_cli.engine.replay.query import ReplayQuery
from exo_cli.ui import replay as ui_replay
from exo_cli.ui.console import sanitize


def run_follow(args: ReplayArgs) -> int:
    """Print new events, and findings as they start and resolve, until interrupted."""
    host = args.host

    def print_finding(finding: FindingJson) -> None:
        if args.output is not ReplayFormat.TEXT:
            host.console.json_line({"finding": finding})
            return
        # A finding is printed when it starts and when it is over. One about a single record only ever starts.
        is_new = finding["until_index"] in {None, finding["since_index"]}
        label = "finding" if is_new else "over"
        host.console.prose(f"{label:>8}{ui_replay.format_finding(query.names.substitute_prose(finding))}")
        if is_new:
            args.print_lines(map(sanitize, ui_replay.format_remedy(finding)))

    query = ReplayQuery(filters=args.filters or (), first=args.first_index)
    query.on_event = lambda row: print_event(args, row, query.names)
    replay_follow.follow_log(args.path, query, print_finding)
    return 0
