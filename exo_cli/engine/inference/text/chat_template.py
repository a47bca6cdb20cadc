"""Render a model's Jinja chat template with the globals that transformers provides.

Templates are untrusted, so they run in Jinja's sandbox.
"""

import json
import re
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from copy import deepcopy
from datetime import datetime
from functools import cached_property, partial
from typing import Any, ClassVar, NoReturn

import jinja2
from jinja2 import nodes
from jinja2.exceptions import SecurityError
from jinja2.ext import Extension, loopcontrols
from jinja2.parser import Parser
from jinja2.runtime import Context, LoopContext
from jinja2.sandbox import ImmutableSandboxedEnvironment
from jinja2.utils import Namespace

from exo_cli.engine.core.lib.json_values import SURROGATE_ESCAPE, parse_untrusted_json, replace_lone_surrogates
from exo_cli.engine.core.tasks import ChatMessage
from exo_cli.engine.core.tools import Tool, ToolCall
from exo_cli.engine.inference import EngineError
from exo_cli.engine.inference.text.conversation import PROBE_QUESTION
from exo_cli.engine.inference.text.image_markers import renders_parts, with_image_parts
from exo_cli.engine.inference.text.reasoning_effort import ReasoningLevels
from exo_cli.engine.inference.text.template_fit import FittedConversation, fit_conversation
from exo_cli.engine.inference.text.tool_parser import CALL_ID_LENGTH, derive_call_id, to_openai_tools

THINKING_VARIABLES = ("enable_thinking", "thinking")
"""The variable that switches reasoning has different names in different templates."""
_EFFORT_VARIABLES = ("reasoning_effort", "reasoning_strength")
_MAX_RESULT_SIZE = 1 << 20
_LIST_EDIT = re.compile(r"\.(?:append|pop)\(")
_QUOTED_RESULT = re.compile(
    r"""(to=assistant<\|channel\|>commentary<\|message\|>" \+ message\.content)\s*\|\s*tojson"""
)
_PREFILL_END = "EXO_END_OF_PREFILL"
_PROBE_TEXT = "exo probe"
_RESERVED_KWARGS = frozenset({
    "messages", "conversation", "tools", "chat_template", "continue_final_message", "tokenize",
    "return_assistant_tokens_mask",
})  # fmt: skip
"""These would replace the conversation, or act as options of transformers' `apply_chat_template`."""

RenderFunction = Callable[[dict[str, Any]], str]
"""Renders a prompt from template variables."""


