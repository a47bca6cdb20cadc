"""Find markers in streamed text, and tell whether the text before one quotes it."""

import re
from collections.abc import Iterable
from typing import NamedTuple

_FENCE = re.compile(r"\s*(?P<delimiter>`{3,}(?=[^`]*$)|~{3,})(?P<language>.*)")
_INLINE_QUOTE = re.compile(
    r"""(?P<ticks>`++).*?(?<!`)(?P=ticks)(?!`)|(?P<open_ticks>`+)"""
    r"""|(?<![\w`)\]])[rbfRBF]{0,2}(?:(?P<quote>["'])(?:[^\\]|\\.)*?(?P=quote)|(?P<open_quote>["']))"""
)


class MarkerFinder:
    """Searches for the leftmost of several markers."""

    def __init__(self, markers: Iterable[str]) -> None:
        longest_first = sorted(set(markers) - {""}, key=len, reverse=True)  # The first alternative that matches wins.
        never_matches = "(?!)"  # An empty pattern would match everywhere.
        self._markers = re.compile("|".join(map(re.escape, longest_first)) or never_matches)
        first_characters = sorted({re.escape(marker[0]) for marker in longest_first})
        self._first_characters = re.compile("|".join(first_characters) or never_matches)
        self._prefixes = {marker[:length] for marker in longest_first for length in range(1, len(marker))}
        self._max_length = len(longest_first[0]) if longest_first else 0

    def find(self, text: str) -> tuple[int, str]:
        """Return the index of the leftmost marker in `text`, and that marker.

        Without a match, the marker is "", and the index is where an incomplete marker starts, or else `len(text)`.
        """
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
        self.line = self.previous_line = ""
        self._fence: Quote | None = None
        self._n_nested_fences = 0

    def feed(self, text: str) -> None:
        """Add text, and open or close a code fence for each line that it completes."""
        if "\n" not in text:
            self.line += text
            return
        *lines, self.line = (self.line + text).split("\n")
        self.previous_line = lines[-1]
        for line in lines:
            self._update_fence(line)

    def _update_fence(self, line: str) -> None:
        """Open or close a code fence if the complete `line` is one. Note when the open fence gets any content."""
        match = _FENCE.fullmatch(line)
        if self._fence is None:
            if match:
                self._fence = Quote(match["delimiter"], is_empty=True)
            return
        if match and match["delimiter"].startswith(self._fence.delimiter):  # A shorter fence is only content.
            # Unlike Markdown, models nest equally long fences. One with a language opens, and one without closes.
            if match["language"].strip():
                self._n_nested_fences += 1
            elif self._n_nested_fences:
                self._n_nested_fences -= 1
            else:
                self._fence = None
                return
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
