"""Following: the events of a running node's log as they come, and what goes wrong.

Exporting: the events of a log as a file of our own, to keep or to send to somebody.

Telling: what a log adds up to, and what it says of what was asked.

Comparing: the logs of several nodes side by side.
"""

from collections.abc import Callable

from exo_cli.api import Host
from exo_cli.commands.replay.options import Asked, ReplayFormat
from exo_cli.engine.client.endpoint import Message
from exo_cli.engine.core.errors import NotFoundError
from exo_cli.engine.core.lib.json_values import at
from exo_cli.engine.replay import follow as replay_follow
from exo_cli.engine.replay import replay
from exo_cli.engine.replay.compare import compare, explain
from exo_cli.engine.replay.export import export
from exo_cli.engine.replay.query import Questions
from exo_cli.engine.replay.source import Lenient
from exo_cli.ui import replay as ui_replay
from exo_cli.ui import views
from exo_cli.ui.console import visible


def compare_logs(asked: Asked) -> int:
    """Print how far each is, where they part, and what no log says; or the story of one thing in them."""
    lenient = Lenient(asked.skip_bad, asked.skip_unknown or not asked.strict)
    if asked.explain is not None:
        return _explain(asked, asked.explain, lenient)
    compared: Message = compare(asked.logs, check=asked.check, lenient=lenient)
    item: Message = compared["item"]
    if asked.output is ReplayFormat.TEXT:
        _summarize_comparison(asked, item)
    else:
        asked.say(views.item_document("Alignment", compared["revision"], item))
    return int(compared["exit_code"])


def _explain(asked: Asked, name: str, lenient: Lenient) -> int:
    told: Message = explain(asked.logs, name, check=asked.check, lenient=lenient)
    if asked.output is not ReplayFormat.TEXT:
        asked.say(views.item_document("Replay", told["revision"], told["item"]))
        return int(told["exit_code"])
    for line in ui_replay.story_lines(told["item"]["story"]):
        asked.host.console.data(line)
    return int(told["exit_code"])


def _summarize_comparison(asked: Asked, item: Message) -> None:
    console = asked.host.console
    # What a node put aside when it joined for the first time has nothing in it.
    shown = [each for each in item["logs"] if each["kept"] or each["last_index"] >= 0]
    console.table(views.table(ui_replay.ALIGNED, shown))
    console.data("")
    for line in ui_replay.alignment_lines(item):
        console.data(line)
    for line in ui_replay.finding_lines(item["findings"], asked.logs, item["history"]):
        console.data(line)


def tell(asked: Asked) -> int:
    """Fold it, print what was asked, one after the other, and return the exit code."""
    moments: list[Message] = []
    questions = Questions(
        explain=asked.explain,
        why=asked.why,
        node=asked.node,
        stats=asked.stats,
        filters=asked.filters,
        first=asked.first,
        last=asked.last,
        on_event=_hearer(asked, moments) if asked.is_telling else None,
    )
    folded = _fold(asked, questions)
    item: Message = folded["item"]
    if asked.output is ReplayFormat.TEXT:
        _summarise(asked, item)
    elif asked.is_telling and asked.output is ReplayFormat.JSONL:
        _say_lines(asked, item)
    else:
        item |= {"moments": moments} if asked.is_telling else {}
        asked.say(views.item_document("Replay", folded.get("revision"), item))
    return int(folded["exit_code"])


def _hearer(asked: Asked, moments: list[Message]) -> Callable[[Message], None]:
    """What is done with an event: it is printed at once, or kept for the one document."""
    if asked.output is ReplayFormat.JSON:
        return moments.append
    return lambda row: say_event(asked.host, row, asked.output)


def show(asked: Asked) -> int:
    """Print a part of the state, as JSON."""
    folded = _fold(asked, Questions(last=asked.last))
    if (part := at(folded["item"]["state"], asked.show or "")) is None:
        raise NotFoundError(f"nothing stands at {asked.show!a} in the state", "exo replay LOG -o json")
    asked.say(part)
    return int(folded["exit_code"])


def _fold(asked: Asked, questions: Questions) -> Message:
    cache = asked.host.config.sidecars
    folded: Message = replay(
        asked.path, at=asked.point, check=asked.check, questions=questions, cache=cache, **asked.lenient
    )
    warn_of_torn_tail(asked.host, folded["item"])
    return folded


def warn_of_torn_tail(host: Host, item: Message) -> None:
    """Say that the last record is not whole."""
    if item.get("torn_tail"):
        host.console.say(f"warning: the log ends in the middle of a record: {views.said(item['torn_tail'])}")


def say_event(host: Host, row: Message, output: ReplayFormat) -> None:
    """Print an event as a line, of text or JSON."""
    if output is ReplayFormat.TEXT:
        host.console.data(ui_replay.event_line(row))
    else:
        host.console.json_line(row)


def _say_lines(asked: Asked, item: Message) -> None:
    """What was asked beside the events, behind them: an object a line, under its name."""
    for name in ("story", "why", "statistics"):
        if name in item:
            asked.host.console.json_line({name: item[name]})
    for finding in item["findings"] if asked.check else ():
        asked.host.console.json_line({"finding": finding})


def _summarise(asked: Asked, item: Message) -> None:
    console = asked.host.console
    if (story := item.get("story")) is not None:
        for line in ui_replay.story_lines(story):
            console.data(line)
    if (reasons := item.get("why")) is not None:
        for line in ui_replay.reason_lines(reasons):
            console.data(line)
    if (statistics := item.get("statistics")) is not None:
        for table in ui_replay.statistics_tables(statistics):
            console.table(table)
            console.data("")
        for line in ui_replay.flood_lines(statistics, asked.logs):
            console.data(line)
    has_answer = asked.is_telling or bool(item.keys() & {"story", "why", "statistics"})
    if has_answer and not asked.check:
        return
    if has_answer and statistics is None:
        console.data("")
    console.table(ui_replay.replay_summary(item, checked=asked.check), headers=False)
    for line in (
        *ui_replay.finding_lines(item["findings"], asked.logs),
        *ui_replay.question_lines(item, asked.logs),
    ):
        console.data(line)


def write(asked: Asked) -> int:
    """Write it, and say how much it was."""
    file = asked.export or ""
    lenient = Lenient(asked.skip_bad, asked.skip_unknown)
    item = export(asked.path, file, redact=asked.redact, first=asked.first, last=asked.last, lenient=lenient)
    warn_of_torn_tail(asked.host, item)
    asked.host.console.say(f"{item['events']} events written to {'stdout' if file == '-' else file}")
    return 0


def follow(asked: Asked) -> int:
    """Print until interrupted; a finding when it begins, and when it is over."""
    host, output = asked.host, ReplayFormat.TEXT if asked.output is ReplayFormat.TEXT else ReplayFormat.JSONL

    def say_finding(finding: Message) -> None:
        if output is ReplayFormat.JSONL:
            host.console.json_line({"finding": finding})
            return
        # What is wrong at one point is never over: it is told once, with its remedy.
        state = "finding" if finding["until_index"] in {None, finding["since_index"]} else "over"
        host.console.data(f"{state:>8}{ui_replay.finding_line(finding)}")
        if state == "finding":
            for line in ui_replay.advice_lines(finding):
                host.console.data(visible(line))

    questions = Questions(filters=asked.filters, first=asked.first, on_event=lambda row: say_event(host, row, output))
    replay_follow.follow(asked.path, questions, say_finding)
    return 0
