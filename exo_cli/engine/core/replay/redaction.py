"""Redaction of IDs, hosts, addresses and free text in records and states.

Only protocol constants, timestamps and numbers are preserved. Every other string is replaced by a consistent alias, so
the redacted log yields the same findings.
"""

import re
from collections import Counter
from collections.abc import Iterator, Mapping
from functools import cache
from typing import Any, Final, cast, get_args

from exo_cli.engine.core.chunks import FinishReason
from exo_cli.engine.core.events import Record
from exo_cli.engine.core.ids import instance_id_in
from exo_cli.engine.core.placement.engines import ENGINES, LLAMACPP_CPU, LLAMACPP_GPU
from exo_cli.engine.core.protocol.log_format import Header
from exo_cli.engine.core.state import State, load
from exo_cli.engine.core.strategies import STRATEGIES

# The alias prefix for each ID field.
_SORTS: Final = {
    "node": "n", "node_id": "n", "master": "n", "successor": "n", "voters": "n", "sink": "n", "node_ids": "n",
    "instance_id": "i", "subject": "i", "replaces": "i",
    "runner_id": "r",
    "task_id": "t", "cancelled_task_id": "t",
    "model_id": "m",
    "cluster_id": "c",
    "command_id": "k",
}  # fmt: skip
# The kind of ID that keys each map in the state.
_MAPS: Final = {
    "nodes": "node_id", "instances": "instance_id", "past_instances": "instance_id", "failures": "instance_id",
    "runners": "runner_id", "tasks": "task_id", "downloads": "node_id", "outcomes": "command_id",
    "used_at": "instance_id", "endings": "instance_id", "cordons": "node_id",
}  # fmt: skip
# Constants that exo itself writes to free-form string fields.
_FREE_WORDS: Final = ("scripted", "hub", "folder", "gguf", "silent", "created", "deleted", "changed", "unchanged")
_PATTERNS: Final = tuple(
    (re.compile(pattern), name)
    for pattern, name in (
        (r"(?i)\b(?:hf|sk|ghp|xox[a-z])[-_][\w-]{8,}|(?<=bearer )\S+|\b[\w+-]{32,}", "SECRET"),
        (r"(?<=://)[^/\s@]+@", ""),
        (r"(?:/home|/Users)/[^/\s\"']+|/root\b", "~"),
        (r"\b\d{1,3}(?:\.\d{1,3}){3}\b|(?i:\b(?:[0-9a-f]{1,4}:){2,7}:?[0-9a-f]{1,4}\b|fe80:[0-9a-f:]+)", "HOST"),
        (r"\b[\w.-]*[A-Za-z][\w.-]*(?=:\d{4,5}\b)|\b[\w-]+\.(?:local|lan|home|internal)\b", "HOST"),
    )
)
_TOLD_CHARACTERS: Final = 3
_TIMES: Final = frozenset({"at", "since", "last_at", "serving_since"})
_RANK_DIGITS: Final = 4


@cache
def words() -> frozenset[str]:
    """Return the protocol constants that are exempt from redaction."""
    backends = (backend for facts in ENGINES.values() for backend in facts.backends)
    constants = (*_constants(Record.model_json_schema()), *get_args(FinishReason), *ENGINES, *STRATEGIES, *backends)
    return frozenset({*constants, *_FREE_WORDS, LLAMACPP_CPU, LLAMACPP_GPU})


def _constants(schema: Any) -> Iterator[str]:
    if isinstance(schema, list):
        for item in cast("list[object]", schema):
            yield from _constants(item)
    elif isinstance(schema, dict):
        fields = cast("dict[str, Any]", schema)
        yield from (item for item in (fields.get("const"), *fields.get("enum", ())) if isinstance(item, str))
        for item in fields.values():
            yield from _constants(item)


