"""Operations over the whole vocabulary, on float32 [B, V] in MLX or NumPy.

A CPU samples in NumPy. It is 3 to 20 times faster, and each MLX evaluation would wait for another thread to wake up.
"""

from collections.abc import Sequence
from typing import Any

import mlx.core as mx
import numpy as np

from exo_cli.engine.inference import SAMPLING_RANGE
from exo_cli.engine.inference.mlx import device

Array = Any
"""An MLX or NumPy array."""


def localize(x: Array) -> Array:
    """Convert an array to the library that this device samples with: NumPy on a CPU. On a GPU, return it unchanged."""
    if device.on_gpu() or isinstance(x, np.ndarray):
        return x
    if x.dtype == mx.bfloat16:
        x = x.astype(mx.float32)
    mx.eval(x)  # An error during NumPy's implicit evaluation would abort the process.
    return np.asarray(x)


def to_mlx(x: Array) -> mx.array:
    """Return an array of either library as an MLX array."""
    return x if isinstance(x, mx.array) else mx.array(x)


def namespace(x: Array) -> Any:
    """Return the array's library."""
    return mx if isinstance(x, mx.array) else np


def concatenate(arrays: Sequence[mx.array]) -> mx.array:
    """Join arrays along their first axis."""
    parts = [localize(array) for array in arrays]
    return to_mlx(namespace(parts[0]).concatenate(parts))


def sum_after(x: Array) -> Array:
    """Return the sum of the elements that follow each one in its row."""
    if isinstance(x, mx.array):
        return mx.cumsum(x, axis=-1, reverse=True, inclusive=False)
    sums = np.zeros_like(x)  # Nothing follows the last column, so it stays 0.
    following = x[:, 1:]
    np.cumsum(following[:, ::-1], axis=-1, out=sums[:, :-1][:, ::-1])  # Accumulate from right to left.
    return sums


def logsumexp(x: Array) -> Array:
    """Return each row's log normalizer [B, 1], which is finite only if the row's maximum is."""
    if isinstance(x, mx.array):
        return mx.logsumexp(x, axis=-1, keepdims=True)
    maximum = x.max(axis=-1, keepdims=True)
    return maximum + np.log(np.exp(x - maximum).sum(axis=-1, keepdims=True))


def gumbel_argmax(scores: Array, seed: int, vocab_size: int, token_ids: Array | None = None) -> Array:
    """Add Gumbel noise to scores [1, V] and return the best token [1].

    The MLX and NumPy paths draw the same noise from the same `seed`, apart from rounding errors.
    NumPy scores may cover only part of the vocabulary, in which case `token_ids` gives the token of each column.
    """
    if isinstance(scores, mx.array):
        return mx.argmax(scores + mx.random.gumbel(scores.shape, key=mx.random.key(seed)), axis=-1)
    [row] = scores
    # Noise cannot lift a token that is further than `SAMPLING_RANGE` below the best, so such tokens are skipped.
    cannot_win = row < row.max() - SAMPLING_RANGE  # If a score is NaN, this is False everywhere and nothing is skipped.
    candidate_columns = np.flatnonzero(~cannot_win)
    candidate_ids = candidate_columns if token_ids is None else token_ids[candidate_columns]
    if device.has_cpu_kernels():
        from exo_cli.engine.inference.mlx.kernels import uniform_at

        uniform = uniform_at(seed, vocab_size, candidate_ids)
    else:
        uniform_by_id = mx.random.uniform(shape=(vocab_size,), key=mx.random.key(seed))
        uniform = localize(uniform_by_id)[candidate_ids]  # `localize` converts to NumPy.
    noisy_scores = row[candidate_columns] - np.log(-np.log(uniform))  # Gumbel noise is -log(-log(uniform)).
    return candidate_ids[np.argmax(noisy_scores, keepdims=True)]
