"""The parsers of tool calls, and detection of the format that a chat template uses."""

import ast
import json
import re
from collections.abc import Callable, Iterator
from dataclasses import asdict, replace
from functools import cache, lru_cache, partial
from typing import TYPE_CHECKING, Any

from exo_cli.engine.core.models.families import FAMILIES
from exo_cli.engine.core.models.tool_syntax import (
    NAME,
    TO_FUNCTIONS,
    XML_FUNCTION_CLOSER,
    Parser,
    ToolSyntax,
    create_key_value_syntax,
    create_mlx_lm_syntax,
)
from exo_cli.engine.core.tasks import ChatMessage
from exo_cli.engine.core.tools import Tool, ToolCall
from exo_cli.engine.inference import EngineError
from exo_cli.engine.inference.mlx_lm_imports import import_mlx_lm_isolated
from exo_cli.engine.inference.text.tool_elements import parse_element_calls
from exo_cli.engine.inference.text.tool_parser import PYTHON_TAG, ToolCallFormat, ToolCallParser, decode_untyped_value

if TYPE_CHECKING:
    from exo_cli.engine.inference.text.chat_template import ChatTemplate

_DECODER = json.JSONDecoder(strict=False)  # Models often leave newlines in strings unescaped.
_ParsedCalls = list[dict[str, Any]]


def _parse_json_calls(text: str, _tools: object) -> _ParsedCalls:
    """Parse a sequence of JSON calls or lists of calls."""
    calls = []
    while text := text.lstrip(" \t\r\n,;"):
        value, end = _DECODER.raw_decode(text)
        calls += value if isinstance(value, list) else [value]
        text = text[end:]
    return [
        {
            "id": call.get("id"),
            "name": call.get("name") or call["tool_name"],
            "arguments": call.get("arguments") or call.get("parameters") or call.get("args"),
        }
        for call in calls
    ]


def _parse_keyed_calls(text: str, _tools: object) -> _ParsedCalls:
    """Parse `[{NAME: ARGUMENTS}]`."""
    return [{"name": name, "arguments": value} for call in _DECODER.decode(text) for name, value in call.items()]


def _parse_header_calls(header: str, text: str, _tools: object) -> _ParsedCalls:
    """Parse calls whose JSON arguments follow a match of `header`, which captures the tool name."""
    calls, position, pattern = [], 0, re.compile(header + r"\s*", re.DOTALL)
    while match := pattern.match(text, position):
        arguments, position = _DECODER.raw_decode(text, match.end())
        calls.append({"name": match[1], "arguments": arguments})
    return calls


def _parse_tagged_calls(call: str, argument: str, text: str, tools: Any) -> _ParsedCalls:
    """Parse XML-like calls. The pattern `call` captures (name, body), and `argument` captures (key, value).

    Between those, `argument` may capture whether the value is a string ("true") or JSON ("false").

    Unlike mlx-lm's parsers, this keeps the whitespace around strings, which tools that edit code depend on.
    """
    schemas = {tool["function"]["name"]: tool["function"]["parameters"] for tool in tools}
    return [
        {
            "name": name,
            "arguments": {
                key: value if flag == ["true"] else decode_untyped_value(value, key, schemas[name], flag == ["false"])
                for key, *flag, value in re.findall(argument, body, re.DOTALL)
            },
        }
        for name, body in re.findall(call, text, re.DOTALL)
    ]


def _parse_list_or_header_calls(header: str, text: str, tools: object) -> _ParsedCalls:
    if text.lstrip().startswith("["):
        return _parse_json_calls(text, tools)
    return _parse_header_calls(header, text, tools)


def get_harmony_recipient(header: str) -> str:
    """Return the tool name in a Harmony header, which may start directly at the name."""
    return re.split(r"[\s<]", header.rpartition(TO_FUNCTIONS)[2])[0]


def _parse_harmony_call(text: str, _tools: object) -> dict[str, Any]:
    header, _, arguments = text.partition("<|message|>")
    return {"name": get_harmony_recipient(header), "arguments": _DECODER.decode(arguments)}


def _parse_with_mlx_lm(module: str, text: str, tools: object) -> Any:
    return import_mlx_lm_isolated(f"tool_parsers.{module}").parse_tool_call(text, tools)


def _parse_key_value_call(text: str, tools: object) -> Any:
    """Parse a name followed by `arg_key` and `arg_value` elements."""
    if "<arg_key>" not in text:
        return _parse_with_mlx_lm("glm47", text, tools)
    argument = r"<arg_key>\s*([^<]*?)\s*</arg_key>[^<]*<arg_value>(.*?)</arg_value>"
    return _parse_tagged_calls(r"([^\s<]+)(.*)", argument, text, tools)


def _parse_python_calls(text: str, tools: object) -> Any:
    """Parse `[name(key=value)]`, in which a name may contain hyphens."""
    try:
        calls: Any = ast.parse(text.strip(), mode="eval").body
        return [
            {
                "name": ast.unparse(call).partition("(")[0].replace(" ", ""),
                "arguments": {item.arg: ast.literal_eval(item.value) for item in getattr(call, "right", call).keywords},
            }
            for call in calls.elts
        ]
    except (SyntaxError, ValueError, AttributeError):
        return _parse_with_mlx_lm("pythonic", text, tools)


