"""Render man pages as plain text, for systems without `man`.

The renderer supports only the roff requests that our own pages use.
"""

import re
from collections.abc import Iterator
from textwrap import fill

WIDTH = 100
_BODY_INDENT, _TAGGED_BODY_INDENT = 7, 14  # as in man(1)
ESCAPES = {"-": "-", "e": "\\", "&": "", "(aq": "'", "(ga": "`", "(ha": "^", "(ti": "~", "(dq": '"'}
_ESCAPE = re.compile(r"\\(f[BIRP]|\(..|.)")
_WORD = re.compile(r'"([^"]*)"|(\S+)')


def roff_to_text(page: str) -> str:
    """Render a man page's roff source as plain text."""
    renderer = _TextRenderer()
    for request, args in parse_lines(page):
        if request:
            renderer.handle_request(request, args)
        else:
            renderer.add_text(unescape(args[0]))
    renderer.flush_paragraph()
    return "\n".join(renderer.lines).strip("\n") + "\n"


def parse_lines(page: str) -> Iterator[tuple[str, list[str]]]:
    """Yield `(request, arguments)` for each roff line, skipping comments. A text line yields `("", [line])`."""
    for line in page.splitlines():
        if not line.startswith("."):
            yield "", [line]
        elif not line.startswith('.\\"'):
            name, _, rest = line[1:].partition(" ")
            yield name, [quoted or word for quoted, word in _WORD.findall(rest)]


def unescape(text: str) -> str:
    """Replace roff escapes with their characters, and drop font changes."""
    return _ESCAPE.sub(lambda match: ESCAPES.get(match[1], ""), text)


class _TextRenderer:
    """Accumulates rendered lines and the paragraph that is being filled."""

    def __init__(self) -> None:
        self.lines: list[str] = []
        self._words: list[str] = []
        self._indent = _BODY_INDENT
        self._expects_tag = False
        self._fill_mode = True

    def handle_request(self, name: str, args: list[str]) -> None:
        """Apply a roff request or macro, such as `.SH` or `.TP`."""
        if name in {"SH", "SS"}:  # a section or subsection heading
            self.flush_paragraph()
            self._indent = _BODY_INDENT
            heading_indent = "" if name == "SH" else "   "
            self.lines += ["", heading_indent + unescape(" ".join(args))]
        elif name in {"PP", "TP"}:  # a paragraph, or a tagged one, whose next line is the tag
            self.flush_paragraph()
            self._indent = _BODY_INDENT
            self._expects_tag = name == "TP"
            if self.lines and not self.lines[-1].isupper():  # No blank line follows a section's heading.
                self.lines.append("")
        elif name in {"nf", "fi"}:  # stop or resume filling (wrapping) lines
            self.flush_paragraph()
            self._fill_mode = name == "fi"
        elif name != "TH":  # The page title is not shown.
            # A font macro. `.B` and `.I` put spaces between their arguments; alternating ones, like `.BR`, do not.
            separator = " " if len(name) == 1 else ""
            self.add_text(unescape(separator.join(args)))

    def add_text(self, text: str) -> None:
        """Add a text line as a `.TP` tag, as part of the current paragraph, or verbatim in no-fill mode."""
        if self._expects_tag:
            self.lines.append(" " * _BODY_INDENT + text)
            self._indent = _TAGGED_BODY_INDENT
            self._expects_tag = False
        elif self._fill_mode:
            self._words.append(text)
        else:
            self.lines.append((" " * self._indent + text).rstrip())

    def flush_paragraph(self) -> None:
        if self._words:
            indent = " " * self._indent
            text = " ".join(self._words)
            self.lines.append(
                fill(text, WIDTH, initial_indent=indent, subsequent_indent=indent, break_on_hyphens=False)
            )
        self._words = []
