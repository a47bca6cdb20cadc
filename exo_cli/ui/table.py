"""Table data, and its plain layout for pipes. `rich_table` has the layout for terminals."""

import unicodedata
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from enum import Enum, auto


class Role(Enum):
    """What a column holds, which decides how a terminal shows it."""

    NODE = auto()
    """Node IDs, shown as host names."""
    MODEL = auto()
    """Model IDs, shown as short names."""
    STATUS = auto()
    """A state, colored by severity."""
    MESSAGE = auto()
    """Prose such as an error. It wraps or moves below its row, and the column is hidden if it is empty."""
    VERBATIM = auto()
    """A command or path. Like a message, but unchanged and without added line breaks, so that it can be copied."""
    OPTIONAL = auto()
    """A detail that a narrow terminal omits."""


@dataclass(frozen=True, slots=True)
class Table:
    """Rows of text with headers.

    `elastic` holds the indices of columns that wrap on a narrow terminal. `value_labels` replaces cells on a terminal,
    such as IDs with names. Its key, like that of `roles`, is the column index.
    """

    headers: tuple[str, ...]
    rows: tuple[tuple[str, ...], ...]
    elastic: frozenset[int] = field(default=frozenset[int]())
    value_labels: Mapping[int, Mapping[str, str]] = field(default_factory=dict[int, Mapping[str, str]], hash=False)
    roles: Mapping[int, Role] = field(default_factory=dict[int, Role], hash=False)

    def with_labels(self) -> Table:
        """Return the table as shown on a terminal, with labels in place of values."""
        rows = tuple(
            tuple(self.value_labels.get(index, {}).get(cell, cell) for index, cell in enumerate(row))
            for row in self.rows
        )
        return replace(self, rows=rows, value_labels={})


def display_width(text: str) -> int:
    """Return the width in terminal cells: two for a wide character, zero for a combining mark."""
    if text.isascii():
        return len(text)
    width = 0
    for char in text:
        if not unicodedata.combining(char):
            width += 2 if unicodedata.east_asian_width(char) in {"W", "F"} else 1
    return width


def truncate(text: str, width: int) -> str:
    """Truncate text to at most `width` cells, ending with an ellipsis if it was shortened."""
    cells = 0
    prefix_length = 0  # The longest prefix that leaves a cell for the ellipsis.
    for index, char in enumerate(text):
        cells += display_width(char)
        if cells < width:
            prefix_length = index + 1
        elif cells > width:  # Text of exactly `width` cells needs no ellipsis.
            return text[:prefix_length] + "…"
    return text


def fit_to_width(text: str, width: int) -> str:
    """Truncate or pad text to exactly `width` cells."""
    text = truncate(text, width)
    return text + " " * (width - display_width(text))


def align_rows(rows: Sequence[tuple[str, ...]]) -> list[str]:
    """Align rows in columns two spaces apart."""
    widths = [max(map(display_width, column)) for column in zip(*rows, strict=False)]
    return ["  ".join(map(fit_to_width, row, widths)).rstrip() for row in rows]
