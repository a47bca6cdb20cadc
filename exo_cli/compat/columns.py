"""The table functions for plugins written against 0.1.0."""

from collections.abc import Sequence

from exo_cli.ui.table import Table, align_rows, display_width, fit_to_width, truncate

__all__ = ["Table", "aligned", "cut", "fitted"]

_MIN_ELASTIC_WIDTH = 8
_GAP = "  "

cut = truncate
fitted = fit_to_width


def aligned(rows: Sequence[tuple[str, ...]], elastic: frozenset[int], width: int | None) -> list[str]:
    """Align rows in columns. To fit `width`, shrink the columns whose indexes are in `elastic`, then cut the lines."""
    if width is None or not rows:
        return align_rows(rows)
    widths = [max(map(display_width, column)) for column in zip(*rows, strict=False)]
    widest_first = sorted(elastic, key=lambda index: -widths[index])
    for column in widest_first:
        excess = sum(widths) + len(_GAP) * (len(widths) - 1) - width
        max_shrink = widths[column] - _MIN_ELASTIC_WIDTH
        widths[column] -= max(0, min(excess, max_shrink))
    return [truncate(_GAP.join(map(fit_to_width, row, widths)).rstrip(), width) for row in rows]
