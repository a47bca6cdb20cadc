"""Translate between the IDs in a log and the names that users know: host names and short model names."""

import re
from collections.abc import Collection, Mapping
from functools import lru_cache
from typing import Any, cast

from exo_cli.engine.core.replay.fold import LogFold
from exo_cli.engine.core.replay.history import EntityKey
from exo_cli.engine.store.catalogue import is_model_alias, resolve_short_name, shorten_model_name

NAMED_TYPES = ("node", "model", "download")
_WORD = re.compile(r"[\w./@-]*\w")
# Output fields that are prose. Others, such as suggested commands, must keep their IDs.
_PROSE_KEYS = frozenset({"what", "why", "final_state", "by", "reason"})


@lru_cache(maxsize=1024)
def is_model_name(name: str, model_id: str) -> bool:
    """Return whether `name` is a name of a model, with or without its revision."""
    repository = model_id.partition("@")[0]
    spellings = (name, resolve_short_name(name))
    return any(is_model_alias(spelling, model_id) or is_model_alias(spelling, repository) for spelling in spellings)


class Names:
    """The host and model names of a log. `hosts` maps node IDs to host names, which need not be unique."""

    def __init__(self, hosts: Mapping[str, str]) -> None:
        """Use `hosts` without copying it, so that later additions are seen."""
        self.hosts = hosts

    @classmethod
    def of_fold(cls, fold: LogFold) -> Names:
        """Return a live view of the names that a fold has seen, including those of lost nodes."""
        return cls(fold.incidents.host_names)

    def matches(self, name: str, entity: EntityKey) -> bool:
        """Return whether `name` is an entity's ID or name. A download is named `HOST/MODEL`."""
        entity_type, entity_id = entity
        if name == entity_id:
            return True
        if entity_type == "download":
            host, _, model = name.partition("/")
            node_id, _, model_id = entity_id.partition("/")
            return self.matches(host, ("node", node_id)) and is_model_name(model, model_id)
        if entity_type == "node":
            return entity_id in self.hosts and self.hosts[entity_id].lower() == name.lower()
        return entity_type == "model" and is_model_name(name, entity_id)

    def matches_id(self, name: str, entity_id: str) -> bool:
        """Like `matches`, for an ID of unknown type."""
        return any(self.matches(name, (entity_type, entity_id)) for entity_type in NAMED_TYPES)

    def format_host(self, node_id: str) -> str:
        """Return a node's host name, followed by its ID if another node has the same name."""
        name = self.hosts.get(node_id) or node_id
        is_ambiguous = list(self.hosts.values()).count(name) > 1
        return f"{name} ({node_id})" if is_ambiguous else name

    def select_host_argument(self, node_id: str) -> str:
        """Return the command-line argument that selects a node: its name if that is plain and unique, else its ID."""
        name = self.hosts.get(node_id, "")
        is_unique = sum(self.matches(name, ("node", other)) for other in self.hosts) == 1
        is_plain = name.isprintable() and name[:1].isalnum()
        return name if is_unique and is_plain else node_id

    def substitute(self, text: str) -> str:
        """Replace the node and model IDs in a text with their names."""
        return _WORD.sub(self._substitute_word, text)

    def _substitute_word(self, match: re.Match[str]) -> str:
        """Replace the IDs in a word of the form `NODE`, `NODE/MODEL` or `OWNER/NAME` with names. Keep other words."""
        word = match[0]
        node_id, slash, model_id = word.partition("/")
        if node_id in self.hosts:
            return f"{self.format_host(node_id)}{slash}{shorten_model_name(model_id)}"
        return shorten_model_name(word) if slash else word

    def substitute_prose[T](self, value: T) -> T:
        """Return a copy of a JSON value in which the prose fields (`_PROSE_KEYS`) have names instead of IDs."""
        if isinstance(value, list):
            return cast("T", [self.substitute_prose(child) for child in value])
        if not isinstance(value, dict):
            return value
        fields: dict[str, Any] = {}
        for key, child in value.items():
            is_prose = key in _PROSE_KEYS and isinstance(child, str)
            fields[key] = self.substitute(child) if is_prose else self.substitute_prose(child)
        return cast("T", fields)

    def resolve_path(self, path: str, downloads: Mapping[str, Collection[str]]) -> str:
        """Replace the names in a state path, such as `nodes.HOST.facts` or `downloads.HOST.MODEL`, with IDs."""
        section, _, after_section = path.removeprefix(".").partition(".")
        keyed_by_node_id = {"nodes", "downloads", "cordons", "cordon_generations", "roster"}
        if section not in keyed_by_node_id:
            return path
        node_id, after_node = self._resolve_leading_name(after_section, "node", self.hosts)
        model_ids = downloads.get(node_id, ()) if section == "downloads" else ()
        model_id, after_model = self._resolve_leading_name(after_node, "model", model_ids)
        parts = (section, node_id, model_id, after_model)  # An ID is "" where no name matched.
        return ".".join(part for part in parts if part)

    def _resolve_leading_name(self, path: str, entity_type: str, entity_ids: Collection[str]) -> tuple[str, str]:
        """Split a dotted path into the ID of the entity that it starts with, and the rest, or return `("", path)`.

        Names may contain dots, so the longest prefix that names exactly one of `entity_ids` is used.
        """
        parts = path.split(".")
        for end in range(len(parts), 0, -1):
            name = ".".join(parts[:end])
            matches = [entity_id for entity_id in entity_ids if self.matches(name, (entity_type, entity_id))]
            if len(matches) == 1:
                return matches[0], ".".join(parts[end:])
        return "", path
