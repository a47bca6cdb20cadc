"""Find markers in streamed text, and tell whether the text before one quotes it."""

import re
from collections.abc import Iterable

_FENCE = re.compile(r"\s*(?P<delimiter>`{3,}(?=[^`]*$)|~{3,}+(?!\^))(?P<language>.*)")  # `~~~^` is in tracebacks.
_INLINE_QUOTE = re.compile(
    r"""(?P<ticks>`++).*?(?<!`)(?P=ticks)(?!`)|(?P<open_ticks>`+)"""
    r"""|(?<![\w`)\]])[rbfRBF]{0,2}(?:(?P<quote>["'])(?:[^\\]|\\.)*?(?P=quote)|(?P<open_quote>["']))"""
)
_CODE_INDENTS = ("  ", "\t")
_WITHIN_SENTENCE = re.compile(r"(?:[^\s.!?] +|[^\w\s.!?:>\u3002\uff01\uff1a])\Z")
"""Text that goes on to mention a call. A model writes a real one after a sentence, or directly after a word or tag."""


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


class QuoteTracker:
    """Follows Markdown's code blocks and block quotes, and the code spans and quotation marks of the current line."""

    def __init__(self) -> None:
        self.line = ""
        self._fence = ""  # The delimiter of the open code fence.
        self._n_nested_fences = 0
        self._unmatched = ""  # The last delimiter that a line left open. It is stray, or its quotation spans lines.
        self._has_seen_unmatched = False

    def feed(self, text: str) -> None:
        """Add text, and open or close a quotation for each line that it completes."""
        first, *others = text.split("\n")
        self.line += first
        for line in others:
            self._end_line()
            self.line = line

    def _end_line(self) -> None:
        match = _FENCE.fullmatch(self.line)
        if self._fence:
            # Unlike Markdown, models nest equally long fences. One with a language opens, and one without closes.
            if match and match["delimiter"].startswith(self._fence) and match["language"].strip():
                self._n_nested_fences += 1
            elif self._ends_with_fence and self._n_nested_fences:
                self._n_nested_fences -= 1
            elif self._ends_with_fence:
                self._fence = ""
                self._has_seen_unmatched |= not match  # After code on its line, the delimiter may be code too.
        elif match and self.line.strip() == self._unmatched:  # This closes a fence that began within a line.
            self._unmatched = ""
        elif match:
            self._fence = match["delimiter"]
        elif delimiter := self.inline_quote:
            self._unmatched = delimiter
            self._has_seen_unmatched = True

    @property
    def _ends_with_fence(self) -> bool:
        return self.line.rstrip().endswith(self._fence)

    @property
    def inline_quote(self) -> str:
        """The delimiter of the code span or quotation that is open on the current line, or ""."""
        for match in _INLINE_QUOTE.finditer(self.line):
            if delimiter := match["open_ticks"] or match["open_quote"]:
                return delimiter
        return ""

    @property
    def is_quoting(self) -> bool:
        """Whether the next text is in a code block or block quote, or directly follows an opening delimiter."""
        if self._fence:
            return self._n_nested_fences > 0 or not self._ends_with_fence
        if self.line.lstrip().startswith("> ") or (self.line.isspace() and self.line.startswith(_CODE_INDENTS)):
            return True
        delimiter = self.inline_quote
        return delimiter not in ("", self._unmatched) and self.line.endswith(delimiter)

    @property
    def may_be_quoting(self) -> bool:
        """Whether the next text follows a delimiter that may be stray, or continues a sentence."""
        return self._has_seen_unmatched or bool(self.inline_quote or _WITHIN_SENTENCE.search(self.line))
