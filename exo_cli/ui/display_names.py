"""The host names and short model names that replace node IDs and repositories on a terminal."""

import re
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from typing import Any

from exo_cli.ui.table import Role, Table

_NODE_ID = re.compile(r"(?<![\w/-])n-[a-z0-9]{12}(?![\w/-])")  # not as part of a path
_LABELED_NODE_ID = re.compile(rf"({_NODE_ID.pattern})( \([^()]*\))?")
_REPOSITORY = re.compile(r"(?<![\w./@:~-])[\w.-]+/[\w.-]*\w(?![\w/-]|[.:]\w)")  # not as part of a path or URL


def shorten_model_name(model: str) -> str:
    """Return a model's catalog name if it has one, or else drop the owner from `OWNER/NAME`.

    The owner is kept if the bare name would be mistaken for a model in the catalog.
    """
    from exo_cli.engine.store import catalogue

    short_name = catalogue.shorten_model_name(model)
    owner, _, name = short_name.partition("/")
    name_without_revision, _, _ = name.lower().partition("@")
    clashes_with_catalog = name_without_revision.removesuffix(":latest") in catalogue.load_catalog()
    is_owner_and_name = owner and name and "/" not in name
    return name if is_owner_and_name and not clashes_with_catalog else short_name


def catalog_name(model: str) -> str:
    """Return a model's short name in the catalog, or else `model`."""
    from exo_cli.engine.store import catalogue

    return catalogue.shorten_model_name(model)


def _drop_ambiguous(names: Mapping[str, str]) -> dict[str, str]:
    counts = Counter(name.lower() for name in names.values())
    return {key: name for key, name in names.items() if counts[name.lower()] == 1}


class DisplayNames:
    """Replaces identifiers with names. A name that several nodes or models share is not used."""

    def __init__(self, list_nodes: Callable[[], Iterable[Mapping[str, Any]]] = tuple) -> None:
        """`list_nodes` is called when a text has a node ID that was not seen before."""
        self._list_nodes = list_nodes
        self._hosts: dict[str, str] = {}

    def substitute(self, text: str) -> str:
        """Replace the node IDs in a text with host names. `ID (NAME)` becomes `NAME`."""
        unknown_ids = set(_NODE_ID.findall(text)) - self._hosts.keys()
        if unknown_ids:
            self._refresh_hosts(unknown_ids)
        return _LABELED_NODE_ID.sub(self._format_host, text)

    def _refresh_hosts(self, unknown_ids: Iterable[str]) -> None:
        """Look up all names again. A node without a unique one maps to its own ID, which prevents further lookups."""
        names_by_id = {str(node.get("node_id")): str(node["name"]) for node in self._list_nodes() if node.get("name")}
        fallbacks = {node_id: node_id for node_id in (*self._hosts, *unknown_ids, *names_by_id)}
        self._hosts = fallbacks | _drop_ambiguous(names_by_id)

    def _format_host(self, match: re.Match[str]) -> str:
        name = self._hosts[match[1]]
        label = match[2] or ""
        return name if label == f" ({name})" else name + label

    def substitute_message(self, text: str) -> str:
        """Like `substitute`, and also replace repositories with their catalog names."""
        return self.substitute(_REPOSITORY.sub(lambda match: catalog_name(match[0]), text))

    def apply(self, table: Table) -> Table:
        """Return the table with names in its node, model and message columns."""
        columns = []
        for index, cells in enumerate(zip(*table.rows, strict=True)):
            columns.append(self._rename(table.roles.get(index), cells))
        return replace(table, rows=tuple(zip(*columns, strict=True)))

    def _rename(self, role: Role | None, cells: Sequence[str]) -> Sequence[str]:
        """Return a column's cells with names in place of the IDs that a column of this role holds."""
        if role is Role.MODEL:
            names = _drop_ambiguous({cell: shorten_model_name(cell) for cell in cells})
            return [names.get(cell, cell) for cell in cells]
        if role is Role.MESSAGE:
            return [self.substitute_message(cell) for cell in cells]
        if role is Role.NODE:
            return [self.substitute(cell) for cell in cells]
        return cells
