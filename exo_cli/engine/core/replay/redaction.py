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
from exo_cli.engine.core.ids import instance_id_from_runner_id
from exo_cli.engine.core.placement.engines import ENGINES, LLAMACPP_CPU, LLAMACPP_GPU
from exo_cli.engine.core.protocol.log_format import SegmentHeader
from exo_cli.engine.core.state import State, load
from exo_cli.engine.core.strategies import STRATEGIES

# The alias prefix for each ID field.
_ALIAS_PREFIXES: Final = {
    "node": "n", "node_id": "n", "master": "n", "successor": "n", "voters": "n", "sink": "n", "node_ids": "n",
    "nodes": "n", "origin": "n", "observer_id": "n", "peer_id": "n",
    "instance_id": "i", "subject": "i", "replaces": "i", "placement_id": "i",
    "runner_id": "r",
    "task_id": "t", "cancelled_task_id": "t", "previous_task_id": "t",
    "model_id": "m",
    "cluster_id": "c",
    "command_id": "k",
}  # fmt: skip
# The kind of ID that keys each map in the state.
_MAP_KEY_FIELDS: Final = {
    "nodes": "node_id", "instances": "instance_id", "past_instances": "instance_id", "failures": "instance_id",
    "runners": "runner_id", "tasks": "task_id", "downloads": "node_id", "outcomes": "command_id",
    "used_at": "instance_id", "endings": "instance_id", "cordons": "node_id",
    "pending_placements": "placement_id", "ended_placements": "placement_id",
}  # fmt: skip
# Constants that exo itself writes to free-form string fields.
_KNOWN_LITERALS: Final = (
    "scripted",
    "hub",
    "folder",
    "gguf",
    "silent",
    "left",
    "stopped",
    "impaired",
    "retired",
    "created",
    "deleted",
    "changed",
    "unchanged",
)
_SENSITIVE_PATTERNS: Final = tuple(
    (re.compile(pattern), name)
    for pattern, name in (
        (r"(?i)\b(?:hf|sk|ghp|xox[a-z])[-_][\w-]{8,}|(?<=bearer )\S+|\b[\w+-]{32,}", "SECRET"),
        (r"(?<=://)[^/\s@]+@", ""),
        (r"(?:/home|/Users)/[^/\s\"']+|/root\b", "~"),
        (r"\b\d{1,3}(?:\.\d{1,3}){3}\b|(?i:\b(?:[0-9a-f]{1,4}:){2,7}:?[0-9a-f]{1,4}\b|fe80:[0-9a-f:]+)", "HOST"),
        (r"\b[\w.-]*[A-Za-z][\w.-]*(?=:\d{4,5}\b)|\b[\w-]+\.(?:local|lan|home|internal)\b", "HOST"),
    )
)
_MIN_REPLACED_LENGTH: Final = 3
_TIMESTAMP_FIELDS: Final = frozenset({"at", "since", "last_at", "serving_since"})
_MAX_RANK_DIGITS: Final = 4
_SHA256_HEX_CHARS: Final = 64


@cache
def allowed_strings() -> frozenset[str]:
    """Return the protocol constants that are exempt from redaction."""
    backends = (backend for facts in ENGINES.values() for backend in facts.backends)
    constants = (
        *_iter_schema_constants(Record.model_json_schema()),
        *get_args(FinishReason),
        *ENGINES,
        *STRATEGIES,
        *backends,
    )
    return frozenset({*constants, *_KNOWN_LITERALS, LLAMACPP_CPU, LLAMACPP_GPU})


def _iter_schema_constants(schema: Any) -> Iterator[str]:
    """Yield every `const` and `enum` string in a JSON Schema, at any depth."""
    if isinstance(schema, list):
        for item in cast("list[object]", schema):
            yield from _iter_schema_constants(item)
    elif isinstance(schema, dict):
        fields = cast("dict[str, Any]", schema)
        constants = (fields.get("const"), *fields.get("enum", ()))
        yield from (constant for constant in constants if isinstance(constant, str))
        for item in fields.values():
            yield from _iter_schema_constants(item)


