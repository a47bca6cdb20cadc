"""Keep a model's earlier reasoning in the prompt: between its tool calls, and where it can, across user turns."""

from collections.abc import Callable
from contextlib import suppress
from functools import partial

from exo_cli.engine.core.tasks import ChatMessage, ChatParams
from exo_cli.engine.inference import EngineError
from exo_cli.engine.inference.text.chat_template import ChatTemplate
from exo_cli.engine.inference.text.output_parser import ReasoningMarkers

_QUESTION, _REASONING, _RESULT = "exo0marker", "exo1marker", "exo2marker"
_PRESERVING_VALUES = {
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
    """Make the template keep all reasoning if the request offers tools, unless the request sets that variable itself.

    Otherwise each user message rewrites the turn before it, and an agent's long turn is prefilled again.
    """
    variables = {name: value for name, value in _PRESERVING_VALUES.items() if name in template.tool_source}
    if not params.tools or not variables:
        return params
    return params.model_copy(update={"template_kwargs": variables | (params.template_kwargs or {})})


def inline_reasoning(
    params: ChatParams, markers: ReasoningMarkers | None, render: Callable[[ChatParams], str]
) -> ChatParams:
    """Move the reasoning of earlier tool calls into their content, for templates that ignore the reasoning field.

    A template that removes reasoning from the content too, or adds an empty section of its own, is left alone.
    """
    if markers is None or markers.wrappers:  # Such a format wraps the content, so reasoning cannot go inside it.
        return params
    messages = list(params.messages)
    start = _find_kept_reasoning_start(params)
    # A layout is the text before and after the reasoning. Probe once for calls with text, and once for those without.
    layout_by_has_text = dict[bool, tuple[str, str] | None]()
    render_turn = partial(_render_probe, params, render)
    for index, message in enumerate(messages[start:], start):
        if message.calls and message.reasoning:
            has_text = bool(message.content)
            if has_text not in layout_by_has_text:
                layout_by_has_text[has_text] = _select_layout(markers, render_turn, message)
            if layout := layout_by_has_text[has_text]:
                messages[index] = _move_reasoning(message, *layout)
    return params.model_copy(update={"messages": tuple(messages)})


def _find_kept_reasoning_start(params: ChatParams) -> int:
    """Return the index of the last user message, or 0 if a template variable keeps the reasoning of all turns."""
    template_kwargs = params.template_kwargs or {}
    if any(item in _PRESERVING_VALUES.items() for item in template_kwargs.items()):
        return 0
    return max((index for index, message in enumerate(params.messages) if message.role == "user"), default=0)


def _select_layout(
    markers: ReasoningMarkers, render_turn: Callable[[ChatMessage], str], message: ChatMessage
) -> tuple[str, str] | None:
    """Return the texts to put before and after reasoning in a call's content, so that it renders as reasoning.

    Return None if the template renders the reasoning field itself, or if no layout works.
    """
    call = message.calls[0].model_copy(update={"arguments": "{}"})
    content = "text" if message.content else ""
    probe = ChatMessage(role="assistant", content=content, reasoning=_REASONING, calls=(call,))
    if _REASONING in render_turn(probe):
        return None
    with_markers = f"{markers.start}\n", f"\n{markers.end}\n"
    without_markers = "", "\n\n"  # For gpt-oss, whose template writes a call's content as reasoning.
    for layout in (with_markers, without_markers):
        turn = render_turn(_move_reasoning(probe, *layout))
        before, found, after = turn.partition(_REASONING)
        _, _, since_start_marker = before.partition(markers.start)
        is_in_first_section = before.count(markers.start) == 1 and markers.end not in since_start_marker
        if found and is_in_first_section and markers.end in after:
            return layout
    return None


def _render_probe(params: ChatParams, render: Callable[[ChatParams], str], message: ChatMessage) -> str:
    """Render the tool call `message` in a probe conversation. Return the text of its turn, or "" if that fails."""
    result = ChatMessage(role="tool", content=_RESULT, call_id=message.calls[0].id)
    next_call = ChatMessage(role="assistant", content="", calls=message.calls)
    messages = (ChatMessage(role="user", content=_QUESTION), message, result, next_call, result)
    with suppress(EngineError):
        prompt = render(params.model_copy(update={"messages": messages}))
        after_question = prompt.partition(_QUESTION)[2]
        return after_question.partition(_RESULT)[0]
    return ""


def _move_reasoning(message: ChatMessage, opening: str, closing: str) -> ChatMessage:
    content = f"{opening}{(message.reasoning or '').strip()}{closing}{message.content}"
    return message.model_copy(update={"content": content.rstrip("\n"), "reasoning": None})