class ChatTemplate:
    """A model's chat template and its default variables, such as special tokens.

    Templates compile on first use, so a model with a missing or invalid one still loads and serves raw prompts.
    """

    def __init__(
        self,
        source: str,
        variables: Mapping[str, object],
        tool_source: str = "",
        override: RenderFunction | None = None,
        default_effort: str | None = None,
    ) -> None:
        """Use `tool_source` for requests with tools. `override` replaces Jinja if the template is Python code."""
        self.source = source or tool_source
        self.tool_source = tool_source or source
        self._variables = dict(variables)
        self._override = override
        self.is_python = override is not None
        self._default_effort = default_effort
        self._compiled: dict[str, RenderFunction] = {}

    def with_default_effort(self, level: str | None) -> ChatTemplate:
        """Return a template that reasons at `level` unless a request names another."""
        return ChatTemplate(self.source, self._variables, self.tool_source, self._override, level)

    @cached_property
    def efforts(self) -> ReasoningLevels:
        """The template's reasoning levels."""
        has_switch = self._render_effort_probe(None, think=False) != self._render_effort_probe(None)
        return ReasoningLevels(self._render_effort_probe, self.source, self._default_effort, has_switch=has_switch)

    def _render_effort_probe(self, level: str | None, *, think: bool = True) -> str | None:
        if not self.is_python and not any(name in self.source for name in _EFFORT_VARIABLES):
            return None
        variables = {**self._variables, "tools": None, "add_generation_prompt": True}
        variables |= dict.fromkeys(THINKING_VARIABLES, think)
        if level is not None:
            variables |= dict.fromkeys(_EFFORT_VARIABLES, level)
        try:
            return _render_turns(self._override or self._get_compiled(self.source), variables, [PROBE_QUESTION])
        except EngineError:
            return None

    def render(
        self,
        messages: Sequence[ChatMessage],
        tools: Sequence[Tool] = (),
        think: bool | None = None,
        *,
        reasoning_effort: str | None = None,
        template_kwargs: Mapping[str, object] | None = None,
        prompt_time: str = "",
        prefill: bool = False,
        normalize: bool = True,
    ) -> str:
        """Render the messages and the generation prompt, or with `prefill`, leave the last message open.

        `prompt_time`, in ISO 8601, replaces the current time.

        Raises:
            EngineError: The template is missing or invalid (`bad_template`), or rejects the request.
        """
        if reserved := _RESERVED_KWARGS.intersection(template_kwargs or ()):
            raise EngineError(f"chat template kwargs cannot set {min(reserved)!a}", "bad_request")
        render_function = self._override or self._get_compiled(self.tool_source if tools else self.source)
        variables: dict[str, Any] = {
            **self._variables,
            **(template_kwargs or {}),
            "tools": to_openai_tools(tools) or None,
            "add_generation_prompt": not prefill,
        }
        if prompt_time and "strftime_now" in self.source + self.tool_source:
            variables["strftime_now"] = datetime.fromisoformat(prompt_time).strftime
        if think is not None:  # Turning reasoning on keeps a mode that the request names, such as "adaptive".
            variables |= {name: think and (variables.get(name) or True) for name in THINKING_VARIABLES}
        render_turns = partial(_render_turns, render_function, variables)

        def render_probe(
            turns: Sequence[ChatMessage], *, add_generation_prompt: bool = True, has_tools: bool = True
        ) -> str:
            probe_tools = variables["tools"] and variables["tools"][:1]  # An agent's tools take long to render.
            overrides = {"tools": probe_tools if has_tools else None, "add_generation_prompt": add_generation_prompt}
            return _render_turns(render_function, variables | overrides, turns)

        fitted = FittedConversation(list(messages))
        if normalize:
            fitted = fit_conversation(messages, render_probe, prefill=prefill)
        turns = fitted.messages
        if prefill:  # Mark where the prefill ends, to cut off what the template writes after it.
            turns[-1] = turns[-1].model_copy(update={"content": f"{turns[-1].content}{_PREFILL_END} "})
        text = None
        if level := self.efforts.choose(reasoning_effort, think):
            with suppress(EngineError):  # A template may reject a level beside other options, such as no reasoning.
                text = render_turns(turns, **dict.fromkeys(_EFFORT_VARIABLES, level))
        if text is None:
            text = render_turns(turns)
        text = fitted.complete(text)
        return _truncate_after_prefill(text) if prefill else text

    def _get_compiled(self, source: str) -> RenderFunction:
        if source not in self._compiled:
            self._compiled[source] = _adapt_inputs(_compile(source), self._variables)
        return self._compiled[source]


def _render_turns(
    render: RenderFunction, variables: dict[str, Any], turns: Sequence[ChatMessage], **defaults: object
) -> str:
    """Render `turns`, with `defaults` for the variables that are not set. Raises EngineError if that fails."""
    try:
        return _render_accepted_form(render, {**defaults, **variables}, to_template_messages(turns))
    except Exception as error:  # Templates can raise any exception.
        raise EngineError(f"the chat template rejected the messages: {error}", "bad_request") from error


def _render_accepted_form(render: RenderFunction, variables: dict[str, Any], messages: list[dict[str, Any]]) -> str:
    """Try the messages with images as content parts, then as they are, then with call arguments as JSON text."""
    image_messages = with_image_parts(messages)
    if image_messages != messages:
        with suppress(Exception):  # The templates of some fine-tunes accept only strings.
            prompt = render({**variables, "messages": image_messages})
            if renders_parts(prompt, messages):
                return prompt
    try:
        return render({**variables, "messages": messages})
    except TypeError, jinja2.TemplateError:  # DeepSeek's concatenate the arguments, and Apertus's rejects `{}`.
        return render({**variables, "messages": with_string_arguments(messages)})


