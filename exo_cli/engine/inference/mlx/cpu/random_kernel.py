"""MLX's uniform random numbers, computed only where they are needed.

They come from Threefry-2x32 (Salmon et al., "Parallel random numbers: as easy as 1, 2, 3", 2011).
"""

from functools import cache

import numpy as np

from exo_cli.engine.inference.mlx.cpu.codegen.emitter import Emitter, Value, jit
from exo_cli.engine.inference.mlx.cpu.codegen.jit import FLOAT, INT, Array, CompiledKernel, buffer_address

_LANES = 16
_ROTATIONS = ((13, 15, 26, 6), (17, 29, 16, 24))
_KEY_PARITY, _KEY_INJECTIONS = 0x1BD11BDA, 5


def uniform_at(seed: int, size: int, indices: Array) -> Array:
    """Return `mx.random.uniform(shape=(size,), key=mx.random.key(seed))[indices]`, for at least one index."""
    buffer = np.zeros(len(indices) + -len(indices) % _LANES, np.int32)
    buffer[: len(indices)] = indices
    _compile_uniform()(buffer_address(buffer), len(buffer), size, seed >> 32, seed & 0xFFFFFFFF)
    return buffer.view(np.float32)[: len(indices)]


@cache
def _compile_uniform() -> CompiledKernel:
    """Compile a kernel that overwrites each int32 index in a buffer with the random float32 at that index.

    It takes the buffer, its length, the size of the whole random array, and the two 32-bit words of the key.
    """

    @jit(1, 4)
    def kernel(emitter: Emitter) -> None:
        [buffer] = emitter.pointers
        count, *size_and_key = emitter.integers
        size, key_high, key_low = (word.convert("trunc", INT).broadcast(_LANES) for word in size_and_key)
        key_schedule = (key_high, key_low, key_high ^ key_low ^ _KEY_PARITY)
        half = (size + 1) >> 1  # Rounded up.
        with emitter.loop(count, _LANES) as start:
            # MLX hashes the pair (i, i + half) and puts the two results at those indices. In an array of odd size, the
            # middle index is paired with 0.
            index = (buffer.cast("int32") + start).load(_LANES)
            is_in_first_half = index.less_than(half)
            counter = (index - half).replace(is_in_first_half, index)  # The i of this index's pair.
            has_partner = (counter + half).less_than(size)
            partner = index.like(0).replace(has_partner, counter + half)
            first_hash, second_hash = _threefry(counter, partner, key_schedule)
            bits = second_hash.replace(is_in_first_half, first_hash)
            uniform = bits.convert("uitofp", FLOAT) * 2.0**-32
            (buffer + start).store(uniform.at_most(1 - 2.0**-24))  # The largest float32 below 1.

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
