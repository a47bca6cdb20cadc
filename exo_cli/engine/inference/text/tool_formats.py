"""The tool call formats of model families, and detection of the one that a chat template uses."""

import ast
import json
import re
from collections.abc import Iterator, Sequence
from dataclasses import replace
from functools import cache, lru_cache, partial
from typing import TYPE_CHECKING, Any

from exo_cli.engine.core.tasks import ChatMessage
from exo_cli.engine.core.tools import Tool, ToolCall
from exo_cli.engine.inference import EngineError
from exo_cli.engine.inference.mlx_lm_imports import import_mlx_lm_isolated
from exo_cli.engine.inference.text.tool_parser import (
    INDEX,
    NAME,
    PYTHON_TAG,
    ToolCallFormat,
    ToolCallParser,
    decode_untyped_value,
)

if TYPE_CHECKING:
    from exo_cli.engine.inference.text.chat_template import ChatTemplate

TO_FUNCTIONS = "to=functions."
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


def _parse_mistral_calls(text: str, tools: object) -> _ParsedCalls:
    if text.lstrip().startswith("["):
        return _parse_json_calls(text, tools)
    return _parse_header_calls(r"\s*(?:\[TOOL_CALLS\])?([^\s\[]+)\s*(?:\[CALL_ID\]\w*)?\[ARGS\]", text, tools)


def get_harmony_recipient(header: str) -> str:
    """Return the tool name in a Harmony header, which may start directly at the name."""
    return re.split(r"[\s<]", header.rpartition(TO_FUNCTIONS)[2])[0]


def _parse_harmony_call(text: str, _tools: object) -> dict[str, Any]:
    header, _, arguments = text.partition("<|message|>")
    return {"name": get_harmony_recipient(header), "arguments": _DECODER.decode(arguments)}


def _parse_with_mlx_lm(module: str, text: str, tools: object) -> Any:
    return import_mlx_lm_isolated(f"tool_parsers.{module}").parse_tool_call(text, tools)


def _parse_glm_call(text: str, tools: object) -> Any:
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


def _mlx_lm_format(module: str, start: str, end: str, *closers: str) -> ToolCallFormat:
    return ToolCallFormat(start, end, partial(_parse_with_mlx_lm, module), closers=closers)


def _tagged_format(tag: str, call: str, argument: str, closer: str) -> ToolCallFormat:
    return ToolCallFormat(f"<{tag}>", f"</{tag}>", partial(_parse_tagged_calls, call, argument), closers=(closer,))


def _key_value_format(tag: str) -> ToolCallFormat:
    """Build a variant of GLM's format in which every tag name is substituted into `tag`."""
    call, key, value = (re.escape(tag.format(name)) for name in ("tool_call", "arg_key", "arg_value"))
    return _tagged_format(
        tag.format("tool_calls"),
        rf"<{call}>\s*([^\s<]+)(.*?)</{call}>",
        rf"<{key}>(.*?)</{key}>.*?<{value}>(.*?)</{value}>",
        f"</{tag.format('arg_value')}></{tag.format('tool_call')}>",
    )


def _invoke_format(tag: str, namespace: str = "") -> ToolCallFormat:
    """Build a format of `invoke` and `parameter` elements."""
    call, argument = (
        rf"""<{namespace}{element} name=["']?([^"'>]+){attribute}[^>]*>(.*?)</{namespace}{element}>"""
        for element, attribute in (("invoke", ""), ("parameter", '(?:" string="(true|false)")?'))
    )
    return _tagged_format(namespace + tag, call, argument, f"</{namespace}parameter></{namespace}invoke>")


def _section_format(markers: Sequence[str], name: str = r"(\S+?)", call_id: str = "") -> ToolCallFormat:
    """Build a format in which each call of a section has delimiters, and a header that the pattern `name` matches."""
    start, call_start, separator, call_end, end = markers
    header = rf"(?:\s*{re.escape(call_end)})?\s*{re.escape(call_start)}\s*{name}\s*{re.escape(separator)}"
    parse = partial(_parse_header_calls, header)
    return ToolCallFormat(
        start, end, parse, (call_id or NAME) + separator, call_start=call_start, call_end=call_end, call_id=call_id
    )


