"""What the decode and prefill attention kernels share: their compile-time shape, their arrays and the softmax."""

import math
import operator
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from typing import NamedTuple

from exo_cli.engine.core.models.layout import KV_GROUP_SIZE
from exo_cli.engine.inference.mlx.cpu.codegen.emitter import Emitter, Pointer, Value
from exo_cli.engine.inference.mlx.cpu.codegen.jit import FLOAT, LONG
from exo_cli.engine.inference.mlx.cpu.codegen.strided import StridedArray

LOG2_E = 1 / math.log(2)
MASKED_SCORE = -1e30
"""The initial maximum of an online softmax. Masked keys score lower still, so a fully masked query gives zeros."""
NO_KEY = 1 << 30
"""The first key of a query that sees none."""
_MIN_EXPONENT = -60.0
_SHUFFLE_LANES = 4
"""Shuffles are fastest within 128 bits."""
_FIRST, _END, _CAPACITY, _ORIGIN = range(4)  # The fields of a query's bounds.


class AttentionKind(NamedTuple):
    """The constants of an attention kernel. `group_size` query heads share each KV head."""

    group_size: int
    key_width: int
    rope_width: int
    """Further features of each key, which latent attention stores in an array of their own."""
    value_width: int
    kv_dtype: str
    scale: float
    softcap: float = 0.0
    has_bias: bool = False
    bits: int = 0
    """4 or 8 for a quantized cache, whose `kv_dtype` is int8."""

    @property
    def query_width(self) -> int:
        return self.key_width + self.rope_width

    def cap(self, scores: Value) -> Value:
        """Emit `softcap * tanh(scores / softcap)` for scores that are scaled for a base-2 softmax."""
        if not self.softcap:
            return scores
        growth = (scores * (2 / self.softcap)).exp2()
        return (growth - 1.0) / (growth + 1.0) * (self.softcap * LOG2_E)


