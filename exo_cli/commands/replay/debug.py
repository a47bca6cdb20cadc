"""Debugging modes of `exo replay`: edit, shrink, bisect, rerun and reducer comparison."""

from contextlib import suppress
from typing import Final

from exo_cli.commands.replay.options import ReplayArgs, ReplayFormat
from exo_cli.commands.replay.report import warn_of_torn_tail
from exo_cli.engine.core.errors import UsageError
from exo_cli.engine.core.lib.units import format_count
from exo_cli.engine.replay import debug_modes
from exo_cli.engine.replay.debug_modes import compare_reducer, rerun_recording
from exo_cli.engine.replay.names import Names
from exo_cli.engine.replay.source import SkipPolicy
from exo_cli.ui import replay, views
from exo_cli.ui.console import sanitize


def run_reducer_diff(args: ReplayArgs) -> int:
    """Print the first record at which a custom reducer diverges, and the resulting state differences."""
    console = args.host.console
    result = compare_reducer(args.path, args.reducer or "", SkipPolicy(args.skip_bad, args.skip_unknown))
    warn_of_torn_tail(args.host, result["item"]["torn_tail"])
    if args.output is ReplayFormat.TEXT:
        item = Names(result["item"]["hosts"]).substitute_prose(result["item"])
        for line in replay.format_reducer_divergence(item):
            console.data(line)
    else:
        args.print_json(views.item_document("ReducerComparison", result["revision"], result["item"]))
    return result["exit_code"]


def run_rerun(args: ReplayArgs) -> int:
    """Rerun a node recording and print the first difference in its effects, if any."""
    console = args.host.console
    if args.path == str(args.host.paths.find_replay_log()):
        raise UsageError("--rerun requires a recording from exo node start --record", "exo replay FILE --rerun")
    result = rerun_recording(args.path)
    item = result["item"]
    if item["torn_tail"]:
        console.info(f"warning: the recording ends in the middle of a line ({item['torn_tail']})")
    if args.output is ReplayFormat.TEXT:
        for line in replay.format_rerun(item):
            console.data(sanitize(line))
    else:
        args.print_json(views.item_document("Rerun", None, item))
    return result["exit_code"]


def run_shrink(args: ReplayArgs) -> int:
    """Print a test that reproduces a finding with a minimal set of events."""
    finding, events, test_source = debug_modes.shrink_log(args.path, args.shrink or "")
    args.host.console.info(f"{finding.kind} of {finding.id}: reduced to {format_count(len(events), 'event')}")
    args.host.console.text(test_source)
    return 0


def run_bisect(args: ReplayArgs) -> int:
    """Print the index of the first record at which the --bisect condition holds."""
    args.host.console.data(str(debug_modes.bisect_log(args.path, args.bisect or "")))
    return 0


def run_edit(args: ReplayArgs) -> int:
    """Apply --with and --without, then print the removed, new and remaining findings."""
    console = args.host.console
    insertions = [_parse_insertion(spec) for spec in args.added or ()]
    result = debug_modes.check_edited_log(args.path, args.without or (), insertions)
    if args.output is ReplayFormat.TEXT:
        sections: Final = ("removed", "new", "findings")
        for section in sections:
            console.data(f"{section}: {len(result[section])}")
            for finding in Names(result["hosts"]).substitute_prose(result[section]):
                console.data(replay.format_finding(finding))
    else:
        args.print_json(views.item_document("EditCheck", None, result))
    return 1 if result["fails_check"] else 0


def _parse_insertion(text: str) -> tuple[int, str]:
    """Parse a --with value, INDEX=FILE, into a non-negative index and a path."""
    index_text, _, file = text.partition("=")
    with suppress(ValueError):
        index = int(index_text)
        if file and index >= 0:
            return index, file
    raise UsageError(f"invalid --with value {text!a}: expected INDEX=FILE", "exo replay LOG --with 97=event.json")
