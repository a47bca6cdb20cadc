"""Escape text for man(7), and render man pages as plain text on systems without `man`.

The renderer supports only the roff requests that our own pages use.
"""

import re
from textwrap import fill

WIDTH = 100
_ESCAPES = {"-": "-", "e": "\\", "&": "", "(aq": "'", "(ga": "`", "(ha": "^", "(ti": "~", "(dq": '"'}
_ESCAPE = re.compile(r"\\(f[BIRP]|\(..|.)")
_WORD = re.compile(r'"([^"]*)"|(\S+)')


def plain(page: str) -> str:
    """Render a man page's roff source as plain text."""
    renderer = _Text()
    for line in page.splitlines():
        if line.startswith(".") and not line.startswith('.\\"'):
            name, _, rest = line[1:].partition(" ")
            renderer.obey(name, [quoted or word for quoted, word in _WORD.findall(rest)])
        elif not line.startswith("."):
            renderer.add(_unescaped(line))
    renderer.end()
    return "\n".join(renderer.lines).strip("\n") + "\n"


def _unescaped(text: str) -> str:
    return _ESCAPE.sub(lambda match: _ESCAPES.get(match[1], ""), text)


class _Text:
    """Accumulates rendered lines and the paragraph that is being filled."""

    def __init__(self) -> None:
        self.lines: list[str] = []
        self._words: list[str] = []
        self._indent = 7
        self._awaits_tag, self._fills = False, True

    def obey(self, name: str, words: list[str]) -> None:
        """Apply a roff request or macro, such as `.SH` or `.TP`."""
        if name in {"SH", "SS"}:
            self.end()
            self._indent = 7
            self.lines += ["", ("" if name == "SH" else "   ") + _unescaped(" ".join(words))]
        elif name in {"PP", "TP"}:
            self.end()
            self._indent, self._awaits_tag = 7, name == "TP"
            if self.lines and not self.lines[-1].isupper():
                self.lines.append("")
        elif name in {"nf", "fi"}:
            self.end()
            self._fills = name == "fi"
        elif name != "TH":
            self.add(_unescaped((" " if len(name) == 1 else "").join(words)))

    def add(self, text: str) -> None:
        """Add a text line as a `.TP` tag, as part of the current paragraph, or verbatim in no-fill mode."""
        if self._awaits_tag:
            self.lines.append(" " * 7 + text)
            self._indent, self._awaits_tag = 14, False
        elif self._fills:
            self._words.append(text)
        else:
            self.lines.append((" " * self._indent + text).rstrip())

    def end(self) -> None:
        """Wrap the pending paragraph and append it to the output."""
        if self._words:
            indent = " " * self._indent
            text = " ".join(self._words)
            self.lines.append(
                fill(text, WIDTH, initial_indent=indent, subsequent_indent=indent, break_on_hyphens=False)
            )
        self._words = []


def escaped(text: str) -> str:
    """Escape text so that roff neither interprets it as a request nor substitutes typographic characters."""
    for character, escape in (
        ("\\", "\\e"),
        ("-", "\\-"),
        ("'", "\\(aq"),
        ("`", "\\(ga"),
        ("^", "\\(ha"),
        ("~", "\\(ti"),
    ):
        text = text.replace(character, escape)
    text = text.replace('"', "\\(dq")
    return "\n".join("\\&" + line if line[:1] in {".", "'"} else line for line in text.split("\n"))


def paragraphs(text: str) -> list[str]:
    """Convert blocks separated by blank lines to escaped roff paragraphs."""
    lines: list[str] = []
    for block in text.strip().split("\n\n"):
        lines += [".PP", *(escaped(line.strip()) for line in block.split("\n"))]
    return lines[1:]
