"""What a request adds to the logits, or takes from them, before its next token is chosen: biases and penalties.

It knows tokens as numbers. What depends on earlier tokens reads the lists that it was given, which grow.
"""

from collections import Counter
from collections.abc import Callable, Sequence

import mlx.core as mx

from exo_cli.engine.core.limits import MIN_SAMPLING_VALUE
from exo_cli.engine.core.tasks import PLAIN, Bias, Sampling
from exo_cli.engine.inference import check_tokens

Change = Callable[[mx.array], mx.array]
"""Of logits, or of their logarithms of chances: [1, vocabulary]."""


def changes_for(
    sampling: Sampling, logit_bias: Sequence[Bias], prompt: Sequence[int], written: Sequence[int]
) -> list[Change]:
    """What is to be done for these settings, in order: nothing where they would change nothing."""
    chosen, changes = sampling.or_else(PLAIN), list[Change]()
    if logit_bias:
        changes.append(lambda logits: _biased(logits, dict(logit_bias)))
    presence, frequency = chosen.presence_penalty or 0.0, chosen.frequency_penalty or 0.0
    if presence or frequency:
        changes.append(
            lambda logits: _added(
                logits, {token: -presence - frequency * count for token, count in Counter(written).items()}
            )
        )
    # Last, as llama.cpp does it: the two engines choose alike.
    if (penalty := max(chosen.repetition_penalty or 1.0, MIN_SAMPLING_VALUE)) != 1:
        context = chosen.repetition_context or 1
        changes.append(lambda logits: _less_likely(logits, penalty, _last(context, prompt, written)))
    return changes


def _last(count: int, prompt: Sequence[int], written: Sequence[int]) -> list[int]:
    """Which tokens are among the last so many."""
    before = max(0, count - len(written))
    return sorted({*written[-count:], *prompt[len(prompt) - min(before, len(prompt)) :]})


def _biased(logits: mx.array, amounts: dict[int, float]) -> mx.array:
    check_tokens("logit_bias", amounts, logits.shape[-1])
    return _added(logits, amounts)


def _added(logits: mx.array, amounts: dict[int, float]) -> mx.array:
    if not amounts:
        return logits
    tokens = mx.array([list(amounts)])
    amount = mx.array([list(amounts.values())], logits.dtype)
    return mx.put_along_axis(logits, tokens, mx.take_along_axis(logits, tokens, axis=-1) + amount, axis=-1)


def _less_likely(logits: mx.array, penalty: float, which: list[int]) -> mx.array:
    """A logit above 0 is divided, one below is multiplied: both go down."""
    tokens = mx.array([which])
    found = mx.take_along_axis(logits, tokens, axis=-1)
    return mx.put_along_axis(logits, tokens, mx.where(found < 0, found * penalty, found / penalty), axis=-1)
