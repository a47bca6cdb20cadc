"""Fit a conversation into a context by dropping its oldest turns. Only the runner can count its tokens."""

import math
from collections.abc import Awaitable, Callable, Sequence
from functools import partial

from exo_cli.engine.core.scheduler.truncation import drop_messages, find_cut_points
from exo_cli.engine.core.tasks import ChatParams

_TEMPLATE_TOKENS = 1024
"""An allowance for a template's default system prompt and tool instructions."""
_OUTPUT_FRACTION = 8
_TYPICAL_BYTES_PER_TOKEN = 4
_CUTS_PER_CONTEXT = 4


async def fit_conversation(
    request: ChatParams, context_tokens: int, count_tokens: Callable[[ChatParams], Awaitable[float]]
) -> ChatParams:
    """Drop the oldest messages, in coarse steps, to leave room in the context for a response.

    Aim to leave twice the longest earlier answer, between an eighth and half of the context, and at most `max_tokens`.
    Drop the previous turn only to leave that eighth. If that is impossible, settle for room for one token.
    If that is impossible too, return the request unchanged.
    """
    max_tokens = request.sampling.max_tokens or math.inf
    answers = (message.content.encode(errors="replace") for message in request.messages if message.role == "assistant")
    longest_answer_tokens = max(map(len, answers), default=0) // _TYPICAL_BYTES_PER_TOKEN
    min_response_tokens = min(max_tokens, max(1, context_tokens // _OUTPUT_FRACTION))
    response_tokens = max(min_response_tokens, min(max_tokens, 2 * longest_answer_tokens, context_tokens // 2))
    # A token has at least one byte, so the size in bytes is an upper bound that saves counting.
    if not request.images:
        prompt_bound = len(request.model_dump_json().encode()) + _TEMPLATE_TOKENS
        if prompt_bound + response_tokens <= context_tokens:
            return request
    typical_context_bytes = context_tokens * _TYPICAL_BYTES_PER_TOKEN
    # A cut is the index before which messages may be dropped. The cuts ascend from 0, which drops none.
    cuts = find_cut_points(request.messages, step_bytes=typical_context_bytes // _CUTS_PER_CONTEXT)
    if len(cuts) <= 1:
        return request
    prompt_tokens_by_cut = dict[int, float]()

    async def leaves_room(cut: int, room_tokens: float) -> bool:
        if cut not in prompt_tokens_by_cut:
            prompt_tokens_by_cut[cut] = await count_tokens(_keep_messages_from(request, cut))
        return prompt_tokens_by_cut[cut] <= context_tokens - room_tokens

    if await leaves_room(0, response_tokens):  # Most prompts fit whole, so try that before searching.
        return _keep_messages_from(request, 0)
    for room_tokens, candidates in ((response_tokens, cuts[1:-1]), (min_response_tokens, cuts[-2:]), (1, cuts)):
        cut = await _find_first_cut(candidates, fits=partial(leaves_room, room_tokens=room_tokens))
        if cut is not None:
            return _keep_messages_from(request, cut)
    return request


def estimate_tokens(request: ChatParams) -> int:
    """Estimate a prompt's tokens from the size of its text."""
    texts = (request.suffix or "", *(message.content for message in request.messages))
    return sum(len(text.encode(errors="replace")) for text in texts) // _TYPICAL_BYTES_PER_TOKEN


def _keep_messages_from(request: ChatParams, cut: int) -> ChatParams:
    return request.model_copy(update={"messages": drop_messages(request.messages, cut)})


async def _find_first_cut(cuts: Sequence[int], fits: Callable[[int], Awaitable[bool]]) -> int | None:
    """Return the first cut that fits, by binary search, or None. If a cut fits, all later cuts must fit too."""
    low, high = 0, len(cuts)
    while low < high:
        middle = (low + high) // 2
        if await fits(cuts[middle]):
            high = middle
        else:
            low = middle + 1
    return cuts[low] if low < len(cuts) else None