def is_valid_template(source: str) -> bool:
    """Check that a template exists and parses. Unlike compiling, this evaluates none of its expressions."""
    try:
        _create_environment().parse(source)
    except jinja2.TemplateSyntaxError, RecursionError, ValueError:
        return False
    return bool(source)


def _create_environment(*, edits_lists: bool = False) -> jinja2.Environment:
    sandbox = _ListEditingSandbox if edits_lists else _Sandbox
    environment = sandbox(trim_blocks=True, lstrip_blocks=True, extensions=[loopcontrols, _GenerationTag])
    environment.filters["tojson"] = _tojson
    environment.globals.update(raise_exception=_raise_template_error, strftime_now=time.strftime, documents=None)
    return environment


def _adapt_inputs(render: RenderFunction, defaults: Mapping[str, object]) -> RenderFunction:
    """Wrap `render` so that it passes its variables in the form that the template needs.

    Some templates require a list of tools, content as a list of parts, or a reasoning field. The first variant that
    renders a probe conversation wins. If none does, `render` is returned unchanged.
    """

    def render_with_tool_list(variables: dict[str, Any]) -> str:
        return render({**variables, "tools": variables["tools"] or []})

    def render_with_parts(variables: dict[str, Any]) -> str:
        return render({**variables, "messages": [_with_content_parts(turn) for turn in variables["messages"]]})

    def render_with_reasoning(variables: dict[str, Any]) -> str:
        return render({**variables, "messages": [{"reasoning_content": "", **turn} for turn in variables["messages"]]})

    messages = [{"role": role, "content": _PROBE_TEXT} for role in ("user", "assistant", "user")]
    for candidate in (render, render_with_tool_list, render_with_parts, render_with_reasoning):
        with suppress(Exception):  # Templates can raise any exception.
            if _PROBE_TEXT in candidate({**defaults, "messages": messages, "tools": None}):
                return candidate
    return render


def _with_content_parts(turn: dict[str, Any]) -> dict[str, Any]:
    if isinstance(turn["content"], str):
        return {**turn, "content": [{"type": "text", "text": turn["content"]}]}
    return turn


def _compile(source: str) -> RenderFunction:
    if not source:
        raise EngineError("the model has no chat template, so it supports only text completion", "bad_template")
    if "trained by OpenAI" in source:  # gpt-oss's template quotes a result as JSON, which openai-harmony does not.
        source = _QUOTED_RESULT.sub(r"\1", source)
    edits_lists = bool(_LIST_EDIT.search(source))
    try:
        template = _create_environment(edits_lists=edits_lists).from_string(source)
    except jinja2.TemplateSyntaxError as error:
        raise EngineError(f"invalid chat template: line {error.lineno}: {error.message}", "bad_template") from error
    except (SyntaxError, RecursionError, ValueError) as error:  # from the Python code that Jinja generates
        raise EngineError(f"invalid chat template: {error}", "bad_template") from error
    return lambda variables: template.render(deepcopy(variables) if edits_lists else variables)


def _truncate_after_prefill(text: str) -> str:
    """Cut a rendered prompt where the assistant's prefill ends, so that the model continues the prefill.

    Before rendering, the prefill was extended with the `_PREFILL_END` marker and then one space.
    """
    prompt, marker, rest = text.rpartition(_PREFILL_END)
    if not marker:
        raise EngineError("the chat template cannot continue an assistant message", "bad_request")
    # If the space is gone, the template trims messages. The marker kept it from trimming the prefill, so do that here.
    template_trims_messages = not rest.startswith(" ")
    return prompt.rstrip() if template_trims_messages else prompt


