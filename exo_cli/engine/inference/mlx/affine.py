"""MLX's affine quantization in NumPy, with scales and biases fitted by least squares.

`groups` is float32 [N, group size], and `scales` and `biases` are [N, 1]. At 4 to 6 bits, the squared error is about a
tenth less than that of `mx.quantize`, which takes each group's range.
"""

from typing import Any

import numpy as np
from numpy.typing import NDArray

Array = NDArray[Any]

CHUNK_WEIGHTS = 1 << 17
"""How many weights to quantize at once, so that the temporaries stay in the CPU cache."""
_FIT_ITERATIONS = 3


def fit_scales_and_biases(groups: Array, bits: int) -> tuple[Array, Array]:
    """Return each group's scale and bias, starting from its range and alternating rounding with least squares.

    The caller must round the results to their stored type before computing the codes.
    """
    biases = groups.min(axis=1, keepdims=True)
    scales = (groups.max(axis=1, keepdims=True) - biases) / ((1 << bits) - 1)
    means = groups.mean(axis=1, keepdims=True)
    # With eight bits, rounding the scale to 16 bits undoes the gain.
    n_iterations = _FIT_ITERATIONS if bits < 8 else 0
    for _ in range(n_iterations):
        codes = _round_to_codes(groups, scales, biases, bits)
        mean_codes = codes.mean(axis=1, keepdims=True)
        codes -= mean_codes
        covariances = np.einsum("ij,ij->i", codes, groups)[:, None]
        variances = np.einsum("ij,ij->i", codes, codes)[:, None]
        scales = covariances / np.maximum(variances, 1e-6)
        biases = means - scales * mean_codes
    return scales, biases


def quantize_groups(groups: Array, scales: Array, biases: Array, bits: int) -> Array:
    """Return the nearest codes, packed."""
    return pack_codes(_round_to_codes(groups, scales, biases, bits).astype(np.uint8), bits)


def _round_to_codes(groups: Array, scales: Array, biases: Array, bits: int) -> Array:
    """Return the nearest codes, as floats."""
    codes: Array = groups - biases
    codes /= np.where(scales == 0, np.float32(1), scales)
    np.rint(codes, out=codes)
    return codes.clip(0, (1 << bits) - 1, out=codes)


def pack_codes(codes: Array, bits: int) -> Array:
    """Pack uint8 codes into a little-endian bit stream: eight codes fill `bits` bytes."""
    if bits == 8:
        return codes
    if bits == 4:
        return np.asarray(codes[:, ::2] | codes[:, 1::2] << 4)
    codes = codes.reshape(-1, 8)
    words = np.zeros(len(codes), np.uint64)
    for index in range(8):
        words |= codes[:, index].astype(np.uint64) << np.uint64(index * bits)
    return words.view(np.uint8).reshape(-1, 8)[:, :bits]
