"""MLX's uniform random numbers, computed only where they are needed.

They come from Threefry-2x32 (Salmon et al., "Parallel random numbers: as easy as 1, 2, 3", 2011).
"""

import math
from functools import cache

import numpy as np

from exo_kernels.codegen.emitter import Emitter, Value, jit, where
from exo_kernels.codegen.jit import FLOAT, INT, Array, CompiledKernel, buffer_address

_LANES = 16
_ROTATIONS = ((13, 15, 26, 6), (17, 29, 16, 24))
_KEY_PARITY, _KEY_INJECTIONS = 0x1BD11BDA, 5


def uniform_at(seed: int, size: int, indices: Array) -> Array:
    """Return `mx.random.uniform(shape=(size,), key=mx.random.key(seed))[indices]`, for at least one index."""
    padded_length = math.ceil(len(indices) / _LANES) * _LANES  # The kernel handles only whole SIMD vectors.
    buffer = np.zeros(padded_length, np.int32)
    buffer[: len(indices)] = indices
    kernel = _compile_uniform()  # It overwrites each int32 index in the buffer with the random float32 at that index.
    key_high, key_low = seed >> 32, seed & 0xFFFFFFFF
    kernel(buffer_address(buffer), padded_length, size, key_high, key_low)
    return buffer.view(np.float32)[: len(indices)]


@cache
def _compile_uniform() -> CompiledKernel:
    """Compile a kernel that overwrites each int32 index in a buffer with the random float32 at that index.

    It takes the buffer, its length, the size of the whole random array, and the two 32-bit words of the key.
    """

    @jit(n_pointers=1, n_integers=4)
    def kernel(emitter: Emitter) -> None:
        [results] = emitter.pointers
        indices = results.cast("int32")  # The same buffer: it holds int32 indices before, and float32 results after.
        count, *size_and_key = emitter.integers
        size, key_high, key_low = (word.convert("trunc", INT).broadcast(_LANES) for word in size_and_key)
        key_schedule = (key_high, key_low, key_high ^ key_low ^ _KEY_PARITY)
        half = (size + 1) >> 1  # Rounded up.
        with emitter.loop(count, step=_LANES) as start:
            # MLX hashes the pair (i, i + half) and puts the two results at those indices. In an array of odd size, the
            # middle index is paired with 0.
            index = (indices + start).load(_LANES)
            is_in_first_half = index.less_than(half)
            counter = where(is_in_first_half, index, index - half)  # The i of this index's pair.
            has_partner = (counter + half).less_than(size)
            partner = where(has_partner, counter + half, emitter.constant([0] * _LANES, INT))
            first_hash, second_hash = _threefry(counter, partner, key_schedule)
            bits = where(is_in_first_half, first_hash, second_hash)
            uniform = bits.convert("uitofp", FLOAT) * 2.0**-32
            (results + start).store(uniform.at_most(1 - 2.0**-24))  # The largest float32 below 1.

    return kernel


def _threefry(x: Value, y: Value, key_schedule: tuple[Value, Value, Value]) -> tuple[Value, Value]:
    """Hash two words with the 20 rounds of Threefry, adding the key before them and after every fourth."""
    x = x + key_schedule[0]
    y = y + key_schedule[1]
    for injection in range(1, _KEY_INJECTIONS + 1):
        for bits in _ROTATIONS[(injection - 1) % 2]:
            x += y
            rotated = y << bits | y >> (32 - bits)
            y = rotated ^ x
        x = x + key_schedule[injection % 3]
        y = y + key_schedule[(injection + 1) % 3] + injection
    return x, y
