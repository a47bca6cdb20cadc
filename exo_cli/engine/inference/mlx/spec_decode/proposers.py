"""The sources of one request's draft tokens. Each predicts tokens, and estimates how likely they are to be accepted."""

import sys
from collections.abc import Sequence
from itertools import cycle, islice
from typing import cast

import mlx.core as mx

from exo_cli.engine.inference.mlx.generation.request import Request
from exo_cli.engine.inference.mlx.spec_decode.draft_costs import MAX_DRAFT_TOKENS
from exo_cli.engine.inference.mlx.spec_decode.draft_model import DraftModel
from exo_cli.engine.inference.mlx.spec_decode.mtp import MtpDrafter

_LEARNING_RATE = 0.08
_LOOKUP_PRIORS = (0.0, 0.1, 0.2, 0.4, 0.55, 0.7, 0.8, 0.85, 0.93)
"""The initial acceptance rate by the length of the matched n-gram. Longer matches share the last entry."""
_MAX_NGRAM_TOKENS = 32
_MIN_COPY_TOKENS = 8
"""A match of this length means that the response is copying earlier text."""
_MAX_EDIT_TOKENS = 8
"""A copy may resume after an edit of up to this many tokens, as when a name is replaced."""
_RESUMED_MATCH_TOKENS = 6
"""A resumed copy is trusted as much as a match of this length."""
_MODEL_PRIOR = 0.75
_PROBE_INTERVAL_TOKENS = 48
"""How often a draft model that has backed off is tried again."""


class PromptLookup:
    """Predicts that the longest repeated suffix of a sequence continues as it did the last time.

    The match is the earlier occurrence of that suffix, so `tokens[_match_end]` is the predicted token. Acceptance rates
    are kept by match length. Every prediction is scored, drafted or not, so the rates stay current while speculation is
    backed off. `n_correct` is the length of the current run of correct predictions.

    A long match is a copy of earlier text, which is called the original. A wrong prediction breaks the copy off. The
    cause is often a small edit, such as a replaced name, so the copy may resume within the next few tokens.
    """

    def __init__(self, tokens: Sequence[int]) -> None:
        self.tokens = list(tokens)
        # `_text` has one character per token, so that string methods can search for runs of tokens.
        self._text = "".join(chr(token % sys.maxunicode) for token in tokens)
        self._rates = list(_LOOKUP_PRIORS)  # The acceptance rate for each match length.
        self.n_correct = 0  # The number of correct predictions in a row.
        self._match_length = self._match_end = 0
        self._break_index = 0  # The index in the original text at which the last copy broke off.
        self._resume_before_length = 0  # That copy may resume only while `tokens` is shorter than this.
        self._find_match()

    def append(self, token: int) -> None:
        """Append an emitted token, update the acceptance rate of its prediction, and extend or replace the match."""
        is_correct = self._match_length > 0 and token == self.tokens[self._match_end]
        self.n_correct = self.n_correct + 1 if is_correct else 0
        rate_index = self._rate_index(extra_length=0)  # Select the rate for matches of the current length.
        self._rates[rate_index] = _update_rate(self._rates[rate_index], is_correct)

        self.tokens.append(token)
        self._text += chr(token % sys.maxunicode)  # `_text` has one character per token, for string searches.
        if is_correct:
            self._match_length += 1
            self._match_end += 1
        else:
            if self._match_length >= _MIN_COPY_TOKENS:  # A copy broke off, and may resume after a small edit.
                self._break_index = self._match_end
                self._resume_before_length = len(self.tokens) + _MAX_EDIT_TOKENS
            self._find_match()
        self._try_resuming_copy()  # Even a match that predicted correctly is replaced if it is short.

    def acceptance_rates(self, length: int = MAX_DRAFT_TOKENS) -> list[float]:
        """Estimate the probability that each draft token is accepted, given that the earlier ones are."""
        return [self._rates[self._rate_index(offset)] for offset in range(length)]

    def propose(self, length: int) -> list[int]:
        """Return the tokens after the match, repeating them if they reach the end of the sequence."""
        return list(islice(cycle(self.tokens[self._match_end : self._match_end + length]), length))

    def _rate_index(self, extra_length: int) -> int:
        return min(self._match_length + extra_length, len(self._rates) - 1)

    def _find_match(self) -> None:
        """Find the longest suffix that also occurs earlier, and the end of its latest such occurrence."""
        self._match_length = 0
        self._match_end = len(self._text) - 1  # This keeps the suffix from matching itself.
        for length in range(1, _MAX_NGRAM_TOKENS + 1):
            suffix = self._text[-length:]
            start = self._text.rfind(suffix, 0, self._match_end)  # It cannot end later than the shorter match did.
            if start < 0:
                break
            self._match_length = length
            self._match_end = start + length

    def _try_resuming_copy(self) -> None:
        """Move the match back to a copy that recently broke off, if the latest token continues the original text.

        For example, copying "a = old + 1" breaks off at "old" when "new" is emitted. The copy resumes at the next "+".
        """
        is_break_recent = len(self.tokens) < self._resume_before_length
        has_equally_good_match = self._match_length >= _RESUMED_MATCH_TOKENS
        if has_equally_good_match or not is_break_recent:
            return
        # Look for the latest token in the original, just after the break. `_text` has one character per token.
        latest_index = len(self._text) - 1
        search_end = min(self._break_index + _MAX_EDIT_TOKENS, latest_index)  # The token must not find itself.
        found_index = self._text.find(self._text[latest_index], self._break_index, search_end)
        if found_index >= 0:
            self._match_length = _RESUMED_MATCH_TOKENS  # Only one token matches, but trust it like a longer match.
            self._match_end = found_index + 1
            self._resume_before_length = 0  # Resume only once per break.


