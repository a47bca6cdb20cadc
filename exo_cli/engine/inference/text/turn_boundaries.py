"""Predict where later prompts will diverge from this one, by rendering continuations with the chat template."""

from collections import defaultdict
from collections.abc import Callable, Sequence
from itertools import takewhile

from exo_cli.engine.core.tasks import ChatMessage, ChatParams
from exo_cli.engine.inference import EngineError
from exo_cli.engine.inference.prefixes import common_prefix_length
from exo_cli.engine.inference.text.prompt import ModelFormats, prepare_prompt

_USER, _ASSISTANT = ChatMessage(role="user", content="\u2063"), ChatMessage(role="assistant", content="\u2063")
"""Real messages do not start with this invisible character."""


def find_turn_boundaries(
    params: ChatParams, prompt: str, formats: ModelFormats, encode: Callable[[str], Sequence[int]], n_tokens: int
) -> list[int]:
    """Return up to three ascending token positions at which later prompts are likely to diverge from `prompt`.

    They are the end of the system prompt and tools, the end of the part that survives another user turn (templates drop
    earlier reasoning), and the start of the generation suffix. Each leaves at least one of `n_tokens` after it.
    """
    if params.raw:
        return [n_tokens - 1]

    def render(request: ChatParams, messages: Sequence[ChatMessage]) -> str:
        rendered, _parser = prepare_prompt("", request.model_copy(update={"messages": tuple(messages)}), formats)
        return str(rendered.content)

    def find_tail(text: str, request: ChatParams, later_messages: Sequence[ChatMessage]) -> str:
        """Return the end of `text` that a later prompt does not share, or "" if the template rejects that prompt."""
        try:
            return text[common_prefix_length(text, render(request, later_messages)) :]
        except EngineError:
            return ""

    system = takewhile(lambda message: message.role in ("system", "developer"), params.messages)
    tails = [find_tail(prompt, params, [*system, _USER])]
    # Most templates change only the end of a prompt, which an excerpt shows without rendering the whole history again.
    excerpt = _select_excerpt(params, formats)
    try:
        excerpt_prompt = render(excerpt, excerpt.messages)
    except EngineError:
        excerpt, excerpt_prompt = params, prompt
    for continuation in ((_ASSISTANT,), (_ASSISTANT, _USER)):
        tail = find_tail(excerpt_prompt, excerpt, excerpt.messages + continuation)
        if not prompt.endswith(tail):
            tail = find_tail(prompt, params, params.messages + continuation)
        tails.append(tail)
    # The token before a boundary may merge with different text after it.
    return sorted({n_tokens - len(encode(tail)) - 1 for tail in tails})


def _select_excerpt(params: ChatParams, formats: ModelFormats) -> ChatParams:
    """Keep one tool, and the first and the last two steps of each shape, both before and after the last user message.

    A step is an assistant message and the messages that follow it.
    """
    steps: list[list[ChatMessage]] = [[]]
    turn_start = 0
    for message in params.messages:
        if message.role == "assistant":
            steps.append([])
        elif message.role == "user":
            turn_start = len(steps)
        steps[-1].append(message)

    def describe(message: ChatMessage) -> object:
        has_inline_reasoning = formats.reasoning_markers and formats.reasoning_markers.end in message.content
        return message.role, bool(message.content), bool(message.reasoning), has_inline_reasoning

    indexes_by_shape = defaultdict[object, list[int]](list)
    for index, step in enumerate(steps):
        indexes_by_shape[index < turn_start, tuple(map(describe, step))].append(index)
    kept = {index for indexes in indexes_by_shape.values() for index in (indexes[0], *indexes[-2:])}
    messages = tuple(message for index in sorted(kept) for message in steps[index])
    tools = params.enabled_tools or params.tools
    return params.model_copy(update={"messages": messages, "tools": tools[:1], "kept_tools": params.kept_tools[:1]})
