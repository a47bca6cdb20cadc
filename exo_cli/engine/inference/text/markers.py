"""Find markers in streamed text, and tell whether the text before one quotes it."""

import re
from collections.abc import Iterable
from typing import NamedTuple

_FENCE = re.compile(r"\s*(`{3,}(?=[^`]*$)|~{3,})(.*)")
_INLINE_QUOTE = re.compile(
    r"""(?P<ticks>`++).*?(?<!`)(?P=ticks)(?!`)|(?P<open_ticks>`+)"""
    r"""|(?<![\w`)\]])[rbfRBF]{0,2}(?:(?P<quote>["'])(?:[^\\]|\\.)*?(?P=quote)|(?P<open_quote>["']))"""
)


class MarkerFinder:
    """Searches for the leftmost of several markers."""

    def __init__(self, markers: Iterable[str]) -> None:
        ordered = sorted(set(markers) - {""}, key=len, reverse=True)
        self._markers = re.compile("|".join(map(re.escape, ordered)) or "(?!)")
        self._first_characters = re.compile("|".join(sorted({re.escape(marker[0]) for marker in ordered})) or "(?!)")
        self._prefixes = {marker[:length] for marker in ordered for length in range(1, len(marker))}
        self._max_length = len(ordered[0]) if ordered else 0

    def find(self, text: str) -> tuple[int, str]:
        """Return a marker's position and the marker, or else the length of the text that cannot start one."""
        for candidate in self._first_characters.finditer(text):
            index = candidate.start()
            if match := self._markers.match(text, index):
                return index, match[0]
            if len(text) - index < self._max_length and text[index:] in self._prefixes:
                return index, ""
        return len(text), ""


class Quote(NamedTuple):
    """An open quotation: its `delimiter`, and whether it `is_empty` so far."""

    delimiter: str
    is_empty: bool


class QuoteTracker:
    """Follows Markdown's code fences and block quotes, and the code spans and quotation marks of the current line."""

    def __init__(self) -> None:
        self.line = ""
        self._fence: Quote | None = None
        self._n_nested_fences = 0

    def feed(self, text: str) -> None:
        """Add text, and open or close a code fence for each line that it completes."""
        if "\n" not in text:
            self.line += text
            return
        *lines, self.line = (self.line + text).split("\n")
        for line in lines:
            fence = _FENCE.fullmatch(line)
            if self._fence is None:
                self._fence = Quote(fence[1], is_empty=True) if fence else None
                continue
            if fence and fence[1].startswith(self._fence.delimiter):
                language = fence[2].strip()
                if not language and not self._n_nested_fences:
                    self._fence = None
                    continue
                # Models nest fences of one length, which Markdown does not allow. An inner one names its language.
                self._n_nested_fences += 1 if language else -1
            if line.strip():
                self._fence = self._fence._replace(is_empty=False)

    @property
    def inline_quote(self) -> Quote | None:
        """The code span or quotation that is open on the current line."""
        for match in _INLINE_QUOTE.finditer(self.line):
            if delimiter := match["open_ticks"] or match["open_quote"]:
                return Quote(delimiter, is_empty=not self.line[match.end() :].strip())
        return None

    @property
    def quote(self) -> Quote | None:
        """Any open quotation. A block quote counts as empty, since nothing has to close it."""
        if self._fence:
            return self._fence._replace(is_empty=self._fence.is_empty and not self.line.strip())
        return Quote(">", is_empty=True) if self.line.lstrip().startswith("> ") else self.inline_quote
