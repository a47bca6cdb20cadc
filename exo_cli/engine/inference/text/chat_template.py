"""Chat templates: messages to the text of a prompt, as the model's own Jinja template says.

It knows what templates may use (the names that the transformers library gives them) and runs them in Jinja's sandbox,
because a template comes with the model, from anybody. It knows no tokens.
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
from exo_cli.engine.inference.text.tool_parser import ID_LETTERS, arguments_of, described, short_id

_LARGEST = 1 << 20


class ChatTemplate:
    """One template with the names of special tokens that it may use."""

    def __init__(self, source: str, names: Mapping[str, object]) -> None:
        """Compile `source`; `names` are there for each prompt.

        Raises:
            EngineError: it is no template.
        """
        environment = _Sandbox(trim_blocks=True, lstrip_blocks=True, extensions=[loopcontrols, _Generation])
        environment.filters["tojson"] = _tojson
        environment.globals["raise_exception"] = _refuse
        environment.globals["strftime_now"] = time.strftime
        self._names = dict(names)
        try:
            self._template = environment.from_string(source)
        except jinja2.TemplateError as error:
            raise EngineError(f"the chat template of this model cannot be read: {error}", "bad_model") from error

    def render(self, messages: Sequence[ChatMessage], tools: Sequence[Tool] = (), think: bool | None = None) -> str:
        """The text of the prompt, up to where the model is to go on.

        Raises:
            EngineError: the template refuses these messages.
        """
        # Some families have the one name for it, some the other.
        names = self._names if think is None else {**self._names, "enable_thinking": think, "thinking": think}
        words = words_of(messages)
        with refusing():
            return self._template.render(
                messages=words, tools=described(tools) or None, documents=None, add_generation_prompt=True, **names
            )


@contextmanager
def refusing() -> Iterator[None]:
    """Whatever a template raises inside is the refusal of a request."""
    try:
        yield
    except Exception as error:  # Templates raise what they like.
        raise EngineError(f"the chat template of this model refuses these messages: {error}", "bad_request") from error


class _Sandbox(ImmutableSandboxedEnvironment):
    """Refuses the two operations of which a single one can take Python for ever: nothing would end the process."""

    intercepted_binops = frozenset({"*", "**"})

    def call_binop(self, context: Context, operator: str, left: Any, right: Any) -> Any:
        """Compute it if that is soon done.

        Raises:
            SecurityError: it is not.
        """
        if _size(operator, left, right) > _LARGEST:
            raise SecurityError(f"what {operator} makes there is too large")
        return super().call_binop(context, operator, left, right)


def _size(operator: str, left: Any, right: Any) -> int:
    """Bits of a number, or entries of what is repeated."""
    match left, right:
        case int(), int():
            return left.bit_length() * right if operator == "**" else left.bit_length() + right.bit_length()
        case str() | list() | tuple(), int():
            return len(left) * right
        case int(), str() | list() | tuple():
            return left * len(right)
        case _:
            return 0


class _Generation(Extension):
    """{% generation %} tells a training what the model has written; in a prompt it says nothing."""

    tags: ClassVar = {"generation"}  # type: ignore[misc]  # jinja2 reads it off the class, and says otherwise

    def parse(self, parser: Parser) -> list[nodes.Node]:
        """What is inside."""
        next(parser.stream)
        return parser.parse_statements(("name:endgeneration",), drop_needle=True)


def words_of(messages: Sequence[ChatMessage]) -> list[dict[str, Any]]:
    """Messages as templates know them, where each result of a tool has that tool's name.

    Raises:
        EngineError: the arguments of a call are none.
    """
    names = {call.id: call.name for message in messages for call in message.calls}
    return [_words_of(message, names) for message in messages]


def _words_of(message: ChatMessage, names: Mapping[str, str]) -> dict[str, Any]:
    # No template has heard of developers.
    role = "system" if message.role == "developer" else message.role
    words: dict[str, Any] = {"role": role, "content": message.content}
    if message.reasoning:
        words["reasoning_content"] = message.reasoning
        if not message.content:
            # What gpt-oss calls it; its template refuses a message that has both.
            words["thinking"] = message.reasoning
    if message.calls:
        words["tool_calls"] = [
            {
                "id": _id_for(call.id),
                "type": "function",
                "function": {"name": call.name, "arguments": arguments_of(call)},
            }
            for call in message.calls
        ]
    if message.call_id is not None:
        words |= {"tool_call_id": _id_for(message.call_id), "name": names.get(message.call_id, "")}
    return words


def _id_for(given: str) -> str:
    """An id that any template takes: some refuse all but theirs, and a conversation may have begun elsewhere."""
    return given if ":" in given or (given.isalnum() and len(given) == ID_LETTERS) else short_id(given)


def _tojson(value: Any, ensure_ascii: bool = False, indent: int | None = None, sort_keys: bool = False) -> str:
    return json.dumps(value, ensure_ascii=ensure_ascii, indent=indent, sort_keys=sort_keys)


def _refuse(message: str) -> NoReturn:
    raise jinja2.TemplateError(message)
