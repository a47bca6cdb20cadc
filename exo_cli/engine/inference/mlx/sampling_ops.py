"""Operations over the whole vocabulary, on float32 [B, V]. On a CPU they use NumPy, which is 3 to 20 times faster."""

from collections.abc import Callable
from typing import Any

import mlx.core as mx
import numpy as np

from exo_cli.engine.inference.mlx import device


def _apply_numpy(function: Callable[[Any], Any], x: mx.array) -> mx.array:
    mx.eval(x)  # An error during NumPy's implicit evaluation would abort the process.
    with np.errstate(all="ignore"):
        return mx.array(function(np.asarray(x)))


def exp(x: mx.array) -> mx.array:
    """Return the elementwise exponential."""
    return mx.exp(x) if device.on_gpu() else _apply_numpy(np.exp, x)


def sort(x: mx.array) -> mx.array:
    """Sort each row in ascending order."""
    return mx.sort(x, axis=-1) if device.on_gpu() else _apply_numpy(np.sort, x)


def logsumexp(x: mx.array) -> mx.array:
    """Return each row's log normalizer [B, 1], which is finite only if the row's maximum is."""

    def compute(rows: Any) -> Any:
        maximum = rows.max(axis=-1, keepdims=True)
        return maximum + np.log(np.exp(rows - maximum).sum(axis=-1, keepdims=True))

    return mx.logsumexp(x, axis=-1, keepdims=True) if device.on_gpu() else _apply_numpy(compute, x)


def gumbel(shape: tuple[int, ...], key: mx.array) -> mx.array:
    """Return Gumbel noise. A key gives the same values on every device, up to rounding."""
    if device.on_gpu():
        return mx.random.gumbel(shape, key=key)
    return _apply_numpy(lambda uniform: -np.log(-np.log(uniform)), mx.random.uniform(shape=shape, key=key))
