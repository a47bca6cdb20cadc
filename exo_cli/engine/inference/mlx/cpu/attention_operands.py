"""What the decode and prefill attention kernels share: their compile-time shape, their arrays and the softmax."""

import math
from collections.abc import Sequence
from typing import NamedTuple

from exo_cli.engine.inference.mlx.cpu.emitter import Emitter, Pointer, Value
from exo_cli.engine.inference.mlx.cpu.jit import LONG
from exo_cli.engine.inference.mlx.cpu.strided import StridedArray

N_POINTERS = 10
"""The table and the nine arrays of `AttentionOperands`."""
LOG2_E = 1 / math.log(2)
MASKED_SCORE = -1e30
"""The initial maximum of an online softmax. Masked keys score lower still, so a fully masked query gives zeros."""
_MIN_EXPONENT = -60.0


class AttentionKind(NamedTuple):
    """The constants of an attention kernel. `group_size` query heads share each KV head."""

    group_size: int
    key_width: int
    rope_width: int
    """Further features of each key, which latent attention stores in an array of their own."""
    value_width: int
    kv_dtype: str
    scale: float
    softcap: float
    has_bias: bool

    @property
    def query_width(self) -> int:
        return self.key_width + self.rope_width

    def cap(self, scores: Value) -> Value:
        """Emit `softcap * tanh(scores / softcap)` for scores that are scaled for a base-2 softmax."""
        if not self.softcap:
            return scores
        growth = (scores * (2 / self.softcap)).exp2()
        return (growth - 1.0) / (growth + 1.0) * (self.softcap * LOG2_E)


class AttentionOperands:
    """A kernel's view of the arrays of an `AttentionOperation`, for one batch row and KV head."""

    def __init__(self, emitter: Emitter, kind: AttentionKind, row: Value, kv_head: Value) -> None:
        dtypes = [*["float32"] * 4, "int32", "float32", *[kind.kv_dtype] * 3]
        arrays = [StridedArray(emitter, index, dtype) for index, dtype in enumerate(dtypes)]
        self.queries, self.out, self.sinks, self.partials, self._bounds, self.bias = arrays[:6]
        self._keys, self._values, self._rope_keys = arrays[6:]
        self._kind, self._row, self._kv_head = kind, row, kv_head
        self._capacity = (self._bounds.at(row) + 2).load().convert("sext", LONG)

    def key_range(self, position: Value) -> tuple[Value, Value]:
        """Return the first key that a query position sees, and the end of its keys."""
        bounds = self._bounds.at(self._row, position)
        return bounds.load().convert("sext", LONG), (bounds + 1).load().convert("sext", LONG)

    def key_parts(self, indices: Sequence[Value]) -> list[tuple[list[Pointer], int, int]]:
        """Return the addresses of some keys, the offset in the query and the width, for each array of keys."""
        kind = self._kind
        parts = (self._keys, 0, kind.key_width), (self._rope_keys, kind.key_width, kind.rope_width)
        return [
            ([self._locate(array, index) for index in indices], offset, width)
            for array, offset, width in parts
            if width
        ]

    def value(self, index: Value) -> Pointer:
        return self._locate(self._values, index)

    def _locate(self, array: StridedArray, index: Value) -> Pointer:
        slot = (index - self._capacity).replace(index.less_than(self._capacity), index)
        return array.at(self._row, self._kv_head, slot)


def softmax_weight(exponent: Value) -> Value:
    """Emit 2**x, rounding tiny results to zero because products in the subnormal range are very slow."""
    return exponent.at_least(_MIN_EXPONENT).exp2().replace(exponent.less_than(_MIN_EXPONENT), 0.0)


def sum_each(vectors: list[Value]) -> Value:
    """Return a vector whose lane i is the sum of `vectors[i]`. There must be as many vectors as lanes."""
    even, odd = (range(first, 2 * len(vectors), 2) for first in (0, 1))
    while len(vectors) > 1:
        pairs = zip(vectors[::2], vectors[1::2], strict=True)
        vectors = [left.shuffle(even, right) + left.shuffle(odd, right) for left, right in pairs]
    return vectors[0]
