"""Rewrite a conversation so that it uses only the features that a chat template supports.

Every prompt must satisfy three rules:

1. Each text appears once, in order, and under its own author.
2. Each tool result belongs to its call.
3. The prompt ends in an open turn of the assistant.

An order of roles that the template cannot express gets a *bridge*, a minimal message in between. A role that the
template lacks is named by a tag around the text. A rewrite does not depend on later steps, so the prefix is stable.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from enum import Enum
from itertools import groupby

from exo_cli.engine.core.lib.frozen import copy_with
from exo_cli.engine.core.tasks import ChatMessage, count_system_messages
from exo_cli.engine.inference.text.tool_formats import GENERIC_FORMAT
from exo_cli.engine.inference.text.tool_results import pair_results

PROBE_QUESTION = ChatMessage(role="user", content="exo0marker")
PROBE_SYSTEM = ChatMessage(role="system", content="exo3marker")
_INSTRUCTION_ROLES = ("system", "developer")
_USER_BRIDGE = ChatMessage(role="user", content="...")
ASSISTANT_BRIDGE = ChatMessage(role="assistant", content="OK.")


class Feature(Enum):
    """Something that not every template can render. The value has the conversations that test for it.

    Each letter is a message: s(ystem), u(ser), a(ssistant), e(mpty reply), c(all), p(arallel calls) or t(ool result).
    """

    SYSTEM_PROMPT = ("suau",)
    LATER_SYSTEM = ("ssuasusasaus",)
    CALLS = ("uctctauct",)
    PARALLEL_CALLS = ("upttauptt",)
    USER_AFTER_RESULT = ("uctuctuau",)
    SYSTEM_AFTER_RESULT = ("uctscts",)
    EMPTY_REPLY = ("ueu",)
    GREETING = ("au", "sau")
    NO_USER = ("s",)
    REPLY_AFTER_REPLY = ("ua",)


Supports = Callable[[Feature], bool]


def rewrite_conversation(
    messages: Sequence[ChatMessage], supports: Supports, *, prefill: bool = False
) -> list[ChatMessage]:
    """Return the conversation without the features that the template lacks.

    With `prefill`, the last message stays an assistant message.
    """
    turns = _merge_repeated_roles(_label_instructions(pair_results(messages)))
    if any(turn.calls for turn in turns) and not supports(Feature.CALLS):
        turns = list(map(inline_tool_message, turns))
    if any(len(turn.calls) > 1 for turn in turns) and not supports(Feature.PARALLEL_CALLS):
        turns = list(_split_parallel_calls(turns))
    turns = _merge_repeated_roles(_tag_instructions(turns, supports))
    turns = list(_add_bridges(_start_with_user(turns, supports), supports))
    if turns[-1].role == "assistant" and not prefill and not supports(Feature.REPLY_AFTER_REPLY):
        turns.append(_USER_BRIDGE)
    return [copy_with(turn, {"role": "system"}) if turn.role == "developer" else turn for turn in turns]


def _label_instructions(messages: Sequence[ChatMessage]) -> Iterator[ChatMessage]:
    """Give the system prompt the role `system` and later instructions `developer`, so that they are never merged."""
    n_system = count_system_messages(messages)
    for index, message in enumerate(messages):
        if message.role in _INSTRUCTION_ROLES:
            yield copy_with(message, {"role": "system" if index < n_system else "developer"})
        else:
            yield message


def _merge_repeated_roles(messages: Iterable[ChatMessage]) -> list[ChatMessage]:
    """Merge consecutive messages of the same role into one, except for tool results."""
    merged: list[ChatMessage] = []
    for role, group in groupby(messages, lambda message: message.role):
        run = list(group)
        if role == "tool" or len(run) == 1:
            merged += run
            continue
        content = _join_texts(message.content for message in run)
        reasoning = _join_texts(message.reasoning for message in run) or None
        calls = tuple(call for message in run for call in message.calls)
        merged.append(ChatMessage(role=role, content=content, reasoning=reasoning, calls=calls))
    return merged


def inline_tool_message(message: ChatMessage) -> ChatMessage:
    """Rewrite a tool result, or a message's calls, as plain text in the generic format."""
    if message.role == "tool":
        return ChatMessage(role="user", content=f"<tool_response>\n{message.content}\n</tool_response>")
    calls = []
    for call in message.calls:
        json_prefix = GENERIC_FORMAT.format_header(call.name)  # For example: {"name": "get_time", "arguments":
        call_json = json_prefix + " " + call.arguments + "}"
        calls.append(f"{GENERIC_FORMAT.start}\n{call_json}\n{GENERIC_FORMAT.end}")
    return message.model_copy(update={"content": "\n".join(filter(None, [message.content, *calls])), "calls": ()})


def _split_parallel_calls(messages: Sequence[ChatMessage]) -> Iterator[ChatMessage]:
    """Give each of several parallel calls its own message, followed by its result. The first keeps the text."""
    remaining = iter(messages)
    for message in remaining:
        if not message.calls:
            yield message
        for index, call in enumerate(message.calls):
            base = message if index == 0 else ChatMessage(role="assistant", content="")
            yield copy_with(base, {"calls": (call,)})
            yield next(remaining)


def _tag_instructions(messages: Sequence[ChatMessage], supports: Supports) -> Iterator[ChatMessage]:
    """Put each instruction that the template would reject, move or drop into a user's turn, inside a tag."""
    follows_result = False
    for message in messages:
        needs = list[Feature]()
        if message.role == "system":
            needs = [Feature.SYSTEM_PROMPT]
        elif message.role == "developer":
            needs = [Feature.LATER_SYSTEM, Feature.SYSTEM_AFTER_RESULT] if follows_result else [Feature.LATER_SYSTEM]
        elif message.role != "user":
            follows_result = message.role == "tool"
        if all(map(supports, needs)):
            yield message
        elif message.content:
            yield ChatMessage(role="user", content=f"<system_message>\n{message.content}\n</system_message>")


def _start_with_user(messages: list[ChatMessage], supports: Supports) -> list[ChatMessage]:
    """Insert a bridge after the opening instructions if the template needs a user's message there."""
    start = next((index for index, message in enumerate(messages) if message.role not in _INSTRUCTION_ROLES), None)
    if start is None:
        return messages if messages and supports(Feature.NO_USER) else [*messages, _USER_BRIDGE]
    if messages[start].role == "user":
        return messages
    is_greeting = [message.role for message in messages[start : start + 2]] == ["assistant", "user"]
    if supports(Feature.GREETING) and (is_greeting or supports(Feature.NO_USER)):
        return messages
    return [*messages[:start], _USER_BRIDGE, *messages[start:]]


def _add_bridges(messages: Sequence[ChatMessage], supports: Supports) -> Iterator[ChatMessage]:
    """Supply the assistant's message that the template needs between a result or a user's message and the next one."""
    follows_result = False
    for index, message in enumerate(messages):
        if message.role == "user" and follows_result and not supports(Feature.USER_AFTER_RESULT):
            yield ASSISTANT_BRIDGE
        is_empty_reply = message.role == "assistant" and not message.content and not message.calls
        if is_empty_reply and index + 1 < len(messages) and not supports(Feature.EMPTY_REPLY):
            yield copy_with(message, {"content": "..."})  # "OK." would agree to what the user asked.
        else:
            yield message
        if message.role not in _INSTRUCTION_ROLES:
            follows_result = message.role == "tool"


def _join_texts(texts: Iterable[str | None]) -> str:
    """Join the texts that are not empty, as paragraphs."""
    return "\n\n".join(filter(None, texts))