_DEEPSEEK_MARKERS = [
    f"<\uff5ctool {name}\uff5c>".replace(" ", "\u2581")
    for name in ("calls begin", "call begin", "sep", "call end", "calls end")
]
_KIMI_MARKERS = [
    f"<|tool_{name}|>"
    for name in ("calls_section_begin", "call_begin", "call_argument_begin", "call_end", "calls_section_end")
]
_DSML = "\uff5cDSML\uff5c"
_XML_FUNCTION = r"<function=([^>\s]+)>(.*?)</function>\s*(?=<function=|$)"
_XML_CLOSER = "</parameter></function>"
TOOL_FORMATS = {
    "hermes": ToolCallFormat("<tool_call>", "</tool_call>", _parse_json_calls),
    "qwen3_coder": _mlx_lm_format("qwen3_coder", "<tool_call>", "</tool_call>", _XML_CLOSER),
    "glm": ToolCallFormat("<tool_call>", "</tool_call>", _parse_glm_call, closers=("</arg_value>",)),
    "harmony": ToolCallFormat(
        f"<|channel|>commentary {TO_FUNCTIONS}", "", _parse_harmony_call, f"{NAME} <|constrain|>json<|message|>"
    ),
    "mistral_nemo": ToolCallFormat("[TOOL_CALLS]", "", _parse_json_calls),
    "mistral": ToolCallFormat("[TOOL_CALLS]", "", _parse_mistral_calls, f"{NAME}[ARGS]"),
    "apertus": ToolCallFormat("<|tools_prefix|>", "<|tools_suffix|>", _parse_keyed_calls, f'{{"{NAME}":'),
    "apriel": ToolCallFormat("<tool_calls>", "</tool_calls>", _parse_json_calls),
    "cohere": ToolCallFormat("<|START_ACTION|>", "<|END_ACTION|>", _parse_json_calls),
    "deepseek_v31": _section_format(_DEEPSEEK_MARKERS),
    "deepseek_v32": _invoke_format("function_calls", _DSML),
    "deepseek_v4": _invoke_format("tool_calls", _DSML),
    "function_gemma": _mlx_lm_format("function_gemma", "<start_function_call>", "<end_function_call>", "<escape>}"),
    "functionary": ToolCallFormat("<function=", "</function>", partial(_parse_header_calls, r"([^>\s]+)>"), f"{NAME}>"),
    "gemma4": _mlx_lm_format("gemma4", "<|tool_call>", "<tool_call|>", '<|"|>}'),
    "gigachat": ToolCallFormat("<|function_call|>", "", _parse_json_calls),
    "hunyuan": _key_value_format("{}:opensource"),
    "inkling": ToolCallFormat("<|content_invoke_tool_json|>", "<|end_message|>", _parse_json_calls, recipient=NAME),
    "k2_horizon": _key_value_format("ifm|{}"),
    "kimi_k2": _section_format(_KIMI_MARKERS, r"(?:functions\.)?(\S+?):\d+", f"functions.{NAME}:{INDEX}"),
    "kimi_k3": _mlx_lm_format(
        "kimi_k3", "<|open|>tools<|sep|>", "<|close|>tools<|sep|>", "<|close|>argument<|sep|><|close|>call<|sep|>"
    ),
    "longcat": _mlx_lm_format("longcat", "<longcat_tool_call>", "</longcat_tool_call>", "</longcat_arg_value>"),
    "minicpm5": _mlx_lm_format("minicpm5", "<function name=", "</function>", "]]></param>"),
    "minimax_m2": _invoke_format("minimax:tool_call"),
    "muse": replace(_invoke_format("function_calls", "atem:"), recipient=f" to={NAME}<|message|>"),
    "nemotron": ToolCallFormat("<TOOLCALL>", "</TOOLCALL>", _parse_json_calls),
    "pythonic": ToolCallFormat("<|tool_call_start|>", "<|tool_call_end|>", _parse_python_calls, closers=('")]', "')]")),
    "seed": _tagged_format("seed:tool_call", _XML_FUNCTION, r"<parameter=([^>]+)>(.*?)</parameter>", _XML_CLOSER),
    "solar": ToolCallFormat(
        "<|tool_calls|>", "", partial(_parse_header_calls, r".*?<\|tool_call:name\|>([^<]+)<\|tool_call:args\|>")
    ),
    "llama": ToolCallFormat("", "", _parse_json_calls, f'{{"name": "{NAME}", "parameters":'),
}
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
