"""Render a model's Jinja chat template with the globals that transformers provides.

Templates are untrusted, so they run in Jinja's sandbox.
"""

import json
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any, ClassVar, NoReturn

import jinja2
from jinja2 import nodes
from jinja2.exceptions import SecurityError
from jinja2.ext import Extension, loopcontrols
from jinja2.parser import Parser
from jinja2.runtime import Context
from jinja2.sandbox import ImmutableSandboxedEnvironment

from exo_cli.engine.core.tasks import ChatMessage
from exo_cli.engine.core.tools import Tool
from exo_cli.engine.inference import EngineError
from exo_cli.engine.inference.text.tool_parser import (
    CALL_ID_LENGTH,
    derive_call_id,
    parse_call_arguments,
    to_openai_tools,
)

_MAX_RESULT_SIZE = 1 << 20


class ChatTemplate:
    """A compiled chat template and its default variables, such as special tokens."""

    def __init__(self, source: str, variables: Mapping[str, object]) -> None:
        """Compile `source`. Raises EngineError if the template is invalid."""
        environment = _Sandbox(trim_blocks=True, lstrip_blocks=True, extensions=[loopcontrols, _GenerationTag])
        environment.filters["tojson"] = _tojson
        environment.globals["raise_exception"] = _raise_template_error
        environment.globals["strftime_now"] = time.strftime
        self._variables = dict(variables)
        try:
            self._template = environment.from_string(source)
        except jinja2.TemplateError as error:
            raise EngineError(f"invalid chat template: {error}", "bad_model") from error

    def render(self, messages: Sequence[ChatMessage], tools: Sequence[Tool] = (), think: bool | None = None) -> str:
        """Render the messages and the generation prompt. Raises EngineError if the template rejects them."""
        # The variable's name differs between architectures.
        variables = (
            self._variables if think is None else {**self._variables, "enable_thinking": think, "thinking": think}
        )
        template_messages = to_template_messages(messages)
        with convert_template_errors():
            return self._template.render(
                messages=template_messages,
                tools=to_openai_tools(tools) or None,
                documents=None,
                add_generation_prompt=True,
                **variables,
            )


@contextmanager
def convert_template_errors() -> Iterator[None]:
    """Convert any exception from a template to a `bad_request` EngineError."""
    try:
        yield
    except Exception as error:  # Templates can raise any exception.
        raise EngineError(f"the chat template rejected the messages: {error}", "bad_request") from error


class _Sandbox(ImmutableSandboxedEnvironment):
    """A sandbox that bounds `*` and `**`, either of which can block the interpreter uninterruptibly."""

    intercepted_binops = frozenset({"*", "**"})

    def call_binop(self, context: Context, operator: str, left: Any, right: Any) -> Any:
        """Apply the operator, or raise SecurityError if the result would be too large."""
        if _estimate_result_size(operator, left, right) > _MAX_RESULT_SIZE:
            raise SecurityError(f"the result of {operator} is too large")
        return super().call_binop(context, operator, left, right)


def _estimate_result_size(operator: str, left: Any, right: Any) -> int:
    """Estimate the result's size: bits for an integer, items for a repeated sequence."""
    match left, right:
        case int(), int():
            return left.bit_length() * right if operator == "**" else left.bit_length() + right.bit_length()
        case str() | list() | tuple(), int():
            return len(left) * right
        case int(), str() | list() | tuple():
            return left * len(right)
        case _:
            return 0


class _GenerationTag(Extension):
    """Accepts `{% generation %}`, which marks assistant tokens for training and does not affect prompts."""

    tags: ClassVar = {"generation"}  # type: ignore[misc]  # jinja2 types this class attribute as an instance one

    def parse(self, parser: Parser) -> list[nodes.Node]:
        """Return the block's body unchanged."""
        next(parser.stream)
        return parser.parse_statements(("name:endgeneration",), drop_needle=True)


def to_template_messages(messages: Sequence[ChatMessage]) -> list[dict[str, Any]]:
    """Convert messages to the transformers format, adding the tool name to each tool result.

    Raises:
        EngineError: A tool call's arguments are not a JSON object.
    """
    tool_names = {call.id: call.name for message in messages for call in message.calls}
    return [_to_template_message(message, tool_names) for message in messages]


def _to_template_message(message: ChatMessage, tool_names: Mapping[str, str]) -> dict[str, Any]:
    # Templates do not support the developer role.
    role = "system" if message.role == "developer" else message.role
    fields: dict[str, Any] = {"role": role, "content": message.content}
    if message.reasoning:
        fields["reasoning_content"] = message.reasoning
        if not message.content:
            # gpt-oss uses this key, and its template rejects messages that also have content.
            fields["thinking"] = message.reasoning
    if message.calls:
        fields["tool_calls"] = [
            {
                "id": _normalize_call_id(call.id),
                "type": "function",
                "function": {"name": call.name, "arguments": parse_call_arguments(call)},
            }
            for call in message.calls
        ]
    if message.call_id is not None:
        fields |= {"tool_call_id": _normalize_call_id(message.call_id), "name": tool_names.get(message.call_id, "")}
    return fields


def _normalize_call_id(call_id: str) -> str:
    """Return a call ID that strict templates accept, since the original may come from another model."""
    return (
        call_id if ":" in call_id or (call_id.isalnum() and len(call_id) == CALL_ID_LENGTH) else derive_call_id(call_id)
    )


def _tojson(value: Any, ensure_ascii: bool = False, indent: int | None = None, sort_keys: bool = False) -> str:
    return json.dumps(value, ensure_ascii=ensure_ascii, indent=indent, sort_keys=sort_keys)


def _raise_template_error(message: str) -> NoReturn:
    raise jinja2.TemplateError(message)