_PARSERS: dict[Parser, Callable[..., Any]] = {
    "json": _parse_json_calls,
    "keyed_json": _parse_keyed_calls,
    "header_json": _parse_header_calls,
    "list_or_header_json": _parse_list_or_header_calls,
    "tagged": _parse_tagged_calls,
    "elements": parse_element_calls,
    "key_value": _parse_key_value_call,
    "python": _parse_python_calls,
    "channel": _parse_harmony_call,
    "mlx_lm": _parse_with_mlx_lm,
}
_SHARED_SYNTAXES = {
    "hermes": ToolSyntax("<tool_call>", "</tool_call>"),
    "qwen3_coder": create_mlx_lm_syntax("qwen3_coder", "<tool_call>", "</tool_call>", XML_FUNCTION_CLOSER),
    "apriel": ToolSyntax("<tool_calls>", "</tool_calls>"),
    "functionary": ToolSyntax("<function=", "</function>", "header_json", (r"([^>\s]+)>",), header=f"{NAME}>"),
    "gigachat": ToolSyntax("<|function_call|>", ""),
    "inkling": ToolSyntax("<|content_invoke_tool_json|>", "<|end_message|>", recipient=NAME),
    "k2_horizon": create_key_value_syntax("ifm|{}"),
    "minicpm5": create_mlx_lm_syntax("minicpm5", "<function name=", "</function>", "]]></param>"),
}
"""The formats that many families use, or that belong to none with a record. The records hold the others."""


def _collect_formats() -> dict[str, ToolCallFormat]:
    syntaxes = dict(_SHARED_SYNTAXES)
    for family in FAMILIES:
        syntaxes.update(family.tool_formats)
    formats = {}
    # A format without a start marker could match the calls of others, so it comes last.
    for name, syntax in sorted(syntaxes.items(), key=lambda item: not item[1].start):
        parse = partial(_PARSERS[syntax.parser], *syntax.parser_arguments)
        formats[name] = ToolCallFormat(**asdict(syntax), parse=parse)
    return formats


TOOL_FORMATS = _collect_formats()
"""Detection tries these in order, so a strict parser precedes a lenient one with the same markers."""
GENERIC_FORMAT = replace(TOOL_FORMATS["hermes"], needs_tool_prompt=True, is_generic=True)

_PROBE_TOOL = Tool(
    name="probe_tool",
    description="Probe description",
    parameters={
        "type": "object",
        "properties": {
            "city": {"type": "string", "description": "A city"},
            "days": {"type": "integer", "description": "A duration"},
        },
        "required": ["city"],
    },
)
_PROBE_ARGUMENTS = {"city": "San Jose", "days": 3}
_PROBE_CALL = ToolCall(id="probe0001", name=_PROBE_TOOL.name, arguments=json.dumps(_PROBE_ARGUMENTS))
_PROBE_QUESTION = ChatMessage(role="user", content="Probe question")


@lru_cache(1)
def detect_tool_format(template: "ChatTemplate") -> ToolCallFormat:
    """Render a tool call with a chat template and return the format that parses it back.

    Return the generic format if none does, or if the template omits the result. A template that omits the tool's
    definition keeps its format only if `tool_prompt` can describe that format.
    """
    try:
        prompt = template.render([_PROBE_QUESTION], [_PROBE_TOOL], normalize=False)
    except EngineError:
        return GENERIC_FORMAT
    generation_prompt = prompt.partition(_PROBE_QUESTION.content)[2]
    render_turn = cache(partial(_render_probe_turn, template))
    for tool_format in TOOL_FORMATS.values():
        parser = ToolCallParser("probe", tool_format, [_PROBE_TOOL])
        turn = render_turn(tool_format.format_call_id(_PROBE_CALL, 0))
        for text in _find_calls(turn.removeprefix(generation_prompt), tool_format):
            if [json.loads(parsed.arguments) for parsed in parser.parse(text)] == [_PROBE_ARGUMENTS]:
                if _PROBE_TOOL.name in prompt:
                    return tool_format
                return replace(tool_format, needs_tool_prompt=True) if tool_format.call_start else GENERIC_FORMAT
    # SmolLM3's template asks for calls in the generic format, but does not render them.
    describes_format = all(text in prompt for text in (_PROBE_TOOL.name, GENERIC_FORMAT.start, '"arguments"'))
    return replace(GENERIC_FORMAT, needs_tool_prompt=False) if describes_format else GENERIC_FORMAT


def _render_probe_turn(template: "ChatTemplate", call_id: str) -> str:
    """Return the text between the question and the tool's result, or "" if the template omits the result."""
    calls = (_PROBE_CALL.model_copy(update={"id": call_id}),)
    call = ChatMessage(role="assistant", content="", reasoning="Probe reasoning", calls=calls)
    result = ChatMessage(role="tool", content="Probe result", call_id=call_id)
    try:
        conversation = template.render([_PROBE_QUESTION, call, result], [_PROBE_TOOL], normalize=False)
    except EngineError:
        return ""
    turn, has_result, _ = conversation.partition(_PROBE_QUESTION.content)[2].partition(result.content)
    return turn if has_result else ""


def _find_calls(turn: str, tool_format: ToolCallFormat) -> Iterator[str]:
    """Yield the parts of a rendered assistant turn that could be a call in `tool_format`."""
    # Harmony templates put the recipient before the channel, unlike the models.
    start = TO_FUNCTIONS if tool_format is TOOL_FORMATS["harmony"] else tool_format.start
    if start not in turn:
        return
    text = turn.rpartition(start)[2] if start else turn.lstrip().removeprefix(PYTHON_TAG)
    if tool_format.end:
        yield text.partition(tool_format.end)[0]
    else:
        yield from (text[: match.end()] for match in re.finditer(r"[}\]]", text))
