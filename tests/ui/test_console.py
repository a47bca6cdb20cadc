"""Tests for console sanitization, color detection, tables and progress lines."""

import io
import json
from functools import partial
from types import SimpleNamespace

import pytest

from exo_cli.engine.core.errors import UsageError
from exo_cli.ui.console import PROSE_CONTROLS, Console, format_json, sanitize, should_use_color, wrap_prose
from exo_cli.ui.table import Table

HOSTILE = {
    "escape": "\x1b[31mred\x1b[0m",
    "c1": "\x9b31m",
    "newline": "two\nlines\r\n",
    "bell": "\x07\x08",
    "rtl override": "\u202egnp.exe",
    "isolate": "\u2066a\u2069",
    "zero width": "a\u200bb\ufeff",
    "tag": "\U000e0041",
    "surrogate": "\udcff",
    "line separator": "a\u2028b",
    "hangul filler": "\u3164",
}


@pytest.mark.parametrize("text", HOSTILE.values(), ids=HOSTILE.keys())
def test_sanitize_escapes_control_characters_idempotently(text: str) -> None:
    sanitized = sanitize(text)
    assert sanitized.isprintable()
    assert "\\" in sanitized
    assert sanitize(sanitized) == sanitized


@pytest.mark.parametrize("text", ["plain", "日本語", "é", "Zürich-1", "🙂", "[red]markup[/red]", "$(touch x) `y`"])
def test_sanitize_preserves_printable_text(text: str) -> None:
    assert sanitize(text) == text


def test_prose_keeps_whitespace_and_joiners_but_escapes_ansi() -> None:
    assert sanitize("a\n\tb 👩\u200d💻", PROSE_CONTROLS) == "a\n\tb 👩\u200d💻"
    assert sanitize("a\x1b[2J\u202e", PROSE_CONTROLS) == "a\\x1b[2J\\u202e"


@pytest.mark.parametrize("text", HOSTILE.values(), ids=HOSTILE.keys())
@pytest.mark.parametrize("indent", [None, 2])
def test_json_escapes_control_characters_losslessly(text: str, indent: int | None) -> None:
    encoded = format_json({"name": text, text: [1]}, indent=indent)
    assert encoded.replace("\n", "").isprintable()
    assert json.loads(encoded) == {"name": text, text: [1]}


class _FakeTerminal(io.StringIO):
    def isatty(self) -> bool:
        return True


@pytest.mark.parametrize(
    ("when", "environ", "on_terminal", "expected"),
    [
        ("auto", {}, True, True),
        ("auto", {}, False, False),
        ("auto", {"TERM": "dumb"}, True, False),
        ("auto", {"NO_COLOR": "1"}, True, False),
        ("auto", {"NO_COLOR": ""}, True, True),
        ("auto", {"NO_COLOR": "1", "FORCE_COLOR": "1"}, True, False),
        ("auto", {"FORCE_COLOR": "1"}, False, True),
        ("auto", {"FORCE_COLOR": "0"}, False, False),
        ("auto", {"CLICOLOR_FORCE": "1"}, False, True),
        ("always", {"NO_COLOR": "1"}, False, True),
        ("never", {"FORCE_COLOR": "1"}, True, False),
    ],
)
def test_color_depends_on_option_environment_and_tty(
    when: str, environ: dict[str, str], on_terminal: bool, expected: bool
) -> None:
    stream = _FakeTerminal() if on_terminal else io.StringIO()
    assert should_use_color(stream, when, environ) is expected


def _render_table(table: Table, monkeypatch: pytest.MonkeyPatch, *, on_terminal: bool, width: int = 30) -> list[str]:
    console = Console()
    console.out = _FakeTerminal() if on_terminal else io.StringIO()
    monkeypatch.setattr(console, "_terminal_width", lambda: width)
    monkeypatch.setenv("NO_COLOR", "1")
    console.table(table)
    return console.out.getvalue().splitlines()


def test_table_is_wrapped_only_on_a_terminal(monkeypatch: pytest.MonkeyPatch) -> None:
    table = Table(("ID", "ERROR"), (("i-123456789012", "x" * 60),), frozenset({1}))
    assert _render_table(table, monkeypatch, on_terminal=False)[1] == "i-123456789012  " + "x" * 60
    lines = _render_table(table, monkeypatch, on_terminal=True)
    assert lines[1:] == ["i-123456789012  " + "x" * 14, *[" " * 16 + "x" * 14] * 3, " " * 16 + "x" * 4]


def test_wide_and_combining_characters_keep_columns_aligned(monkeypatch: pytest.MonkeyPatch) -> None:
    lines = _render_table(Table(("NAME", "N"), (("日本", "1"), ("e\u0301", "2"))), monkeypatch, on_terminal=False)
    assert lines == ["NAME  N", "日本  1", "e\u0301     2"]


def test_piped_progress_prints_one_plain_line_per_change() -> None:
    console = Console()
    console.err = io.StringIO()
    for line in ("loading", "loading", "warming up"):
        console.progress(line)
    console.end_progress()
    assert console.err.getvalue() == "loading\nwarming up\n"


def test_piped_progress_repeats_a_phase_only_after_an_interval(monkeypatch: pytest.MonkeyPatch) -> None:
    console = Console()
    console.err = io.StringIO()
    for second in range(25):
        monkeypatch.setattr("exo_cli.ui.console.time", SimpleNamespace(monotonic=partial(float, second)))
        console.progress(f"m: downloading {second} % on {'ab'[second % 2]}")
        console.progress("m: starting")
    assert console.err.getvalue().splitlines() == [
        "m: downloading 0 % on a", "m: starting", "m: downloading 10 % on a", "m: downloading 20 % on a",
    ]  # fmt: skip


def test_errors_wrap_between_words_on_a_terminal(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TERM", "xterm")
    console = Console()
    console.err, console.color = _FakeTerminal(), "never"
    console.error(UsageError(" ".join(["conversation"] * 9)))
    assert [line.count("conversation") for line in console.err.getvalue().splitlines()] == [5, 4]


def test_progress_beside_json_is_one_line_that_is_erased(monkeypatch: pytest.MonkeyPatch) -> None:
    console = Console()
    console.err, console.json_output = _FakeTerminal(), True
    monkeypatch.setattr(console, "_terminal_width", lambda: 10)
    console.progress("a long line of progress")
    console.end_progress()
    assert console.err.getvalue() == "a long l…\r\x1b[K"


def test_table_printed_without_headers_needs_none() -> None:
    console = Console()
    console.out = _FakeTerminal()
    console.table(Table((), (("a", "b"),)), headers=False)
    assert console.out.getvalue() == "a  b\n"


@pytest.mark.parametrize(
    "lines",
    [
        ["no indentation in a plain", "sentence"],
        ["  cause: the heartbeats of a", "         node stopped"],
        ["  * load    waits for rank 1", "            to connect"],
        ["   7  noon  node studio joined", "            again  (mini)"],
        ["  next: exo replay --why i-72colnd35mee --node studio"],
        ["\x1b[32m=========================\x1b[0m -"],
    ],
)
def test_prose_wraps_under_its_last_leading_column(lines: list[str]) -> None:
    assert wrap_prose(" ".join([lines[0], *map(str.strip, lines[1:])]), 30) == lines
