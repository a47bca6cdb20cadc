"""Animated progress bars that are erased when the work ends."""

from collections.abc import Iterable, Sequence

from rich.console import RenderableType
from rich.progress import Progress, Task, TaskID
from rich.progress_bar import ProgressBar
from rich.spinner import Spinner
from rich.table import Table
from rich.text import Text

from exo_cli.engine.core.lib.units import format_bytes
from exo_cli.ui.progress import ProgressRow
from exo_cli.ui.rich_console import RichConsole

_MAX_WIDTH = 110
_MARGIN = 3  # the echo of Ctrl-C must not wrap, or a line would be left behind
_MIN_BAR_WIDTH = 8
_MIN_LABEL_WIDTH = 10
_SPINNER_AND_GAPS_WIDTH = 4  # the spinner, and a space between each two of the four cells
_PHASE_GAP = 2
_PHASE_WIDTH = len("downloading")
_FIGURES_WIDTH = len("100/200 MiB  100.0 MiB/s  ETA 10:00")  # fixed, so that bars keep their length
_STALL_SECONDS = 10.0


def _format_byte_ratio(completed: float, total: float) -> str:
    """Format two byte counts in the unit that suits `total`, e.g. `1.2/4.0 GiB`."""
    if total >= 1 << 30:
        unit, scale = "GiB", 1 << 30
    elif total >= 1 << 20:
        unit, scale = "MiB", 1 << 20
    else:
        unit, scale = "KiB", 1 << 10
    decimals = 1 if total < 100 * scale else 0
    return f"{completed / scale:.{decimals}f}/{total / scale:.{decimals}f} {unit}"


def _fit_label_width(rows: Sequence[ProgressRow], available_width: int) -> int:
    """Return the common label width that lines up the rows' phases (such as "downloading"), which follow the labels.

    A spinner, the label, the phase and a bar have to share `available_width` columns.
    """
    longest_label = max((Text(row.label).cell_len for row in rows if row.phase), default=0)
    other_cells_width = _SPINNER_AND_GAPS_WIDTH + _PHASE_GAP + _PHASE_WIDTH + _MIN_BAR_WIDTH
    room_for_label = max(_MIN_LABEL_WIDTH, available_width - other_cells_width)
    return min(longest_label, room_for_label)


class ProgressDisplay(Progress):
    """Draws a spinner and label per row, and for measurable work a bar, amount, rate and ETA."""

    def __init__(self, console: RichConsole) -> None:
        self._task_ids: dict[tuple[object, ...], TaskID] = {}
        # Replaced as a whole, because the refresh thread reads it.
        self._rows: Sequence[tuple[ProgressRow, Task]] = ()
        self._spinner = Spinner("line" if console.options.ascii_only else "dots", style="cyan")
        super().__init__(
            console=console, transient=True, refresh_per_second=8, redirect_stdout=False, redirect_stderr=False
        )

    def set_rows(self, rows: Sequence[ProgressRow]) -> None:
        """Replace the rows, which must be sanitized.

        Each row has a rich task, which estimates its rate. A row gets a new task when its phase or total changes.
        """
        old_task_ids = self._task_ids
        self._task_ids = {}
        for index, row in enumerate(rows):
            key = (index, row.phase, row.total)
            self._task_ids[key] = old_task_ids.pop(key) if key in old_task_ids else self._add_row_task(row)
        tasks = {task.id: task for task in self.tasks}
        self._rows = [(row, tasks[task_id]) for row, task_id in zip(rows, self._task_ids.values(), strict=True)]
        for row, task in self._rows:
            if row.completed != task.completed:
                self.update(task.id, completed=row.completed, advanced_at=self.get_time())
        for unused_task_id in old_task_ids.values():
            self.remove_task(unused_task_id)

    def _add_row_task(self, row: ProgressRow) -> TaskID:
        # Starting at `completed` keeps the bytes of a resumed download out of the rate.
        task_id = self.add_task("", total=row.total, completed=int(row.completed), advanced_at=self.get_time())
        self.advance(task_id, 0)  # Record the first sample of the rate.
        return task_id

    def get_renderables(self) -> Iterable[RenderableType]:
        """Yield a line for each row: a spinner or check mark, the label and phase, a bar if it fits, and figures."""
        rows = self._rows
        if not rows:
            return
        width = min(_MAX_WIDTH, self.console.width - _MARGIN)
        figures = [self._format_figures(row, task) for row, task in rows]  # The amount, rate and ETA of each row.
        reserved_figures_width = min(_FIGURES_WIDTH, width // 2)
        figures_width = max(reserved_figures_width, *map(len, figures))
        width_without_figures = width - figures_width
        label_width = _fit_label_width([row for row, _ in rows], width_without_figures)
        for (row, _), row_figures in zip(rows, figures, strict=True):
            yield self._render_row(row, row_figures, label_width, width_without_figures)

    def _render_row(self, row: ProgressRow, figures: str, label_width: int, width_without_figures: int) -> Table:
        check_mark = Text("+" if self.console.options.ascii_only else "✓", "green")
        label = Text(row.label, overflow="fold")
        if row.phase:  # Labels of one width align the phases.
            label.truncate(label_width, overflow="ellipsis", pad=True)
            label.append(f"  {row.phase:<{_PHASE_WIDTH}}")
        cells: list[RenderableType] = [check_mark if row.is_done else self._spinner, label]
        bar_width = width_without_figures - label.cell_len - _SPINNER_AND_GAPS_WIDTH
        if row.total and bar_width >= _MIN_BAR_WIDTH:
            cells.append(ProgressBar(row.total, row.completed, width=bar_width))
        if figures:
            cells.append(Text(figures))
        grid = Table.grid(padding=(0, 1, 0, 0))
        grid.add_row(*cells)
        return grid

    def _format_figures(self, row: ProgressRow, task: Task) -> str:
        """Format the amount, rate and ETA: `1.2/4.0 GiB  48.0 MiB/s  ETA 1:00`."""
        if not row.total:
            return ""
        if row.unit == "bytes":
            amount = _format_byte_ratio(row.completed, row.total)
            is_stalled = row.completed < row.total and self.get_time() - task.fields["advanced_at"] > _STALL_SECONDS
            if is_stalled:
                return f"{amount}  waiting for data"
            parts = [amount]
            if speed := task.speed:
                parts.append(f"{format_bytes(speed)}/s")
        elif row.unit:
            parts = [f"{row.completed:.0f}/{row.total:.0f} {row.unit}"]
        else:
            parts = [f"{row.completed / row.total:.0%}"]
        if remaining := task.time_remaining:
            minutes, seconds = divmod(int(remaining), 60)
            if minutes < 60:
                parts.append(f"ETA {minutes}:{seconds:02}")
            else:
                parts.append(f"ETA {minutes // 60}h{minutes % 60:02}")
        return "  ".join(parts)
