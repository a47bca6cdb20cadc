"""What mlx computes slowly on a processor, computed by numpy, or by code made for it.

Its exponential takes ten times as long there as numpy's, and its rotation of a single position is a dozen steps; they
are in every layer. The numbers are the same but for the last bits. It knows mlx and no model: models call these by the
names that mlx and mlx_lm give them. On a GPU nothing of it is true, and nothing is changed.
"""

import math
from functools import lru_cache
from typing import Any

import mlx.core as mx
import numpy as np

from exo_cli.engine.inference.mlx.device import has_kernels, openblas_preloaded
from exo_cli.engine.inference.mlx_lm_imports import model_module

Array = np.ndarray[Any, Any]
_NOTHING = -87.0
"""The exponential of this adds nothing to a sum of chances. Far smaller ones take three times as long."""
_LARGE = 1024
_TOGETHER = 8

_sigmoid, _normed = mx.sigmoid, mx.fast.rms_norm
_rotated, _attention = mx.fast.rope, mx.fast.scaled_dot_product_attention


def hasten() -> None:
    """Change what this process computes from now on, and how soon. No module of a model is imported yet."""
    # It would call a compiler for each kind of function, load what that left in /tmp, and be no quicker.
    mx.disable_compile()
    mx.sigmoid, mx.fast.rms_norm = sigmoid, normed
    mx.fast.rope, mx.fast.scaled_dot_product_attention = rotated, attention  # type: ignore[assignment]
    model_module("activations").swiglu = gated
    # OpenBLAS reads ahead in its buffer. Where that was never written each look takes long: a product of few rows takes
    # up to twice its time until the first large one.
    if openblas_preloaded():
        square = mx.ones((_LARGE, _LARGE))
        mx.eval(square @ square)


def sigmoid(numbers: mx.array, **options: Any) -> mx.array:
    """As `mx.sigmoid`."""
    if numbers.dtype != mx.float32:
        return _sigmoid(numbers, **options)
    with np.errstate(over="ignore"):  # What overflows on the way is 0, as it should be.
        made = np.exp(-np.asarray(numbers))
    made += 1
    return mx.array(np.divide(1, made, out=made))


def gated(gate: mx.array, x: mx.array) -> mx.array:
    """As `swiglu` of mlx_lm's activations."""
    if not _fits(gate, gate.size) or x.dtype != mx.float32:
        return gate * sigmoid(gate) * x
    from exo_cli.engine.inference.mlx.cpu import kernels

    return kernels.gated(gate, x)


def normed(x: mx.array, weight: mx.array | None, eps: float, **options: Any) -> mx.array:
    """As `mx.fast.rms_norm`."""
    if not _fits(x, x.shape[-1]) or weight is None:
        return _normed(x, weight, eps, **options)
    from exo_cli.engine.inference.mlx.cpu import kernels

    return kernels.normed(x, weight.astype(mx.float32), eps)


def _fits(x: mx.array, numbers: int) -> bool:
    """Whether there is code for so many numbers of that kind."""
    return x.dtype == mx.float32 and x.size > 0 and numbers % _TOGETHER == 0 and has_kernels()


def rotated(
    x: mx.array,
    dims: int,
    *,
    base: float | None,
    scale: float,
    offset: int | mx.array,
    freqs: Any = None,
    **others: Any,
) -> mx.array:
    """As `mx.fast.rope`: x [B, heads, L, D], of which the first `dims` numbers are turned, two by two."""
    if x.dtype != mx.float32 or x.ndim != 4:
        return _rotated(x, dims, base=base, scale=scale, offset=offset, freqs=freqs, **others)
    places = tuple(np.asarray(offset).reshape(-1).tolist())
    cosines, sines = _turns(places, x.shape[2], dims, scale, base if freqs is None else np.asarray(freqs).tobytes())
    are_beside = others["traditional"]
    ones, twos = (slice(0, dims, 2), slice(1, dims, 2)) if are_beside else (slice(dims // 2), slice(dims // 2, dims))
    before = np.asarray(x)
    made = before.copy()
    made[..., ones] = before[..., ones] * cosines - before[..., twos] * sines
    made[..., twos] = before[..., ones] * sines + before[..., twos] * cosines
    return mx.array(made)


@lru_cache(maxsize=64)
def _turns(places: tuple[int, ...], length: int, dims: int, scale: float, waves: Any) -> tuple[Array, Array]:
    """By what each position is turned, [B, 1, L, dims / 2]; all layers ask the same. `waves`: their base or lengths."""
    if isinstance(waves, bytes):
        speeds = 1 / np.frombuffer(waves, np.float32)
    else:
        speeds = np.exp(np.arange(dims // 2, dtype=np.float32) * np.float32(-math.log(waves) / (dims // 2)))
    positions = np.array(places, np.float32)[:, None, None, None] + np.arange(length, dtype=np.float32)[:, None]
    angles = positions * np.float32(scale) * speeds
    return np.cos(angles), np.sin(angles)


def attention(
    queries: mx.array, keys: mx.array, values: mx.array, *, scale: float, mask: Any = None, **options: Any
) -> mx.array:
    """As `mx.fast.scaled_dot_product_attention`: queries [B, heads, L, D], keys and values [B, fewer heads, S, D].

    The heads that share keys are rows of one product.
    """
    if queries.dtype != mx.float32 or options.get("sinks") is not None:
        return _attention(queries, keys, values, scale=scale, mask=mask, **options)
    if has_kernels():
        from exo_cli.engine.inference.mlx.cpu import attention as cpu_attention

        if cpu_attention.fits(queries, keys, values, mask):
            return cpu_attention.look(queries, keys, values, scale, mask)
    (rows, heads, length, width), (shared, known) = queries.shape, keys.shape[1:3]
    scores = (queries * scale).reshape(rows, shared, -1, width) @ keys.swapaxes(-1, -2)
    if mask is not None:
        scores = scores.reshape(rows, heads, length, known) + _added(mask, length, known)
        scores = scores.reshape(rows, shared, -1, known)
    told = np.asarray(scores)
    chances = told - told.max(axis=-1, keepdims=True)
    np.exp(np.maximum(chances, _NOTHING, out=chances), out=chances)
    seen = (mx.array(chances) @ values) / mx.array(chances.sum(axis=-1, keepdims=True))
    return seen.reshape(rows, heads, length, -1)


def _added(mask: Any, length: int, known: int) -> mx.array:
    """A mask of any kind as numbers to add to scores."""
    if isinstance(mask, str):
        mask = mx.arange(known - length, known)[:, None] >= mx.arange(known)
    return mx.where(mask, 0.0, mx.finfo(mx.float32).min) if mask.dtype == mx.bool_ else mask
