"""Escape text for man(7), and render man pages as plain text on systems without `man`.

The renderer supports only the roff requests that our own pages use.
"""

import re
from textwrap import fill

WIDTH = 100
_ESCAPES = {"-": "-", "e": "\\", "&": "", "(aq": "'", "(ga": "`", "(ha": "^", "(ti": "~", "(dq": '"'}
_ESCAPE = re.compile(r"\\(f[BIRP]|\(..|.)")
_WORD = re.compile(r'"([^"]*)"|(\S+)')


def roff_to_text(page: str) -> str:
    """Render a man page's roff source as plain text."""
    renderer = _TextRenderer()
    for line in page.splitlines():
        if line.startswith(".") and not line.startswith('.\\"'):
            name, _, rest = line[1:].partition(" ")
            renderer.handle_request(name, [quoted or word for quoted, word in _WORD.findall(rest)])
        elif not line.startswith("."):
            renderer.add_text(_unescape(line))
    renderer.flush_paragraph()
    return "\n".join(renderer.lines).strip("\n") + "\n"


def _unescape(text: str) -> str:
    return _ESCAPE.sub(lambda match: _ESCAPES.get(match[1], ""), text)


class _TextRenderer:
    """Accumulates rendered lines and the paragraph that is being filled."""

    def __init__(self) -> None:
        self.lines: list[str] = []
        self._words: list[str] = []
        self._indent = 7
        self._expects_tag, self._fill_mode = False, True

    def handle_request(self, name: str, args: list[str]) -> None:
        """Apply a roff request or macro, such as `.SH` or `.TP`."""
        if name in {"SH", "SS"}:
            self.flush_paragraph()
            self._indent = 7
            self.lines += ["", ("" if name == "SH" else "   ") + _unescape(" ".join(args))]
        elif name in {"PP", "TP"}:
            self.flush_paragraph()
            self._indent, self._expects_tag = 7, name == "TP"
            if self.lines and not self.lines[-1].isupper():
                self.lines.append("")
        elif name in {"nf", "fi"}:
            self.flush_paragraph()
            self._fill_mode = name == "fi"
        elif name != "TH":
            self.add_text(_unescape((" " if len(name) == 1 else "").join(args)))

    def add_text(self, text: str) -> None:
        """Add a text line as a `.TP` tag, as part of the current paragraph, or verbatim in no-fill mode."""
        if self._expects_tag:
            self.lines.append(" " * 7 + text)
            self._indent, self._expects_tag = 14, False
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


def escape_roff(text: str) -> str:
    """Escape text so that roff neither interprets it as a request nor substitutes typographic characters."""
    text = text.translate({ord(character): f"\\{name}" for name, character in _ESCAPES.items() if character})
    return "\n".join("\\&" + line if line[:1] in {".", "'"} else line for line in text.split("\n"))


def format_paragraphs(text: str) -> list[str]:
    """Convert blocks separated by blank lines to escaped roff paragraphs."""
    lines: list[str] = []
    for block in text.strip().split("\n\n"):
        lines += [".PP", *(escape_roff(line.strip()) for line in block.split("\n"))]
    return lines[1:]
