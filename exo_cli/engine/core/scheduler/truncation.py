"""Choose the old turns to drop from a conversation that outgrows the context."""

from collections.abc import Sequence

from exo_cli.engine.core.tasks import ChatMessage

_IMAGE_BYTES = 4096
"""The weight of an image, as the text that takes about as many tokens."""
_SYSTEM_ROLES = frozenset({"system", "developer"})


def find_cut_points(messages: Sequence[ChatMessage], step_bytes: int) -> list[int]:
    """Return the indexes at which a shortened conversation may start, in order, beginning with 0.

    A cut never separates a tool call from its result. Cuts are about `step_bytes` apart and, except for the last,
    depend only on earlier messages. Later turns therefore get the same cut and can reuse the prefix cache.
    """
    result_indexes = {message.call_id: index for index, message in enumerate(messages) if message.role == "tool"}
    cuts = [0]
    last_cut = 0
    size_bytes = 0
    exchange_end = -1
    for index, message in enumerate(messages):
        follows_result = index > 0 and messages[index - 1].role == "tool"
        starts_exchange = message.role == "assistant" and message.calls and follows_result
        has_droppable_messages = size_bytes > 0 or last_cut > 0
        if has_droppable_messages and index > exchange_end and (message.role == "user" or starts_exchange):
            last_cut = index
            if size_bytes >= step_bytes:
                cuts.append(index)
                size_bytes = 0
        if message.role not in _SYSTEM_ROLES:
            texts = (message.content, *(call.arguments for call in message.calls))
            size_bytes += 1 + sum(len(text.encode(errors="replace")) for text in texts)
            size_bytes += _IMAGE_BYTES * len(message.images)
        for call in message.calls:
            exchange_end = max(exchange_end, result_indexes.get(call.id, index))
    return cuts if last_cut == cuts[-1] else [*cuts, last_cut]


def drop_messages(messages: Sequence[ChatMessage], cut: int) -> tuple[ChatMessage, ...]:
    """Drop the messages before `cut`, except system messages and the user's request in a turn that is cut."""
    turn_start = max(
        (index for index, message in enumerate(messages[: cut + 1]) if message.role == "user"), default=cut
    )
    return tuple(
        message
        for index, message in enumerate(messages)
        if index >= cut or index == turn_start or message.role in _SYSTEM_ROLES
    )
