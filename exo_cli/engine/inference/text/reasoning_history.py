"""Keep a model's earlier reasoning in the prompt: between its tool calls, and where it can, across user turns."""

from collections.abc import Callable
from contextlib import suppress
from functools import partial

from exo_cli.engine.core.tasks import ChatMessage, ChatParams
from exo_cli.engine.inference import EngineError
from exo_cli.engine.inference.text.chat_template import ChatTemplate
from exo_cli.engine.inference.text.output_parser import ReasoningMarkers

_QUESTION_SENTINEL, _REASONING_SENTINEL, _RESULT_SENTINEL = "exo0marker", "exo1marker", "exo2marker"
PRESERVING_VALUES = {
    "preserve_thinking": True,
    "preserved_thinking": True,
    "keep_past_thinking": True,
    "clear_thinking": False,
    "drop_thinking": False,
    "truncate_history_thinking": False,
    "think_render_option": "all",
}
"""The template variables that keep the reasoning of earlier turns, and the values with which they do."""


def preserve_reasoning(params: ChatParams, template: ChatTemplate) -> ChatParams:
    """If the request offers tools, set the template variables that keep the reasoning of earlier turns in the prompt.

    A template that drops old reasoning changes the prompt's prefix, so an agent's long turn would be prefilled again.
    The request's own `template_kwargs` take precedence.
    """
    jinja_source = template.tool_source
    variables = {name: value for name, value in PRESERVING_VALUES.items() if name in jinja_source}
    if not params.listed_tools or not variables:
        return params
    return params.model_copy(update={"template_kwargs": variables | (params.template_kwargs or {})})


def inline_reasoning(
    params: ChatParams, markers: ReasoningMarkers | None, render: Callable[[ChatParams], str]
) -> ChatParams:
    """Move the reasoning of earlier tool-calling messages from their `reasoning` field into their content.

    This keeps the reasoning in the prompt if the chat template ignores that field. Other templates are unaffected.
    """
    if markers is None:
        return params
    if markers.wrappers:  # The model writes tags around its content, and reasoning does not belong inside those tags.
        return params
    messages = list(params.messages)
    start = _find_kept_reasoning_start(params)
    render_turn = partial(_render_probe, params, render)
    # Finding the delimiters takes several renderings, so do it once for messages with content and once for the rest.
    delimiters_by_has_content = dict[bool, tuple[str, str] | None]()
    for index, message in enumerate(messages[start:], start):
        if message.calls and message.reasoning:
            has_content = bool(message.content)
            if has_content not in delimiters_by_has_content:
                delimiters_by_has_content[has_content] = _find_reasoning_delimiters(markers, render_turn, message)
            delimiters = delimiters_by_has_content[has_content]
            if delimiters is not None:  # None means that moving the reasoning is unnecessary or does not work.
                messages[index] = _move_reasoning(message, *delimiters)
    return params.model_copy(update={"messages": tuple(messages)})


def _find_kept_reasoning_start(params: ChatParams) -> int:
    """Return the index at which the current turn starts, or 0 if a template variable keeps all reasoning."""
    template_kwargs = params.template_kwargs or {}
    if any(item in PRESERVING_VALUES.items() for item in template_kwargs.items()):
        return 0
    start = 0
    follows_result = False  # A user's message there continues the turn.
    for index, message in enumerate(params.messages):
        if message.role in {"assistant", "tool"}:
            follows_result = message.role == "tool"
        elif message.role == "user" and not follows_result:
            start = index
    return start


def _find_reasoning_delimiters(
    markers: ReasoningMarkers, render_turn: Callable[[ChatMessage], str], message: ChatMessage
) -> tuple[str, str] | None:
    """Return the texts to put before and after the reasoning when moving it into a tool-calling message's content.

    Return None if the template renders the `reasoning` field itself, or if no delimiters yield a valid reasoning block.
    """
    # The probe has the same shape as `message`, but dummy text, and a sentinel word as its reasoning.
    dummy_call = message.calls[0].model_copy(update={"arguments": "{}"})
    dummy_content = "text" if message.content else ""
    probe = ChatMessage(role="assistant", content=dummy_content, reasoning=_REASONING_SENTINEL, calls=(dummy_call,))
    if _REASONING_SENTINEL in render_turn(probe):
        return None
    with_markers = f"{markers.start}\n", f"\n{markers.end}\n"
    without_markers = "", "\n\n"  # The template of gpt-oss adds reasoning markers around such content itself.
    for delimiters in (with_markers, without_markers):
        turn = render_turn(_move_reasoning(probe, *delimiters))
        if _is_in_first_reasoning_block(_REASONING_SENTINEL, turn, markers):
            return delimiters
    return None


def _is_in_first_reasoning_block(word: str, turn: str, markers: ReasoningMarkers) -> bool:
    """Whether `word` lies between the first start marker in `turn` and the end marker that closes that block."""
    before_word, found_word, after_word = turn.partition(word)
    _, _, since_start_marker = before_word.partition(markers.start)
    is_first_block_open = before_word.count(markers.start) == 1 and markers.end not in since_start_marker
    return bool(found_word) and is_first_block_open and markers.end in after_word


def _render_probe(params: ChatParams, render: Callable[[ChatParams], str], message: ChatMessage) -> str:
    """Return how the template renders `message`, an assistant message with a tool call, or "" if rendering fails."""
    result = ChatMessage(role="tool", content=_RESULT_SENTINEL, call_id=message.calls[0].id)
    # Add a second call, so that the template treats `message` as an earlier assistant message and not as the latest.
    next_call = ChatMessage(role="assistant", content="", calls=message.calls)
    messages = (ChatMessage(role="user", content=_QUESTION_SENTINEL), message, result, next_call, result)
    with suppress(EngineError):
        prompt = render(params.model_copy(update={"messages": messages}))
        after_question = prompt.partition(_QUESTION_SENTINEL)[2]
        return after_question.partition(_RESULT_SENTINEL)[0]
    return ""


def _move_reasoning(message: ChatMessage, opening: str, closing: str) -> ChatMessage:
    content = f"{opening}{(message.reasoning or '').strip()}{closing}{message.content}"
    return message.model_copy(update={"content": content.rstrip("\n"), "reasoning": None})
