"""Columns: text in a grid of letters. Pure: it knows how wide a letter is, and nothing of streams or colours."""

import unicodedata
from collections.abc import Sequence
from dataclasses import dataclass, field


@dataclass(frozen=True, slots=True)
class Table:
    """Rows of text under headers; `elastic` are the columns that give way when a terminal is too narrow."""

    headers: tuple[str, ...]
    rows: tuple[tuple[str, ...], ...]
    elastic: frozenset[int] = field(default=frozenset[int]())


def _cells(text: str) -> int:
    """Columns that a text takes: wide letters take two, combining marks none."""
    if text.isascii():
        return len(text)
    return sum(
        0 if unicodedata.combining(letter) else 1 + (unicodedata.east_asian_width(letter) in {"W", "F"})
        for letter in text
    )


def cut(text: str, width: int) -> str:
    """The text in at most so many columns."""
    cells, kept = 0, 0
    for place, letter in enumerate(text):
        cells += _cells(letter)
        if cells < width:
            kept = place + 1
        elif cells > width:
            return text[:kept] + "…"
    return text


def fitted(text: str, width: int) -> str:
    """The text in so many columns: cut, or filled up."""
    text = cut(text, width)
    return text + " " * (width - _cells(text))


def aligned(rows: Sequence[tuple[str, ...]], elastic: frozenset[int], width: int | None) -> list[str]:
    """Rows as lines, their columns two spaces apart; where `width` is too small, the elastic ones give way,
    and after them the last ones."""
    if not rows:
        return []
    widths = [max(_cells(row[column]) for row in rows) for column in range(len(rows[0]))]
    if width is not None:
        over = sum(widths) + 2 * (len(widths) - 1) - width
        for column in sorted(elastic, key=lambda each: -widths[each]):
            taken = max(0, min(over, widths[column] - 8))
            widths[column] -= taken
            over -= taken
    lines: list[str] = []
    for row in rows:
        cells = [fitted(cell, widths[column]) for column, cell in enumerate(row)]
        line = "  ".join(cells).rstrip()
        lines.append(line if width is None else cut(line, width))
    return lines
