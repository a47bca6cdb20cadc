"""The formats of tool calls, and their parsers."""

import re
from collections.abc import Callable
from dataclasses import fields, replace
from functools import partial
from typing import Any

from exo_cli.engine.core.models.families import FAMILIES
from exo_cli.engine.core.models.tool_syntax import (
    KEY,
    NAME,
    TO_FUNCTIONS,
    ArgumentSyntax,
    Parser,
    ToolSyntax,
    create_function_syntax,
    create_key_value_syntax,
)
from exo_cli.engine.inference.text.exact_json import DECODER
from exo_cli.engine.inference.text.tool_elements import parse_element_calls
from exo_cli.engine.inference.text.tool_parser import (
    Schemas,
    ToolCallFormat,
    decode_json_objects,
    parse_json_calls,
)

_CLOSING_TOKENS = re.compile(r"(?:\s|<[^<>\s]+>)*")
_ParsedCalls = list[dict[str, Any]]


def _parse_keyed_calls(text: str, _schemas: Schemas) -> _ParsedCalls:
    """Parse `[{NAME: ARGUMENTS}]`."""
    return [{"name": name, "arguments": value} for call in decode_json_objects(text) for name, value in call.items()]


def _parse_header_calls(header: str, text: str, _schemas: Schemas) -> _ParsedCalls:
    """Parse calls whose JSON arguments follow a match of `header`, which captures the tool name."""
    calls = []
    position = 0
    pattern = re.compile(header + r"\s*", re.DOTALL)
    while match := pattern.match(text, position):
        arguments, position = DECODER.raw_decode(text, match.end())
        calls.append({"name": match[1], "arguments": arguments})
    if not _CLOSING_TOKENS.fullmatch(text, position):
        raise ValueError("expected a call")
    return calls


def _parse_list_or_header_calls(header: str, text: str, schemas: Schemas) -> _ParsedCalls:
    if text.lstrip().startswith("["):
        return parse_json_calls(text, schemas)
    return _parse_header_calls(header, text, schemas)


def get_harmony_recipient(header: str) -> str:
    """Return the tool name in a Harmony header, which may start directly at the name."""
    return re.split(r"[\s<]", header.rpartition(TO_FUNCTIONS)[2])[0]


def _parse_harmony_call(text: str, _schemas: Schemas) -> _ParsedCalls:
    header, _, arguments = text.partition("<|message|>")
    return [{"name": get_harmony_recipient(header), "arguments": DECODER.decode(arguments)}]


_PARSERS: dict[Parser, Callable[..., _ParsedCalls]] = {
    "json": parse_json_calls,
    "keyed_json": _parse_keyed_calls,
    "header_json": _parse_header_calls,
    "list_or_header_json": _parse_list_or_header_calls,
    "elements": parse_element_calls,
    "channel": _parse_harmony_call,
}
_MINICPM_ARGUMENTS = ArgumentSyntax(
    f'<param name="{KEY}">', "</param>", escape=("<![CDATA[", "]]>"), has_python_values=True
)
_SHARED_SYNTAXES = {
    "hermes": ToolSyntax("<tool_call>", "</tool_call>"),
    "qwen3_coder": create_function_syntax("tool_call", padding="\n"),
    "apriel": ToolSyntax("<tool_calls>", "</tool_calls>"),
    "functionary": ToolSyntax("<function=", "</function>", "header_json", (r"([^>\s]+)>",), header=f"{NAME}>"),
    "gigachat": ToolSyntax("<|function_call|>", ""),
    "inkling": ToolSyntax(
        "<|content_invoke_tool_json|>", "<|end_message|>", header=f'{{"name": "{NAME}", "args":', recipient=NAME
    ),
    "k2_horizon": create_key_value_syntax("ifm|{}", NAME),
    "minicpm5": ToolSyntax(
        "<function name=", "</function>", "arguments", header=f'"{NAME}">', arguments=_MINICPM_ARGUMENTS
    ),
}
"""The formats that many families use, or that belong to none with a record. The records hold the others."""


def _collect_formats() -> dict[str, ToolCallFormat]:
    """Pair the shared tool syntaxes and those of every model family with their parsers, in detection order."""
    syntaxes = dict(_SHARED_SYNTAXES)
    for family in FAMILIES:
        syntaxes.update(family.tool_formats)
    formats = {}
    # A format without a start marker could match the calls of others, so it comes last.
    for name in sorted(syntaxes, key=lambda name: syntaxes[name].start == ""):
        syntax = syntaxes[name]
        parser = _PARSERS.get(syntax.parser)  # The "arguments" syntaxes have none, because a `CallReader` parses them.
        parse = None if parser is None else partial(parser, *syntax.parser_arguments)
        syntax_fields = {field.name: getattr(syntax, field.name) for field in fields(syntax)}
        formats[name] = ToolCallFormat(**syntax_fields, parse=parse)
    return formats


TOOL_FORMATS = _collect_formats()
"""Detection tries these in order."""
GENERIC_FORMAT = replace(TOOL_FORMATS["hermes"], needs_tool_prompt=True, is_generic=True)
