"""Render node responses in the selected output format.

`json` prints the whole document, `jsonl` one object per item, `name` identifiers that other commands accept, and
`value` one field of each item. The other formats are tables. `--fields` selects fields by dotted path (`usage.tokens`)
for tables and `jsonl`.
"""

from collections.abc import Iterable, Iterator, Sequence
from enum import StrEnum
from typing import cast

from exo_cli.engine.core.errors import UsageError
from exo_cli.engine.core.lib.json_values import JsonObject, get_json_path
from exo_cli.ui import views
from exo_cli.ui.console import Console, Format, format_json, sanitize
from exo_cli.ui.table import Table

_MAX_SUGGESTED_FIELDS = 12


def validate_fields(paths: Sequence[str], known_fields: Sequence[str], hint: str, source: str = "") -> None:
    """Raise UsageError if a path starts with an unknown field. An empty `known_fields` accepts every path.

    `source` is appended to the message to identify paths that did not come from the command line.
    """
    if not known_fields:
        return
    for path in paths:
        name = path.partition(".")[0]
        if name in known_fields:
            continue
        suggestions = [field for field in known_fields if name.lower() in field] or known_fields
        available = ", ".join(dict.fromkeys(suggestions[:_MAX_SUGGESTED_FIELDS]))
        if len(suggestions) > _MAX_SUGGESTED_FIELDS:
            available += ", ..."
        raise UsageError(f"unknown field {name!a}{source}; available fields: {available}", hint)


def select_fields(item: views.Item, paths: Sequence[str]) -> JsonObject:
    """Return the item's values at `paths`, keyed by path."""
    return {path: get_json_path(item, path) for path in paths}


def build_field_table(items: Sequence[views.Item], paths: Sequence[str]) -> Table:
    """Build a table with one column per field path."""
    rows = (tuple(views.format_field(path, get_json_path(item, path)) for path in paths) for item in items)
    return Table(tuple(path.upper() for path in paths), tuple(rows))


def _format_raw_value(value: object, path: str) -> Iterator[str]:
    """Yield the lines of `-o value`: one per list element, an empty one for null. Raises UsageError for an object."""
    match value:
        case list():
            for element in cast("list[object]", value):
                yield from _format_raw_value(element, path)
        case dict():
            keys = ", ".join(map(str, cast("dict[str, object]", value)))
            raise UsageError(f"value=.{path} is an object (fields: {keys or 'none'})", "exo help output")
        case None:
            yield ""
        case str():
            yield sanitize(value)
        case _:
            yield format_json(value)


TABLE_FORMATS = frozenset({Format.TABLE, Format.PLAIN, Format.WIDE})


class OutputPrinter:
    """Prints node responses according to the output options. `path` is the PATH of `-o value=PATH`."""

    def __init__(self, console: Console) -> None:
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
    def allows_summary(self) -> bool:
        """Whether a command may print a custom summary: the format is `table` or `plain`, without `--fields`."""
        return self.format in {Format.TABLE, Format.PLAIN} and not self.fields

    @property
    def prints_items(self) -> bool:
        """Whether the output is the items' data, which a command that changes them prints only once it has finished."""
        return self.format in {Format.JSON, Format.JSONL, Format.VALUE} or bool(self.fields)

    @property
    def prints_default_table(self) -> bool:
        """Whether the format is one of the tables, without `--fields`."""
        return self.format in TABLE_FORMATS and not self.fields

    @property
    def truncates_lines(self) -> bool:
        """Whether tables are fitted to the terminal width."""
        return self.format is Format.TABLE

    def resolve_format[FormatT: StrEnum](self, own: FormatT, *, is_given: bool) -> FormatT:
        """Choose between the global `--output` format and `own`, the value of a command's own `--output` option.

        `own` wins if the user gave it explicitly (`is_given`), or if the command does not support the global format.
        """
        global_format = self.output
        command_formats = type(own)  # The enum of the formats that this command supports.
        if is_given or global_format not in set(command_formats):
            return own
        return command_formats(global_format)

    def show_list(self, kind: views.Kind, reply: views.Item, empty_message: str = "") -> None:
        """Print the reply's items. On a terminal, `empty_message` replaces an empty table."""
        items = list(reply.get("items") or ())
        if self.format is Format.JSON:
            envelope = {"kind": f"{kind.document}List", "schema": 1, "revision": reply.get("revision")}
            self.console.document({**envelope, "items": items})
        elif self.format not in TABLE_FORMATS:
            if self.path:
                self._validate_path(f"{kind.document}List")
            self._show_lines(kind, items)
        elif not items and empty_message and self.console.on_terminal:
            self.console.info(empty_message)
        else:
            table = self._build_list_table(kind, items)
            self.console.table(table, headers=self.headers, plain=not self.truncates_lines)

    def _build_list_table(self, kind: views.Kind, items: Sequence[views.Item]) -> Table:
        if self.fields:
            return build_field_table(items, self.fields)
        return views.build_table(kind, items, wide=self.format is Format.WIDE, is_piped=not self.console.on_terminal)

    def show_item(self, kind: views.Kind, reply: views.Item) -> None:
        """Print the reply's single item. Table formats print one row per field."""
        item = reply.get("item") or {}
        if self.format is Format.JSON:
            self.console.document(views.item_document(kind.document, reply.get("revision"), item))
        elif self.format not in TABLE_FORMATS:
            self._show_lines(kind, [item])
        else:
            self._show_item_table(kind, item)

    def _show_item_table(self, kind: views.Kind, item: views.Item) -> None:
        fields = select_fields(item, self.fields) if self.fields else kind.describe_fields(item)
        table = views.build_item_table(fields)
        self.console.table(table, headers=False, plain=not self.truncates_lines)  # A plain table is never truncated.

    def show_field(self, kind: views.Kind, reply: views.Item, name: str) -> None:
        """Print only the field `name`, for `$(exo ...)`, unless `--fields` or a non-table format is selected."""
        if self.prints_default_table:
            self.console.data(sanitize(str(reply["item"][name])))
        else:
            self.show_item(kind, reply)

    def show_outcome(self, kind: views.Kind, reply: views.Item, summary: str) -> None:
        """Print the line `summary`, or the reply's item if the output options allow no summary."""
        if self.allows_summary:
            self.console.data(sanitize(summary))
        else:
            self.show_item(kind, reply)

    def show_json_lines(self, items: Iterable[object]) -> None:
        for item in items:
            self.console.json_line(item)

    def _show_lines(self, kind: views.Kind, items: Sequence[views.Item]) -> None:
        """Print items in a line-oriented format: `jsonl`, `name` or `value`."""
        if self.format is Format.JSONL:
            self.show_json_lines(map(self.select_fields, items))
        elif self.format is Format.NAME:
            self._show_names(kind, items)
        else:
            for item in items:
                for line in _format_raw_value(get_json_path(item, self.path), self.path):
                    self.console.data(line)

    def _show_names(self, kind: views.Kind, items: Sequence[views.Item]) -> None:
        for item in items:
            if item.get(kind.key) is not None:  # dry-run items have no ID yet
                self.console.data(sanitize(views.format_resource_name(kind, item)))

    def _validate_path(self, document: str) -> None:
        """Raise UsageError if the list schema lacks the `-o value` field. A global `-o` is not validated earlier."""
        from exo_cli.schemas import get_kind_fields

        validate_fields([self.path], get_kind_fields(document), "exo help output")

    def select_fields(self, item: views.Item) -> JsonObject:
        """Return the fields selected by `--fields`, or the whole item by default."""
        return select_fields(item, self.fields) if self.fields else dict(item)
