"""Choose the old turns to drop from a conversation that outgrows the context."""

from collections.abc import Sequence

from exo_cli.engine.core.tasks import ChatMessage

_IMAGE_BYTES = 4096
"""The weight of an image, as the text that takes about as many tokens."""
_SYSTEM_ROLES = frozenset({"system", "developer"})


def find_cut_points(messages: Sequence[ChatMessage], step_bytes: int) -> list[int]:
    """Return the indexes at which a shortened conversation may start, in order, beginning with 0.

    A cut falls before a user message, or before a tool call that follows a tool result, and never separates a call from
    its result. Cuts are about `step_bytes` apart and, except for the last, depend only on earlier messages. Later turns
    therefore get the same cut and can reuse the prefix cache.
    """
    result_indexes = {message.call_id: index for index, message in enumerate(messages) if message.role == "tool"}
    cuts = [0]
    last_boundary = 0
    bytes_since_cut = 0
    last_result_index = -1
    for index, message in enumerate(messages):
        follows_result = index > 0 and messages[index - 1].role == "tool"
        is_follow_up_call = message.role == "assistant" and message.calls and follows_result
        has_droppable_messages = bytes_since_cut > 0 or last_boundary > 0
        are_calls_answered = index > last_result_index
        if has_droppable_messages and are_calls_answered and (message.role == "user" or is_follow_up_call):
            last_boundary = index
            if bytes_since_cut >= step_bytes:
                cuts.append(index)
                bytes_since_cut = 0
        if message.role not in _SYSTEM_ROLES:  # System messages are never dropped.
            texts = (message.content, *(call.arguments for call in message.calls))
            bytes_since_cut += 1 + sum(len(text.encode(errors="replace")) for text in texts)
            bytes_since_cut += _IMAGE_BYTES * len(message.images)
        for call in message.calls:
            last_result_index = max(last_result_index, result_indexes.get(call.id, index))
    return cuts if last_boundary == cuts[-1] else [*cuts, last_boundary]


def drop_messages(messages: Sequence[ChatMessage], cut: int) -> tuple[ChatMessage, ...]:
    """Drop the messages before index `cut`, except system messages and the user message of the turn that is cut."""
    user_indexes = (index for index, message in enumerate(messages[: cut + 1]) if message.role == "user")
    turn_start = max(user_indexes, default=cut)
    return tuple(
        message
        for index, message in enumerate(messages)
        if index >= cut or index == turn_start or message.role in _SYSTEM_ROLES
    )
