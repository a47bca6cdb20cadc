"""Roff: text as man(7) takes it, and a page of it as text again, for where there is no `man`. Pure.

Of the requests it reads those that our own pages have, and no more.
"""

import re
from textwrap import fill

WIDTH = 100
_ESCAPES = {"-": "-", "e": "\\", "&": "", "(aq": "'", "(ga": "`", "(ha": "^", "(ti": "~", "(dq": '"'}
_ESCAPE = re.compile(r"\\(f[BIRP]|\(..|.)")
_WORD = re.compile(r'"([^"]*)"|(\S+)')


def plain(page: str) -> str:
    """The text of a page."""
    text = _Text()
    for line in page.splitlines():
        if line.startswith(".") and not line.startswith('.\\"'):
            name, _, rest = line[1:].partition(" ")
            text.obey(name, [quoted or word for quoted, word in _WORD.findall(rest)])
        elif not line.startswith("."):
            text.add(_unescaped(line))
    text.end()
    return "\n".join(text.lines).strip("\n") + "\n"


def _unescaped(text: str) -> str:
    return _ESCAPE.sub(lambda match: _ESCAPES.get(match[1], ""), text)


class _Text:
    """Lines so far, and the paragraph that is being filled; `tag` stands before it, outside of it."""

    def __init__(self) -> None:
        self.lines: list[str] = []
        self._words: list[str] = []
        self._indent = 7
        self._awaits_tag, self._fills = False, True

    def obey(self, name: str, words: list[str]) -> None:
        """Carry out a request."""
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
        """Take a line of text: a tag, a line as it is, or words to fill a paragraph with."""
        if self._awaits_tag:
            self.lines.append(" " * 7 + text)
            self._indent, self._awaits_tag = 14, False
        elif self._fills:
            self._words.append(text)
        else:
            self.lines.append((" " * self._indent + text).rstrip())

    def end(self) -> None:
        """The paragraph is whole."""
        if self._words:
            indent = " " * self._indent
            text = " ".join(self._words)
            self.lines.append(
                fill(text, WIDTH, initial_indent=indent, subsequent_indent=indent, break_on_hyphens=False)
            )
        self._words = []


def escaped(text: str) -> str:
    """Text as man(7) takes it: nothing of it is read as a request or turned into another character."""
    for plain, safe in (("\\", "\\e"), ("-", "\\-"), ("'", "\\(aq"), ("`", "\\(ga"), ("^", "\\(ha"), ("~", "\\(ti")):
        text = text.replace(plain, safe)
    text = text.replace('"', "\\(dq")
    return "\n".join("\\&" + line if line[:1] in {".", "'"} else line for line in text.split("\n"))


def paragraphs(text: str) -> list[str]:
    """Blocks between blank lines as paragraphs."""
    lines: list[str] = []
    for block in text.strip().split("\n\n"):
        lines += [".PP", *(escaped(line.strip()) for line in block.split("\n"))]
    return lines[1:]
