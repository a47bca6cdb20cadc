"""Prefix cache misses: whether a request prefilled what its conversation had prefilled before, and why.

The node that accepts a request knows what the client changed since the conversation's previous request, and where that
one ran. The runner knows how much of the rendered prompt stayed the same, and how much of it was cached.
"""

from typing import Literal

from pydantic import Field

from exo_cli.engine.core.ids import Identifier
from exo_cli.engine.core.lib.frozen import FrozenModel, omitted_if_unset
from exo_cli.engine.core.prompt_checksums import PromptChecksums

ClientChange = Literal["tools_changed", "message_changed", "options_changed"]
RunnerChange = Literal["reloaded", "other_replica"]
MissCause = Literal[ClientChange, "history_rewritten", "evicted", RunnerChange]

# An ordinary follow-up loses a few tokens too: the generation suffix, or the distance to a checkpoint.
MIN_LOST_TOKENS, MIN_LOST_FRACTION = 64, 0.01


class CacheMiss(FrozenModel):
    """The prompt tokens that a request prefilled although an earlier one of its conversation had done so.

    Attributes:
        previous_task_id: That earlier request.
        message: With `message_changed`, the first message that differs, counted from 1.
        changed_at_token: If the prompt changed, about how many tokens stayed the same.
    """

    cause: MissCause
    lost_tokens: int = Field(ge=0)
    previous_task_id: Identifier
    message: int = omitted_if_unset(0)
    changed_at_token: int = omitted_if_unset(0)


class PreviousTurn(FrozenModel):
    """The previous request of a conversation, and what has changed since. It is sent point to point.

    Attributes:
        message: The first message that differs, counted from 1, or 0.
        new_chars: The text in the messages that were added, which no cache could have had.
        is_branch: The client replaced the conversation's end, so only the part before it could be reused.
        needs_checkpoints: The model has recurrent or sliding-window layers, so its cache cannot rewind to any token.
    """

    task_id: Identifier
    prompt_tokens: int = Field(ge=0)
    checksums: PromptChecksums
    client_change: ClientChange | None = None
    runner_change: RunnerChange | None = None
    message: int = Field(default=0, ge=0)
    new_chars: int = Field(default=0, ge=0)
    is_branch: bool = False
    needs_checkpoints: bool = False


def _count_reusable_tokens(
    previous: PreviousTurn,
    checksums: PromptChecksums,
    prompt_tokens: int,
    unchanged_tokens: int,
    min_lost_tokens: float,
) -> int:
    """Estimate how many prompt tokens would be cache hits if the prompt had not changed and nothing was evicted."""
    # A client that replaced the end of the conversation could reuse only what came before it.
    earlier_tokens = unchanged_tokens if previous.is_branch else previous.prompt_tokens
    reusable_tokens = min(prompt_tokens, earlier_tokens)
    changed_tokens = reusable_tokens - unchanged_tokens
    if changed_tokens < min_lost_tokens:  # The change is too small to count.
        return reusable_tokens
    # The change may have removed text, which is not prefilled again. So count only the history that the prompt retains.
    history_fraction = 1 - previous.new_chars / max(1, checksums.n_chars)
    history_tokens = round(prompt_tokens * history_fraction)
    return max(unchanged_tokens, min(reusable_tokens, history_tokens))


def classify_miss(
    previous: PreviousTurn, checksums: PromptChecksums, prompt_tokens: int, cached_tokens: int
) -> CacheMiss | None:
    """Return how many tokens a request prefilled again and why, or None if they are too few to count as a miss.

    A token is lost because the prompt changed before it, or because the runner no longer had it cached. If both
    happened, the cause that cost more tokens wins.
    """
    unchanged_tokens = round(previous.prompt_tokens * previous.checksums.measure_shared_prefix(checksums))
    min_lost_tokens = max(MIN_LOST_TOKENS, MIN_LOST_FRACTION * max(prompt_tokens, previous.prompt_tokens))
    reusable_tokens = _count_reusable_tokens(previous, checksums, prompt_tokens, unchanged_tokens, min_lost_tokens)
    lost_tokens = reusable_tokens - cached_tokens
    if lost_tokens < min_lost_tokens:
        return None

    tokens_lost_to_change = reusable_tokens - unchanged_tokens
    tokens_lost_by_runner = unchanged_tokens - cached_tokens
    is_mostly_changed = tokens_lost_to_change >= tokens_lost_by_runner
    # A model with checkpoints rewinds to the last one before a changed message, so the change costs that distance too.
    is_rewound = previous.needs_checkpoints and previous.client_change == "message_changed"
    is_rewound_on_same_runner = is_rewound and previous.runner_change is None
    cause: MissCause
    if is_mostly_changed or is_rewound_on_same_runner:
        cause = previous.client_change or "history_rewritten"
        changed_at_token = unchanged_tokens
    else:
        cause = previous.runner_change or "evicted"
        changed_at_token = 0
    return CacheMiss(
        cause=cause,
        lost_tokens=lost_tokens,
        previous_task_id=previous.task_id,
        message=previous.message if cause == "message_changed" else 0,
        changed_at_token=changed_at_token,
    )
