"""The top view: nodes, runners and requests at one moment, as lines of a screen. Pure.

What stands in it comes from other machines: every cell is made harmless here.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from exo_cli.engine.core.lib.units import bytes_said
from exo_cli.ui.console import visible
from exo_cli.ui.table import aligned, cut
from exo_cli.ui.views import TASK, Column, Item, Kind, runner_status, said, shown, table

KEYS = "up/down: choose   l: logs   w: why   d: delete   r: replay from here   q: leave"
PAGE_KEYS = "escape: back to the list   q: leave"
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
    """A thing in the list: `node`, `runner` or `task`, its id, and what is known of it."""

    kind: str
    name: str
    item: Item


@dataclass(frozen=True, slots=True)
class Picture:
    """One moment. `page` is a text that was asked for instead of the list; `fault`: why there is nothing newer."""

    cluster: Item = field(default_factory=dict[str, object])
    nodes: Sequence[Item] = ()
    runners: Sequence[Item] = ()
    tasks: Sequence[Item] = ()
    revision: int | None = None
    page: Sequence[str] = ()
    fault: str = ""

    @property
    def lists(self) -> tuple[tuple[Kind, Sequence[Item]], ...]:
        """What is shown, in order; of nodes also what goes on there."""
        return tuple(zip(KINDS, ([self._node(each) for each in self.nodes], self.runners, self.tasks), strict=True))

    def _node(self, node: Item) -> Item:
        there = [each for each in self.tasks if each.get("node_id") == node.get("node_id")]
        runners = sum(each.get("node_id") == node.get("node_id") for each in self.runners)
        return {**node, "runners": runners, "tasks": len(there), "tokens_per_second": _speed(there)}

    @property
    def subjects(self) -> list[Subject]:
        """All that can be chosen."""
        return [Subject(kind.name, str(item.get(kind.key)), item) for kind, items in self.lists for item in items]


def _speed(tasks: Sequence[Item]) -> float:
    return round(sum(each.get("tokens_per_second") or 0 for each in tasks), 1)


def head(picture: Picture) -> str:
    """The cluster in one line."""
    cluster = picture.cluster
    counts = ", ".join(f"{len(items)} {kind.name}{'s' * (len(items) != 1)}" for kind, items in picture.lists)
    return visible(
        f"{said(cluster.get('cluster_id'))}: {said(cluster.get('health'))}, {counts}, {_speed(picture.tasks)} tokens/s"
    )


def top_lines(picture: Picture, chosen: Subject | None, columns: int, lines: int, foot: str) -> list[str]:
    """As many lines as the screen has: the cluster, the lists with what is chosen among them, and the foot."""
    begun = [_BOLD + cut(head(picture), columns), *_fault(picture, columns), ""]
    body = list(_rows(picture, chosen, columns))
    room, here = lines - len(begun) - 1, next((place for place, (_, is_here) in enumerate(body) if is_here), 0)
    first = max(0, min(here - room // 2, len(body) - room))
    shown_here = [text for text, _ in body[first : first + room]]
    return [*begun, *shown_here, *[""] * (room - len(shown_here)), cut(visible(foot), columns)]


def _rows(picture: Picture, chosen: Subject | None, columns: int) -> Iterator[tuple[str, bool]]:
    """Each line, and whether it is what is chosen."""
    for kind, items in picture.lists:
        if not items:
            continue
        made = table(kind, items)
        cells = [made.headers, *(tuple(map(visible, row)) for row in made.rows)]
        first, *rest = aligned(cells, made.elastic, columns)
        yield _BOLD + cut(first, columns), False
        for item, line in zip(items, rest, strict=True):
            is_here = chosen is not None and chosen[:2] == (kind.name, str(item.get(kind.key)))
            yield (_REVERSED if is_here else "") + cut(line, columns), is_here
        yield "", False


def page_lines(picture: Picture, title: str, columns: int, lines: int) -> list[str]:
    """The end of a text that was asked for, as many lines as the screen has."""
    fault = _fault(picture, columns)
    room = lines - 2 - len(fault)
    text = [cut(visible(each), columns) for each in picture.page if each][-room:]
    return [_BOLD + cut(visible(title), columns), *fault, *text, *[""] * (room - len(text)), PAGE_KEYS]


def _fault(picture: Picture, columns: int) -> list[str]:
    return [_RED + cut(visible(picture.fault), columns)] if picture.fault else []
