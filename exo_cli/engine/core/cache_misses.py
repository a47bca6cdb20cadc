"""Prefix cache misses: whether a request prefilled what its conversation had computed before, and why.

This is the only measurement. It is logged with the task, where `exo tasks`, replay and a launch's receipt read it.

The node that accepts a request knows what the client changed since the conversation's previous request, and where that
one ran. The runner knows how much of the rendered prompt stayed the same, and how much of it was cached.

A `PreviousTurn` holds the previous prompt's size and checksums, and also how the current request differs from it:
`client_change`, `runner_change`, `is_branch`, `new_chars` (the added text) and `message` (the first changed message).
"""

from typing import Literal

from pydantic import Field

from exo_cli.engine.core.ids import Identifier
from exo_cli.engine.core.lib.frozen import FrozenModel, SparseModel
from exo_cli.engine.core.prompt_checksums import PromptChecksums

ClientChange = Literal["tools_changed", "message_changed", "options_changed"]
RunnerChange = Literal["reloaded", "other_replica"]
MissCause = Literal[ClientChange, "history_rewritten", "evicted", "no_checkpoint", RunnerChange]

# An ordinary follow-up loses a few tokens too: the generation suffix, or the distance to a checkpoint.
MIN_LOST_TOKENS, MIN_LOST_FRACTION = 64, 0.01
_NOT_APPLICABLE = 0


class CacheMiss(SparseModel):
    """The prompt tokens that a request prefilled although its conversation had prefilled or generated them.

    Attributes:
        previous_task_id: The previous request of the conversation.
        message: With `message_changed`, the first message that differs, counted from 1.
        changed_at_token: If the prompt changed, about how many tokens stayed the same.
    """

    cause: MissCause
    lost_tokens: int = Field(ge=0)
    previous_task_id: Identifier
    message: int = 0
    changed_at_token: int = 0


class PreviousTurn(FrozenModel):
    """The previous request of a conversation, and what has changed since. It is sent point to point.

    Attributes:
        message: The first message that differs, counted from 1, or 0.
        new_chars: The text in the messages that were added to its prompt, including its reply.
        reply_tokens: The tokens that it generated.
        reply_chars: The text and tool arguments of its reply, if the client has sent that back.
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
    reply_tokens: int = Field(default=0, ge=0)
    reply_chars: int = Field(default=0, ge=0)
    is_branch: bool = False
    needs_checkpoints: bool = False


def _estimate_history_tokens(
    previous: PreviousTurn, prompt_tokens: int, prompt_chars: int, shared_prefix_tokens: int, min_lost_tokens: float
) -> int:
    """Estimate how many tokens of the current prompt are history, which the previous request has already prefilled.

    History that was edited counts too. The two prompts start with `shared_prefix_tokens` identical tokens.
    """
    if previous.is_branch:  # The current request replaces the conversation's end, so only the shared prefix is history.
        return min(prompt_tokens, shared_prefix_tokens)
    upper_bound = min(prompt_tokens, previous.prompt_tokens)
    differing_tokens = upper_bound - shared_prefix_tokens
    if differing_tokens < min_lost_tokens:  # So small a difference is normal, and is not an edit.
        return upper_bound
    # An edit may have shortened the history, so estimate its length from the fraction of the text that is not new.
    history_fraction = 1 - previous.new_chars / max(1, prompt_chars)
    estimate = round(prompt_tokens * history_fraction)
    return max(shared_prefix_tokens, min(upper_bound, estimate))


def _estimate_reply_tokens(previous: PreviousTurn, prompt_tokens: int, prompt_chars: int) -> int:
    """Estimate how many tokens of the current prompt repeat the previous reply, without its reasoning."""
    if previous.is_branch:
        return 0
    estimate = round(prompt_tokens * previous.reply_chars / max(1, prompt_chars))
    return min(estimate, previous.reply_tokens)


def _is_prompt_change_the_cause(previous: PreviousTurn, *, lost_to_change: int, lost_by_runner: int) -> bool:
    """Return whether to attribute a miss to a change in the prompt, rather than to the runner's loss of its cache."""
    if lost_to_change >= lost_by_runner:
        return True
    if previous.is_branch:  # The client keeps a prefix of the conversation, so it has changed nothing that was lost.
        return False
    # Some caches can rewind only to a checkpoint. A changed message then also loses the tokens between the checkpoint
    # and the change. Those tokens are counted in `lost_by_runner`, although the change is their cause.
    is_same_runner = previous.runner_change is None
    return previous.needs_checkpoints and previous.client_change == "message_changed" and is_same_runner


def classify_miss(
    previous: PreviousTurn, checksums: PromptChecksums, prompt_tokens: int, cached_tokens: int
) -> CacheMiss | None:
    """Return how many tokens a request prefilled again and why, or None if they are too few to count as a miss.

    Ideally, the prompt's history and the previous reply are cached. A token is lost either because the prompt changed
    before that token, or because the runner no longer had it cached. Only the main cause is reported.
    """
    shared_prefix_tokens = round(previous.prompt_tokens * previous.checksums.measure_shared_prefix(checksums))
    min_lost_tokens = max(MIN_LOST_TOKENS, MIN_LOST_FRACTION * max(prompt_tokens, previous.prompt_tokens))
    history_tokens = _estimate_history_tokens(
        previous, prompt_tokens, checksums.n_chars, shared_prefix_tokens, min_lost_tokens
    )
    reply_tokens = _estimate_reply_tokens(previous, prompt_tokens, checksums.n_chars)
    lost_tokens = min(prompt_tokens, history_tokens + reply_tokens) - cached_tokens
    if lost_tokens < min_lost_tokens:  # Even an ordinary follow-up loses a few tokens.
        return None

    lost_to_change = history_tokens - shared_prefix_tokens
    lost_by_runner = shared_prefix_tokens - cached_tokens
    # The checksums end before the reply. A runner that still had the prompt has lost the reply only if it was changed.
    if previous.runner_change is not None:
        lost_by_runner += reply_tokens
    elif lost_by_runner < min_lost_tokens:
        lost_to_change += reply_tokens
    cause: MissCause
    if _is_prompt_change_the_cause(previous, lost_to_change=lost_to_change, lost_by_runner=lost_by_runner):
        cause = previous.client_change or "history_rewritten"
        changed_at_token = shared_prefix_tokens
    else:
        is_past_checkpoint = previous.is_branch and previous.needs_checkpoints and cached_tokens > 0
        cause = previous.runner_change or ("no_checkpoint" if is_past_checkpoint else "evicted")
        changed_at_token = _NOT_APPLICABLE
    changed_message_number = previous.message if cause == "message_changed" else _NOT_APPLICABLE
    return CacheMiss(
        cause=cause,
        lost_tokens=lost_tokens,
        previous_task_id=previous.task_id,
        message=changed_message_number,
        changed_at_token=changed_at_token,
    )