@dataclass(frozen=True, slots=True)
class QuantizedRow:
    """A feature of a quantized key or value, which is read like a `Pointer`."""

    kind: AttentionKind
    data: Pointer
    scales: Pointer
    column: Value

    def __add__(self, offset: Value | int) -> "QuantizedRow":
        return replace(self, column=self.column + offset)

    def load(self, lanes: int) -> Value:
        scale = (self.scales + self.column // KV_GROUP_SIZE).load() * 2.0 ** (self.kind.bits - 8)
        return self.load_levels(lanes).convert("sitofp", FLOAT) * scale

    def load_levels(self, count: int) -> Value:
        """Load `count` quantized integers as signed int8 lanes. A 4-bit one is in its lane's high nibble."""
        levels = (self.data + self.column // (8 // self.kind.bits)).load(count * self.kind.bits // 8)
        if self.kind.bits == 8:
            return levels ^ 0x80  # The XOR turns offset binary into two's complement.
        levels = levels ^ 0x88  # The same, for both nibbles of each byte.
        low_nibbles = levels << 4
        high_nibbles = levels & 0xF0
        n_bytes = count // 2
        interleaved = [lane for byte in range(n_bytes) for lane in (byte, n_bytes + byte)]
        return low_nibbles.shuffle(interleaved, high_nibbles)


Row = Pointer | QuantizedRow
RowParts = list[tuple[list[Row], int, int]]
"""For each array that holds features of some rows: their addresses, their offset in the query, and their width."""


class AttentionOperands:
    """A kernel's view of the arrays of an `AttentionOperation`, for one batch row and KV head.

    The kernel's table of arrays has these rows: 0 queries, 1 output, 2 sinks, 3 partial results, 4 bounds, 5 bias,
    6 keys, 7 values, and then either 8 RoPE keys, or 8 and 9 the scales of quantized keys and values.

    A query's bounds are four cache indices: its first key, the end of its keys, the capacity at which indices wrap
    around, and the origin, which is the index of its sequence's first position.
    """

    def __init__(self, emitter: Emitter, kind: AttentionKind, row: Value, kv_head: Value) -> None:
        self.queries, self.out, self.sinks, self.partials = (StridedArray(emitter, index) for index in range(4))
        self._bounds = StridedArray(emitter, 4, "int32")
        self.bias = StridedArray(emitter, 5)
        self._keys = [StridedArray(emitter, 6, kind.kv_dtype)]
        self._values = [StridedArray(emitter, 7, kind.kv_dtype)]
        self._rope_keys = [StridedArray(emitter, 8, kind.kv_dtype)] if kind.rope_width else []
        if kind.bits:  # A quantized cache also has scales.
            self._keys += [StridedArray(emitter, 8, "float16")]
            self._values += [StridedArray(emitter, 9, "float16")]
        self._kind = kind
        self._row = row
        self._kv_head = kv_head
        self._capacity = (self._bounds.at(row) + _CAPACITY).load()
        self._origin = (self._bounds.at(row) + _ORIGIN).load()

    def key_range(self, position: Value) -> tuple[Value, Value]:
        """Return the start and end of the sequence positions that a query sees, or (NO_KEY, 0) if it sees none."""
        bounds = self._bounds.at(self._row, position)
        first, end = (((bounds + field).load() - self._origin).convert("sext", LONG) for field in (_FIRST, _END))
        sees_any = first.less_than(end)
        return first.like(NO_KEY).replace(sees_any, first), end.like(0).replace(sees_any, end)

    def find_slot(self, position: Value) -> Value:
        """Return where the cache stores an int32 position in the sequence, or a vector of them."""
        index = position + self._origin
        return (index - self._capacity).replace(index.less_than(self._capacity), index)

    def key_parts(self, slots: Sequence[Value]) -> RowParts:
        """Return the addresses of the keys in these cache slots, and a second part for separately stored RoPE keys."""
        kind = self._kind
        parts: RowParts = []
        if kind.key_width:
            parts.append(([self._locate(self._keys, slot) for slot in slots], 0, kind.key_width))
        if kind.rope_width:
            parts.append(([self._locate(self._rope_keys, slot) for slot in slots], kind.key_width, kind.rope_width))
        return parts

    def value(self, slot: Value) -> Row:
        return self._locate(self._values, slot)

    def _locate(self, arrays: list[StridedArray], slot: Value) -> Row:
        data, *scaling = (array.at(self._row, self._kv_head, slot) for array in arrays)
        return QuantizedRow(self._kind, data, scaling[0], slot.like(0)) if scaling else data


def softmax_weight(exponent: Value) -> Value:
    """Emit 2**x, rounding tiny results to zero because products in the subnormal range are very slow."""
    return exponent.at_least(_MIN_EXPONENT).exp2().replace(exponent.less_than(_MIN_EXPONENT), 0.0)


def sum_each(vectors: list[Value]) -> Value:
    """Return a vector whose lane i is the sum of `vectors[i]`. There must be as many vectors as lanes."""
    return reduce_each(vectors, operator.add)


def reduce_each(vectors: list[Value], combine: Callable[[Value, Value], Value]) -> Value:
    """Reduce each of N vectors of N lanes with `combine`, and return the N results as one vector.

    Every vector is reduced in the same order, so a result does not depend on its lane.
    """
    lanes = len(vectors)
    group_lanes = min(lanes, _SHUFFLE_LANES)
    even = _list_even_lanes(lanes, group_lanes)
    odd = [lane + 1 for lane in even]
    distance = 1
    while len(vectors) > 1:  # Each step halves the number of vectors, first within groups and then across them.
        pairs = zip(vectors[::2], vectors[1::2], strict=True)
        if distance < group_lanes:  # Combine neighboring lanes.
            vectors = [combine(a.shuffle(even, b), a.shuffle(odd, b)) for a, b in pairs]
        else:  # Combine neighboring runs of `distance` lanes.
            vectors = [combine(*_swap_runs(a, b, distance)) for a, b in pairs]
        distance *= 2
    return vectors[0]


def _list_even_lanes(lanes: int, group_lanes: int) -> list[int]:
    """Return the shuffle of vectors a and b that gives `a0 a2 b0 b2`, and likewise in each further group of lanes."""
    order: list[int] = []
    for group in range(0, lanes, group_lanes):
        even = range(group, group + group_lanes, 2)
        order += [*even, *(lanes + lane for lane in even)]
    return order


def transpose(vectors: list[Value]) -> list[Value]:
    """Transpose a square matrix whose size is a power of two, in log2(size) steps of shuffles.

    The first steps interleave lanes within groups of `_SHUFFLE_LANES`. The others exchange whole runs of lanes.
    """
    vectors = list(vectors)
    lanes = len(vectors)
    group_lanes = min(lanes, _SHUFFLE_LANES)
    for level in range(lanes.bit_length() - 1):
        distance = 1 << level
        if distance < group_lanes:
            vectors = _interleave_within_groups(vectors, group_lanes)
        else:
            for index in range(lanes):
                if not index & distance:  # Visit each pair of rows that are `distance` apart once.
                    partner = index + distance
                    vectors[index], vectors[partner] = _swap_runs(vectors[index], vectors[partner], distance)
    return vectors


def _interleave_within_groups(rows: list[Value], group_lanes: int) -> list[Value]:
    """Turn rows a and b, half a group apart, into `a0 b0 a1 b1` and `a2 b2 a3 b3`, and likewise in each group."""
    lanes = len(rows)
    half = group_lanes // 2
    lower_halves = [group + i for group in range(0, lanes, group_lanes) for i in range(half)]
    lower_order = [source for lane in lower_halves for source in (lane, lanes + lane)]
    upper_order = [source + half for source in lower_order]
    pairs = [(rows[index], rows[index + half]) for index in lower_halves]
    return [a.shuffle(order, b) for a, b in pairs for order in (lower_order, upper_order)]


def _swap_runs(left: Value, right: Value, size: int) -> tuple[Value, Value]:
    """Swap the odd runs of `size` lanes in `left` with the even ones in `right`."""
    order = [lane - size + left.lanes if lane & size else lane for lane in range(left.lanes)]
    return left.shuffle(order, right), left.shuffle([lane + size for lane in order], right)
