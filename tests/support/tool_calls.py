"""Calls as each format's chat template writes them, and a driver that checks a parser's constraints."""

import json

import pytest

from exo_cli.engine.core.tools import ToolCall
from exo_cli.engine.inference.text.output_parser import HARMONY_MARKERS, HarmonyParser, OutputParser
from exo_cli.engine.inference.text.tool_formats import GENERIC_FORMAT, TOOL_FORMATS
from exo_cli.engine.inference.text.tool_parser import ToolCallParser

_COMMON = ("hermes", "qwen3_coder")
EVERY_FORMAT = [name if name in _COMMON else pytest.param(name, marks=pytest.mark.long) for name in TOOL_FORMATS]
_JSON_CALL = '{"name": "$name", "arguments": $json}'
_PAIR = "<@arg_key#>$key</@arg_key#>\n<@arg_value#>$value</@arg_value#>\n"
_INVOKE = '\n<@invoke name="$name">\n$members</@invoke>\n', '<@parameter name="$key"#>$value</@parameter>\n'
_DSML = _INVOKE, "\uff5cDSML\uff5c", ' string="$is_string"'
_DEEPSEEK_CALL = "<|tool_call_begin|>$name<|tool_sep|>$json<|tool_call_end|>".replace("|", "\uff5c").replace(
    "_", "\u2581"
)


def _expand(templates, prefix="", suffix=""):
    return tuple(text.replace("@", prefix).replace("#", suffix) for text in templates)


_TEMPLATES = {
    **dict.fromkeys(("hermes", "apriel"), (f"\n{_JSON_CALL}\n",)),
    **dict.fromkeys(("mistral_nemo", "nemotron"), (f"[{_JSON_CALL}]",)),
    **dict.fromkeys(("deepseek_v32", "deepseek_v4"), _expand(*_DSML)),
    "gigachat": (_JSON_CALL,),
    "inkling": ('{"name":"$name","args":$json}',),
    "llama": ('{"name": "$name", "parameters": $json}',),
    "cohere": ('[\n    {"tool_call_id": "0", "tool_name": "$name", "parameters": $json}\n]',),
    "harmony": ("$name <|constrain|>json<|message|>$json",),
    "mistral": ("$name[ARGS]$json",),
    "apertus": ('[{"$name": $json}]',),
    "functionary": ("$name>$json",),
    "solar": ("<|tool_call:begin|>0<|tool_call:name|>$name<|tool_call:args|>$json<|tool_call:end|>",),
    "deepseek_v31": (_DEEPSEEK_CALL,),
    "kimi_k2": ("<|tool_call_begin|>functions.$name:0<|tool_call_argument_begin|>$json<|tool_call_end|>",),
    "qwen3_coder": ("\n<function=$name>\n$members</function>\n", "<parameter=$key>\n$value\n</parameter>\n"),
    "seed": ("\n<function=$name>\n$members</function>\n", "<parameter=$key>$value</parameter>\n"),
    "minimax_m2": _expand(_INVOKE),
    "muse": _expand(_INVOKE, "atem:"),
    "minimax_m3": _expand(('\n@<invoke name="$name">$members@</invoke>\n', "@<$key>$value@</$key>"), "]<]minimax[>["),
    "glm": _expand(("$name$members", _PAIR.replace("\n", ""))),
    "longcat": _expand(("$name\n$members", _PAIR), "longcat_"),
    "hunyuan": _expand(("\n<tool_call#>$name<tool_sep#>\n$members</tool_call#>\n", _PAIR), "", ":opensource"),
    "k2_horizon": _expand(("\n<@tool_call>$name\n$members</@tool_call>\n", _PAIR), "ifm|"),
    "kimi_k3": (
        '<|open|>call tool="$name" index="1"<|sep|>$members<|close|>call<|sep|>',
        '<|open|>argument key="$key" type="$type"<|sep|>$value<|close|>argument<|sep|>',
    ),
    "minicpm5": ('"$name">$members', '<param name="$key">$value</param>'),
    "function_gemma": ("call:$name{$members}", "$key:$value"),
    "gemma4": ("call:$name{$members}", "$key:$value"),
    "pythonic": ("[$name($members)]", "$key=$value"),
}
_TYPES = {str: "string", bool: "boolean", int: "number", list: "array", dict: "object", type(None): "null"}
_QUOTES = {"function_gemma": "<escape>", "gemma4": '<|"|>'}


def _render_value(format_name, value):
    if format_name == "pythonic":
        return repr(value)
    if not isinstance(value, str):
        return json.dumps(value)
    if format_name == "minicpm5" and set(value) & set("<&\n"):
        return f"<![CDATA[{value}]]>"
    return _QUOTES.get(format_name, "") + value + _QUOTES.get(format_name, "")


def render_call(format_name, name, arguments):
    """Return a call with its markers."""
    call, member = (*_TEMPLATES[format_name], "")[:2]
    members = [
        member.replace("$key", key)
        .replace("$is_string", json.dumps(isinstance(value, str)))
        .replace("$type", _TYPES[type(value)])
        .replace("$value", _render_value(format_name, value))
        for key, value in arguments.items()
    ]
    separator = "," if format_name in {"pythonic", *_QUOTES} else ""
    body = call.replace("$name", name).replace("$members", separator.join(members))
    body = body.replace("$json", json.dumps(arguments, ensure_ascii=False))
    return TOOL_FORMATS[format_name].start + body + TOOL_FORMATS[format_name].end


def create_parser(
    format_name, tools, markers=None, *, is_constrained=False, requires_grammar=False, messages=(), **options
):
    tool_format = GENERIC_FORMAT if format_name == "generic" else TOOL_FORMATS[format_name]
    calls = ToolCallParser(
        "t", tool_format, tools, is_constrained=is_constrained, requires_grammar=requires_grammar, messages=messages
    )
    if format_name == "harmony" or markers == HARMONY_MARKERS:
        return HarmonyParser((), calls, **options)
    return OutputParser((), markers, calls, **options)


def run_parser(parser, pieces, *, is_complete=True):
    """Return the reasoning, content and complete calls in `pieces`."""
    outputs = [output for piece in pieces for output in parser.feed(piece)]
    outputs += parser.close(is_complete=is_complete)
    texts, calls = {"reasoning": "", "text": "", "arguments": ""}, []
    for output in outputs:
        if not isinstance(output, ToolCall):
            texts[output.kind] += output.text
        elif output.arguments:
            calls.append((output.name, json.loads(output.arguments)))
    return texts["reasoning"], texts["text"], calls
