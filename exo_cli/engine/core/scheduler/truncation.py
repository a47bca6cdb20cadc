"""Choose the old turns to drop from a conversation that outgrows the context."""

from collections.abc import Sequence
from itertools import pairwise

from exo_cli.engine.core.tasks import ChatMessage

_IMAGE_BYTES = 4096
"""The weight of an image, as the text that takes about as many tokens."""
_MARKUP_BYTES = 16
"""The weight of the tokens that a chat template puts around a message. They dominate a chat of short turns."""
_SYSTEM_ROLES = frozenset({"system", "developer"})


def find_cut_points(messages: Sequence[ChatMessage], step_bytes: int) -> list[int]:
    """Return the indexes at which a shortened conversation may start, in order, beginning with 0.

    Cuts are about `step_bytes` apart and, except for the last, depend only on earlier messages. Later turns therefore
    get the same cut and can reuse the prefix cache.
    """
    boundaries = _find_boundaries(messages)
    cuts = [0]
    bytes_since_cut = 0
    for start, boundary in pairwise([0, *boundaries]):
        bytes_since_cut += sum(_count_bytes(message) for message in messages[start:boundary])
        if bytes_since_cut >= step_bytes or boundary == boundaries[-1]:  # The last one drops as much as possible.
            cuts.append(boundary)
            bytes_since_cut = 0
    return cuts


def _find_boundaries(messages: Sequence[ChatMessage]) -> list[int]:
    """Return the index of each message before which the conversation may be cut.

    A cut goes before a user message or a new round of tool calls. It never separates a tool call from its result.
    """
    result_indexes = {message.call_id: index for index, message in enumerate(messages) if message.role == "tool"}
    boundaries = []
    cut_drops_something = False
    furthest_result_index = -1  # The furthest result of any call before `index`. It may lie ahead of `index`.
    for index, (previous, message) in enumerate(pairwise(messages), start=1):
        cut_drops_something |= previous.role not in _SYSTEM_ROLES  # System messages are never dropped.
        for call in previous.calls:
            furthest_result_index = max(furthest_result_index, result_indexes.get(call.id, -1))
        cut_separates_result = index <= furthest_result_index
        if not cut_drops_something or cut_separates_result:
            continue
        starts_new_tool_round = previous.role == "tool" and message.role == "assistant" and message.calls
        if message.role == "user" or starts_new_tool_round:
            boundaries.append(index)
    return boundaries


def _count_bytes(message: ChatMessage) -> int:
    """Return how much dropping a message saves."""
    if message.role in _SYSTEM_ROLES:  # System messages are never dropped.
        return 0
    texts = (message.content, *(call.arguments for call in message.calls))
    text_bytes = sum(len(text.encode(errors="replace")) for text in texts)
    return _MARKUP_BYTES + text_bytes + _IMAGE_BYTES * len(message.images)


def drop_messages(messages: Sequence[ChatMessage], cut: int) -> tuple[ChatMessage, ...]:
    """Drop the messages before index `cut`, except system messages and the user message of the turn that is cut."""
    user_indexes = (index for index, message in enumerate(messages[: cut + 1]) if message.role == "user")
    turn_start = max(user_indexes, default=cut)
    return tuple(
        message
        for index, message in enumerate(messages)
        if index >= cut or index == turn_start or message.role in _SYSTEM_ROLES
    )
