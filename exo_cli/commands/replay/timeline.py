"""Visual modes of `exo replay`: the terminal timeline, the HTML page and the interactive stepper."""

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
    """Check that the HTML page may be written to `file`, so the command can fail before reading a large log.

    Raises:
        UsageError: the target is a directory, a log or an existing file other than a replay page.
        FailedError: the target is inaccessible.
    """
    target = Path(os.path.realpath(file))
    try:
        if any(log_path.exists() and target.exists() and target.samefile(log_path) for log_path in map(Path, logs)):
            raise UsageError(f"{shown(target)} is the log itself", _ELSEWHERE)
        if target.is_dir():
            raise UsageError(f"{shown(target)} is a directory", f"exo replay LOG --html {shown(target / 'log.html')}")
        refuse_beside_segments(target)
        if not (target.is_file() and _is_page(target)):
            refuse_existing(target, _ELSEWHERE, " and is not an exo replay page")
    except OSError as error:
        raise unwritable(target, error.strerror or str(error)) from None


def keep(page: str, file: str, logs: tuple[str, ...]) -> None:
    """Validate the target and write the HTML page atomically."""
    refuse_what_is_there(file, logs)
    with whole_file(Path(file), replace=True) as stream:
        stream.write(page.encode("ascii"))


def _is_page(file: Path) -> bool:
    with file.open("rb") as stream:
        return stream.read(len(MARK)) == MARK


AROUND, PAGE = 4, 20
_STEPS = {"right": 1, "down": 1, "l": 1, "j": 1, " ": 1, "left": -1, "up": -1, "h": -1, "k": -1,
          "page down": PAGE, "page up": -PAGE}  # fmt: skip


def run_stepper(asked: Asked) -> int:
    """Open the interactive stepper at the --at record and run it until the user quits."""
    if not Screen.is_there():
        raise UsageError("--step requires stdin and stdout to be a terminal", "exo replay LOG --events")
    index, _, _ = from_the_end(asked.path, asked.point, None, None)
    if isinstance(index, str):
        raise UsageError("--step requires --at to be an index, not a timestamp", "exo replay LOG --step --at 97")
    log = experiments.recorded(asked.path, skip_bad=asked.skip_bad, skip_unknown=asked.skip_unknown)
    if not log.placed:
        raise BadDataError(f"{asked.path} contains no records", "exo replay --help")
    cursor = Walk(log, log.judge(log.placed).in_order())
    position = 0 if index is None else cursor.place_of(index)
    if position is None:
        last = log.placed[-1].index
        raise NotFoundError(
            f"the log has no record {index}; the last record is {last}", "exo replay LOG --step --at -1"
        )
    asked.host.console.end_progress()
    with Screen() as screen:
        _go(screen, cursor, position)
    return 0


def _go(screen: Screen, walk: Walk, place: int) -> None:
    search_text, prompt, note = "", None, ""
    while True:
        columns, lines = screen.measure()
        view = walk.stand(place, min(AROUND, max(1, lines // 6)))
        status_line = f"record {view.rows[view.here]['index']} ({place + 1} of {len(walk)}){note}"
        screen.draw(walk_lines(view, status_line, columns, lines, prompt))
        key, note, direction = screen.key(), "", None
        if key == "gone" or (key == "q" and prompt is None):
            return
        if prompt is not None:
            prompt, search_text, direction = _typed(prompt, search_text, key)
        else:
            prompt = "" if key == "/" else None
            direction = {"n": 1, "N": -1}.get(key) if search_text else None
            place = {"home": 0, "g": 0, "end": len(walk) - 1, "G": len(walk) - 1}.get(key, place + _STEPS.get(key, 0))
            place = min(max(place, 0), len(walk) - 1)
        if direction is not None:
            match_position = walk.find(search_text, place, direction)
            place, note = (place, f": no match for {search_text!a}") if match_position is None else (match_position, "")


def _typed(prompt: str, wanted: str, key: str) -> tuple[str | None, str, int | None]:
    """Apply a key press to the search prompt.

    Return the prompt (None once closed), the search text and the search direction (None for no search).
    """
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


def run_timeline(asked: Asked) -> int:
    """Replay the log, render its timeline as text or HTML, and return the replay's exit code."""
    _refuse_what_is_not_drawn(asked)
    path = asked.path
    if asked.html is not None and asked.html != STANDARD_OUTPUT:
        refuse_what_is_there(asked.html, asked.logs)
    query = Questions(lanes=True, first=asked.first, last=asked.last)
    result: Message = replay(
        path, at=asked.point, check=asked.check, questions=query, cache=asked.host.config.sidecars, **asked.lenient
    )
    item: Message = result["item"]
    warn_of_torn_tail(asked.host, item)
    lanes: Message = item["lanes"]
    end = item["last_index"] if query.last is None else query.last
    if query.first is not None and query.first > min(end, item["last_index"]):
        raise NotFoundError(
            f"the log {path} has no records from {query.first} to {end}; the last record is {item['last_index']}",
            f"exo replay {shlex.quote(path)}",
        )
    if asked.html is not None:
        _write(asked, asked.html, replay_timeline.page(_name_of(path), lanes, item["findings"]))
    if asked.timeline:
        _draw(asked, result, lanes, item["findings"])
    return int(result["exit_code"])


def _refuse_what_is_not_drawn(asked: Asked) -> None:
    if asked.html is not None and not asked.timeline and asked.output is not ReplayFormat.TEXT:
        raise UsageError("--output applies to --timeline, not to --html", "exo replay LOG --timeline -o json")
    if asked.html == STANDARD_OUTPUT and asked.timeline:
        raise UsageError(
            "--timeline and --html - cannot both write to stdout", "exo replay LOG --timeline --html log.html"
        )


def _name_of(path: str) -> str:
    """Return a log's title: its file or directory name, its URL, or "standard input"."""
    if path == STANDARD_INPUT:
        return "standard input"
    return path if is_url(path) else Path(path).absolute().name or path


def _write(asked: Asked, file: str, page: str) -> None:
    if file == STANDARD_OUTPUT:
        asked.host.console.text(page)
        return
    keep(page, file, asked.logs)
    asked.host.console.say(f"timeline written to {file}; open it in a browser")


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
