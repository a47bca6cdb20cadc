"""Constrain tool calls in two stages: the tool's name, then its arguments.

Only the chosen tool's schema is compiled, so large tool sets are cheap and one bad schema cannot affect other tools.
"""

import json
from collections.abc import Sequence

from exo_cli.engine.core.tasks import ChatParams
from exo_cli.engine.core.tools import Tool, ToolCall
from exo_cli.engine.inference.text.json_schema import build_argument_schema
from exo_cli.engine.inference.text.structured_output import Choice
from exo_cli.engine.inference.text.tool_parser import ToolCallFormat, ToolCallParser

_HEADER_PADDING = " \n["
_BEFORE_HEADER = r"[ \n\[]"
_AFTER_ARGUMENTS = r"[}\]\n ,<\/]{1,5}"
"""Tokens such as `"}}` span the end of the arguments. Masking them would push the model to continue the value."""
_MAX_SEPARATOR_CHARACTERS = 128


def needs_tool_grammar(params: ChatParams, tool_format: ToolCallFormat) -> bool:
    """Whether to constrain a request's tool calls. Other calls keep the syntax that the model was trained on."""
    return params.must_call or tool_format.is_generic or requires_tool_grammar(params)


def requires_tool_grammar(params: ChatParams) -> bool:
    """Whether a request has strict tools, or tools together with a JSON schema."""
    return any(tool.strict or params.json_schema is not None for tool in params.enabled_tools)


def validate_strict_tools(tools: Sequence[Tool]) -> None:
    """Raise EngineError if the schema of a strict tool cannot be enforced."""
    for tool in tools:
        if tool.strict:
            build_argument_schema(tool)


class ConstrainedCalls:
    """Parses a response from its first start marker on, and supplies the constraint for the next token.

    The response is finished once a call is followed by anything but another call.
    """

    def __init__(self, parser: ToolCallParser, tool: Tool | None = None) -> None:
        """Start at the header of a call, or at the arguments of `tool`."""
        self._parser = parser
        self._headers = self._format_headers()
        self._separators = {"},{": "{", "}{": "{"}
        """The text between two calls, without whitespace, and the part of it that belongs to the next header."""
        if parser.start:
            for closing in ("", "}", "}]"):
                for end in ("", parser.end):
                    self._separators["".join(f"{closing}{end}{parser.start}".split())] = ""
        if call_start := parser.format.call_start:
            self._separators[parser.format.call_end + call_start] = call_start
        self._buffer = ""
        self._tool = tool
        self._is_between_calls = self.is_finished = False
        self.constraint: Choice | None = None

    @property
    def partial_call(self) -> str:
        """The text of the incomplete call, if any."""
        if self._is_between_calls:
            return ""
        header = self._parser.format_next_header(self._tool.name) if self._tool else ""
        return self._parser.start + header + self._buffer

    @property
    def open_arguments(self) -> tuple[str, Tool] | None:
        """The JSON so far and the tool, while a call's arguments are incomplete."""
        return (self._buffer, self._tool) if self._tool else None

    def feed(self, text: str) -> list[ToolCall]:
        self._buffer += text
        calls = list[ToolCall]()
        while self._read_separator() and (tool := self._read_header()) and (call := self._read_arguments(tool, text)):
            calls.append(call)
        return calls

    def _format_headers(self) -> dict[str, Tool]:
        tools = self._parser.tools.values()
        return {self._parser.format_next_header(tool.name).lstrip(_HEADER_PADDING): tool for tool in tools}

    def _read_separator(self) -> bool:
        """Skip to the next call. Return whether a call is open."""
        if not self._is_between_calls:
            return True
        compact = ""
        for length, character in enumerate(self._buffer, 1):
            compact += character.strip()
            if compact in self._separators:
                self._buffer, self._is_between_calls = self._separators[compact] + self._buffer[length:], False
                return True
            if length > _MAX_SEPARATOR_CHARACTERS or not any(item.startswith(compact) for item in self._separators):
                self.is_finished = True
                break
        return False

    def _read_header(self) -> Tool | None:
        if self._tool is not None:
            return self._tool
        text = self._buffer.lstrip(_HEADER_PADDING)
        if header := next(filter(text.startswith, self._headers), None):
            self._tool, self._buffer, self.constraint = self._headers[header], text.removeprefix(header), None
        elif self.constraint is None:
            # The token that completed the start marker may contain more text, which was not constrained.
            if text and (rests := tuple(item[len(text) :] for item in self._headers if item.startswith(text))):
                self.constraint = Choice(rests)
            else:
                self._buffer, self.constraint = "", Choice(tuple(self._headers), before=_BEFORE_HEADER)
        return self._tool

    def _read_arguments(self, tool: Tool, new_text: str) -> ToolCall | None:
        if self.constraint is None:
            self.constraint = Choice(schema=build_argument_schema(tool), before=" ", after=_AFTER_ARGUMENTS)
        if "}" not in new_text:
            return None
        text = self._buffer.lstrip()
        try:
            arguments, end = json.JSONDecoder().raw_decode(text)
            call = self._parser.create_call(tool.name, arguments)
        except (ValueError, RecursionError):
            return None
        self._buffer, self._tool, self.constraint, self._is_between_calls = text[end:], None, None, True
        self._headers = self._format_headers()
        return call
