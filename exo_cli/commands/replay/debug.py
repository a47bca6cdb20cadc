"""Trying: what a log would show with other events, the least of it that shows a fault, where something began.

Rerunning: whether the inputs of a recorded node have the effects today that they had then.

Reducing: where another reducer and ours part ways.
"""

from contextlib import suppress

from exo_cli.commands.replay.options import Asked, ReplayFormat
from exo_cli.commands.replay.report import warn_of_torn_tail
from exo_cli.engine.client.endpoint import Message
from exo_cli.engine.core.errors import UsageError
from exo_cli.engine.replay import experiments
from exo_cli.engine.replay.experiments import part
from exo_cli.engine.replay.experiments import rerun as step_again
from exo_cli.engine.replay.source import Lenient
from exo_cli.ui import replay, views
from exo_cli.ui.console import visible


def tell(asked: Asked) -> int:
    """Print the record and what is different behind it."""
    console = asked.host.console
    parted: Message = part(asked.path, asked.reducer or "", Lenient(asked.skip_bad, asked.skip_unknown))
    warn_of_torn_tail(asked.host, parted["item"])
    if asked.output is ReplayFormat.TEXT:
        for line in replay.parting_lines(parted["item"]):
            console.data(line)
    else:
        asked.say(views.item_document("Parting", parted["revision"], parted["item"]))
    return int(parted["exit_code"])


def rerun(asked: Asked) -> int:
    """Print the first difference, or that there is none."""
    console = asked.host.console
    if asked.path == str(asked.host.config.log):
        raise UsageError("--rerun takes a recording of exo node start --record", "exo replay FILE --rerun")
    told: Message = step_again(asked.path)
    item: Message = told["item"]
    if item["torn_tail"]:
        console.say(f"warning: the recording ends in the middle of a line ({item['torn_tail']})")
    if asked.output is ReplayFormat.TEXT:
        for line in replay.rerun_lines(item):
            console.data(visible(line))
    else:
        asked.say(views.item_document("Rerun", None, item))
    return int(told["exit_code"])


def shrink(asked: Asked) -> int:
    """Print the test."""
    finding, placed, test = experiments.shrink(asked.path, asked.shrink or "")
    asked.host.console.say(f"{finding.kind} of {finding.id}: {len(placed)} events are enough")
    asked.host.console.text(test)
    return 0


def bisect(asked: Asked) -> int:
    """Print the index."""
    asked.host.console.data(str(experiments.bisect(asked.path, asked.bisect or "")))
    return 0


def edit(asked: Asked) -> int:
    """Print what is found in the edited log, and what is no longer."""
    console = asked.host.console
    told: Message = experiments.trial(asked.path, asked.without, [_addition(each) for each in asked.added])
    if asked.output is ReplayFormat.TEXT:
        for name in ("vanished", "new", "findings"):
            console.data(f"{name}: {len(told[name])}")
            for each in told[name]:
                console.data(replay.finding_line(each))
    else:
        asked.say(views.item_document("Trial", None, told))
    return 1 if told["grave"] else 0


def _addition(text: str) -> tuple[int, str]:
    index, _, file = text.partition("=")
    with suppress(ValueError):
        if file and (number := int(index)) >= 0:
            return number, file
    raise UsageError(f"not INDEX=FILE: {text!a}", "exo replay LOG --with 97=event.json")
