"""Parse tool calls in a given format and coerce their arguments to the tool's schema."""

import ast
import hashlib
import json
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, NamedTuple

from exo_cli.engine.core.models.tool_syntax import INDEX, NAME, ToolSyntax
from exo_cli.engine.core.tools import Tool, ToolCall

_JSON_TYPES: Mapping[str, tuple[type, ...]] = {
    "array": (list,),
    "boolean": (bool,),
    "integer": (int,),
    "null": (type(None),),
    "number": (int, float),
    "object": (dict,),
    "string": (str,),
}


def coerce_to_schema(value: Any, schema: Any, root_schema: Any) -> Any:
    """Losslessly coerce `value` to the type in `schema`, such as "5" to 5.

    Values that cannot be coerced are returned unchanged, not rejected. `$ref` is resolved against `root_schema`.
    """
    choices = list_allowed_types(schema, root_schema)
    for json_type, choice in choices:
        if _has_json_type(value, json_type):
            return _coerce_children(value, choice, root_schema)
    for json_type, choice in choices:
        if _has_json_type(converted := _convert_type(value, json_type), json_type):
            return _coerce_children(converted, choice, root_schema)
    return value


def _coerce_children(value: Any, schema: Mapping[str, Any], root_schema: Any) -> Any:
    if isinstance(value, dict) and isinstance(properties := schema.get("properties"), dict):
        return {name: coerce_to_schema(item, properties.get(name), root_schema) for name, item in value.items()}
    if isinstance(value, list):
        return [coerce_to_schema(item, schema.get("items"), root_schema) for item in value]
    return value


def list_allowed_types(schema: Any, root_schema: Any) -> list[tuple[str, Mapping[str, Any]]]:
    """Return (type, subschema) for each JSON type that `schema` allows, or nothing if it does not say."""
    return list(_iter_allowed_types(schema, root_schema, set()))


def _iter_allowed_types(schema: Any, root_schema: Any, visited: set[int]) -> Iterator[tuple[str, Mapping[str, Any]]]:
    """Yield (type, subschema) for each allowed type. `visited` guards against reference cycles."""
    if not isinstance(schema, dict) or id(schema) in visited:
        return
    visited.add(id(schema))
    json_types = schema.get("type")
    for json_type in json_types if isinstance(json_types, list) else [json_types]:
        if isinstance(json_type, str) and json_type in _JSON_TYPES:
            yield json_type, schema
    for name in ("anyOf", "oneOf", "allOf"):
        subschemas = schema.get(name)
        for item in subschemas if isinstance(subschemas, list) else []:
            yield from _iter_allowed_types(item, root_schema, visited)
    if isinstance(path := schema.get("$ref"), str) and path.startswith("#/"):
        part = root_schema
        for segment in path.removeprefix("#/").split("/"):
            part = part.get(segment) if isinstance(part, dict) else None
        yield from _iter_allowed_types(part, root_schema, visited)


def _has_json_type(value: Any, json_type: str) -> bool:
    return isinstance(value, _JSON_TYPES[json_type]) and (json_type == "boolean" or not isinstance(value, bool))


def _convert_type(value: Any, json_type: str) -> Any:
    """Convert `value` to `json_type` if possible. The caller must check the result's type."""
    if json_type == "string":
        return value if value is None else json.dumps(value, ensure_ascii=False)
    if isinstance(value, str):
        try:
            value = json.loads(value.lower() if json_type == "boolean" else value)
        except (ValueError, RecursionError):
            return value
    return int(value) if json_type == "integer" and isinstance(value, float) and value.is_integer() else value


def decode_untyped_value(text: str, key: str, schema: Mapping[str, Any], prefers_json: bool = False) -> Any:
    """Decode the argument `key` from a format that does not quote strings, using the tool's `schema`."""
    allowed_types = list_allowed_types(schema.get("properties", {}).get(key), schema)
    return decode_typed_value(text, {json_type for json_type, _ in allowed_types}, prefers_json)


def decode_typed_value(text: str, json_types: set[str], prefers_json: bool = False) -> Any:
    """Decode unquoted text as one of `json_types`, or as any type if there are none.

    If both a string and another type are allowed, the value is a string unless `prefers_json` is set.
    """
    is_null = text == "null" and "null" in json_types
    if is_null or "string" not in json_types or (prefers_json and len(json_types) > 1):
        with suppress(ValueError):
            return json.loads(text, strict=False)
        if json_types:
            with suppress(ValueError, SyntaxError):  # Some templates print values with Python's `str`.
                return ast.literal_eval(text.strip())
    return text