class _Sandbox(ImmutableSandboxedEnvironment):
    """A sandbox that bounds `*` and `**`, either of which can block the interpreter uninterruptibly."""

    intercepted_binops = frozenset({"*", "**"})

    def getattr(self, obj: Any, attribute: str) -> Any:
        """Look up a message's key without first raising AttributeError, which dominates a long rendering."""
        if type(obj) is dict and attribute in obj and not hasattr(obj, attribute):
            return obj[attribute]
        return super().getattr(obj, attribute)

    def is_safe_attribute(self, obj: Any, attr: str, value: Any) -> bool:
        if type(obj) in (LoopContext, Namespace):  # Jinja's other rules are slow, and concern other types.
            return not attr.startswith("_")
        return super().is_safe_attribute(obj, attr, value)

    def call_binop(self, context: Context, operator: str, left: Any, right: Any) -> Any:
        if _estimate_result_size(operator, left, right) > _MAX_RESULT_SIZE:
            raise SecurityError(f"the result of {operator} is too large")
        return super().call_binop(context, operator, left, right)


class _ListEditingSandbox(_Sandbox):
    """For templates written for llama.cpp, which allows `append` and `pop`. They must get a copy of their variables."""

    def is_safe_attribute(self, obj: Any, attr: str, value: Any) -> bool:
        return (isinstance(obj, list) and attr in ("append", "pop")) or super().is_safe_attribute(obj, attr, value)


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
        next(parser.stream)
        return parser.parse_statements(("name:endgeneration",), drop_needle=True)


def to_template_messages(messages: Sequence[ChatMessage]) -> list[dict[str, Any]]:
    """Convert messages to the transformers format, adding the tool name to each tool result."""
    tool_names = {call.id: call.name for message in messages for call in message.calls}
    return [_to_template_message(message, tool_names) for message in messages]


def with_string_arguments(messages: list[dict[str, Any]]) -> list[dict[str, Any]]:
    """Serialize the arguments of the tool calls in template messages."""

    def serialize(call: dict[str, Any]) -> dict[str, Any]:
        return call | {"function": call["function"] | {"arguments": _tojson(call["function"]["arguments"])}}

    return [
        turn | {"tool_calls": list(map(serialize, turn["tool_calls"]))} if "tool_calls" in turn else turn
        for turn in messages
    ]


def _to_template_message(message: ChatMessage, tool_names: Mapping[str, str]) -> dict[str, Any]:
    """Convert a message to the transformers format, with its reasoning under every key that templates read."""
    fields: dict[str, Any] = {"role": message.role, "content": message.content}
    if message.reasoning:
        fields["reasoning_content"] = fields["reasoning"] = message.reasoning
        if not (message.content and message.calls):
            # gpt-oss reads this key, and its template rejects a call that has both content and thinking.
            fields["thinking"] = message.reasoning
    if message.calls:
        fields["tool_calls"] = [
            {
                "id": _normalize_call_id(call.id),
                "type": "function",
                "function": {"name": call.name, "arguments": _parse_replayed_arguments(call)},
            }
            for call in message.calls
        ]
    if message.call_id is not None:
        fields |= {"tool_call_id": _normalize_call_id(message.call_id), "name": tool_names.get(message.call_id, "")}
    return fields


def _parse_replayed_arguments(call: ToolCall) -> dict[str, Any]:
    """Return the arguments of an earlier call as an object. Malformed ones are kept as text under one key.

    Clients resend their history, so an error would block every later turn.
    """
    with suppress(ValueError, RecursionError):
        arguments = parse_untrusted_json(call.arguments)
        if SURROGATE_ESCAPE.search(call.arguments):
            arguments = replace_lone_surrogates(arguments)
        if isinstance(arguments, dict):
            return arguments
    return {"arguments": call.arguments} if call.arguments.strip() else {}


def _normalize_call_id(call_id: str) -> str:
    """Return a call ID that strict templates accept, since the original may come from another model."""
    is_accepted = ":" in call_id or (call_id.isalnum() and len(call_id) == CALL_ID_LENGTH)
    return call_id if is_accepted else derive_call_id(call_id)


def _tojson(
    value: Any,
    ensure_ascii: bool = False,
    indent: int | None = None,
    separators: tuple[str, str] | None = None,
    sort_keys: bool = False,
) -> str:
    value = list(value) if isinstance(value, Iterator) else value  # the result of a filter such as `map`
    return json.dumps(value, ensure_ascii=ensure_ascii, indent=indent, separators=separators, sort_keys=sort_keys)


def _raise_template_error(message: str) -> NoReturn:
    raise jinja2.TemplateError(message)
