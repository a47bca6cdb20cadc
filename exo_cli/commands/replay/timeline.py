"""Looking: what was in which state when, drawn for the terminal or as a page.

Stepping: walking through the records of a log by keys, with the state beside them.

Keeping: a page put into a file, and never in place of anything but a page of ours.
"""

import os
import shlex
from pathlib import Path

from exo_cli.commands.replay.options import Asked, ReplayFormat
from exo_cli.commands.replay.report import warn_of_torn_tail
from exo_cli.engine.client.endpoint import Message
from exo_cli.engine.core.errors import BadDataError, NotFoundError, UsageError
from exo_cli.engine.core.replay.cursor import Walk
from exo_cli.engine.log.reader import refuse_beside_segments
from exo_cli.engine.replay import experiments, replay
from exo_cli.engine.replay.query import Questions, from_the_end
from exo_cli.engine.replay.source import STANDARD_INPUT, is_url
from exo_cli.engine.system.files import refuse_existing, shown, unwritable, whole_file
from exo_cli.ui import replay_timeline, views
from exo_cli.ui.console import wants_color
from exo_cli.ui.replay_stepper import walk_lines
from exo_cli.ui.replay_timeline import MARK
from exo_cli.ui.screen import Screen

_ELSEWHERE = "exo replay LOG --html other.html"


def refuse_what_is_there(file: str, logs: tuple[str, ...]) -> None:
    """See that a page may be put there, which is better said before a long log is read.

    Raises:
        UsageError: a folder, a log, something that no page of ours is.
        FailedError: it cannot be looked at.
    """
    target = Path(os.path.realpath(file))
    try:
        if any(each.exists() and target.exists() and target.samefile(each) for each in map(Path, logs)):
            raise UsageError(f"{shown(target)} is the log itself", _ELSEWHERE)
        if target.is_dir():
            raise UsageError(f"{shown(target)} is a folder", f"exo replay LOG --html {shown(target / 'log.html')}")
        refuse_beside_segments(target)
        if not (target.is_file() and _is_page(target)):
            refuse_existing(target, _ELSEWHERE, ", and is no page of exo replay")
    except OSError as error:
        raise unwritable(target, error.strerror or str(error)) from None


def keep(page: str, file: str, logs: tuple[str, ...]) -> None:
    """Write it. Raises as above."""
    refuse_what_is_there(file, logs)
    with whole_file(Path(file), replace=True) as stream:
        stream.write(page.encode("ascii"))


def _is_page(file: Path) -> bool:
    with file.open("rb") as stream:
        return stream.read(len(MARK)) == MARK


AROUND, PAGE = 4, 20
_STEPS = {"right": 1, "down": 1, "l": 1, "j": 1, " ": 1, "left": -1, "up": -1, "h": -1, "k": -1,
          "page down": PAGE, "page up": -PAGE}  # fmt: skip


def step(asked: Asked) -> int:
    """Draw, and go where the keys say, until somebody leaves."""
    if not Screen.is_there():
        raise UsageError("--step needs a terminal on both sides", "exo replay LOG --events")
    index, _, _ = from_the_end(asked.path, asked.point, None, None)
    if isinstance(index, str):
        raise UsageError("--step goes to an index, not to a time", "exo replay LOG --step --at 97")
    recorded = experiments.recorded(asked.path, skip_bad=asked.skip_bad, skip_unknown=asked.skip_unknown)
    if not recorded.placed:
        raise BadDataError(f"{asked.path} holds no records", "exo replay --help")
    walk = Walk(recorded, recorded.judge(recorded.placed).in_order())
    place = 0 if index is None else walk.place_of(index)
    if place is None:
        last = recorded.placed[-1].index
        raise NotFoundError(f"the log has no record {index}, its last one is {last}", "exo replay LOG --step --at -1")
    asked.host.console.end_progress()
    with Screen() as screen:
        _go(screen, walk, place)
    return 0


