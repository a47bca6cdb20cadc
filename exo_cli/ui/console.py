"""Terminal I/O: data on stdout, diagnostics on stderr, color and escaping.

Names, addresses and error messages come from other machines, so all text shown to users must pass through `sanitize`.
"""

import json
import os
import re
import select
import stat
import sys
import time
from collections.abc import Mapping, Sequence
from dataclasses import replace
from enum import StrEnum
from typing import TYPE_CHECKING, TextIO

from exo_cli.engine.core.errors import BadDataError, ExoError
from exo_cli.engine.core.hints import format_hint, split_hint
from exo_cli.engine.core.protocol import rpc
from exo_cli.ui.display_names import DisplayNames
from exo_cli.ui.progress import ProgressRow
from exo_cli.ui.table import Table, align_rows, truncate
from exo_cli.ui.wait_notice import WaitNotice

if TYPE_CHECKING:
    from exo_cli.ui.rich_progress import ProgressDisplay

# Characters that a terminal interprets or hides: controls, bidirectional overrides, invisible marks, lone surrogates.
_UNSAFE_CHARS = re.compile(
    "[\x00-\x1f\x7f-\x9f\u00ad\u061c\u115f\u1160\u180e\u200b-\u200f\u2028-\u202e\u2060-\u206f\u3164\ufeff\uffa0"
    "\ufff9-\ufffb\ud800-\udfff\U000e0000-\U000e0fff]"
)
_COMMAND_OR_ESCAPE_CODE = re.compile(r"(^ *|: +)exo |\x1b")
# The start of an indented line: its leading columns, which end in two spaces, or else its indent and any `label:`.
_HANGING_PREFIX = re.compile(r" +\S.*  (?=\S)| +(\w+: +)?")
_RED, _GREEN, _CYAN = 31, 32, 36  # ANSI color codes
_MAX_SHOWN_HINTS = 2
SLOW_STDIN_SECONDS = 2.0
PIPED_PROGRESS_SECONDS = 10.0
PROSE_CONTROLS = "\n\t\u200c\u200d"


class Format(StrEnum):
    """Output format. The default is `table` on a terminal and `plain` otherwise."""

    TABLE = "table"
    PLAIN = "plain"
    WIDE = "wide"
    JSON = "json"
    JSONL = "jsonl"
    NAME = "name"
    VALUE = "value"


def sanitize(text: str, keep: str = "") -> str:
    """Escape control and invisible characters (e.g. as `\\x1b`), except those in `keep`."""
    return _UNSAFE_CHARS.sub(lambda match: match[0] if match[0] in keep else _escape_char(match[0]), text)


def sanitize_table(table: Table) -> Table:
    """Sanitize every cell of a table."""
    return replace(table, rows=tuple(tuple(map(sanitize, row)) for row in table.rows))


def _escape_char(character: str) -> str:
    short_escapes = {"\n": "\\n", "\t": "\\t", "\r": "\\r"}
    if character in short_escapes:
        return short_escapes[character]
    return character.encode("unicode_escape", "surrogatepass").decode()


