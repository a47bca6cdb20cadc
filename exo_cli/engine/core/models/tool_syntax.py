"""The syntax of tool calls, as data. `inference/text/tool_formats.py` has the parsers that it names."""

import re
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Literal

NAME, INDEX = "$name", "$index"
"""Placeholders for a tool's name and for the number of earlier calls in the conversation."""
TO_FUNCTIONS = "to=functions."
"""What precedes a tool's name in the header of a Harmony message."""
XML_FUNCTION_CLOSER = "</parameter></function>"

Parser = Literal[
    "json",
    "keyed_json",
    "header_json",
    "list_or_header_json",
    "tagged",
    "elements",
    "key_value",
    "python",
    "channel",
    "mlx_lm",
]


@dataclass(frozen=True, slots=True)
class ToolSyntax:
    """A model's tool call delimiters, and how to parse the text between them.

    An empty `end` means the end of the response. With an empty `start`, a response that begins with "{" is a call.

    Attributes:
        parser_arguments: The patterns that `parser` takes, or the name of a module in `mlx_lm.tool_parsers`.
        header: The text between `start` and the JSON arguments of a constrained call.
        recipient: A message header that may precede `start`.
        call_start, call_end: The delimiters of each call, if `start` and `end` enclose several.
        call_id: The ID that the template must be given for a call, if it writes that instead of the name.
        closers: The texts that can end a call from inside a string argument, if that is not JSON.
    """

    start: str
    end: str
    parser: Parser = "json"
    parser_arguments: tuple[str, ...] = ()
    header: str = f'{{"name": "{NAME}", "arguments":'
    recipient: str = ""
    call_start: str = ""
    call_end: str = ""
    call_id: str = ""
    closers: tuple[str, ...] = ()


def create_mlx_lm_syntax(module: str, start: str, end: str, closer: str) -> ToolSyntax:
    """Return a syntax that a module of `mlx_lm.tool_parsers` parses."""
    return ToolSyntax(start, end, "mlx_lm", (module,), closers=(closer,))


def create_tagged_syntax(tag: str, call: str, argument: str, closer: str) -> ToolSyntax:
    """Return an XML-like syntax. The pattern `call` captures (name, body), and `argument` captures (key, value)."""
    return ToolSyntax(f"<{tag}>", f"</{tag}>", "tagged", (call, argument), closers=(closer,))


def create_key_value_syntax(tag: str) -> ToolSyntax:
    """Return a syntax of `arg_key` and `arg_value` elements, in which every tag name is substituted into `tag`."""
    call, key, value = (re.escape(tag.format(name)) for name in ("tool_call", "arg_key", "arg_value"))
    return create_tagged_syntax(
        tag.format("tool_calls"),
        rf"<{call}>\s*([^\s<]+)(.*?)</{call}>",
        rf"<{key}>(.*?)</{key}>.*?<{value}>(.*?)</{value}>",
        f"</{tag.format('arg_value')}></{tag.format('tool_call')}>",
    )


def create_invoke_syntax(tag: str, namespace: str = "") -> ToolSyntax:
    """Return a syntax of `invoke` and `parameter` elements."""
    name = r"""name=["']?([^"'>]+)"""
    call = rf"<{namespace}invoke {name}[^>]*>(.*?)</{namespace}invoke>"
    argument = rf'<{namespace}parameter {name}(?:" string="(true|false)")?[^>]*>(.*?)</{namespace}parameter>'
    return create_tagged_syntax(namespace + tag, call, argument, f"</{namespace}parameter></{namespace}invoke>")


def create_section_syntax(markers: Sequence[str], name: str = r"(\S+?)", call_id: str = "") -> ToolSyntax:
    """Return a syntax in which each call of a section has delimiters, and a header that the pattern `name` matches."""
    start, call_start, separator, call_end, end = markers
    header_pattern = rf"(?:\s*{re.escape(call_end)})?\s*{re.escape(call_start)}\s*{name}\s*{re.escape(separator)}"
    return ToolSyntax(
        start,
        end,
        "header_json",
        (header_pattern,),
        header=(call_id or NAME) + separator,
        call_start=call_start,
        call_end=call_end,
        call_id=call_id,
    )
