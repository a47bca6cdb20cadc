"""The syntax of tool calls, as data. The parsers and grammars in `inference/text/` both derive from it.

In a template, a line break stands for optional whitespace, and `$(` and `$)` enclose what a model may omit.
"""

import re
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Literal

NAME, KEY, TYPE = "$name", "$key", "$type"
"""Placeholders for a tool's name, an argument's name, and the label of an argument's type."""
INDEX, POSITION = "$index", "$position"
"""Placeholders for the number of earlier calls in the conversation, and a call's position in its response from 1."""
TO_FUNCTIONS = "to=functions."
"""What precedes a tool's name in the header of a Harmony message."""
_OPTIONAL_WHITESPACE = "\n"

Parser = Literal["json", "keyed_json", "header_json", "list_or_header_json", "arguments", "elements", "channel"]


@dataclass(frozen=True, slots=True)
class ArgumentSyntax:
    """The templates of what follows a call's header. A value ends at `value_end`, or else is a literal.

    Attributes:
        argument: The text before a value.
        closing: The text after the last argument. If it is empty, the format's end marker follows.
        opening, separator: The text before the first argument, and between two.
        quotes: The string delimiters of literals that are not JSON.
        padding: The text on either side of a value that is not part of it.
        escape: Delimiters within which `value_end` is text.
        type_labels: The values of `$type`: first that of a string, then those of other types.
        json_block: The templates around a JSON object that may replace the arguments.
        has_python_values: Lists and objects are written as Python prints them, not as JSON.
    """

    argument: str
    value_end: str = ""
    closing: str = ""
    opening: str = ""
    separator: str = ""
    quotes: tuple[str, ...] = ()
    padding: str = ""
    escape: tuple[str, str] | None = None
    type_labels: tuple[str, ...] = ()
    json_block: tuple[str, str] | None = None
    has_python_values: bool = False


JSON_ARGUMENTS = ArgumentSyntax(f'"{KEY}"\n:', closing="}", opening="{", separator=",")


@dataclass(frozen=True, slots=True)
class ToolSyntax:
    """A model's tool call delimiters, and how to parse the text between them.

    An empty `end` means the end of the response. With an empty `start`, a call can only begin the response.

    Attributes:
        parser_arguments: The patterns that `parser` takes.
        header: The template of the text between `start` and a call's arguments.
        recipient: A message header that may precede `start`.
        call_start, call_end: The delimiters of each call with JSON arguments, if `start` and `end` enclose several.
        call_id: The ID that the template must be given for a call, if it writes that instead of the name.
    """

    start: str
    end: str
    parser: Parser = "json"
    parser_arguments: tuple[str, ...] = ()
    header: str = f'{{"name": "{NAME}", "arguments":'
    arguments: ArgumentSyntax = JSON_ARGUMENTS
    recipient: str = ""
    call_start: str = ""
    call_end: str = ""
    call_id: str = ""


def create_function_syntax(tag: str, padding: str = "", *, has_python_values: bool = False) -> ToolSyntax:
    """Return a syntax of `function` and `parameter` elements."""
    arguments = ArgumentSyntax(
        f"<parameter={KEY}>", "</parameter>\n", "</function>", padding=padding, has_python_values=has_python_values
    )
    return ToolSyntax(f"<{tag}>", f"</{tag}>", parser="arguments", header=f"<function={NAME}>", arguments=arguments)


def create_key_value_syntax(tag: str, section_header: str = "") -> ToolSyntax:
    """Return a syntax that writes each argument as `<arg_key>KEY</arg_key><arg_value>VALUE</arg_value>`.

    Args:
        tag: The format string for all tag names. For example, `longcat_{}` turns `arg_key` into `longcat_arg_key`.
        section_header: The template of the text that names the tool in each call. If it is set, calls are grouped in
            a section: `<tool_calls><tool_call>HEADER ARGUMENTS</tool_call>...</tool_calls>`.
            If it is empty, each call stands alone: `<tool_call>NAME ARGUMENTS</tool_call>`.
    """
    section_tag, call_tag, key_tag, value_tag = map(tag.format, ("tool_calls", "tool_call", "arg_key", "arg_value"))
    if section_header:
        outer_tag = section_tag
        header = f"<{call_tag}>\n{section_header}"
        closing = f"</{call_tag}>"
    else:
        outer_tag = call_tag
        header = NAME
        closing = ""
    argument = f"<{key_tag}>{KEY}</{key_tag}>\n<{value_tag}>"
    arguments = ArgumentSyntax(argument, value_end=f"</{value_tag}>", closing=closing)
    return ToolSyntax(f"<{outer_tag}>", f"</{outer_tag}>", parser="arguments", header=header, arguments=arguments)


def create_invoke_syntax(tag: str, namespace: str = "", *, marks_strings: bool = False) -> ToolSyntax:
    """Return a syntax of `invoke` and `parameter` elements within `tag`, all prefixed with `namespace`.

    A call looks like `<invoke name="get_time"><parameter name="zone" string="true">UTC</parameter></invoke>`.
    The optional `string` attribute says whether the value is a string. It is allowed only with `marks_strings`.
    """
    string_attribute = _make_optional(f' string="{TYPE}"') if marks_strings else ""
    arguments = ArgumentSyntax(
        argument=f'<{namespace}parameter name="{KEY}"{string_attribute}>',
        value_end=f"</{namespace}parameter>{_OPTIONAL_WHITESPACE}",
        closing=f"</{namespace}invoke>",
        # The placeholder `TYPE` is replaced by the first label for a string, and by the second for any other value.
        type_labels=("true", "false") if marks_strings else (),
    )
    header = f'<{namespace}invoke name="{NAME}">'
    outer_tag = namespace + tag
    # The parser called "arguments" reads a call by following the templates in `header` and `arguments`.
    return ToolSyntax(f"<{outer_tag}>", f"</{outer_tag}>", parser="arguments", header=header, arguments=arguments)


def _make_optional(template: str) -> str:
    return f"$({template}$)"


def create_brace_syntax(start: str, end: str, quote: str) -> ToolSyntax:
    """Return a syntax like `call:name{key:value}`, with a token for a quote."""
    arguments = ArgumentSyntax(f"{KEY}:", closing="}", opening="{", separator=",", quotes=(quote,))
    return ToolSyntax(start, end, "arguments", header=f"call:{NAME}", arguments=arguments)


def create_section_syntax(markers: Sequence[str], name: str = r"(\S+?)", call_id: str = "") -> ToolSyntax:
    """Return a syntax in which the `markers` START and END enclose one or more calls.

    A call looks like `CALL_START LABEL SEPARATOR {"zone": "UTC"} CALL_END`. By default, LABEL is the tool's name.

    Args:
        name: A regex that matches LABEL. Its group captures the tool's name.
        call_id: A template for LABEL, if LABEL is a call ID such as `functions.get_time:0`.
    """
    start, call_start, separator, call_end, end = markers
    label_template = call_id or NAME  # In a template, `NAME` is the placeholder for the tool's name.
    previous_call_end = rf"(?:\s*{re.escape(call_end)})?"  # This is optional because the first call follows no other.
    header_regex = rf"{previous_call_end}\s*{re.escape(call_start)}\s*{name}\s*{re.escape(separator)}"
    return ToolSyntax(
        start,
        end,
        parser="header_json",
        parser_arguments=(header_regex,),
        header=label_template + separator,
        call_start=call_start,
        call_end=call_end,
        call_id=call_id,
    )
