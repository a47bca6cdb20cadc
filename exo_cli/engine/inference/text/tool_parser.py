"""Parse tool calls with mlx-lm's parsers, imported on demand, and coerce their arguments to the tool's schema."""

import hashlib
import json
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from exo_cli.engine.core.lib.json_values import replace_lone_surrogates
from exo_cli.engine.core.tools import Tool, ToolCall
from exo_cli.engine.inference import EngineError
from exo_cli.engine.inference.mlx_lm_imports import import_mlx_lm_isolated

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
    choices = list(_iter_allowed_types(schema, root_schema, set()))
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


_PARSER_SIGNATURES = (
    ("<|channel|>", "channels"),
    ("<minimax:tool_call>", "minimax_m2"),
    ("<|tool_call>", "gemma4"),
    ("<start_function_call>", "function_gemma"),
    ("<longcat_tool_call>", "longcat"),
    ("<arg_key>", "glm47"),
    ("<|tool_call_start|>", "pythonic"),
    ("<function=", "qwen3_coder"),
    ("<|tool_calls_section_begin|>", "kimi_k2"),
    ("<|open|>", "kimi_k3"),
    ('<function name="', "minicpm5"),
    ("[TOOL_CALLS]", "mistral"),
    ("<atem:function_calls>", "muse_spark"),
    ("<tool_call>", "json_tools"),
)
"""Pairs of (chat template substring, mlx-lm parser name). "channels" is our own Harmony parser."""
TO_FUNCTIONS = "to=functions."
CALL_ID_LENGTH = 9
"""The length Mistral's templates require. Others accept any ID unless the model generates its own."""


@dataclass(frozen=True, slots=True)
class ToolCallFormat:
    """A model's tool call delimiters and the parser for the text between them.

    An empty `end` means the end of the response. With an empty `start`, a response that begins with "{" is a call.
    """

    start: str
    end: str
    parse: Callable[[str, Any], Any]


def detect_tool_format(template: str) -> ToolCallFormat | None:
    """Detect the tool call format from a chat template. Return None if it does not support tools."""
    if "tools" not in template:
        return None
    name = next((name for signature, name in _PARSER_SIGNATURES if signature in template), None)
    return ToolCallFormat("", "", load_tool_format("json_tools").parse) if name is None else load_tool_format(name)


def load_tool_format(parser: str) -> ToolCallFormat:
    """Load the format for an mlx-lm parser name, or Harmony for "channels"."""
    if parser == "channels":
        return ToolCallFormat(f"<|channel|>commentary {TO_FUNCTIONS}", "", _parse_harmony_call)
    module = import_mlx_lm_isolated(f"tool_parsers.{parser}")
    return ToolCallFormat(module.tool_call_start, module.tool_call_end, module.parse_tool_call)


def _parse_harmony_call(text: str, _tools: object) -> dict[str, Any]:
    """Parse a Harmony tool call, whose header may start directly at the function name."""
    header, _, arguments = text.partition("<|message|>")
    name = re.match(r"[^\s<]+", header.rpartition(TO_FUNCTIONS)[2])
    return {"name": name and name[0], "arguments": json.loads(arguments)}


class ToolCallParser:
    """Parses the tool calls of one response, accepting only the request's tools."""

    def __init__(self, task_id: str, tool_format: ToolCallFormat, tools: Sequence[Tool]) -> None:
        self.start, self.end = tool_format.start, tool_format.end
        self.call_prefix = tool_format.start or "{"
        self._task_id, self._parse = task_id, tool_format.parse
        self._tools = {tool.name: tool for tool in tools}
        self._openai_tools = to_openai_tools(tools)
        self._count = 0

    def parse(self, text: str) -> list[ToolCall]:
        """Parse the calls in `text`, which includes the delimiters. Return [] if any call is invalid."""
        try:
            parsed = self._parse(text.removeprefix(self.start).removesuffix(self.end), self._openai_tools)
            return [self._build_call(item) for item in (parsed if isinstance(parsed, list) else [parsed])]
        except Exception:  # Parsers can raise any exception on malformed model output.
            return []

    def _build_call(self, parsed: dict[str, Any]) -> ToolCall:
        name = parsed["name"]
        schema = self._tools[name].parameters
        arguments = parsed.get("arguments") or parsed.get("parameters") or {}
        if isinstance(arguments, str):
            arguments = json.loads(arguments)
        arguments = coerce_to_schema(arguments, {"type": "object", **schema}, schema)
        arguments_json = json.dumps(arguments, ensure_ascii=False, allow_nan=False)
        arguments_json.encode()  # Reject lone surrogates.
        self._count += 1
        # Some models generate call IDs and expect them back in later turns.
        call_id = parsed.get("id") or derive_call_id(f"{self._task_id} {self._count}")
        call = ToolCall(id=call_id, name=name, arguments=arguments_json)
        parse_call_arguments(call)
        return call


def parse_call_arguments(call: ToolCall) -> dict[str, Any]:
    """Parse a tool call's arguments. Raises EngineError if they are not a JSON object."""
    try:
        arguments = replace_lone_surrogates(json.loads(call.arguments))
    except (ValueError, RecursionError):
        arguments = None
    if not isinstance(arguments, dict):
        raise EngineError(f"the arguments of tool call {call.id!a} are not a JSON object", "bad_request")
    return arguments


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