PYTHON_TAG = "<|python_tag|>"
_MAX_ID_CHARACTERS = 256
CALL_ID_LENGTH = 9
"""The length Mistral's templates require. Others accept any ID unless the model generates its own."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ToolCallFormat(ToolSyntax):
    """A syntax with its parser, and the way in which a model is prompted for it.

    Attributes:
        parse: Returns the calls in the text between the delimiters, given the tools in OpenAI's format.
        needs_tool_prompt: Our own prompt describes the tools, instead of the chat template.
        is_generic: Calls and results are rendered as plain messages, and a grammar always constrains calls.
    """

    parse: Callable[[str, Any], Any]
    needs_tool_prompt: bool = False
    is_generic: bool = False

    @property
    def markers(self) -> tuple[str, ...]:
        """The fixed parts of a call."""
        return self.start or PYTHON_TAG, self.end, self.header, self.recipient, self.call_start, self.call_end

    def format_header(self, name: str, index: int = 0) -> str:
        """Return the header of a call to the tool `name`."""
        header = self.call_start + self.header.replace(INDEX, str(index))
        return header.replace(NAME, json.dumps(name, ensure_ascii=False)[1:-1])

    def format_call_id(self, call: ToolCall, index: int) -> str:
        """Return the ID under which a call appears in the prompt."""
        return self.call_id.replace(INDEX, str(index)).replace(NAME, call.name) or call.id


class ParsedCall(NamedTuple):
    """A call with decoded arguments. Some models generate call IDs and expect them back in later turns."""

    name: str
    arguments: Any
    call_id: str | None = None


class ToolCallParser:
    """Parses the tool calls of one response, accepting only the request's tools."""

    def __init__(
        self,
        task_id: str,
        tool_format: ToolCallFormat,
        tools: Sequence[Tool],
        *,
        is_constrained: bool = False,
        n_earlier_calls: int = 0,
    ) -> None:
        self.format, self.is_constrained = tool_format, is_constrained
        self.start, self.end = tool_format.start, tool_format.end
        self.call_prefix = self.start or ("" if is_constrained else "{")
        self.tools = {tool.name: tool for tool in tools}
        recipients = {"", *(tool_format.recipient.replace(NAME, name) for name in self.tools)}
        self.start_markers = tuple(sorted(recipient + (self.start or PYTHON_TAG) for recipient in recipients))
        self.task_id = task_id
        self._openai_tools = to_openai_tools(tools)
        self._count, self._n_earlier_calls = 0, n_earlier_calls

    def format_next_header(self, name: str) -> str:
        """Return the header that the response's next call has if it is to the tool `name`."""
        return self.format.format_header(name, self._n_earlier_calls + self._count)

    def parse(self, text: str) -> list[ToolCall]:
        """Parse the calls in `text`, which includes the delimiters. Return [] if any call is invalid."""
        try:
            return [self.create_call(*call) for call in self.read_calls(text)]
        except (ValueError, TypeError, RecursionError):
            return []

    def read_calls(self, text: str) -> list[ParsedCall]:
        """Like `parse`, but without counting the calls or serializing their arguments."""
        body = text.removeprefix(next(filter(text.startswith, self.start_markers), "")).removesuffix(self.end)
        try:
            parsed = self.format.parse(body, self._openai_tools)
            return [self._coerce_call(item) for item in (parsed if isinstance(parsed, list) else [parsed])]
        except Exception:  # Parsers can raise any exception on malformed model output.
            return []

    def create_call(self, name: str, arguments: object, call_id: str | None = None) -> ToolCall:
        """Create the response's next call. Raises ValueError if `arguments` is not a valid JSON object."""
        arguments_json = json.dumps(arguments, ensure_ascii=False, allow_nan=False)
        if not arguments_json.encode().startswith(b"{"):  # Encoding rejects lone surrogates.
            raise ValueError("the arguments are not an object")
        self._count += 1
        return ToolCall(
            id=call_id or derive_call_id(f"{self.task_id} {self._count}"), name=name, arguments=arguments_json
        )

    def _coerce_call(self, parsed: dict[str, Any]) -> ParsedCall:
        name = parsed["name"]
        schema = self.tools[name].parameters
        arguments = parsed.get("arguments") or parsed.get("parameters") or {}
        if isinstance(arguments, str):
            arguments = json.loads(arguments)
        arguments = coerce_to_schema(arguments, {"type": "object", **schema}, schema)
        call_id = parsed.get("id")
        is_valid_id = isinstance(call_id, str) and len(call_id) <= _MAX_ID_CHARACTERS
        return ParsedCall(name, arguments, call_id if is_valid_id else None)


def derive_call_id(seed: str) -> str:
    """Derive from `seed` a deterministic call ID that every chat template accepts."""
    return hashlib.sha256(seed.encode()).hexdigest()[:CALL_ID_LENGTH]


def to_openai_tools(tools: Sequence[Tool]) -> list[dict[str, Any]]:
    """Convert tools to the OpenAI format that templates and parsers expect."""
    return [
        {
            "type": "function",
            "function": {
                "name": tool.name,
                "description": tool.description,
                "parameters": tool.parameters or {"type": "object", "properties": {}},
            },
        }
        for tool in tools
    ]