class ModelProposer:
    """Drafts with a draft model or an MTP head. Only drafts update its acceptance rate, so it is retried regularly."""

    def __init__(self, model: DraftModel | MtpDrafter, request: Request) -> None:
        self._model = model
        self._request = request
        self.prior_token_cost = model.token_cost
        self._rate = _MODEL_PRIOR
        self._unscored_draft: list[int] = []
        self._next_probe_position = 0

    @property
    def has_drafted(self) -> bool:
        return self._next_probe_position > 0

    @property
    def is_probe_due(self) -> bool:
        return len(self._request.output_tokens) >= self._next_probe_position

    def can_continue(self, tokens: Sequence[int]) -> bool:
        """Return whether the longest draft after `tokens` fits the model's context."""
        return len(tokens) + MAX_DRAFT_TOKENS <= self._model.context_tokens

    def score(self, token: int) -> None:
        """Update the acceptance rate by comparing an emitted token with the next token of the last draft, if any."""
        if self._unscored_draft:
            is_accepted = token == self._unscored_draft[0]
            self._rate = _update_rate(self._rate, is_accepted)
            self._unscored_draft = self._unscored_draft[1:] if is_accepted else []

    def acceptance_rates(self) -> list[float]:
        """Estimate the probability that each draft token is accepted, given that the earlier ones are."""
        rate = max(self._rate, _MODEL_PRIOR) if self.is_probe_due else self._rate
        return [rate] * MAX_DRAFT_TOKENS

    def propose(self, tokens: list[int], length: int) -> list[int]:
        """Return `length` tokens that continue the request's `tokens`, or none while the model catches up."""
        position = len(self._request.output_tokens)

        def sample(logits: mx.array, offset: int) -> int:
            token, _ = self._request.draft_sampler.sample(logits, position + offset)
            return cast("int", token.item())

        self._unscored_draft = self._model.propose(tokens, length, sample, len(self._request.prompt))
        if self._unscored_draft:
            self._next_probe_position = position + _PROBE_INTERVAL_TOKENS
        return list(self._unscored_draft)


def _update_rate(rate: float, is_correct: bool) -> float:
    """Add one prediction to an exponential moving average."""
    return rate + _LEARNING_RATE * (float(is_correct) - rate)
