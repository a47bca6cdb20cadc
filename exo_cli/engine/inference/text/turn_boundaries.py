"""Predict where later prompts will diverge from this one, by rendering continuations with the chat template."""

from collections import defaultdict
from collections.abc import Callable, Collection, Sequence
from functools import partial
from typing import NamedTuple

from exo_cli.engine.core.tasks import ChatMessage, ChatParams, count_system_messages
from exo_cli.engine.core.tools import Tool, ToolCall
from exo_cli.engine.inference import EngineError
from exo_cli.engine.inference.prefixes import common_prefix_length
from exo_cli.engine.inference.text.prompt import ModelFormats, prepare_prompt

_USER, _ASSISTANT = ChatMessage(role="user", content="\u2063"), ChatMessage(role="assistant", content="\u2063")
_REPLY = ChatMessage(role="user", content="\u2064")
"""Real messages do not start with these invisible characters."""
_CONTEXT_CHARS = 80
_Messages = tuple[ChatMessage, ...]


class TurnBoundaries(NamedTuple):
    """Ascending token positions at which later prompts are likely to diverge from a prompt.

    Attributes:
        positions: The end of the system prompt and tools, the start of the latest user message (a rewind replaces it),
            and the `continuations`.
        continuations: The end of the part that survives another user turn (templates drop earlier reasoning), and the
            end of the last message, where a user may interrupt.
    """

    positions: list[int]
    continuations: list[int]

    def skip_unmergeable(self, tokens: Sequence[int], special_ids: Collection[int]) -> TurnBoundaries:
        """Move each boundary past a special token. It is a token early only in case that merges with what follows."""

        def move(positions: list[int]) -> list[int]:
            movable = {each for each in positions if 0 <= each < len(tokens) - 1 and tokens[each] in special_ids}
            return sorted({position + (position in movable) for position in positions})

        return TurnBoundaries(move(self.positions), move(self.continuations))


def find_turn_boundaries(
    params: ChatParams, prompt: str, formats: ModelFormats, encode: Callable[[str], Sequence[int]], n_tokens: int
) -> TurnBoundaries:
    """Return the boundaries of a rendered prompt. Each leaves at least one of its `n_tokens` after it."""
    if params.raw:
        return TurnBoundaries([n_tokens - 1], [n_tokens - 1])
    render = partial(_render, formats)

    def find_tail(text: str, request: ChatParams, later_messages: Sequence[ChatMessage]) -> str:
        """Return the end of `text` that a later prompt does not share, or "" if the template rejects that prompt."""
        try:
            return text[common_prefix_length(text, render(request, later_messages)) :]
        except EngineError:
            return ""

    system = params.messages[: count_system_messages(params.messages)]
    tails = [find_tail(prompt, params, [*system, _USER])]
    # Most templates change only the end of a prompt, which an excerpt shows without rendering the whole history again.
    excerpt = _select_excerpt(params, formats)
    try:
        excerpt_prompt = render(excerpt, excerpt.messages)
    except EngineError:
        excerpt, excerpt_prompt = params, prompt
    if history := _select_history(params.messages):
        # The excerpt lacks some later steps, so only the text around the turn's start can be found in the prompt.
        excerpt_tail = find_tail(excerpt_prompt, excerpt, [*_select_history(excerpt.messages), _USER])
        context_before = excerpt_prompt.removesuffix(excerpt_tail)[-_CONTEXT_CHARS:]
        _, context, rest = prompt.rpartition(context_before + excerpt_tail[:_CONTEXT_CHARS])
        is_found = bool(context and excerpt_tail)
        tails.append(
            context[len(context_before) :] + rest if is_found else find_tail(prompt, params, [*history, _USER])
        )

    def find_tail_after(edit: Callable[[_Messages], _Messages]) -> str:
        tail = find_tail(excerpt_prompt, excerpt, edit(excerpt.messages))
        return tail if prompt.endswith(tail) else find_tail(prompt, params, edit(params.messages))

    # A user who interrupts the reply adds to their last message, or sends a new one after a result.
    interrupted_tail = find_tail_after(_extend_last_message)
    if params.messages[-1].role == "tool":  # The template may show another result last, or start a new turn.
        new_message_tail = find_tail_after(lambda messages: (*messages, _USER))
        interrupted_tail = min(interrupted_tail, new_message_tail, key=len)
    # A plain answer would not do for the next step: gpt-oss's template drops a turn's reasoning as soon as it has one.
    next_step = _create_tool_step(excerpt.enabled_tools[0]) if excerpt.enabled_tools else (_ASSISTANT,)
    next_step_tail = find_tail_after(lambda messages: (*messages, *next_step))
    next_turn_tail = find_tail_after(lambda messages: (*messages, _ASSISTANT, _USER))
    # One checkpoint before the assistant's header also serves the prompts that diverge inside it.
    continuation_tails = [max(tail, interrupted_tail, key=len) for tail in (next_step_tail, next_turn_tail)]

    def locate(tails: Sequence[str]) -> set[int]:
        # The token before a boundary may merge with different text after it.
        return {n_tokens - len(encode(tail)) - 1 for tail in tails}

    continuations = locate(continuation_tails)
    return TurnBoundaries(sorted(locate(tails) | continuations), sorted(continuations))


def is_rewritten_by_reply(params: ChatParams, answer: ChatMessage, formats: ModelFormats) -> bool:
    """Return whether a user's reply changes how a request and its answer are rendered. Raises EngineError."""
    excerpt = _select_excerpt(params, formats)
    next_prompt = _render(formats, excerpt, (*excerpt.messages, answer, _REPLY))
    keeps_reasoning = (answer.reasoning or "").strip() in next_prompt
    return not keeps_reasoning or not next_prompt.startswith(_render(formats, excerpt, excerpt.messages))


def append_reply(params: ChatParams, answer: ChatMessage) -> ChatParams:
    """Return the request with its answer and a placeholder for the user's reply, at the second turn boundary."""
    return params.model_copy(update={"messages": (*params.messages, answer, _REPLY)})


def _render(formats: ModelFormats, request: ChatParams, messages: Sequence[ChatMessage]) -> str:
    rendered, _parser = prepare_prompt("", request.model_copy(update={"messages": tuple(messages)}), formats)
    return str(rendered.content)


def _extend_last_message(messages: _Messages) -> _Messages:
    *earlier, last = messages
    return (*earlier, last.model_copy(update={"content": last.content + _USER.content}))


def _create_tool_step(tool: Tool) -> tuple[ChatMessage, ...]:
    call = ToolCall(id="boundary0", name=tool.name)
    return (
        ChatMessage(role="assistant", content="", calls=(call,)),
        ChatMessage(role="tool", content=_USER.content, call_id=call.id),
    )


def _select_history(messages: Sequence[ChatMessage]) -> Sequence[ChatMessage]:
    """Return the messages before the latest user turn, or none if it is the first.

    Agents append user messages to tool results and to other user messages. Those start no turn.
    """
    history_length = 0
    follows_answer = False
    for index, message in enumerate(messages):
        if message.role == "user" and follows_answer:
            history_length = index
        if message.role not in {"system", "developer"}:
            follows_answer = message.role == "assistant"
    return messages[:history_length]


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