def _go(screen: Screen, walk: Walk, place: int) -> None:
    wanted, prompt, note = "", None, ""
    while True:
        columns, lines = screen.measure()
        stand = walk.stand(place, min(AROUND, max(1, lines // 6)))
        where = f"record {stand.rows[stand.here]['index']} ({place + 1} of {len(walk)}){note}"
        screen.draw(walk_lines(stand, where, columns, lines, prompt))
        key, note, step = screen.key(), "", None
        if key == "gone" or (key == "q" and prompt is None):
            return
        if prompt is not None:
            prompt, wanted, step = _typed(prompt, wanted, key)
        else:
            prompt = "" if key == "/" else None
            step = {"n": 1, "N": -1}.get(key) if wanted else None
            place = {"home": 0, "g": 0, "end": len(walk) - 1, "G": len(walk) - 1}.get(key, place + _STEPS.get(key, 0))
            place = min(max(place, 0), len(walk) - 1)
        if step is not None:
            found = walk.find(wanted, place, step)
            place, note = (place, f": nowhere {wanted!a}") if found is None else (found, "")


def _typed(prompt: str, wanted: str, key: str) -> tuple[str | None, str, int | None]:
    """What a key does to what is typed behind the slash: it, what is looked for, and in which direction from now."""
    match key:
        case "enter":
            return None, prompt or wanted, 1 if prompt or wanted else None
        case "escape":
            return None, wanted, None
        case "back":
            return prompt[:-1], wanted, None
        case _:
            return prompt + (key if len(key) == 1 else ""), wanted, None


STANDARD_OUTPUT = "-"


def look(asked: Asked) -> int:
    """Fold it, draw it, and return the exit code of the fold."""
    _refuse_what_is_not_drawn(asked)
    path = asked.path
    if asked.html is not None and asked.html != STANDARD_OUTPUT:
        refuse_what_is_there(asked.html, asked.logs)
    questions = Questions(lanes=True, first=asked.first, last=asked.last)
    folded: Message = replay(
        path, at=asked.point, check=asked.check, questions=questions, cache=asked.host.config.sidecars, **asked.lenient
    )
    item: Message = folded["item"]
    warn_of_torn_tail(asked.host, item)
    lanes: Message = item["lanes"]
    end = item["last_index"] if questions.last is None else questions.last
    if questions.first is not None and questions.first > min(end, item["last_index"]):
        raise NotFoundError(
            f"the log {path} has no records from {questions.first} to {end}: its last one is {item['last_index']}",
            f"exo replay {shlex.quote(path)}",
        )
    if asked.html is not None:
        _write(asked, asked.html, replay_timeline.page(_name_of(path), lanes, item["findings"]))
    if asked.timeline:
        _draw(asked, folded, lanes, item["findings"])
    return int(folded["exit_code"])


def _refuse_what_is_not_drawn(asked: Asked) -> None:
    if asked.html is not None and not asked.timeline and asked.output is not ReplayFormat.TEXT:
        raise UsageError("--output goes with --timeline, not with --html", "exo replay LOG --timeline -o json")
    if asked.html == STANDARD_OUTPUT and asked.timeline:
        raise UsageError("--timeline and --html - would both be on stdout", "exo replay LOG --timeline --html log.html")


def _name_of(path: str) -> str:
    """What the log is called: a file or a folder by its name, a running system by its address."""
    if path == STANDARD_INPUT:
        return "standard input"
    return path if is_url(path) else Path(path).absolute().name or path


def _write(asked: Asked, file: str, page: str) -> None:
    if file == STANDARD_OUTPUT:
        asked.host.console.text(page)
        return
    keep(page, file, asked.logs)
    asked.host.console.say(f"the page is {file}: open it in a browser")


def _draw(asked: Asked, folded: Message, lanes: Message, findings: list[Message]) -> None:
    console = asked.host.console
    if asked.output is not ReplayFormat.TEXT:
        asked.say(views.item_document("Lanes", folded["revision"], lanes | {"findings": findings}))
        return
    lines = replay_timeline.timeline(
        lanes,
        findings,
        width=console.columns or replay_timeline.PIPE_COLUMNS,
        color=wants_color(console.out, console.color, os.environ),
    )
    for line in lines:
        console.data(line)
