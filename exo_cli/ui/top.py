"""Render the `exo top` screen of nodes, runners and requests.

The data comes from other machines, so every cell is sanitized here.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from exo_cli.engine.core.lib.units import bytes_said
from exo_cli.ui.console import visible
from exo_cli.ui.table import aligned, cut
from exo_cli.ui.views import TASK, Column, Item, Kind, runner_status, said, shown, table

KEYS = "up/down: select   l: logs   w: why   d: delete   r: replay from here   q: quit"
PAGE_KEYS = "escape: back to the list   q: quit"
_BOLD, _REVERSED, _RED = "\x1b[1m", "\x1b[7m", "\x1b[31m"


def _used(item: Item) -> str:
    total, available = item.get("memory_bytes"), item.get("memory_available_bytes")
    used = total - available if isinstance(total, int) and isinstance(available, int) else None
    return f"{bytes_said(used)} of {bytes_said(total)}"


def _held(item: Item) -> str:
    return bytes_said((item.get("memory") or {}).get("resident_bytes"))


NODE = Kind(
    "Node",
    "node",
    "node_id",
    (
        Column("NODE", shown("node_id")),
        Column("NAME", shown("name"), elastic=True),
        Column("STATE", shown("state")),
        Column("USED", _used),
        Column("RUNNERS", shown("runners")),
        Column("TASKS", shown("tasks")),
        Column("TOKENS/S", shown("tokens_per_second")),
    ),
)
RUNNER = Kind(
    "Runner",
    "runner",
    "runner_id",
    (
        Column("RUNNER", shown("runner_id")),
        Column("STATUS", runner_status),
        Column("MODEL", shown("model"), elastic=True),
        Column("NODE", shown("node_id")),
        Column("MEMORY", _held),
        Column("ERROR", shown("error"), elastic=True),
    ),
)
KINDS = (NODE, RUNNER, TASK)


class Subject(NamedTuple):
    """A selectable row: its kind (`node`, `runner` or `task`), ID and data."""

    kind: str
    name: str
    item: Item


@dataclass(frozen=True, slots=True)
class Picture:
    """The data shown by one refresh of `exo top`.

    `page` is a detail page, such as logs, shown instead of the tables. `error` is why the last refresh failed.
    """

    cluster: Item = field(default_factory=dict[str, object])
    nodes: Sequence[Item] = ()
    runners: Sequence[Item] = ()
    tasks: Sequence[Item] = ()
    revision: int | None = None
    page: Sequence[str] = ()
    fault: str = ""

    @property
    def lists(self) -> tuple[tuple[Kind, Sequence[Item]], ...]:
        """The node, runner and task lists in display order, with activity totals added to each node."""
        return tuple(zip(KINDS, ([self._node(node) for node in self.nodes], self.runners, self.tasks), strict=True))

    def _node(self, node: Item) -> Item:
        node_tasks = [item for item in self.tasks if item.get("node_id") == node.get("node_id")]
        runners = sum(item.get("node_id") == node.get("node_id") for item in self.runners)
        return {**node, "runners": runners, "tasks": len(node_tasks), "tokens_per_second": _speed(node_tasks)}

    @property
    def subjects(self) -> list[Subject]:
        """All selectable rows in display order."""
        return [Subject(kind.name, str(item.get(kind.key)), item) for kind, items in self.lists for item in items]


def _speed(tasks: Sequence[Item]) -> float:
    return round(sum(task.get("tokens_per_second") or 0 for task in tasks), 1)


def head(picture: Picture) -> str:
    """Summarize the cluster's health, size and throughput in one line."""
    cluster = picture.cluster
    counts = ", ".join(f"{len(items)} {kind.name}{'s' * (len(items) != 1)}" for kind, items in picture.lists)
    return visible(
        f"{said(cluster.get('cluster_id'))}: {said(cluster.get('health'))}, {counts}, {_speed(picture.tasks)} tokens/s"
    )


def top_lines(picture: Picture, chosen: Subject | None, columns: int, lines: int, foot: str) -> list[str]:
    """Render one screen: the header, the tables scrolled to the selected row, and the footer."""
    header = [_BOLD + cut(head(picture), columns), *_fault(picture, columns), ""]
    body = list(_rows(picture, chosen, columns))
    body_height, selected_index = (
        lines - len(header) - 1,
        next((index for index, (_, is_selected) in enumerate(body) if is_selected), 0),
    )
    first = max(0, min(selected_index - body_height // 2, len(body) - body_height))
    viewport = [text for text, _ in body[first : first + body_height]]
    return [*header, *viewport, *[""] * (body_height - len(viewport)), cut(visible(foot), columns)]


def _rows(picture: Picture, chosen: Subject | None, columns: int) -> Iterator[tuple[str, bool]]:
    """Yield each table line and whether it is the selected row."""
    for kind, items in picture.lists:
        if not items:
            continue
        section = table(kind, items)
        cells = [section.headers, *(tuple(map(visible, row)) for row in section.rows)]
        header, *body = aligned(cells, section.elastic, columns)
        yield _BOLD + cut(header, columns), False
        for item, line in zip(items, body, strict=True):
            is_selected = chosen is not None and chosen[:2] == (kind.name, str(item.get(kind.key)))
            yield (_REVERSED if is_selected else "") + cut(line, columns), is_selected
        yield "", False


def page_lines(picture: Picture, title: str, columns: int, lines: int) -> list[str]:
    """Render one screen with the last lines of the detail page."""
    error_lines = _fault(picture, columns)
    body_height = lines - 2 - len(error_lines)
    text = [cut(visible(line), columns) for line in picture.page if line][-body_height:]
    return [_BOLD + cut(visible(title), columns), *error_lines, *text, *[""] * (body_height - len(text)), PAGE_KEYS]


def _fault(picture: Picture, columns: int) -> list[str]:
    return [_RED + cut(visible(picture.fault), columns)] if picture.fault else []
