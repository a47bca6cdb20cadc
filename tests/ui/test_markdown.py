"""Streamed Markdown keeps all of a model's text, however it is chunked and however long it is."""

from random import Random

import pytest

from exo_cli.ui.markdown_stream import MarkdownPainter
from exo_cli.ui.rich_console import RichConsole
from tests.support.emulator import Emulator

DOCUMENTS = {
    "mixed": "# Title\n\nSome **bold**\n#1 text\n\n- a\n  - b\n\n> quote\n\n---\n\n```sh\nls\n\npwd\n```\nEnd 日本語\n",
    "paragraph": " ".join(f"*word{number}*" for number in range(80)),
    "list": "\n\n".join(f"{number}. an item that is long enough to be wrapped" for number in range(1, 13)),
    "code": "```python\n" + "".join(f"x{number} = {'1 + ' * number}1\n\n" for number in range(14)) + "```",
    "table": "Sizes:\n\n| a | b |\n|---|---|\n" + "".join(f"| {'x' * n} | {n} |\n" for n in range(1, 13)) + "\nEnd",
}


def paint(*chunks, is_final=True):
    terminal = Emulator(40, 8)
    console = RichConsole(color=True, file=terminal)
    console.size = 40, 8
    painter = MarkdownPainter(console)
    for chunk in chunks:
        painter.append(chunk)
    painter.append("", is_final=is_final)
    return terminal


@pytest.mark.long
@pytest.mark.parametrize("source", DOCUMENTS.values(), ids=DOCUMENTS.keys())
def test_result_does_not_depend_on_chunk_boundaries(source):
    cuts = sorted(Random(0).sample(range(len(source)), 60))
    chunks = [source[start:end] for start, end in zip([0, *cuts], [*cuts, None], strict=True)]
    assert paint(*chunks).text == paint(source).text


def test_unfinished_block_is_visible():
    assert paint("# Hi\n\n- **one**\n- tw", is_final=False).text == "# Hi\n\n - one\n - tw"


@pytest.mark.parametrize(
    "source",
    [
        "List<T> and <b>tags</b>",
        "<div>\nblock\n</div>",
        "[red]x[/red] :smile:",
        "&#x202e; <http://a.example/%1b%5b2J>",
        "[a](http://b.example) ![c](d)",
        "[1]: http://a.example",
        "2*3*4, x**2+y**2 and __init__",
        "Pass *args, and 2*3 is 6",
        "Pass **kwargs, and 2**3 is 8",
        "[1]*3+[2]*4 and π*r*r",
        "2 *3* 4",
        "*p is a char* here",
        "COUNT(*), SUM(*), '**' or '**'",
        "_private and class_",
        "a~~b~~c, .*foo.* and {a}_{1} {b}_{2}",
        ">>> 1 + 1",
        " + 30",
        " - 3x",
        " * 4",
        "rm -rf build/*/tmp/*.o",
        "*.py,*.js and /* a */ b /* c */",
        r"C:\me\.ssh \\srv ^\d+\.\d \(x\) \*a\*",
        "make \\\nall",
        "```sh make all\n```",
        "# add one #\n\nx += 1",
        "def f(x):\n    if x:\n        x += 1\n\n    return x",
        "if (x) {\n  f();\n\n  g();\n}",
        "now=`date` and s = `a\n  ${b}`",
        "  12\n====\n\n---",
        " - name: web",
        " * @param name",
        "> x <- 1",
        "  ~~~^~~\nTypeError",
        "42.",
        "roses\nviolets",
        " 3. c\n 2. b",
        "| a |\n|---|\n| b | surplus |",
        ">" * 30 + " deep",
    ],
)
def test_text_that_markdown_would_drop_or_decode_stays_as_written(source):
    assert paint(source).text == source


def test_long_code_line_has_no_added_line_break():
    command = "echo" + " word" * 20
    assert f"{command}\n" in paint(f"```\n{command}\n```").output
    assert paint(f"- run\n  ```\n  {command}\n  ```").prose == f"- run {command}"


def test_emphasis_in_prose_loses_its_markers():
    source = "**Note:** *very* (**42**), *Moby Dick*.\n***Both*** **`f()`**'s ~~old~~ 是**重点**的"
    assert paint(source).text == "Note: very (42), Moby Dick.\nBoth `f()`'s old 是重点的"


def test_resizing_repeats_no_line():
    terminal = Emulator(40, 8)
    console = RichConsole(color=True, file=terminal)
    painter = MarkdownPainter(console)
    words = [f"word{number}" for number in range(150)]
    for start, width in ((0, 30), (50, 40), (100, 35)):
        console.size = width, 8
        painter.append(" ".join(words[start : start + 50]) + " ")
    assert terminal.prose.split() == words
