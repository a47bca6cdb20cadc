"""Visual modes of `exo replay`: the terminal timeline, the HTML page and the interactive stepper."""

import os
from collections.abc import Sequence
from pathlib import Path

from exo_cli.commands.replay.options import ReplayArgs, ReplayFormat
from exo_cli.commands.replay.report import replay_log
from exo_cli.engine.core.errors import BadDataError, NotFoundError, UsageError
from exo_cli.engine.core.hints import quote
from exo_cli.engine.core.replay.cursor import LogCursor
from exo_cli.engine.log.reader import check_outside_log_dir
from exo_cli.engine.replay import debug_modes
from exo_cli.engine.replay.names import Names
from exo_cli.engine.replay.query import ReplayQuery, parse_timestamp, resolve_negative_indexes
from exo_cli.engine.replay.source import STANDARD_INPUT, STANDARD_OUTPUT, is_url
from exo_cli.engine.replay.time_range import find_last_index
from exo_cli.engine.system.filesystem.files import check_new_file, open_atomic, quote_path, write_error
from exo_cli.ui import replay_timeline, views
from exo_cli.ui.console import should_use_color
from exo_cli.ui.replay_stepper import render_stepper
from exo_cli.ui.replay_timeline import PAGE_MARKER
from exo_cli.ui.screen import Screen

_OTHER_FILE_HINT = "exo replay LOG --html other.html"


def validate_html_target(file: str, logs: Sequence[str]) -> None:
    """Check that the HTML page may be written to `file`, so the command can fail before reading a large log.

    Raises:
        UsageError: the target is a directory, a log or an existing file other than a replay page.
        FailedError: the target is inaccessible.
    """
    target = Path(os.path.realpath(file))
    try:
        if any(log_path.exists() and target.exists() and target.samefile(log_path) for log_path in map(Path, logs)):
            raise UsageError(f"{quote_path(target)} is the log itself", _OTHER_FILE_HINT)
        if target.is_dir():
            raise UsageError(
                f"{quote_path(target)} is a directory", f"exo replay LOG --html {quote_path(target / 'log.html')}"
            )
        check_outside_log_dir(target)
        may_overwrite = target.is_file() and _is_replay_page(target)
        if not may_overwrite:
            check_new_file(target, _OTHER_FILE_HINT, " and is not an exo replay page")
    except OSError as error:
        raise write_error(target, error.strerror or str(error)) from None


def save_html(page: str, file: str, logs: Sequence[str]) -> None:
    """Validate the target and write the HTML page atomically."""
    validate_html_target(file, logs)
    with open_atomic(Path(file), replace=True) as stream:
        stream.write(page.encode("ascii"))


def _is_replay_page(file: Path) -> bool:
    with file.open("rb") as stream:
        return stream.read(len(PAGE_MARKER)) == PAGE_MARKER


CONTEXT_ROWS, PAGE_ROWS = 4, 20
_KEY_OFFSETS = {"right": 1, "down": 1, "l": 1, "j": 1, " ": 1, "left": -1, "up": -1, "h": -1, "k": -1,
          "page down": PAGE_ROWS, "page up": -PAGE_ROWS}  # fmt: skip


def run_stepper(args: ReplayArgs) -> int:
    """Open the interactive stepper at the --at record and run it until the user quits."""
    if not Screen.is_supported():
        raise UsageError("--step requires stdin and stdout to be a terminal", "exo replay LOG --events")
    start_index = _resolve_at_option(args)
    log, names = debug_modes.load_log_with_names(args.path, skip_bad=args.skip_bad, skip_unknown=args.skip_unknown)
    records = log.placed  # the log's events, each with its record index
    if not records:
        raise BadDataError(f"{args.path} contains no records", "exo replay --help")
    findings = log.check_invariants(records).sorted_by_index()
    cursor = LogCursor(log, findings)
    position = 0 if start_index is None else cursor.find_position(start_index)  # an offset into `records`
    if position is None:
        last = records[-1].index
        raise NotFoundError(
            f"the log has no record {start_index}; the last record is {last}", "exo replay LOG --step --at -1"
        )
    console = args.host.console
    console.end_progress()
    with Screen() as screen:
        color = should_use_color(console.out, console.color, os.environ)
        _run_stepper_loop(screen, cursor, position, names, color=color)
    return 0


def _resolve_at_option(args: ReplayArgs) -> int | None:
    """Convert --at, a timestamp or an index (-1 is the last record), to a record index. Return None if it is unset."""
    at, _first, _last = resolve_negative_indexes(args.path, args.stop_point, first=None, last=None)
    if isinstance(at, str):
        return find_last_index(args.path, parse_timestamp(at), args.host.console.warning)
    return at


