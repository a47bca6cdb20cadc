"""Calls of tools in the text of an answer: how a model writes them, and what they say.

Each family writes them in its own way; mlx-lm has the parsers. It knows the text of a call, and not where in an answer
it stands (`speech`). What cannot be read as a call of a tool that was offered is none. mlx-lm's parsers are imported
when somebody offers tools, and without the rest of mlx_lm, which takes seconds.

Values as a JSON schema wants them: models write "5" for 5, and 5 for "5".

It changes the kind of a value where that loses nothing, and refuses none: whether a value obeys its schema is for
whoever takes it. A schema comes from anybody, so each part of it is looked at once, however it refers to itself.
"""

import hashlib
import json
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from exo_cli.engine.core.lib.json_values import paired
from exo_cli.engine.core.tools import Tool, ToolCall
from exo_cli.engine.inference import EngineError
from exo_cli.engine.inference.mlx_lm_imports import part_of_mlx_lm

_KINDS: Mapping[str, tuple[type, ...]] = {
    "array": (list,),
    "boolean": (bool,),
    "integer": (int,),
    "null": (type(None),),
    "number": (int, float),
    "object": (dict,),
    "string": (str,),
}


def fitted(value: Any, schema: Any, whole: Any) -> Any:
    """`value` as `schema`, a part of the schema `whole`, wants it; where nothing fits, as it is."""
    choices = list(_choices(schema, whole, set()))
    for kind, choice in choices:
        if _is(value, kind):
            return _fitted_inside(value, choice, whole)
    for kind, choice in choices:
        if _is(turned := _turned(value, kind), kind):
            return _fitted_inside(turned, choice, whole)
    return value


def _fitted_inside(value: Any, schema: Mapping[str, Any], whole: Any) -> Any:
    if isinstance(value, dict) and isinstance(parts := schema.get("properties"), dict):
        return {name: fitted(each, parts.get(name), whole) for name, each in value.items()}
    if isinstance(value, list):
        return [fitted(each, schema.get("items"), whole) for each in value]
    return value


def _choices(schema: Any, whole: Any, seen: set[int]) -> Iterator[tuple[str, Mapping[str, Any]]]:
    """The kinds that a schema takes, each with the schema that says so."""
    if not isinstance(schema, dict) or id(schema) in seen:
        return
    seen.add(id(schema))
    kinds = schema.get("type")
    for kind in kinds if isinstance(kinds, list) else [kinds]:
        if isinstance(kind, str) and kind in _KINDS:
            yield kind, schema
    for name in ("anyOf", "oneOf", "allOf"):
        each_of = schema.get(name)
        for each in each_of if isinstance(each_of, list) else []:
            yield from _choices(each, whole, seen)
    if isinstance(path := schema.get("$ref"), str) and path.startswith("#/"):
        part = whole
        for step in path.removeprefix("#/").split("/"):
            part = part.get(step) if isinstance(part, dict) else None
        yield from _choices(part, whole, seen)


def _is(value: Any, kind: str) -> bool:
    return isinstance(value, _KINDS[kind]) and (kind == "boolean" or not isinstance(value, bool))


def _turned(value: Any, kind: str) -> Any:
    """The same said in another kind, where there is such a thing."""
    if kind == "string":
        return value if value is None else json.dumps(value, ensure_ascii=False)
    if isinstance(value, str):
        try:
            value = json.loads(value.lower() if kind == "boolean" else value)
        except (ValueError, RecursionError):
            return value
    return int(value) if kind == "integer" and isinstance(value, float) and value.is_integer() else value


_SIGNS = (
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
"""What stands in the templates of families, and mlx-lm's parser for it; of channels it has none."""
TO_FUNCTIONS = "to=functions."
ID_LETTERS = 9
"""Of the id of a call: as many as Mistral's templates ask for. Others do not mind, but for ids that the model gave."""


@dataclass(frozen=True, slots=True)
class Writing:
    """How a model writes calls: between `start` and `end` (nothing: the end of the answer) stands what `parse` reads.

    Without a `start` an answer that begins with a brace is a call.
    """

    start: str
    end: str
    parse: Callable[[str, Any], Any]


def writing_in(template: str) -> Writing | None:
    """How a model writes calls whose template is this one; None when that knows no tools."""
    if "tools" not in template:
        return None
    name = next((name for sign, name in _SIGNS if sign in template), None)
    return Writing("", "", writing("json_tools").parse) if name is None else writing(name)


def writing(parser: str) -> Writing:
    """How calls are written that mlx-lm's parser of this name reads, or ours of `channels`."""
    if parser == "channels":
        return Writing(f"<|channel|>commentary {TO_FUNCTIONS}", "", _call_on_channel)
    module = part_of_mlx_lm(f"tool_parsers.{parser}")
    return Writing(module.tool_call_start, module.tool_call_end, module.parse_tool_call)


def _call_on_channel(text: str, _tools: object) -> dict[str, Any]:
    """A message to a function: its header, perhaps without what stands before the name, and the arguments."""
    header, _, arguments = text.partition("<|message|>")
    name = re.match(r"[^\s<]+", header.rpartition(TO_FUNCTIONS)[2])
    return {"name": name and name[0], "arguments": json.loads(arguments)}


class CallReader:
    """Reads the calls of one answer."""

    def __init__(self, task_id: str, written: Writing, tools: Sequence[Tool]) -> None:
        """`tools` are those that were offered."""
        self.start, self.end = written.start, written.end
        self.opening = written.start or "{"
        self._task_id, self._parse = task_id, written.parse
        self._tools = {tool.name: tool for tool in tools}
        self._described = described(tools)
        self._count = 0

    def read(self, text: str) -> list[ToolCall]:
        """The calls in a text that has its marks around it; none when any of it is no call."""
        try:
            parsed = self._parse(text.removeprefix(self.start).removesuffix(self.end), self._described)
            return [self._call(each) for each in (parsed if isinstance(parsed, list) else [parsed])]
        except Exception:  # The text is whatever a model wrote, and parsers raise what they like.
            return []

    def _call(self, parsed: dict[str, Any]) -> ToolCall:
        name = parsed["name"]
        schema = self._tools[name].parameters
        arguments = parsed.get("arguments") or parsed.get("parameters") or {}
        if isinstance(arguments, str):
            arguments = json.loads(arguments)
        arguments = fitted(arguments, {"type": "object", **schema}, schema)
        said = json.dumps(arguments, ensure_ascii=False, allow_nan=False)
        said.encode()  # Half a character has no place in JSON.
        self._count += 1
        # Some models name their calls, and want to find the names again.
        call_id = parsed.get("id") or short_id(f"{self._task_id} {self._count}")
        call = ToolCall(id=call_id, name=name, arguments=said)
        arguments_of(call)
        return call


def arguments_of(call: ToolCall) -> dict[str, Any]:
    """The arguments of a call that somebody tells of.

    Raises:
        EngineError: they are no JSON object.
    """
    try:
        arguments = paired(json.loads(call.arguments))
    except (ValueError, RecursionError):
        arguments = None
    if not isinstance(arguments, dict):
        raise EngineError(f"the arguments of the call {call.id!a} are no JSON object", "bad_request")
    return arguments


def short_id(seed: str) -> str:
    """An id that every template takes, always the same for the same `seed`."""
    return hashlib.sha256(seed.encode()).hexdigest()[:ID_LETTERS]


def described(tools: Sequence[Tool]) -> list[dict[str, Any]]:
    """Tools as templates and parsers know them."""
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
