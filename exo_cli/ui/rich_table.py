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
    "yellow": ("warning", "pending", "suspect", "partial", "(pending)", "(restarting)"),
    "red": ("failed", "(failed)", "RunnerFailed"),
}
_STATUS_COLORS = {status: color for color, statuses in _STATUSES_BY_COLOR.items() for status in statuses}


def render_table(console: RichConsole, table: Table, *, headers: bool = True) -> list[list[Text]]:
    """Render a sanitized table. Return the lines of the header (none without `headers`), then those of each row.

    To fit, messages move below their row, then optional columns are dropped, then cells wrap. If that is not enough,
    each row becomes a list of fields. Only `Role.VERBATIM` lines may be wider than the console.
    """
    rows = (table.headers, *table.rows) if headers else table.rows
    widths = {
        column: max((cell_len(row[column]) for row in rows), default=0)
        for column in range(len(table.headers))
        if table.roles.get(column) not in {Role.MESSAGE, Role.VERBATIM}
        or any(row[column] not in _EMPTY for row in table.rows)
    }
    all_columns = list(widths)

    def excess() -> int:
        return sum(widths.values()) + _GAP * (len(widths) - 1) - console.width

    def columns_with(*roles: Role) -> list[int]:
        return [column for column in reversed(widths) if table.roles.get(column) in roles]

    notes: list[int] = []
    for column in columns_with(Role.MESSAGE, Role.VERBATIM):
        if excess() <= 0 or not table.headers[column]:
            break
        if table.roles[column] is Role.MESSAGE and widths[column] - excess() >= _MIN_MESSAGE_WIDTH:
            widths[column] -= excess()
        else:
            notes.insert(0, column)
            del widths[column]
    for column in columns_with(Role.OPTIONAL):
        if excess() > 0:
            del widths[column]

    wrapped = set(columns_with(Role.MESSAGE)) or table.elastic & widths.keys() or set(widths)
    if headers and table.rows and excess() > sum(max(0, widths[column] - _MIN_WRAPPED_WIDTH) for column in wrapped):
        return [[], *(_render_fields(console, table, row, all_columns) for row in table.rows)]

    grid = RichTable.grid(padding=(0, _GAP, 0, 0))
    for column in widths:
        grid.add_column(no_wrap=column not in wrapped, overflow="fold")
    # The style's metadata traces each rendered line back to its row.
    if headers:
        grid.add_row(*(Text(table.headers[column]) for column in widths), style=Style(bold=True, meta={"row": 0}))
    for number, row in enumerate(table.rows, 1):
        grid.add_row(*(_style_cell(table, row, column) for column in widths), style=Style(meta={"row": number}))
    groups: list[list[Text]] = [[] for _ in range(len(table.rows) + 1)]
    for line in console.render_lines(grid, pad=False):
        number = next((segment.style.meta.get("row", -1) for segment in line if segment.style), -1)
        groups[number].append(join_segments(line))
    for group, row in zip(groups[1:], table.rows, strict=True):
        group.extend(_render_notes(console, table, row, notes))
    return groups


def _style_cell(table: Table, row: Sequence[str], column: int) -> Text:
    has_status = table.roles.get(column) in {Role.STATUS, Role.MESSAGE}
    return Text.assemble((row[column], _STATUS_COLORS.get(row[column], "") if has_status else ""))


def _render_notes(console: RichConsole, table: Table, row: Sequence[str], columns: Sequence[int]) -> Iterator[Text]:
    """Render cells as indented `header: value` lines."""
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
