"""Showing: an answer of a node in the format that was asked for. The one place that knows all formats.

`json` is the whole document, `jsonl` an object an item, `name` what other commands take back, `value` what stands at a
path in each item, and the others are tables. `--fields` chooses what tables and `jsonl` have of an item.

Picking: parts of an item by their paths (`usage.tokens`). Pure, as views are.
"""

from collections.abc import Iterable, Iterator, Sequence
from enum import StrEnum
from typing import Any, TypeVar, cast

from exo_cli.engine.core.errors import UsageError
from exo_cli.engine.core.lib.json_values import at
from exo_cli.ui import views
from exo_cli.ui.console import Console, Format, json_text, visible
from exo_cli.ui.table import Table

_SAID = 12


def check(paths: Sequence[str], known: Sequence[str], hint: str, source: str = "") -> None:
    """Raises UsageError: a path begins with no known field. Where none is known, any may be there.

    `source` says where the paths are from, if nobody typed them.
    """
    for path in paths:
        if known and (name := path.partition(".")[0]) not in known:
            like = [each for each in known if name.lower() in each] or known
            said = ", ".join(dict.fromkeys(like[:_SAID])) + (", ..." if len(like) > _SAID else "")
            raise UsageError(f"there is no field {name!a}, but {said}{source}", hint)


def picked(item: dict[str, Any], paths: Sequence[str]) -> dict[str, Any]:
    """The item with nothing but these parts."""
    return {path: at(item, path) for path in paths}


def table(items: Sequence[dict[str, Any]], paths: Sequence[str]) -> Table:
    """A column for each path."""
    rows = (tuple(views.cell(path, at(item, path)) for path in paths) for item in items)
    return Table(tuple(path.upper() for path in paths), tuple(rows))


def raw(item: dict[str, Any], path: str) -> Iterator[str]:
    """What stands there as lines for a script: of a list one for each value, and an empty one where nothing does.

    Raises:
        UsageError: it is an object, which is no line.
    """
    return _lines(at(item, path), path)


def _lines(part: object, path: str) -> Iterator[str]:
    match part:
        case list():
            for each in cast("list[object]", part):
                yield from _lines(each, path)
        case dict():
            keys = ", ".join(map(str, cast("dict[str, object]", part)))
            raise UsageError(f"value=.{path} is an object: it has {keys or 'nothing'}", "exo help output")
        case None:
            yield ""
        case str():
            yield visible(part)
        case _:
            yield json_text(part)


Message = dict[str, Any]
Own = TypeVar("Own", bound=StrEnum)
TABLES = frozenset({Format.TABLE, Format.PLAIN, Format.WIDE})


class Showing:
    """The terminal, and how answers are to be written there. `path` is that of `-o value=PATH`."""

    def __init__(self, console: Console) -> None:
        """Start with nothing chosen: the format follows from the stream."""
        self.console = console
        self.output: Format | None = None
        self.path = ""
        self.fields: tuple[str, ...] = ()
        self.headers = True

    @property
    def format(self) -> Format:
        """How an answer is to be written."""
        return self.output or (Format.TABLE if self.console.on_terminal else Format.PLAIN)

    @property
    def takes_summary(self) -> bool:
        """Whether a command may say it in its own way: nobody asked for a shape or for fields."""
        return self.format in {Format.TABLE, Format.PLAIN} and not self.fields

    @property
    def is_cut(self) -> bool:
        """Whether lines end where the terminal does."""
        return self.format is Format.TABLE

    def format_among(self, own: Own, *, is_given: bool) -> Own:
        """The format of a command with formats of its own: that of all commands, where no other `is_given` with it."""
        return type(own)(self.output) if not is_given and self.output in set(type(own)) else own

    def show_list(self, kind: views.Kind, reply: Message, nothing: str = "") -> None:
        """A list in the chosen format; `nothing` is said on a terminal when it is empty."""
        items: list[Message] = reply.get("items") or []
        if self.format is Format.JSON:
            self.console.document(views.list_document(kind, reply.get("revision"), items))
        elif self.format not in TABLES:
            if self.path:
                self._check_path(f"{kind.document}List")
            self._show_each(kind, items)
        elif items or not (nothing and self.console.on_terminal):
            wide = self.format is Format.WIDE
            table = self._table(items) if self.fields else views.table(kind, items, wide=wide)
            self.console.table(table, headers=self.headers, plain=not self.is_cut)
        else:
            self.console.say(nothing)

    def show_item(self, kind: views.Kind, reply: Message) -> None:
        """A single thing in the chosen format; tables give a row to each of its fields."""
        item: Message = reply.get("item") or {}
        if self.format is Format.JSON:
            self.console.document(views.item_document(kind.document, reply.get("revision"), item))
        elif self.format not in TABLES:
            self._show_each(kind, [item])
        else:
            rows = views.fields(self.picked(item))
            self.console.table(rows, headers=False, plain=not self.is_cut)

    def show_word(self, kind: views.Kind, reply: Message, name: str) -> None:
        """One field of the item alone, for `$(exo ...)`; documents and names where they were asked for."""
        if self.format in TABLES and not self.fields:
            self.console.data(visible(str(reply["item"][name])))
        else:
            self.show_item(kind, reply)

    def lines(self, items: Iterable[object]) -> None:
        """One JSON value a line."""
        for item in items:
            self.console.json_line(item)

    def _show_each(self, kind: views.Kind, items: Sequence[Message]) -> None:
        """The formats that are lines for each item."""
        if self.format is Format.JSONL:
            self.lines(map(self.picked, items))
            return
        for item in items:
            if self.format is Format.NAME:
                if item.get(kind.key) is not None:  # what is only planned has no name yet
                    self.console.data(visible(views.line_name(kind, item)))
                continue

            for line in raw(item, self.path):
                self.console.data(line)

    def _check_path(self, document: str) -> None:
        """Raises UsageError: a list has no such field. Chosen for all commands, it was not held against this one."""
        from exo_cli.schemas import fields_in

        check([self.path], fields_in(document), "exo help output")

    # Most answers are shown whole, and need not wait for what takes them apart.

    def picked(self, item: Message) -> Message:
        """What `--fields` chooses of an item; all of it where nothing was chosen."""
        if not self.fields:
            return item

        return picked(item, self.fields)

    def _table(self, items: Sequence[Message]) -> Table:

        return table(items, self.fields)
