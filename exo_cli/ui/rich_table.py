"""Fit a table to the terminal with rich, without truncating any cell."""

from collections.abc import Iterator, Sequence

from rich.cells import cell_len
from rich.padding import Padding
from rich.style import Style
from rich.table import Table as RichTable
from rich.text import Text

from exo_cli.ui.rich_console import RichConsole, join_segments
from exo_cli.ui.table import Role, Table

_GAP = 2
_MIN_MESSAGE_WIDTH = 40
_MIN_WRAPPED_WIDTH = 10
_EMPTY = frozenset({"", "-"})
_STATUSES_BY_COLOR = {
    "green": ("ok", "ready", "alive", "complete", "RunnerReady", "RunnerRunning"),
    "yellow": ("warning", "pending", "suspect", "partial", "unsupported", "(pending)", "(paused)", "(restarting)"),
    "red": ("failed", "(failed)", "(missing)", "(no-files)", "(untracked)", "RunnerFailed"),
}
_STATUS_COLORS = {status: color for color, statuses in _STATUSES_BY_COLOR.items() for status in statuses}


def render_table(console: RichConsole, table: Table, *, headers: bool = True) -> list[list[Text]]:
    """Render a sanitized table. Return the lines of the header (none without `headers`), then those of each row.

    To fit, messages move below their row, then optional columns are dropped, then cells wrap. If that is not enough,
    each row becomes a list of fields. Only `Role.VERBATIM` lines may be wider than the console.
    """
    widths = _measure_columns(table, headers=headers)
    layout = _ColumnLayout(table, widths, console.width)
    if headers and table.rows and not layout.fits_by_wrapping():  # Field lists use the headers as labels.
        field_lists = [_render_fields(console, table, row, columns=list(widths)) for row in table.rows]
        return [[], *field_lists]  # There are no header lines.
    lines_by_row = _render_grid(console, table, layout, headers=headers)
    for row_number, row in enumerate(table.rows, 1):  # Entry 0 is the header.
        lines_by_row[row_number].extend(_render_notes(console, table, row, layout.notes))
    return lines_by_row


def _measure_columns(table: Table, *, headers: bool) -> dict[int, int]:
    """Return the width of each column's widest cell, by column index. Message columns with no text are left out."""
    rows = (table.headers, *table.rows) if headers else table.rows
    widths = {}
    for column in range(len(table.headers)):
        is_message = table.roles.get(column) in {Role.MESSAGE, Role.VERBATIM}
        if not is_message or any(row[column] not in _EMPTY for row in table.rows):
            widths[column] = max((cell_len(row[column]) for row in rows), default=0)
    return widths


class _ColumnLayout:
    """Decides how a table's columns fit in `max_width`.

    Attributes:
        widths: The width of each column that stays in the grid.
        notes: The columns that are shown below their row instead.
        wrapped: The columns of the grid whose cells may wrap.
    """

    def __init__(self, table: Table, widths: dict[int, int], max_width: int) -> None:
        self._table = table
        self._max_width = max_width
        self.widths = dict(widths)
        self.notes: list[int] = []
        self._narrow_or_move_messages()
        self._drop_optional_columns()
        messages = set(self._columns_right_to_left(Role.MESSAGE))
        elastic = table.elastic & self.widths.keys()
        # Wrap only the messages if there are any, else the columns marked as wrappable (elastic), else every column.
        self.wrapped = messages or elastic or set(self.widths)

    def fits_by_wrapping(self) -> bool:
        """Return whether the grid fits while each wrapped column stays readable."""
        spare_width = sum(max(0, self.widths[column] - _MIN_WRAPPED_WIDTH) for column in self.wrapped)
        return self._measure_overflow() <= spare_width

    def _narrow_or_move_messages(self) -> None:
        """Until the grid fits, narrow each message column if it stays readable, or else move it below its row."""
        for column in self._columns_right_to_left(Role.MESSAGE, Role.VERBATIM):
            overflow = self._measure_overflow()
            if overflow <= 0:
                return
            if not self._table.headers[column]:  # A table without headers has no labels for moved cells, so it wraps.
                return
            may_wrap = self._table.roles[column] is Role.MESSAGE
            if may_wrap and self.widths[column] - overflow >= _MIN_MESSAGE_WIDTH:
                self.widths[column] -= overflow
            else:
                self.notes.insert(0, column)  # `notes` lists the moved columns from left to right.
                del self.widths[column]

    def _drop_optional_columns(self) -> None:
        for column in self._columns_right_to_left(Role.OPTIONAL):
            if self._measure_overflow() > 0:
                del self.widths[column]

    def _measure_overflow(self) -> int:
        return sum(self.widths.values()) + _GAP * (len(self.widths) - 1) - self._max_width

    def _columns_right_to_left(self, *roles: Role) -> list[int]:
        """Return the grid's columns that have one of the roles, from right to left."""
        return [column for column in reversed(self.widths) if self._table.roles.get(column) in roles]


def _render_grid(console: RichConsole, table: Table, layout: _ColumnLayout, *, headers: bool) -> list[list[Text]]:
    """Render the columns that stay in the grid. Return the lines of the header, then those of each row."""
    columns = list(layout.widths)
    grid = RichTable.grid(padding=(0, _GAP, 0, 0))
    for column in columns:
        grid.add_column(no_wrap=column not in layout.wrapped, overflow="fold")
    # A row may wrap to several lines. Tag its style with its number (0 for the header) to group the rendered lines.
    if headers:
        grid.add_row(*(Text(table.headers[column]) for column in columns), style=Style(bold=True, meta={"row": 0}))
    for row_number, row in enumerate(table.rows, 1):
        grid.add_row(*(_style_cell(table, row, column) for column in columns), style=Style(meta={"row": row_number}))
    lines_by_row: list[list[Text]] = [[] for _ in range(len(table.rows) + 1)]
    for line in console.render_lines(grid, pad=False):
        tags = (segment.style.meta.get("row", -1) for segment in line if segment.style)
        row_number = next(tags, -1)  # An untagged line goes to the last row.
        lines_by_row[row_number].append(join_segments(line))
    return lines_by_row


def _style_cell(table: Table, row: Sequence[str], column: int) -> Text:
    has_status = table.roles.get(column) in {Role.STATUS, Role.MESSAGE}
    color = _STATUS_COLORS.get(row[column], "") if has_status else ""
    return Text.assemble((row[column], color))


def _render_notes(console: RichConsole, table: Table, row: Sequence[str], columns: Sequence[int]) -> Iterator[Text]:
    """Render the cells that were moved out of the grid as indented `header: value` lines, to go below their row."""
    for column in columns:
        if row[column] in _EMPTY:
            continue
        label = table.headers[column].lower()
        note = Text.assemble((f"{label}:", "red" if label == "error" else "cyan"), " ", row[column])
        if table.roles[column] is Role.VERBATIM:
            yield Text(" " * _GAP) + note
        else:
            yield from console.to_lines(Padding.indent(note, _GAP))


def _render_fields(console: RichConsole, table: Table, row: Sequence[str], columns: Sequence[int]) -> list[Text]:
    """Render a row with one line per column, followed by a blank line."""
    grid = RichTable.grid(padding=(0, _GAP, 0, 0))
    grid.add_column(style="bold", overflow="fold")
    grid.add_column(overflow="fold")
    for column in columns:
        grid.add_row(Text(table.headers[column]), _style_cell(table, row, column))
    return [*console.to_lines(grid), Text()]
