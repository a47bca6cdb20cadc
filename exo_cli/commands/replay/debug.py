"""Debugging modes of `exo replay`: edit, shrink, bisect, rerun and reducer comparison."""

from contextlib import suppress

from exo_cli.commands.replay.options import Asked, ReplayFormat
from exo_cli.commands.replay.report import warn_of_torn_tail
from exo_cli.engine.client.endpoint import Message
from exo_cli.engine.core.errors import UsageError
from exo_cli.engine.replay import experiments
from exo_cli.engine.replay.experiments import part
from exo_cli.engine.replay.experiments import rerun as rerun_recording
from exo_cli.engine.replay.source import Lenient
from exo_cli.ui import replay, views
from exo_cli.ui.console import visible


def run_reducer_diff(asked: Asked) -> int:
    """Print the first record at which a custom reducer diverges, and the resulting state differences."""
    console = asked.host.console
    result: Message = part(asked.path, asked.reducer or "", Lenient(asked.skip_bad, asked.skip_unknown))
    warn_of_torn_tail(asked.host, result["item"])
    if asked.output is ReplayFormat.TEXT:
        for line in replay.parting_lines(result["item"]):
            console.data(line)
    else:
        asked.say(views.item_document("Parting", result["revision"], result["item"]))
    return int(result["exit_code"])


def run_rerun(asked: Asked) -> int:
    """Rerun a node recording and print the first difference in its effects, if any."""
    console = asked.host.console
    if asked.path == str(asked.host.config.log):
        raise UsageError("--rerun requires a recording from exo node start --record", "exo replay FILE --rerun")
    result: Message = rerun_recording(asked.path)
    item: Message = result["item"]
    if item["torn_tail"]:
        console.say(f"warning: the recording ends in the middle of a line ({item['torn_tail']})")
    if asked.output is ReplayFormat.TEXT:
        for line in replay.rerun_lines(item):
            console.data(visible(line))
    else:
        asked.say(views.item_document("Rerun", None, item))
    return int(result["exit_code"])


def run_shrink(asked: Asked) -> int:
    """Print a test that reproduces a finding with a minimal set of events."""
    finding, events, test = experiments.shrink(asked.path, asked.shrink or "")
    asked.host.console.say(f"{finding.kind} of {finding.id}: reduced to {len(events)} events")
    asked.host.console.text(test)
    return 0


def run_bisect(asked: Asked) -> int:
    """Print the index of the first record at which the --bisect condition holds."""
    asked.host.console.data(str(experiments.bisect(asked.path, asked.bisect or "")))
    return 0


def run_edit(asked: Asked) -> int:
    """Apply --with and --without, then print the removed, new and remaining findings."""
    console = asked.host.console
    result: Message = experiments.trial(asked.path, asked.without, [_addition(spec) for spec in asked.added])
    if asked.output is ReplayFormat.TEXT:
        for name in ("vanished", "new", "findings"):
            console.data(f"{name}: {len(result[name])}")
            for finding in result[name]:
                console.data(replay.finding_line(finding))
    else:
        asked.say(views.item_document("Trial", None, result))
    return 1 if result["grave"] else 0


def _addition(text: str) -> tuple[int, str]:
    index, _, file = text.partition("=")
    with suppress(ValueError):
        if file and (number := int(index)) >= 0:
            return number, file
    raise UsageError(f"invalid --with value {text!a}: expected INDEX=FILE", "exo replay LOG --with 97=event.json")
