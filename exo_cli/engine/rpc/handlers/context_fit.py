"""Fit a conversation into a context by dropping its oldest turns. Only the runner can count its tokens."""

import math
from collections.abc import Awaitable, Callable

from exo_cli.engine.core.scheduler.truncation import drop_messages, find_cut_points
from exo_cli.engine.core.tasks import ChatParams

_TEMPLATE_TOKENS = 1024
"""An allowance for a template's default system prompt and tool instructions."""
_OUTPUT_FRACTION = 8


async def fit_conversation(
    request: ChatParams, context_tokens: int, count_tokens: Callable[[ChatParams], Awaitable[float]]
) -> ChatParams:
    """Drop just enough of the oldest messages to leave room in the context for a response.

    Aim to leave an eighth of the context or `max_tokens`, whichever is less. If that is impossible, settle for room for
    one token. If that is impossible too, return the request unchanged.
    """
    response_tokens = min(request.sampling.max_tokens or math.inf, max(1, context_tokens // _OUTPUT_FRACTION))
    # A token has at least one byte, so the size in bytes is an upper bound that saves counting.
    if not request.images:
        prompt_bound = len(request.model_dump_json().encode()) + _TEMPLATE_TOKENS
        if prompt_bound + response_tokens <= context_tokens:
            return request
    # A cut is the index of a message at which to start. The first cut, 0, drops nothing. A token of text has about four
    # bytes, so the cuts are about a quarter of the context apart.
    cuts = find_cut_points(request.messages, step_bytes=context_tokens)
    if len(cuts) <= 1:
        return request
    tokens_by_index = dict[int, float]()  # The prompt's length after each cut that was tried, by index in `cuts`.

    def shorten(index: int) -> ChatParams:
        return request.model_copy(update={"messages": drop_messages(request.messages, cuts[index])})

    async def leaves_room(index: int, room_tokens: float) -> bool:
        if index not in tokens_by_index:
            tokens_by_index[index] = await count_tokens(shorten(index))
        return tokens_by_index[index] <= context_tokens - room_tokens

    async def find_first_fit(room_tokens: float, low: int) -> int | None:
        """Return the index of the first cut from `low` on that leaves enough room, by binary search."""
        high = len(cuts)
        while low < high:
            middle = (low + high) // 2
            if await leaves_room(middle, room_tokens):
                high = middle
            else:
                low = middle + 1
        return low if low < len(cuts) else None

    if await leaves_room(0, response_tokens):  # Most prompts fit whole, so try that before searching.
        return shorten(0)
    best_index = await find_first_fit(response_tokens, low=1)
    if best_index is None:
        best_index = await find_first_fit(room_tokens=1, low=0)
    return request if best_index is None else shorten(best_index)
