"""Render the `exo top` screen of nodes, runners and requests.

The data comes from other machines, so every cell is sanitized here.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from exo_cli.engine.core.lib.units import format_bytes, format_count
from exo_cli.ui.console import sanitize
from exo_cli.ui.table import align_rows, truncate
from exo_cli.ui.views import (
    RUNNER_STATUS_LABELS,
    TASK,
    Column,
    Item,
    Kind,
    build_table,
    field_formatter,
    format_cell,
    format_runner_status,
)

KEY_HELP = "up/down: select   l: logs   w: why   d: delete   r: replay from here   q: quit"
PAGE_KEY_HELP = "escape: back to the list   q: quit"
_BOLD, _REVERSED, _RED = "\x1b[1m", "\x1b[7m", "\x1b[31m"


def _format_used_memory(item: Item) -> str:
    total, available = item.get("memory_bytes"), item.get("memory_available_bytes")
    used = total - available if isinstance(total, int) and isinstance(available, int) else None
    return f"{format_bytes(used)} of {format_bytes(total)}"


def _format_resident_memory(item: Item) -> str:
    return format_bytes((item.get("memory") or {}).get("resident_bytes"))


NODE = Kind(
    "Node",
    "node",
    "node_id",
    (
        Column("NODE", field_formatter("node_id")),
        Column("NAME", field_formatter("name"), elastic=True),
        Column("STATE", field_formatter("state")),
        Column("USED", _format_used_memory),
        Column("RUNNERS", field_formatter("runners")),
        Column("TASKS", field_formatter("tasks")),
        Column("TOKENS/S", field_formatter("tokens_per_second")),
    ),
)
RUNNER = Kind(
    "Runner",
    "runner",
    "runner_id",
    (
        Column("RUNNER", field_formatter("runner_id")),
        Column("STATUS", format_runner_status, value_labels=RUNNER_STATUS_LABELS),
        Column("MODEL", field_formatter("model"), elastic=True),
        Column("NODE", field_formatter("node_id")),
        Column("MEMORY", _format_resident_memory),
        Column("ERROR", field_formatter("error"), elastic=True),
    ),
)
KINDS = (NODE, RUNNER, TASK)


class TopEntry(NamedTuple):
    """A selectable row: its kind (`node`, `runner` or `task`), ID and data."""

    kind: str
    name: str
    item: Item


@dataclass(frozen=True, slots=True)
class TopSnapshot:
    """The data shown by one refresh of `exo top`.

    `page` is a detail page, such as logs, shown instead of the tables. `error` is why the last refresh failed.
    """

    cluster: Item = field(default_factory=dict[str, object])
    nodes: Sequence[Item] = ()
    runners: Sequence[Item] = ()
    tasks: Sequence[Item] = ()
    revision: int | None = None
    page: Sequence[str] = ()
    error: str = ""

    @property
    def sections(self) -> tuple[tuple[Kind, Sequence[Item]], ...]:
        """The node, runner and task lists in display order, with activity totals added to each node."""
        return tuple(
            zip(KINDS, ([self._add_node_activity(node) for node in self.nodes], self.runners, self.tasks), strict=True)
        )

    def _add_node_activity(self, node: Item) -> Item:
        node_tasks = [item for item in self.tasks if item.get("node_id") == node.get("node_id")]
        runners = sum(item.get("node_id") == node.get("node_id") for item in self.runners)
        return {
            **node,
            "runners": runners,
            "tasks": len(node_tasks),
            "tokens_per_second": _total_tokens_per_second(node_tasks),
        }

    @property
    def entries(self) -> list[TopEntry]:
        """All selectable rows in display order."""
        return [TopEntry(kind.name, str(item.get(kind.key)), item) for kind, items in self.sections for item in items]


def _total_tokens_per_second(tasks: Sequence[Item]) -> float:
    return round(sum(task.get("tokens_per_second") or 0 for task in tasks), 1)


def format_top_header(snapshot: TopSnapshot) -> str:
    """Summarize the cluster's health, size and throughput in one line."""
    cluster = snapshot.cluster
    counts = ", ".join(format_count(len(items), kind.name) for kind, items in snapshot.sections)
    return sanitize(
        f"{format_cell(cluster.get('cluster_id'))}: {format_cell(cluster.get('health'))}, "
        f"{counts}, {_total_tokens_per_second(snapshot.tasks)} tokens/s"
    )


def render_top(snapshot: TopSnapshot, selected: TopEntry | None, columns: int, lines: int, footer: str) -> list[str]:
    """Render one screen: the header, the tables scrolled to the selected row, and the footer."""
    header = [_BOLD + truncate(format_top_header(snapshot), columns), *_render_error(snapshot, columns), ""]
    body = list(_render_tables(snapshot, selected, columns))
    body_height, selected_index = (
        lines - len(header) - 1,
        next((index for index, (_, is_selected) in enumerate(body) if is_selected), 0),
    )
    first = max(0, min(selected_index - body_height // 2, len(body) - body_height))
    viewport = [text for text, _ in body[first : first + body_height]]
    return [*header, *viewport, *[""] * (body_height - len(viewport)), truncate(sanitize(footer), columns)]


def _render_tables(snapshot: TopSnapshot, selected: TopEntry | None, columns: int) -> Iterator[tuple[str, bool]]:
    """Yield each table line and whether it is the selected row."""
    for kind, items in snapshot.sections:
        if not items:
            continue
        section = build_table(kind, items).with_labels()
        cells = [section.headers, *(tuple(map(sanitize, row)) for row in section.rows)]
        header, *body = align_rows(cells, section.elastic, columns)
        yield _BOLD + truncate(header, columns), False
        for item, line in zip(items, body, strict=True):
            is_selected = selected is not None and selected[:2] == (kind.name, str(item.get(kind.key)))
            yield (_REVERSED if is_selected else "") + truncate(line, columns), is_selected
        yield "", False


def render_detail_page(snapshot: TopSnapshot, title: str, columns: int, lines: int) -> list[str]:
    """Render one screen with the last lines of the detail page."""
    error_lines = _render_error(snapshot, columns)
    body_height = lines - 2 - len(error_lines)
    text = [truncate(sanitize(line), columns) for line in snapshot.page if line][-body_height:]
    return [
        _BOLD + truncate(sanitize(title), columns),
        *error_lines,
        *text,
        *[""] * (body_height - len(text)),
        PAGE_KEY_HELP,
    ]


def _render_error(snapshot: TopSnapshot, columns: int) -> list[str]:
    return [_RED + truncate(sanitize(snapshot.error), columns)] if snapshot.error else []