def _run_stepper_loop(screen: Screen, cursor: LogCursor, position: int, names: Names, *, color: bool) -> None:
    """Draw the record at `position` and handle keys, which move or search, until the user quits."""
    search_text = ""
    prompt: str | None = None  # the text typed after `/`, or None while the search prompt is closed
    status_note = ""
    while True:
        columns, lines = screen.measure()
        context_rows = min(CONTEXT_ROWS, max(1, lines // 6))  # Fewer on a short terminal.
        view = cursor.view_at(position, context_rows)
        index = view.rows[view.selected_row]["index"]
        status_line = f"record {index} ({position + 1} of {len(cursor)}){status_note}"
        screen.draw(render_stepper(view, status_line, columns, lines, prompt, names.substitute, color=color))
        key = screen.read_key()
        status_note = ""
        direction = None  # 1 or -1 if this key starts a search forward or backward
        if key == "gone" or (key == "q" and prompt is None):  # "gone" is EOF on the terminal.
            return
        if prompt is not None:
            prompt, search_text, direction = _handle_search_key(prompt, search_text, key)
        elif key == "/":
            prompt = ""
        elif key in {"n", "N"} and search_text:  # Repeat the last search.
            direction = 1 if key == "n" else -1
        else:
            position = _move_position(position, key, last=len(cursor) - 1)
        if direction is not None:
            match_position = cursor.search(search_text, position, direction, names.substitute)
            if match_position is None:
                status_note = f": no match for {search_text!a}"
            else:
                position = match_position


def _move_position(position: int, key: str, *, last: int) -> int:
    if key in {"home", "g"}:
        position = 0
    elif key in {"end", "G"}:
        position = last
    else:
        position += _KEY_OFFSETS.get(key, 0)
    return min(max(position, 0), last)


def _handle_search_key(prompt: str, search_text: str, key: str) -> tuple[str | None, str, int | None]:
    """Apply a key press to the search prompt.

    Return the prompt (None once closed), the search text and the search direction (None for no search).
    """
    match key:
        case "enter":
            search_text = prompt or search_text  # An empty prompt repeats the last search.
            direction = 1 if search_text else None
            return None, search_text, direction
        case "escape":
            return None, search_text, None
        case "back":
            return prompt[:-1], search_text, None
        case _:
            character = key if len(key) == 1 else ""
            return prompt + character, search_text, None


def run_timeline(args: ReplayArgs) -> int:
    """Replay the log, render its timeline as text or HTML, and return the replay's exit code."""
    _validate_output_options(args)
    path = args.path
    if args.html is not None and args.html != STANDARD_OUTPUT:
        validate_html_target(args.html, args.paths)
    query = ReplayQuery(timeline=True, first=args.first_index, last=args.last_index)
    query.since, query.until = args.time_range
    result = replay_log(args, query)
    item = result["item"]
    timeline = query.build_timeline(item, path)
    named_timeline = query.names.substitute_prose(timeline)
    _check_range(query, path, item["last_index"])

    if args.html is not None:
        _output_html(args, args.html, replay_timeline.render_html_timeline(_get_display_name(path), named_timeline))
    if args.timeline and args.output is ReplayFormat.TEXT:
        console = args.host.console
        width = console.columns or replay_timeline.PIPE_COLUMNS
        color = should_use_color(console.out, console.color, os.environ)
        args.print_lines(replay_timeline.render_text_timeline(named_timeline, width=width, color=color))
    elif args.timeline:
        args.print_json(views.item_document("Timeline", result["revision"], timeline))
    return result["exit_code"]


def _check_range(query: ReplayQuery, path: str, last_index: int) -> None:
    """Raise NotFoundError if the query's range starts after its own end, or after the log's last record."""
    end = last_index if query.last is None else query.last
    if query.first is not None and query.first > min(end, last_index):
        raise NotFoundError(
            f"the log {path} has no records from {query.first} to {end}; the last record is {last_index}",
            f"exo replay {quote(path)}",
        )


def _validate_output_options(args: ReplayArgs) -> None:
    if args.html is not None and not args.timeline and args.output is not ReplayFormat.TEXT:
        raise UsageError("--output applies to --timeline, not to --html", "exo replay LOG --timeline -o json")
    if args.html == STANDARD_OUTPUT and args.timeline:
        raise UsageError(
            "--timeline and --html - cannot both write to stdout", "exo replay LOG --timeline --html log.html"
        )


def _get_display_name(path: str) -> str:
    if path == STANDARD_INPUT:
        return "standard input"
    if is_url(path):
        return path
    return Path(path).absolute().name or path


def _output_html(args: ReplayArgs, file: str, page: str) -> None:
    if file == STANDARD_OUTPUT:
        args.host.console.text(page)
        return
    save_html(page, file, args.paths)
    args.host.console.info(f"timeline written to {file}; open it in a browser")
