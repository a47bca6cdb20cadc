"""`exo replay --export`: write a log as one file, optionally redacted."""

from exo_cli.commands.replay.options import ReplayArgs
from exo_cli.commands.replay.report import warn_of_torn_tail
from exo_cli.engine.core.lib.units import format_count
from exo_cli.engine.replay.export import export_log
from exo_cli.engine.replay.source import SkipPolicy


def run_export(args: ReplayArgs) -> int:
    """Export the log and report the number of events written."""
    file = args.export or ""
    skip_policy = SkipPolicy(args.skip_bad, args.skip_unknown)
    n_events, torn_tail = export_log(
        args.path,
        file,
        redact=args.redact,
        first=args.first_index,
        last=args.last_index,
        skip_policy=skip_policy,
        warn=args.host.console.warning,
    )
    warn_of_torn_tail(args.host, torn_tail)
    args.host.console.info(f"{format_count(n_events, 'event')} written to {'stdout' if file == '-' else file}")
    return 0