class Redactor:
    """Replaces sensitive strings with aliases. Use one redactor per log to keep the aliases consistent."""

    def __init__(self) -> None:
        self.aliases: dict[str, str] = {}
        self._alias_counts: Counter[str] = Counter()

    def redact_record(self, record: Record) -> Record:
        fields = self._redact_fields(record.model_dump(mode="json", exclude_none=True))
        return Record.model_validate(fields)

    def redact_header(self, header: SegmentHeader, state: State) -> SegmentHeader:
        """Return a redacted segment header for `state`, with the hash of the redacted state."""
        redacted = self.redact_state(state)
        ids = {key: self._redact_string(key, getattr(header, key)) for key in ("cluster_id", "node_id")}
        adopted_from = header.adopted_from
        if adopted_from is not None:  # Any key besides the log position could be sensitive text.
            adopted_from = {key: adopted_from[key] for key in ("index", "term") if key in adopted_from}
        state_fields = {"state": redacted.dump(), "state_hash": redacted.hash(), "adopted_from": adopted_from}
        return header.model_copy(update=ids | state_fields)

    def redact_state(self, state: State) -> State:
        dumped = cast("dict[str, dict[str, Any]]", state.dump())
        redacted: dict[str, Any] = {}
        for section, entries in dumped.items():
            if id_field := _MAP_KEY_FIELDS.get(section):  # A map whose keys are IDs, which need aliases too.
                redacted[section] = {
                    self._redact_string(id_field, entry_id): self._redact_map_entry(section, entry)
                    for entry_id, entry in entries.items()
                }
            elif section == "edges":  # An edge's key is made of its fields, so rebuild it from the redacted ones.
                edges = map(self._redact_fields, entries.values())
                redacted[section] = {f"{item['source']} {item['sink']} {item['address']}": item for item in edges}
            else:
                redacted[section] = self._redact_value(section, entries)
        return load(redacted)

    def redact_text(self, text: str) -> str:
        """Redact free text on a best-effort basis: aliased strings, secrets, addresses and home directories."""
        for pattern, replacement in _SENSITIVE_PATTERNS:
            text = pattern.sub(replacement, text)
        originals = [original for original in self.aliases if len(original) >= _MIN_REPLACED_LENGTH]
        originals.sort(key=len, reverse=True)  # The longest alternative must match first.
        if not originals:
            return text
        originals_pattern = re.compile(rf"(?<!\w)(?:{'|'.join(map(re.escape, originals))})(?!\w)")
        return originals_pattern.sub(lambda match: self.aliases[match[0]], text)

    def _redact_map_entry(self, section: str, value: Any) -> Any:
        """Redact one value of a map in the dumped state. `section` is the map's name, such as "nodes" or "tasks"."""
        if section == "used_at":
            return value  # A timestamp needs no redaction.
        if section == "downloads":  # The value is itself a map, from a model ID to a download's progress.
            return {self._redact_string("model_id", model): self._redact_fields(item) for model, item in value.items()}
        return self._redact_value(key="", value=value)  # `key` is a field name, and a map's value has none.

    def _redact_fields(self, fields: Mapping[str, Any]) -> dict[str, Any]:
        # `source` is a node ID in an edge, but a constant in a model card.
        renamed = {"source": "node"} if "sink" in fields else {}
        return {key: self._redact_value(renamed.get(key, key), item) for key, item in fields.items()}

    def _redact_value(self, key: str, value: Any) -> Any:
        if isinstance(value, str):
            return self._redact_string(key, value)
        if isinstance(value, list):
            return [self._redact_value(key, item) for item in cast("list[object]", value)]
        if isinstance(value, dict):
            return self._redact_fields(cast("dict[str, object]", value))
        return value

    def _redact_string(self, key: str, text: str) -> str:
        """Return the alias for the value of field `key`. A timestamp or a known constant is returned unchanged."""
        if key == "runner_id":
            return self._redact_runner_id(text)
        if key == "digest" and len(text) == _SHA256_HEX_CHARS:
            # The alias of a model's digest must still be a valid digest.
            return self._get_alias("d", text).encode().hex().zfill(_SHA256_HEX_CHARS)
        if (prefix := _ALIAS_PREFIXES.get(key)) is not None:
            return self._get_alias(prefix, text)
        if key in _TIMESTAMP_FIELDS or text in allowed_strings():
            return text
        return self._get_alias("x", text)

    def _redact_runner_id(self, runner_id: str) -> str:
        """Alias a runner ID, preserving its `INSTANCE-RANK` form if it has one."""
        instance_id = instance_id_from_runner_id(runner_id)
        rank = runner_id[len(instance_id) + 1 :]
        has_known_form = instance_id in self.aliases and rank.isdecimal() and len(rank) <= _MAX_RANK_DIGITS
        if has_known_form and runner_id not in self.aliases:  # An alias never changes once it has been used.
            self.aliases[runner_id] = f"{self._get_alias('i', instance_id)}-{rank}"
            return self.aliases[runner_id]
        return self._get_alias("r", runner_id)

    def _get_alias(self, prefix: str, text: str) -> str:
        if not text:
            return text
        if text not in self.aliases:
            self._alias_counts[prefix] += 1
            self.aliases[text] = f"{prefix}{self._alias_counts[prefix]}"
        return self.aliases[text]
