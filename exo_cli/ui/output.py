"""Render node responses in the selected output format.

`json` prints the whole document, `jsonl` one object per item, `name` identifiers that other commands accept, and
`value` one field of each item. The other formats are tables. `--fields` selects fields by dotted path (`usage.tokens`)
for tables and `jsonl`.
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
    """Raise UsageError if a path starts with an unknown field. An empty `known_fields` accepts every path.

    `source` is appended to the message to identify paths that did not come from the command line.
    """
    for path in paths:
        if known and (name := path.partition(".")[0]) not in known:
            suggestions = [field for field in known if name.lower() in field] or known
            available = ", ".join(dict.fromkeys(suggestions[:_SAID])) + (", ..." if len(suggestions) > _SAID else "")
            raise UsageError(f"unknown field {name!a}{source}; available fields: {available}", hint)


def picked(item: dict[str, Any], paths: Sequence[str]) -> dict[str, Any]:
    """Return the item's values at `paths`, keyed by path."""
    return {path: at(item, path) for path in paths}


def table(items: Sequence[dict[str, Any]], paths: Sequence[str]) -> Table:
    """Build a table with one column per field path."""
    rows = (tuple(views.cell(path, at(item, path)) for path in paths) for item in items)
    return Table(tuple(path.upper() for path in paths), tuple(rows))


def raw(item: dict[str, Any], path: str) -> Iterator[str]:
    """Format the value at `path` for `-o value`: one line per list element, or an empty line if it is missing.

    Raises:
        UsageError: the value is an object.
    """
    return _lines(at(item, path), path)


def _lines(part: object, path: str) -> Iterator[str]:
    match part:
        case list():
            for element in cast("list[object]", part):
                yield from _lines(element, path)
        case dict():
            keys = ", ".join(map(str, cast("dict[str, object]", part)))
            raise UsageError(f"value=.{path} is an object (fields: {keys or 'none'})", "exo help output")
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
    """Prints node responses according to the output options. `path` is the PATH of `-o value=PATH`."""

    def __init__(self, console: Console) -> None:
        """Start with the default output options."""
        self.console = console
        self.output: Format | None = None
        self.path = ""
        self.fields: tuple[str, ...] = ()
        self.headers = True

    @property
    def format(self) -> Format:
        """The selected output format, or the default for stdout."""
        return self.output or (Format.TABLE if self.console.on_terminal else Format.PLAIN)

    @property
    def takes_summary(self) -> bool:
        """Whether a command may print a custom summary: the format is `table` or `plain`, without `--fields`."""
        return self.format in {Format.TABLE, Format.PLAIN} and not self.fields

    @property
    def is_cut(self) -> bool:
        """Whether lines are truncated to the terminal width."""
        return self.format is Format.TABLE

    def format_among(self, own: Own, *, is_given: bool) -> Own:
        """Resolve the output format of a command that has its own format enum.

        Use the global format if the enum supports it, unless `own` was set explicitly (`is_given`).
        """
        return type(own)(self.output) if not is_given and self.output in set(type(own)) else own

    def show_list(self, kind: views.Kind, reply: Message, nothing: str = "") -> None:
        """Print the reply's items. On a terminal, the message `nothing` replaces an empty table."""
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
        """Print the reply's single item. Table formats print one row per field."""
        item: Message = reply.get("item") or {}
        if self.format is Format.JSON:
            self.console.document(views.item_document(kind.document, reply.get("revision"), item))
        elif self.format not in TABLES:
            self._show_each(kind, [item])
        else:
            rows = views.fields(self.picked(item))
            self.console.table(rows, headers=False, plain=not self.is_cut)

    def show_word(self, kind: views.Kind, reply: Message, name: str) -> None:
        """Print only the field `name`, for `$(exo ...)`, unless `--fields` or a non-table format is selected."""
        if self.format in TABLES and not self.fields:
            self.console.data(visible(str(reply["item"][name])))
        else:
            self.show_item(kind, reply)

    def lines(self, items: Iterable[object]) -> None:
        """Print each item as one line of JSON."""
        for item in items:
            self.console.json_line(item)

    def _show_each(self, kind: views.Kind, items: Sequence[Message]) -> None:
        """Print items in a line-oriented format: `jsonl`, `name` or `value`."""
        if self.format is Format.JSONL:
            self.lines(map(self.picked, items))
            return
        for item in items:
            if self.format is Format.NAME:
                if item.get(kind.key) is not None:  # dry-run items have no ID yet
                    self.console.data(visible(views.line_name(kind, item)))
                continue

            for line in raw(item, self.path):
                self.console.data(line)

    def _check_path(self, document: str) -> None:
        """Raise UsageError if the list schema lacks the `-o value` field. A global `-o` is not validated earlier."""
        from exo_cli.schemas import fields_in

        check([self.path], fields_in(document), "exo help output")

    def picked(self, item: Message) -> Message:
        """Return the fields selected by `--fields`, or the whole item by default."""
        if not self.fields:
            return item

        return picked(item, self.fields)

    def _table(self, items: Sequence[Message]) -> Table:

        return table(items, self.fields)
