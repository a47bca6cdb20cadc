"""Expand `--labels` and `--schema` to JSON schemas.

A grammar enforces a schema, but the model never reads it. These schemas therefore carry an instruction for the prompt
as their `description`. Their `title` tells them from a user's own, also in a saved conversation.
"""

import json
import re
from collections.abc import Mapping
from contextlib import suppress
from typing import Any

from exo_cli.engine.core.errors import BadStateError, UsageError
from exo_cli.engine.core.hints import Hint
from exo_cli.engine.core.lib.json_values import JsonObject

_TITLE = "exo short schema"
_TYPES = {"str": "string", "int": "integer", "float": "number", "bool": "boolean", "list": "array"}
_FIELD = re.compile(r"(?P<name>[\w-]+)(?P<optional>\?)?(\s+(?P<type>[^:]*))?(:(?P<description>.*))?")
_COMMA_SEPARATED = re.compile(r'(?:[^,:]*:\s*"[^"]*")?[^,]*')
"""A field ends at the next comma, except inside a quoted description."""
_FIELDS_HINT = Hint.advice("for example, --schema 'name, age int?: in years, mood happy|sad'")


def build_label_schema(text: str) -> JsonObject:
    """Expand a list such as `good,bad`. Raises UsageError."""
    labels = _trim(text.split(","))
    if len(labels) < 2:
        raise UsageError("--labels needs two or more labels", Hint.advice("for example, --labels 'good,bad,not sure'"))
    instruction = f"Answer with {_format_choices(labels)}."
    return {"title": _TITLE, "description": instruction, "type": "string", "enum": labels}


def build_field_schema(text: str) -> JsonObject:
    """Expand fields of the form `NAME [TYPE][?][: DESCRIPTION]`, separated by commas or lines. Raises UsageError."""
    properties = dict[str, JsonObject]()
    lines = ["Answer with a JSON object that has these keys:"]
    has_lines = "\n" in text.strip()
    fields = _trim(text.split("\n") if has_lines else _COMMA_SEPARATED.findall(text))
    description = ""
    for field in fields or [""]:
        if description and not has_lines and not description.endswith('"'):
            _check_comma(description, field)
        match = _FIELD.fullmatch(field)
        if not match or field == "-":
            file_hint = Hint.advice("for a JSON schema, use --json-schema FILE")
            raise UsageError(f"--schema: expected NAME [TYPE], got {field!r:.60}", _FIELDS_HINT, file_hint)
        name = match["name"]
        if name in properties:
            raise UsageError(f"--schema: the field {name} appears twice", _FIELDS_HINT)
        type_name = (match["type"] or "").strip()
        is_optional = bool(match["optional"]) or type_name.endswith("?")
        type_name = type_name.removesuffix("?").strip() or "str"
        type_name = _TYPES.get(type_name, type_name)
        if len(labels := _trim(type_name.split("|"))) > 1:
            properties[name] = {"type": "string", "enum": labels}
            type_name = _format_choices(labels)
        elif type_name == "array":
            properties[name] = {"type": "array", "items": {"type": "string"}}
        elif type_name in _TYPES.values():
            properties[name] = {"type": type_name}
        else:
            raise UsageError(f"--schema: {type_name!r} is not a type: use {', '.join(_TYPES)} or a|b", _FIELDS_HINT)
        if is_optional:  # The key stays required, so that every answer has the same keys.
            properties[name] = {"anyOf": [properties[name], {"type": "null"}]}
            type_name += ", or null if it is not stated"
        description = (match["description"] or "").strip()
        lines.append(f"- {name} ({type_name}): {description}".removesuffix(": "))
    return {
        "title": _TITLE,
        "description": "\n".join(lines),
        "type": "object",
        "properties": properties,
        "required": list(properties),
        "additionalProperties": False,
    }


def _check_comma(description: str, field: str) -> None:
    """Raise UsageError if the `field` after an unquoted description is only words, which may be more of that."""
    name, *rest = field.split()
    has_type = " ".join(rest) in {*_TYPES, *_TYPES.values()}
    if not has_type and not re.search(r"[:?|]", field):
        quoted = Hint.advice(f'to keep it in the description, quote that: "{description}, {field}"')
        typed = Hint.advice(f"to make it a field, give it a type: {name} str")
        raise UsageError(f"--schema: {field!r:.60} could be a field or part of a description", quoted, typed)


def add_instruction(messages: list[JsonObject], params: Mapping[str, Any]) -> list[JsonObject]:
    """Append the instruction of a request's short schema to each user message, so that the prefix stays the same."""
    instruction = _load_schema(params).get("description")
    if not instruction:
        return messages
    return [
        message | {"content": f"{message['content']}\n\n{instruction}"} if message["role"] == "user" else message
        for message in messages
    ]


def list_labels(params: Mapping[str, Any]) -> list[str]:
    """Return the `--labels` of a chat request, or []."""
    return list(_load_schema(params).get("enum", ()))


def parse_label(answer: str, labels: list[str]) -> str:
    """Return the label in a JSON answer. Raises BadStateError if there is none."""
    with suppress(ValueError, RecursionError):
        return labels[labels.index(json.loads(answer))]
    hint = Hint.advice("a stop sequence may have cut it, or an adopted server may ignore schemas")
    raise BadStateError(f"the answer is not one of the labels: {answer!r:.60}", hint, code="bad_label")


def _load_schema(params: Mapping[str, Any]) -> JsonObject:
    text = params.get("json_schema") or ""
    with suppress(ValueError):  # The node reports an invalid schema.
        if text.startswith(f'{{"title": "{_TITLE}"'):
            return dict(json.loads(text))
    return {}


def _trim(parts: list[str]) -> list[str]:
    """Return the distinct parts that are not blank."""
    trimmed = (part.strip().removesuffix(",") for part in parts)
    return list(dict.fromkeys(filter(None, trimmed)))


def _format_choices(labels: list[str]) -> str:
    return " or ".join(json.dumps(label, ensure_ascii=False) for label in labels)
