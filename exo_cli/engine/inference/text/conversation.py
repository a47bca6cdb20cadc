"""Normalize a conversation so that a chat template renders all of it.

Templates reject or silently drop messages that their authors did not expect, and do not declare which. Rewrites are
therefore tried from least to most invasive, by rendering the conversation with a marker in place of each text.
"""

import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from itertools import groupby, pairwise

from exo_cli.engine.core.lib.frozen import copy_with
from exo_cli.engine.core.tasks import ChatMessage, count_system_messages
from exo_cli.engine.inference import EngineError

Renderer = Callable[[Sequence[ChatMessage]], str]
MARKER = re.compile(r"exo\d+marker")
_INSTRUCTION_ROLES = ("system", "developer")
PROBE_QUESTION = ChatMessage(role="user", content="exo0marker")
PROBE_SYSTEM = ChatMessage(role="system", content="exo3marker")


def normalize_conversation(
    messages: Sequence[ChatMessage], render: Renderer, *, prefill: bool = False
) -> list[ChatMessage]:
    """Rewrite a conversation as little as needed for `render` to keep every text, tool call and tool result.

    `render` raises EngineError to reject a conversation. With `prefill`, the last message stays an assistant message.
    """
    merged = _merge_repeated_roles(_label_instructions(messages))
    roles = [message.role for message in merged]
    if roles == ["user"]:  # A lone user message has nothing to rewrite.
        return merged
    if "developer" in roles and not _allows_later_system(render):
        merged = _convert_system_to_user(merged, start=1)
    rejected: list[list[ChatMessage]] = []
    for rewrite in _generate_rewrites(merged, render):
        candidate = list(map(_convert_developer_to_system, rewrite))
        if candidate in rejected:  # Different rewrites may give the same result.
            continue
        if _is_lossless(candidate, render):
            return candidate
        rejected.append(candidate)
    # No rewrite is lossless, so put the whole conversation into one user message.
    if prefill:
        return [_build_transcript(merged[:-1]), *merged[-1:]]
    return [_build_transcript(merged)]


def normalize_for_unknown_template(messages: Sequence[ChatMessage]) -> list[ChatMessage]:
    """Rewrite a conversation for a template that cannot be tried: one system message, then turns that a user opens."""
    merged = _merge_repeated_roles(_label_instructions(messages))
    return _start_with_user(_convert_system_to_user(_append_to_results(merged), start=1))


def _label_instructions(messages: Sequence[ChatMessage]) -> Iterator[ChatMessage]:
    """Give the system prompt the role `system` and later instructions `developer`, so that they are never merged."""
    n_system = count_system_messages(messages)
    for index, message in enumerate(messages):
        if message.role in _INSTRUCTION_ROLES:
            yield copy_with(message, {"role": "system" if index < n_system else "developer"})
        else:
            yield message


def _convert_developer_to_system(message: ChatMessage) -> ChatMessage:
    return message.model_copy(update={"role": "system"}) if message.role == "developer" else message


def _build_transcript(messages: list[ChatMessage]) -> ChatMessage:
    transcript = join_texts(f"{message.role}: {message.content}" for message in _inline_tool_history(messages))
    return ChatMessage(role="user", content=transcript)


def _generate_rewrites(messages: list[ChatMessage], render: Renderer) -> Iterator[list[ChatMessage]]:
    """Yield rewrites of a conversation's tool calls and system messages, from least to most invasive."""
    tool_rewrites: tuple[Callable[[list[ChatMessage]], list[ChatMessage]], ...] = (
        list,  # no change
        lambda turns: _separate_text_from_calls(turns, render),
        _split_parallel_calls,
        lambda turns: _separate_text_from_calls(_split_parallel_calls(turns), render),
        _inline_tool_history,
    )
    # Where to start converting system messages to user text. Moving one to the top would invalidate the prefix cache.
    convert_none, convert_all_but_first, convert_all = len(messages), 1, 0
    for rewrite_tools in tool_rewrites:
        for start in (convert_none, convert_all_but_first, convert_all):
            candidate = rewrite_tools(_convert_system_to_user(messages, start))
            yield candidate
            yield _start_with_user(candidate)


def _is_lossless(messages: Sequence[ChatMessage], render: Renderer) -> bool:
    """Whether rendering keeps every text and call, and moves no later system message to the top.

    Reasoning is not checked, because templates drop earlier reasoning by design.
    """
    probe, markers = _replace_with_markers(messages)
    try:
        rendered_markers = MARKER.findall(render(probe))
    except EngineError:
        return False
    positions = {marker: index for index, marker in enumerate(rendered_markers)}
    if any(marker not in positions for marker in markers):
        return False
    system_markers = {message.content for message in probe if message.role == "system"}
    return all(positions[earlier] < positions[later] for earlier, later in pairwise(markers) if later in system_markers)


def _replace_with_markers(messages: Sequence[ChatMessage]) -> tuple[list[ChatMessage], list[str]]:
    """Return a copy with a unique marker in place of each text and each call's arguments, and the markers in order."""
    markers: list[str] = []

    def add_marker() -> str:
        markers.append(f"exo{len(markers)}marker")
        return markers[-1]

    probe = []
    for message in messages:
        calls = tuple(copy_with(call, {"arguments": f'{{"key": "{add_marker()}"}}'}) for call in message.calls)
        content = add_marker() if message.content else ""
        probe.append(copy_with(message, {"content": content, "calls": calls}))
    return probe, markers


