"""Lay out text in columns, accounting for the display width of Unicode characters."""

import unicodedata
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field


@dataclass(frozen=True, slots=True)
class Table:
    """Rows of text with headers.

    `elastic` holds the indices of columns that shrink on a narrow terminal. `labels`, if set, replace `headers` on a
    terminal; piped output always uses `headers`, which scripts depend on. `value_labels` does the same for cell values,
    by column index.
    """

    headers: tuple[str, ...]
    rows: tuple[tuple[str, ...], ...]
    elastic: frozenset[int] = field(default=frozenset[int]())
    labels: tuple[str, ...] = ()
    value_labels: Mapping[int, Mapping[str, str]] = field(default_factory=dict[int, Mapping[str, str]], hash=False)

    def with_labels(self) -> "Table":
        """Return the table as shown on a terminal, with labels in place of headers and values."""
        rows = tuple(
            tuple(self.value_labels.get(index, {}).get(cell, cell) for index, cell in enumerate(row))
            for row in self.rows
        )
        return Table(self.labels or self.headers, rows, self.elastic)


def _display_width(text: str) -> int:
    """Return the width in terminal cells: two for a wide character, zero for a combining mark."""
    if text.isascii():
        return len(text)
    return sum(
        0 if unicodedata.combining(char) else 1 + (unicodedata.east_asian_width(char) in {"W", "F"}) for char in text
    )


def truncate(text: str, width: int) -> str:
    """Truncate text to at most `width` cells, ending with an ellipsis if it was shortened."""
    cells, prefix_length = 0, 0
    for index, char in enumerate(text):
        cells += _display_width(char)
        if cells < width:
            prefix_length = index + 1
        elif cells > width:
            return text[:prefix_length] + "…"
    return text


def fit_to_width(text: str, width: int) -> str:
    """Truncate or pad text to exactly `width` cells."""
    text = truncate(text, width)
    return text + " " * (width - _display_width(text))


def align_rows(rows: Sequence[tuple[str, ...]], elastic: frozenset[int], width: int | None) -> list[str]:
    """Align rows in columns two spaces apart. To fit `width`, shrink the `elastic` columns, then truncate lines."""
    if not rows:
        return []
    widths = [max(_display_width(row[column]) for row in rows) for column in range(len(rows[0]))]
    if width is not None:
        excess = sum(widths) + 2 * (len(widths) - 1) - width
        for column in sorted(elastic, key=lambda index: -widths[index]):
            reduction = max(0, min(excess, widths[column] - 8))
            widths[column] -= reduction
            excess -= reduction
    lines: list[str] = []
    for row in rows:
        cells = [fit_to_width(cell, widths[column]) for column, cell in enumerate(row)]
        line = "  ".join(cells).rstrip()
        lines.append(line if width is None else truncate(line, width))
    return lines


# Aliases for the names released in 0.1.0.
cut = truncate
fitted = fit_to_width
aligned = align_rows