class Redaction:
    """Replaces sensitive strings with aliases. Use one redactor per log to keep the aliases consistent."""

    def __init__(self) -> None:
        """Start with no aliases."""
        self.names: dict[str, str] = {}
        self._given: Counter[str] = Counter()

    def record(self, record: Record) -> Record:
        """Return a redacted copy of a record."""
        fields = self._fields(record.model_dump(mode="json", exclude_none=True))
        return Record.model_validate(fields)

    def header(self, header: Header, state: State) -> Header:
        """Return a redacted segment header for `state`, with the hash of the redacted state."""
        redacted = self.state(state)
        ids = {key: self._text(key, getattr(header, key)) for key in ("cluster_id", "node_id")}
        position = header.adopted_from
        adopted = None if position is None else {key: position[key] for key in ("index", "term") if key in position}
        state_fields = {"state": redacted.dump(), "state_hash": redacted.hash(), "adopted_from": adopted}
        return header.model_copy(update=ids | state_fields)

    def state(self, state: State) -> State:
        """Return a redacted copy of a state."""
        dumped = cast("dict[str, dict[str, Any]]", state.dump())
        redacted: dict[str, Any] = {}
        for section, entries in dumped.items():
            if section in _MAPS:
                redacted[section] = {
                    self._text(_MAPS[section], key): self._entry(section, item) for key, item in entries.items()
                }
            elif section == "edges":
                edges = map(self._fields, entries.values())
                redacted[section] = {f"{item['source']} {item['sink']} {item['address']}": item for item in edges}
            else:
                redacted[section] = self._value(section, entries)
        return load(redacted)

    def prose(self, text: str) -> str:
        """Redact free text on a best-effort basis: aliased strings, secrets, addresses and home directories."""
        for pattern, replacement in _PATTERNS:
            text = pattern.sub(replacement, text)
        originals = sorted(
            (original for original in self.names if len(original) >= _TOLD_CHARACTERS), key=len, reverse=True
        )
        if not originals:
            return text
        originals_pattern = re.compile(rf"(?<!\w)(?:{'|'.join(map(re.escape, originals))})(?!\w)")
        return originals_pattern.sub(lambda match: self.names[match[0]], text)

    def _entry(self, part: str, value: Any) -> Any:
        if part == "used_at":
            return value
        if part == "downloads":
            return {self._text("model_id", model): self._fields(item) for model, item in value.items()}
        return self._value("", value)

    def _fields(self, fields: Mapping[str, Any]) -> dict[str, Any]:
        # `source` is a node ID in an edge, but a constant in a model card.
        renamed = {"source": "node"} if "sink" in fields else {}
        return {key: self._value(renamed.get(key, key), item) for key, item in fields.items()}

    def _value(self, key: str, value: Any) -> Any:
        if isinstance(value, str):
            return self._text(key, value)
        if isinstance(value, list):
            return [self._value(key, item) for item in cast("list[object]", value)]
        return self._fields(cast("dict[str, object]", value)) if isinstance(value, dict) else value

    def _text(self, key: str, text: str) -> str:
        if key == "runner_id":
            return self._runner(text)
        if (prefix := _SORTS.get(key)) is not None:
            return self._name(prefix, text)
        return text if key in _TIMES or text in words() else self._name("x", text)

    def _runner(self, runner_id: str) -> str:
        """Alias a runner ID, preserving its `INSTANCE-RANK` form if it has one."""
        instance_id = instance_id_in(runner_id)
        rank = runner_id[len(instance_id) + 1 :]
        is_derived_id = instance_id in self.names and rank.isdecimal() and len(rank) <= _RANK_DIGITS
        if runner_id in self.names or not is_derived_id:
            return self._name("r", runner_id)
        alias = self.names[runner_id] = f"{self._name('i', instance_id)}-{rank}"
        return alias

    def _name(self, sort: str, text: str) -> str:
        if not text:
            return text
        if (alias := self.names.get(text)) is None:
            self._given[sort] += 1
            alias = self.names[text] = f"{sort}{self._given[sort]}"
        return alias