def _allows_later_system(render: Renderer) -> bool:
    """Whether system messages after the first stay in place.

    The probe is fixed, so that the answer, and with it the prompt's prefix, does not change as a conversation grows.
    """
    answer = copy_with(PROBE_QUESTION, {"role": "assistant"})
    return _is_lossless([PROBE_SYSTEM, PROBE_SYSTEM, PROBE_QUESTION, answer, PROBE_SYSTEM, PROBE_QUESTION], render)


def _append_to_results(messages: list[ChatMessage]) -> list[ChatMessage]:
    """Append the user and system messages after a tool result to it. A template may reject them or end the turn."""
    folded = messages[:1]
    for message in messages[1:]:
        if folded[-1].role == "tool" and message.role in {"user", "developer"}:
            folded[-1] = folded[-1].model_copy(update={"content": join_texts([folded[-1].content, message.content])})
        else:
            folded.append(message)
    return folded


def _merge_repeated_roles(messages: Iterable[ChatMessage]) -> list[ChatMessage]:
    """Merge consecutive messages of the same role into one, except for tool results."""
    merged: list[ChatMessage] = []
    for role, group in groupby(messages, lambda message: message.role):
        run = list(group)
        if role == "tool" or len(run) == 1:
            merged += run
            continue
        content = join_texts(message.content for message in run)
        reasoning = join_texts(message.reasoning for message in run) or None
        calls = tuple(call for message in run for call in message.calls)
        merged.append(ChatMessage(role=role, content=content, reasoning=reasoning, calls=calls))
    return merged


def _convert_system_to_user(messages: list[ChatMessage], start: int) -> list[ChatMessage]:
    return _merge_repeated_roles(
        copy_with(message, {"role": "user"}) if message.role in _INSTRUCTION_ROLES and index >= start else message
        for index, message in enumerate(messages)
    )


def _start_with_user(messages: list[ChatMessage]) -> list[ChatMessage]:
    """Insert a placeholder user turn before an opening assistant message."""
    index = 1 if messages[0].role == "system" else 0
    if index == len(messages) or messages[index].role == "user":
        return messages
    return [*messages[:index], ChatMessage(role="user", content="..."), *messages[index:]]


def _separate_text_from_calls(messages: list[ChatMessage], render: Renderer) -> list[ChatMessage]:
    """Give a text its own message wherever the template drops it, or a call beside it.

    gpt-oss's does that only in finished turns. In the current one, such a message would drop the reasoning before it.
    """
    probe, _ = _replace_with_markers(list(map(_convert_developer_to_system, messages)))
    rendered_markers = set[str]()
    with suppress(EngineError):
        rendered_markers.update(MARKER.findall(render(probe)))
    separated: list[ChatMessage] = []
    for message, marked in zip(messages, probe, strict=True):
        markers = MARKER.findall(" ".join([marked.content, *(call.arguments for call in marked.calls)]))
        if message.calls and message.content and not rendered_markers.issuperset(markers):
            separated.append(ChatMessage(role=message.role, content=message.content))
            separated.append(message.model_copy(update={"content": ""}))
        else:
            separated.append(message)
    return separated


def _split_parallel_calls(messages: list[ChatMessage]) -> list[ChatMessage]:
    """Give each of several parallel calls its own turn, followed by its result."""
    turns: list[list[ChatMessage]] = []
    turn_by_call_id: dict[str | None, list[ChatMessage]] = {}
    for message in messages:
        for index, call in enumerate(message.calls):
            # Only the turn of the first call keeps the message's text.
            base = message if index == 0 else ChatMessage(role=message.role, content="")
            call_turn = [base.model_copy(update={"calls": (call,)})]
            turns.append(call_turn)
            turn_by_call_id[call.id] = call_turn
        if message.role == "tool" and message.call_id in turn_by_call_id:  # A result joins the turn of its call.
            turn_by_call_id.pop(message.call_id).append(message)
        elif not message.calls:  # Any other message is a turn of its own.
            turns.append([message])
    return [message for turn in turns for message in turn]


def _inline_tool_history(messages: list[ChatMessage]) -> list[ChatMessage]:
    """Rewrite calls and results as user text. In assistant text, the model would copy a format we do not parse."""
    inlined: list[ChatMessage] = []
    for message in messages:
        has_only_calls = message.calls and not message.content
        if message.role == "tool":
            inlined.append(ChatMessage(role="user", content=f"Tool result: {message.content}"))
        elif not has_only_calls:
            inlined.append(message.model_copy(update={"calls": ()}))
        descriptions = (f"You called the tool {call.name} with {call.arguments}" for call in message.calls)
        inlined += (ChatMessage(role="user", content=description) for description in descriptions)
    return _merge_repeated_roles(inlined)


def join_texts(texts: Iterable[str | None]) -> str:
    """Join the texts that are not empty, as paragraphs."""
    return "\n\n".join(filter(None, texts))
