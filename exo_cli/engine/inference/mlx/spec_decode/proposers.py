"""The sources of one request's draft tokens. Each predicts tokens, and estimates how likely they are to be accepted."""

import sys
from array import array
from collections.abc import Sequence
from itertools import cycle, islice
from typing import cast

import mlx.core as mx
import numpy as np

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
    backed off. `_token_chars` is `tokens` as a string with one character per token, which allows fast searches.

    A long match means that the model is copying earlier text. A wrong prediction is then often a small edit, such as a
    replaced name, so the copying may resume within the next few tokens.
    """

    def __init__(self, tokens: Sequence[int]) -> None:
        self.tokens = list(tokens)
        code_points = np.frombuffer(array("I", tokens), np.uint32) % sys.maxunicode
        self._token_chars = code_points.tobytes().decode("utf-32-le", "surrogatepass")
        self._rates = list(_LOOKUP_PRIORS)  # The acceptance rate for each match length.
        self.n_correct = 0  # The number of correct predictions in a row.
        self._match_length = self._match_end = 0
        self._edit_index = 0  # The index of the earlier token at which the model last stopped copying.
        self._n_resume_attempts_left = 0
        self._find_match()

    def append(self, token: int) -> None:
        """Append an emitted token, update the acceptance rate of its prediction, and extend or replace the match."""
        is_correct = self._match_length > 0 and token == self.tokens[self._match_end]
        self.n_correct = self.n_correct + 1 if is_correct else 0
        rate_index = self._rate_index(self._match_length)
        self._rates[rate_index] = _update_rate(self._rates[rate_index], is_correct)

        self.tokens.append(token)
        self._token_chars += chr(token % sys.maxunicode)
        if is_correct:
            self._match_length += 1
            self._match_end += 1
        else:
            was_copying = self._match_length >= _MIN_COPY_TOKENS
            if was_copying:  # The model may be making a small edit, so watch the next tokens for more copying.
                self._edit_index = self._match_end
                self._n_resume_attempts_left = _MAX_EDIT_TOKENS
            self._find_match()
        if self._n_resume_attempts_left > 0:
            self._n_resume_attempts_left -= 1
            self._try_resuming_copy()

    def acceptance_rates(self, length: int = MAX_DRAFT_TOKENS) -> list[float]:
        """Estimate the probability that each draft token is accepted, given that the earlier ones are."""
        return [self._rates[self._rate_index(self._match_length + offset)] for offset in range(length)]

    def propose(self, length: int) -> list[int]:
        """Return the tokens after the match, repeating them if they reach the end of the sequence."""
        return list(islice(cycle(self.tokens[self._match_end : self._match_end + length]), length))

    def _rate_index(self, match_length: int) -> int:
        return min(match_length, len(self._rates) - 1)

    def _find_match(self) -> None:
        """Find the longest suffix of the tokens that also occurs earlier. Make its latest occurrence the match."""
        self._match_length = 0
        search_end = len(self._token_chars) - 1  # Leave out the last token, so that a suffix cannot find itself.
        for length in range(1, _MAX_NGRAM_TOKENS + 1):
            suffix = self._token_chars[-length:]
            start = self._token_chars.rfind(suffix, 0, search_end)
            if start < 0:
                break
            self._match_length = length
            search_end = start + length  # A longer suffix ends with this suffix, so it cannot occur any later.
        self._match_end = search_end

    def _try_resuming_copy(self) -> None:
        """Move the match if the latest token suggests that the model has resumed copying after a small edit.

        For example, the model copies "a = old + 1", but writes "new" in place of "old". `_edit_index` is the index of
        "old". When the model then writes "+", the match moves to the "+" after "old", so that "1" is predicted.
        """
        if self._match_length >= _RESUMED_MATCH_TOKENS:  # The current match is already long enough to trust.
            return
        latest_index = len(self._token_chars) - 1
        search_end = min(self._edit_index + _MAX_EDIT_TOKENS, latest_index)  # The latest token must not find itself.
        found_index = self._token_chars.find(self._token_chars[latest_index], self._edit_index, search_end)
        if found_index >= 0:
            self._match_length = _RESUMED_MATCH_TOKENS  # Only one token matches, but trust it like a longer match.
            self._match_end = found_index + 1
            self._n_resume_attempts_left = 0


class ModelProposer:
    """Drafts with a draft model or an MTP head. Only drafts update its acceptance rate, so it is retried regularly."""

    def __init__(self, model: DraftModel | MtpDrafter, request: Request) -> None:
        if isinstance(model, DraftModel):  # An MTP head keeps nothing from one request to the next.
            model.set_cache_salt(request.cache_salt)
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