def wrap_prose(line: str, columns: int) -> list[str]:
    """Wrap a line between words, indenting the continuation past its label or leading columns.

    A line that suggests a command to copy, or has escape codes, is not wrapped.
    """
    is_too_long = 0 < columns < len(line)
    if not is_too_long or _COMMAND_OR_ESCAPE_CODE.search(line):
        return [line]
    from textwrap import wrap

    match = _HANGING_PREFIX.match(line[: columns // 2 + 1])  # The indent may take at most half of the width.
    prefix = match[0] if match else ""
    text_width = max(1, columns - len(prefix))
    parts = wrap(line.removeprefix(prefix), text_width, break_long_words=False, break_on_hyphens=False)
    if not parts:
        return [line]
    indent = " " * len(prefix)
    return [prefix + parts[0], *(indent + part for part in parts[1:])]


def format_json(value: object, *, indent: int | None = None) -> str:
    """Serialize a value as JSON, keeping non-ASCII text but escaping the same characters as `sanitize`."""

    def escape(match: re.Match[str]) -> str:
        if match[0] == "\n":  # From `indent`: those in strings are already escaped.
            return "\n"
        return json.dumps(match[0]).strip('"')

    return _UNSAFE_CHARS.sub(escape, json.dumps(value, ensure_ascii=False, indent=indent))


def should_use_color(stream: TextIO, when: str, environ: Mapping[str, str]) -> bool:
    """Decide whether to use color. Precedence: `--color`, NO_COLOR, FORCE_COLOR or CLICOLOR_FORCE, TTY detection."""
    if when != "auto":
        return when == "always"
    if environ.get("NO_COLOR"):
        return False
    if environ.get("FORCE_COLOR", "0") not in {"", "0"} or environ.get("CLICOLOR_FORCE", "0") not in {"", "0"}:
        return True
    return stream.isatty() and environ.get("TERM") != "dumb"


class Console:
    """The standard streams of this process. Only full-screen views and exports write to stdout without it."""

    def __init__(self) -> None:
        """Capture the current streams and make them escape unencodable characters instead of raising."""
        self.out = sys.stdout
        self.err = sys.stderr
        for stream in (self.out, self.err):
            reconfigure = getattr(stream, "reconfigure", None)
            if callable(reconfigure):
                reconfigure(errors="backslashreplace")
        self.color = "auto"
        self.verbose = False
        self.json_output = False
        self.names = DisplayNames()
        self._progress_line = ""
        self._last_printed_by_phase: dict[str, tuple[str, float]] = {}
        self._progress_display: ProgressDisplay | None = None
        self.is_mid_line = False
        self.wait_notice = WaitNotice(self.err, self._get_free_width)

    @property
    def on_terminal(self) -> bool:
        return self.out.isatty()

    @property
    def columns(self) -> int | None:
        """The terminal width, or None if stdout is not a terminal."""
        return self._terminal_width() if self.on_terminal else None

    # -- stdout -------------------------------------------------------------------------------------------------------

    def data(self, line: str) -> None:
        """Print one line to stdout. The caller must sanitize untrusted text."""
        self._clear_progress()
        print(line, file=self.out, flush=True)
        self.is_mid_line = False

    def prose(self, line: str) -> None:
        """Like `data`, but on a terminal wrap the line between words, unless it suggests a command to copy."""
        self.data("\n".join(wrap_prose(line, self.columns or 0)))

    def text(self, piece: str) -> None:
        """Write streamed text to stdout and flush. The text is sanitized only on a terminal."""
        self._clear_progress()
        self.out.write(sanitize(piece, PROSE_CONTROLS) if self.on_terminal else piece)
        self.out.flush()
        # Track an unfinished line even if stdout is a pipe, because the pipe's reader may print to the terminal.
        if piece:
            self.is_mid_line = not piece.endswith("\n")

    def json_line(self, value: object) -> None:
        self.data(format_json(value))

    def document(self, value: object) -> None:
        """Print a JSON document, indented on a terminal and on one line otherwise."""
        self.data(format_json(value, indent=2 if self.on_terminal else None))

    def table(self, table: Table, *, headers: bool = True, plain: bool = False) -> None:
        """Print an aligned table.

        On a terminal, the table's display labels replace its raw values. Unless `plain` is set, host and
        model names also replace IDs there, and the table is fitted to the terminal's width.
        """
        if self.on_terminal:
            table = table.with_labels()
            if not plain:
                self._print_fitted_table(table, headers=headers)
                return
        rows = sanitize_table(table).rows
        lines = align_rows((table.headers, *rows) if headers else rows)
        has_bold_header = headers and not plain and should_use_color(self.out, self.color, os.environ)
        for index, line in enumerate(lines):
            self.data(f"\x1b[1m{line}\x1b[0m" if has_bold_header and index == 0 else line)

    def _print_fitted_table(self, table: Table, *, headers: bool) -> None:
        """Print a table with rich, fitted to the terminal's width and with names in place of IDs."""
        from exo_cli.ui.rich_console import RichConsole
        from exo_cli.ui.rich_table import render_table

        if not headers and table.rows and len(table.headers) != len(table.rows[0]):
            # The layout counts the columns by their headers, even if it does not show them.
            table = replace(table, headers=("",) * len(table.rows[0]))
        console = RichConsole(self.columns, color=should_use_color(self.out, self.color, os.environ))
        display_table = sanitize_table(self.names.apply(table))
        for row_lines in render_table(console, display_table, headers=headers):
            for line in row_lines:
                self.data(console.to_ansi(line))

    def clear_screen(self) -> None:
        """Clear the screen, if stdout is a terminal that supports it."""
        if self.on_terminal and os.environ.get("TERM") != "dumb":
            self.out.write("\x1b[H\x1b[2J")

    # -- stdin --------------------------------------------------------------------------------------------------------

    @property
    def stdin_is_tty(self) -> bool:
        return sys.stdin is not None and not sys.stdin.closed and sys.stdin.isatty()

    @property
    def has_terminal(self) -> bool:
        """Whether any standard stream is a terminal, as when a person redirects a command at a shell."""
        return self.stdin_is_tty or self.on_terminal or self.err.isatty()

    @property
    def can_ask(self) -> bool:
        """Whether a person would see a question on stderr, and can answer it."""
        return self.stdin_is_tty and self.err.isatty()

    def read_stdin(self, max_bytes: int, *, beside_argument: bool) -> bytes | None:
        """Read up to `max_bytes` from stdin, or return None if it is closed or a terminal.

        Set `beside_argument` if an argument already supplies input. Then only a pipe or regular file is read, because
        other kinds of stdin may never reach EOF (e.g. under cron).

        Raises:
            BadDataError: stdin cannot be read.
        """
        if sys.stdin is None or sys.stdin.closed or sys.stdin.isatty():
            return None
        mode = os.fstat(sys.stdin.fileno()).st_mode
        if beside_argument and not (stat.S_ISFIFO(mode) or stat.S_ISREG(mode)):
            return None
        if not stat.S_ISREG(mode):
            readable, _, _ = select.select([sys.stdin], [], [], SLOW_STDIN_SECONDS)
            if not readable:
                self.info("waiting for input on stdin (use --no-stdin to skip)")
        try:
            return sys.stdin.buffer.read(max_bytes)
        except OSError as error:
            raise BadDataError(f"cannot read stdin: {error.strerror}", "ls -lL /dev/stdin") from None

    # -- stderr -------------------------------------------------------------------------------------------------------

    def info(self, line: str) -> None:
        """Print a sanitized message to stderr."""
        self._clear_progress()
        print(sanitize(line), file=self.err, flush=True)

    def step(self, line: str) -> None:
        """Like `info`, for a step of the work that a JSON result makes redundant."""
        if not self._omits_progress:
            self.info(line)

    def note(self, line: str) -> None:
        """Like `info`, but on a terminal wrap the line between words."""
        for part in wrap_prose(line, self._terminal_width()) if self.can_redraw else [line]:
            self.info(part)

    def ask(self, question: str) -> str:
        """Print a question to stderr, and return the line that answers it, which is empty at the end of input."""
        self._clear_progress()
        print(sanitize(question), end=" ", file=self.err, flush=True)
        return sys.stdin.readline()

    def success(self, line: str) -> None:
        """Print the outcome of a long operation to stderr, after a check mark."""
        self._clear_progress()
        mark = "✓" if (self.err.encoding or "utf").lower().startswith("utf") else "+"
        print(self._colorize(mark, _GREEN), sanitize(line), file=self.err, flush=True)

    def progress(self, line: str, *, completed: float = 0, total: float | None = None, unit: str = "") -> None:
        """Show progress on stderr: updated in place on a terminal, otherwise one line per phase and interval.

        With `total`, a terminal also gets a bar and an ETA, and for the unit `bytes` a rate.
        """
        if self._omits_progress:
            return
        if self.shows_bars:
            self.progress_rows([ProgressRow(self.names.substitute(line), "", completed, total, unit)])
            return
        line = sanitize(self.names.substitute(line))
        if line == self._progress_line:
            return
        if self.can_redraw:
            self._clear_progress()
            self.err.write(truncate(line, self._terminal_width() - 1))
        elif self._pass_progress_rate_limit(line):
            self._clear_progress()
            self.err.write(f"{line}\n")
        else:
            return
        self.err.flush()
        self._progress_line = line

    def _pass_progress_rate_limit(self, line: str) -> bool:
        """Return whether a progress line may go to a stream that cannot redraw, and if so record it as printed.

        Each phase, which is the text before the first number, prints at most one line per interval and no duplicates.
        """
        phase, *_ = re.split(r" \d", line, maxsplit=1)
        now = time.monotonic()
        last_line, printed_at = self._last_printed_by_phase.get(phase, ("", now))
        has_printed_phase = last_line != ""
        is_too_soon = has_printed_phase and now - printed_at < PIPED_PROGRESS_SECONDS
        if line == last_line or is_too_soon:
            return False
        self._last_printed_by_phase[phase] = line, now
        return True

    def progress_rows(self, rows: Sequence[ProgressRow]) -> None:
        """Show several progress bars until the next output. Requires `shows_bars`."""
        from exo_cli.ui.rich_console import RichConsole
        from exo_cli.ui.rich_progress import ProgressDisplay

        if self._progress_display is None:
            self.wait_notice.erase()
            color = should_use_color(self.err, self.color, os.environ)
            self._progress_display = ProgressDisplay(RichConsole(color=color, file=self.err))
        self._progress_display.set_rows(
            [
                row._replace(label=sanitize(row.label), phase=sanitize(row.phase), unit=sanitize(row.unit))
                for row in rows
            ]
        )
        self._progress_display.start()

    def end_progress(self) -> None:
        self._clear_progress()
        self._progress_line = ""
        self._last_printed_by_phase.clear()

    def error(self, error: ExoError, *, as_json: bool = False) -> None:
        """Print an error and its hints to stderr, as one line of JSON if `as_json` is set."""
        self._clear_progress()
        causes = format_causes(error) if self.verbose else []
        if as_json:
            payload: dict[str, object] = {**error_to_dict(error)}
            if causes:
                payload["causes"] = causes
            print(format_json({"error": payload}), file=self.err, flush=True)
            return
        lines = self._format_error_message(error.message)
        lines += [f"{self._colorize('caused by:', _RED)} {sanitize(cause)}" for cause in causes]
        for hint in error.hints[:_MAX_SHOWN_HINTS]:
            lines += self._format_hint(hint)
        print("\n".join(lines), file=self.err, flush=True)

    def _format_error_message(self, message: str) -> list[str]:
        """Label the message's first line and indent the others by two spaces. On a terminal, wrap them all."""
        summary, *details = message.split("\n")
        lines = [f"error: {sanitize(summary)}", *(f"  {sanitize(line.removeprefix('  '))}" for line in details)]
        if self.can_redraw:
            width = self._terminal_width()
            lines = [part for line in lines for part in wrap_prose(line, width)]
        # Color the label only after wrapping, which skips lines with escape codes.
        lines[0] = self._colorize("error:", _RED) + lines[0].removeprefix("error:")
        return lines

    def warning(self, message: str, *hints: str | None) -> None:
        self.note(f"warning: {message}")
        for hint in filter(None, hints):
            self.hint(hint)

    def hint(self, hint: str) -> None:
        self._clear_progress()
        print("\n".join(self._format_hint(hint)), file=self.err, flush=True)

    def _format_hint(self, hint: str) -> list[str]:
        """Color a hint's label and wrap its explanation. A command stays on one line, so that it can be copied."""
        lines = [sanitize(line) for line in format_hint(hint)]
        _, explanation = split_hint(hint)
        if explanation and self.can_redraw:
            *command_lines, explanation_line = lines
            lines = command_lines + wrap_prose(explanation_line, self._terminal_width())
        return [self._colorize("hint:", _CYAN) + lines[0].removeprefix("hint:"), *lines[1:]]

    def _colorize(self, word: str, color: int) -> str:
        return f"\x1b[{color}m{word}\x1b[0m" if should_use_color(self.err, self.color, os.environ) else word

    @property
    def can_redraw(self) -> bool:
        """Whether stderr is a terminal that can update a line in place."""
        return self.err.isatty() and os.environ.get("TERM") != "dumb"

    @property
    def _omits_progress(self) -> bool:
        """Whether a program that asked for JSON reads stderr."""
        return self.json_output and not self.err.isatty()

    @property
    def shows_bars(self) -> bool:
        """Whether progress is animated. With JSON output it is a line of text, which avoids importing rich."""
        return self.can_redraw and not self.json_output

    def _get_free_width(self) -> int:
        is_taken = self.is_mid_line or self._progress_line or self._progress_display is not None
        return 0 if is_taken else self._terminal_width()

    def _clear_progress(self) -> None:
        """Erase the wait notice, progress bars and progress line, to make way for other output."""
        self.wait_notice.erase()
        display = self._progress_display
        if display is not None:
            self._progress_display = None
            display.stop()
        if self._progress_line and self.can_redraw:
            self.err.write("\r\x1b[K")
            self.err.flush()
            self._progress_line = ""

    def _terminal_width(self) -> int:
        try:
            terminal = self.out if self.out.isatty() else self.err
            return os.get_terminal_size(terminal.fileno()).columns or 80
        except OSError, ValueError:
            return 80


def error_to_dict(error: ExoError) -> rpc.Failure:
    """Convert an error to its JSON representation."""
    return {
        "code": error.code,
        "exit": int(error.exit_code),
        "message": error.message,
        "hints": list(error.hints),
        "details": error.details,
    }


def format_causes(error: BaseException) -> list[str]:
    """Format the exception chain, direct cause first, including context suppressed by `from None`."""
    causes: list[str] = []
    cause = error.__cause__ or error.__context__
    while cause is not None:
        causes.append(" ".join(f"{type(cause).__name__}: {cause}".split()))
        cause = cause.__cause__ or cause.__context__
    return causes
