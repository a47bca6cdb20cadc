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
    """Drop as few of the oldest messages as leaves room for a response. Return the request as is if no cut fits.

    The room is an eighth of the context or `max_tokens`, whichever is less. If no cut leaves that much, one token does.
    """
    response_tokens = min(request.sampling.max_tokens or math.inf, max(1, context_tokens // _OUTPUT_FRACTION))
    # A token has at least one byte, so the size in bytes is an upper bound that saves counting.
    if not request.images:
        prompt_bound = len(request.model_dump_json().encode()) + _TEMPLATE_TOKENS
        if prompt_bound + response_tokens <= context_tokens:
            return request
    cuts = find_cut_points(request.messages, step_bytes=context_tokens)
    if len(cuts) <= 1:
        return request
    tokens_by_index = dict[int, float]()  # The prompt's length after each cut that was tried, by index in `cuts`.

    def shorten(index: int) -> ChatParams:
        return request.model_copy(update={"messages": drop_messages(request.messages, cuts[index])})

    async def find_first_fit(max_prompt_tokens: float) -> int | None:
        """Return the index of the first cut that brings the prompt within the limit, by binary search."""
        low = 0
        high = len(cuts)
        while low < high:
            middle = (low + high) // 2 if tokens_by_index else 0  # The very first try is uncut: most prompts fit whole.
            if middle not in tokens_by_index:
                tokens_by_index[middle] = await count_tokens(shorten(middle))
            if tokens_by_index[middle] <= max_prompt_tokens:
                high = middle
            else:
                low = middle + 1
        return low if low < len(cuts) else None

    for room_tokens in (response_tokens, 1):
        if (index := await find_first_fit(context_tokens - room_tokens)) is not None:
            return shorten(index)
    return request
