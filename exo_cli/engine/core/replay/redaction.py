"""Redaction of records, states and free text, for exports, bug reports and the self-test.

Constants, timestamps, numbers, versions and hardware are preserved, and so are the known words of error messages. Every
other string is replaced by a consistent alias, so the redacted log yields the same findings.
"""

import hmac
import re
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Mapping
from functools import cache
from itertools import count
from typing import Any, Final, cast, get_args

from exo_cli.engine.core.chunks import FinishReason
from exo_cli.engine.core.engines import ADOPTED_CARD, ENGINES, MLX
from exo_cli.engine.core.events import Record
from exo_cli.engine.core.health import MAX_DETAIL_CHARS
from exo_cli.engine.core.ids import instance_id_from_runner_id
from exo_cli.engine.core.placement.engines import LLAMACPP_CPU, LLAMACPP_GPU
from exo_cli.engine.core.protocol.log_format import SegmentHeader
from exo_cli.engine.core.scrubbing import Span, extract_error_phrases, keep_known_words, mask_error
from exo_cli.engine.core.state import State, load
from exo_cli.engine.core.strategies import AUTO_STRATEGY, STRATEGIES

# The alias prefix for each field that holds an ID or a name.
_ALIAS_PREFIXES: Final = {
    "node": "n", "node_id": "n", "master": "n", "successor": "n", "voters": "n", "sink": "n", "node_ids": "n",
    "nodes": "n", "origin": "n", "observer_id": "n", "peer_id": "n",
    "instance_id": "i", "subject": "i", "replaces": "i", "placement_id": "i", "instance_ids": "i", "yielding": "i",
    "source_id": "i", "wanted_ids": "i", "obsolete_ids": "i", "bridge_id": "i", "absent_id": "i",
    "declaration_id": "d", "ancestor_ids": "d",
    "runner_id": "r",
    "task_id": "t", "cancelled_task_id": "t", "previous_task_id": "t",
    "model_id": "m",
    "cluster_id": "c",
    "command_id": "k",
    "name": "host", "node_names": "host", "host": "host", "peer_host": "host",
    "user": "user",
}  # fmt: skip
# The kind of ID that keys each map in the state.
_MAP_KEY_FIELDS: Final = {
    "nodes": "node_id", "instances": "instance_id", "past_instances": "instance_id", "failures": "instance_id",
    "runners": "runner_id", "tasks": "task_id", "downloads": "node_id", "outcomes": "command_id",
    "used_at": "instance_id", "endings": "instance_id", "cordons": "node_id",
    "ended_placements": "placement_id", "cordon_generations": "node_id",
    "declarations": "model_id",
}  # fmt: skip
# Constants that exo itself writes to free-form string fields.
_KNOWN_LITERALS: Final = (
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
_PUBLIC_FIELDS: Final = frozenset({
    "at", "since", "last_at", "serving_since",
    "version", "build", "platform", "os_version", "family", "device_id", "device_name", "llamacpp_name",
})  # fmt: skip
_MESSAGE_FIELDS: Final = frozenset(
    {"error_message", "last_error", "detail", "cause", "remedy", "problem", "split_refusal", "obstacle"}
)
# A host, user or model with such a name identifies nobody, and replacing the word would garble errors.
_COMMON_NAMES: Final = frozenset({
    "root", "user", "model", "server", "node", "gpu", "exo", "llama", MLX, "host",
    "cuda", "rocm", "vulkan", "metal", "nvidia", "runner", "off", "auto", "none", "::",
})  # fmt: skip
_ADDRESS_FIELDS: Final = frozenset({"address", "addresses", "listen", "advertise", "peer", "serve"})
_ADDRESS: Final = re.compile(r"(?:\w+://)?(?:[^/]*@)?(?:\[(.+?)\]|([^:/#]*))")
_ID: Final = re.compile(r"(?<![^\W_])[a-z]-[a-z0-9]+(?:-\d+)?(?![^\W_])")
_ALIAS_DIGITS: Final = 5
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
        AUTO_STRATEGY,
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


def _resolve_field(key: str, fields: Mapping[str, object]) -> str:
    """Return a distinct name for a field whose meaning depends on the object that has it."""
    if key == "source" and "sink" in fields:
        return "node"
    if key == "name" and "device_id" in fields:
        return "device_name"
    if key == "commit" and "build" in fields:
        return "build"
    return key


def _fold_case(text: str) -> str:
    """Return a lowercase text of the same length. Only the dotted I would grow."""
    return text.replace("\u0130", "i").lower()


class Redactor:
    """Replaces sensitive strings with aliases. Use one redactor per log to keep the aliases consistent."""

    def __init__(
        self, vocabulary: Collection[str] = (), public_owners: Collection[str] = (), alias_key: str = ""
    ) -> None:
        """Messages keep the words in `vocabulary`. Models of the Hub accounts in `public_owners` keep their names.

        Aliases count up from 1. With a private `alias_key`, they are keyed hashes, which do not depend on the order.
        """
        self._vocabulary = vocabulary
        self._alias_key = alias_key
        self._used_aliases: set[str] = set()
        self.aliases: dict[str, str] = {}
        self._alias_counts: Counter[str] = Counter()
        self._public_owners = public_owners
        self._names: dict[str, str] = {}  # What replaces each name in free text, by its lowercase form.
        self._messages: dict[str, str] = {}
        self._mask_request: Callable[[str], str] = mask_error

    def learn_names(self, value: object, key: str = "") -> None:
        """Note the hosts, users and models in a JSON value, so that they get aliases in free text too."""
        if isinstance(value, dict):
            for name, item in value.items():
                self.learn_names(item, _resolve_field(name, value))
        elif isinstance(value, list):
            for item in value:
                self.learn_names(item, key)
        elif not isinstance(value, str):
            return
        elif key in _ADDRESS_FIELDS and (address := _ADDRESS.match(value)):
            self._learn(address[1] or address[2], "HOST")
        elif key in {"interface", "prefer_link"}:  # A VPN's interface is often named after its owner.
            self._learn(value, "INTERFACE")
        elif key == "secret":
            self._learn(value, "SECRET")
        elif key == "engine":  # Its argument is a path, or an adopted server's URL and model.
            location, _, model = value.partition(":")[2].partition("#")
            self.learn_names({"address": location if "://" in location else None, "model_id": model})
        elif _ALIAS_PREFIXES.get(key) in {"host", "user", "m"}:
            alias = self._redact_string(key, value)
            self._names[_fold_case(value)] = alias
            if alias != value:
                self._learn(value, alias)
                self._learn(re.split("[.@]" if key == "name" else "[:@]", value)[0].rpartition("/")[2], alias)

    def _learn(self, value: str, replacement: str) -> None:
        if not value.isdecimal() or replacement == "SECRET":
            self._names.setdefault(_fold_case(value), replacement)

    def redact_record(self, record: Record) -> Record:
        fields = record.model_dump(mode="json", exclude_none=True)
        self.learn_names(fields)
        return Record.model_validate(self._redact_fields(fields))

    def redact_header(self, header: SegmentHeader, state: State) -> SegmentHeader:
        """Return a redacted segment header for `state`, with the hash of the redacted state."""
        if not header.timed:  # Upstream exo wrote the log, and any part of its errors may quote a request.
            self._mask_request = extract_error_phrases
        redacted = self.redact_state(state)
        ids = {key: self._redact_string(key, getattr(header, key)) for key in ("cluster_id", "node_id")}
        adopted_from = header.adopted_from
        if adopted_from is not None:  # Any key besides the log position could be sensitive text.
            adopted_from = {key: adopted_from[key] for key in ("index", "term") if key in adopted_from}
        state_fields = {"state": redacted.dump(), "state_hash": redacted.hash(), "adopted_from": adopted_from}
        return header.model_copy(update=ids | state_fields)

    def redact_state(self, state: State) -> State:
        dumped = cast("dict[str, dict[str, Any]]", state.dump())
        self.learn_names(dumped)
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
                redacted[section] = self.redact_field(section, entries)
        return load(redacted)

    def redact_text(self, text: str) -> str:
        """Reduce a text that cannot quote a request to its known words, and the aliases of its names and IDs."""
        known = [
            Span(*match.span(), self.aliases[match[0]]) for match in _ID.finditer(text) if match[0] in self.aliases
        ]
        lowercase_text = _fold_case(text)
        for name, replacement in self._names.items():
            if name and name in lowercase_text and name not in _COMMON_NAMES:
                matches = re.finditer(rf"(?:(?<![^\W_])|(?<=\\n)){re.escape(name)}(?![^\W_])", lowercase_text)
                known += (Span(*match.span(), replacement) for match in matches)
        return keep_known_words(text, known, self._vocabulary)

    def redact_messages(self, value: Any) -> Any:
        """Treat every string in a JSON value as an error message: mask any quoted request, and keep known words."""
        if isinstance(value, str):
            return self.redact_text(self._mask_request(value))
        if isinstance(value, list):
            return [self.redact_messages(item) for item in value]
        if isinstance(value, dict):
            # A key is a field's name, or else an address.
            return {
                key if key.isidentifier() else self._get_alias("x", key): self.redact_messages(item)
                for key, item in value.items()
            }
        return value

    def _redact_map_entry(self, section: str, value: Any) -> Any:
        """Redact one value of a map in the dumped state. `section` is the map's name, such as "nodes" or "tasks"."""
        if section == "used_at":
            return value  # A timestamp needs no redaction.
        if section == "downloads":  # The value is itself a map, from a model ID to a download's progress.
            return {self._redact_string("model_id", model): self._redact_fields(item) for model, item in value.items()}
        return self.redact_field(key="", value=value)  # `key` is a field name, and a map's value has none.

    def _redact_fields(self, fields: Mapping[str, Any]) -> dict[str, Any]:
        return {key: self.redact_field(_resolve_field(key, fields), item) for key, item in fields.items()}

    def redact_field(self, key: str, value: Any) -> Any:
        """Redact the JSON value of a record's or state's field `key`."""
        if key == "roster":
            return {self._redact_string("node_id", node_id): tag for node_id, tag in value.items()}
        if isinstance(value, str):
            return self._redact_string(key, value)
        if isinstance(value, list):
            return [self.redact_field(key, item) for item in cast("list[object]", value)]
        if isinstance(value, dict):
            return self._redact_fields(cast("dict[str, object]", value))
        return value

    def _redact_string(self, key: str, text: str) -> str:
        if key in _MESSAGE_FIELDS and text not in allowed_strings():
            # Names learned later must not change a message, or the redacted records and snapshots would disagree.
            if text not in self._messages:
                max_chars = None if key in {"error_message", "last_error"} else max(len(text), MAX_DETAIL_CHARS)
                self._messages[text] = self.redact_messages(text)[:max_chars]
            return self._messages[text]
        if key == "model_id" and (text == ADOPTED_CARD.model_id or text.rpartition("/")[0] in self._public_owners):
            return text
        if key == "runner_id":
            return self._redact_runner_id(text)
        if key == "digest" and len(text) == _SHA256_HEX_CHARS:
            # The alias of a model's digest must still be a valid digest.
            return self._get_alias("d", text).encode().hex().zfill(_SHA256_HEX_CHARS)
        if (prefix := _ALIAS_PREFIXES.get(key)) is not None:
            return self._get_alias(prefix, text)
        if key in _PUBLIC_FIELDS or text in allowed_strings():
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
            alias = f"{prefix}{self._alias_counts[prefix]}"
            if self._alias_key:
                digits = str(int.from_bytes(hmac.digest(self._alias_key.encode(), ascii(text).encode(), "sha256")))
                candidates = (prefix + digits[-length:] for length in count(_ALIAS_DIGITS))
                alias = next(candidate for candidate in candidates if candidate not in self._used_aliases)
                self._used_aliases.add(alias)
            self.aliases[text] = alias
        return self.aliases[text]
