"""What the decode and prefill attention kernels share: their compile-time shape, their arrays and the softmax.

Operations on a `Value` or a `Pointer` emit LLVM IR. `a.like(0)` is a constant of a's type. `a.shuffle(indices, b)`
picks lanes from the concatenation of a and b: with N lanes each, index i is a's lane i, and N + i is b's lane i.
A *group* is four adjacent lanes (128 bits) of a SIMD vector. Shuffles are fastest if no lane leaves its group.
"""

import math
import operator
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from typing import NamedTuple

from exo_kernels.codegen.emitter import Emitter, Pointer, Value, where
from exo_kernels.codegen.jit import FLOAT, LONG
from exo_kernels.codegen.strided import StridedArray, vector_lanes
from exo_kernels.sdpa.kv_format import KV_GROUP_SIZE

LOG2_E = 1 / math.log(2)
MASKED_SCORE = -1e30
"""The initial maximum of an online softmax. Masked keys score lower still, so a fully masked query gives zeros."""
NO_KEY = 1 << 30
"""The first key of a query that sees none."""
_MIN_EXPONENT = -60.0
_GROUP_LANES = 4
_QUERIES, _OUT, _SINKS, _PARTIALS, _BOUNDS, _BIAS, _KEYS, _VALUES, _KEY_SCALES, _VALUE_SCALES = range(10)  # Table rows.
_ROPE_KEYS = _KEY_SCALES  # No cache has both.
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
        """Emit `softcap * tanh(x)` with `x = score / softcap`. Without a soft cap, return the scores unchanged.

        The softmax uses base 2, so both the argument and the result hold scores times log2(e).
        """
        if not self.softcap:
            return scores
        exp_2x = (scores * (2 / self.softcap)).exp2()  # 2**(2x * log2(e)) = e**(2x). `exp2` clamps, so this is finite.
        tanh = (exp_2x - 1.0) / (exp_2x + 1.0)
        return tanh * (self.softcap * LOG2_E)


@dataclass(frozen=True, slots=True)
class QuantizedRow:
    """A pointer to the feature at index `column` in one quantized key or value.

    `data` points to the row's integers (its *levels*), which are stored in offset binary. With 4 bits, each byte holds
    an even feature in its low nibble and the next feature in its high nibble.
    """

    kind: AttentionKind
    data: Pointer
    scales: Pointer
    column: Value

    def __add__(self, offset: Value | int) -> QuantizedRow:
        return replace(self, column=self.column + offset)

    def load(self, lanes: int) -> Value:
        scale = (self.scales + self.column // KV_GROUP_SIZE).load() * 2.0 ** (self.kind.bits - 8)
        return self.load_levels(lanes).convert("sitofp", FLOAT) * scale

    def load_levels(self, count: int) -> Value:
        """Load the levels of `count` features as signed int8 lanes. A 4-bit level is in its lane's high nibble."""
        levels_per_byte = 8 // self.kind.bits
        n_bytes = count // levels_per_byte
        stored = (self.data + self.column // levels_per_byte).load(n_bytes)
        if self.kind.bits == 8:
            return stored ^ 0x80  # Flipping the top bit turns offset binary into two's complement.
        signed_nibbles = stored ^ 0x88  # Flip the top bit of both nibbles.
        even_features = signed_nibbles << 4
        odd_features = signed_nibbles & 0xF0
        return even_features.shuffle(_list_interleaved_lanes(range(n_bytes), lanes=n_bytes), odd_features)


Row = Pointer | QuantizedRow
RowSegment = tuple[list[Row], int, int]
"""The features that one array holds for some rows: the rows' addresses, the first feature, and the feature count."""
RowParts = list[RowSegment]


class AttentionOperands:
    """A kernel's view of the arrays of an `AttentionOperation`, for one batch row and KV head.

    The kernel's first argument is a table with the address and strides of each array, which a `StridedArray` reads.
    `partials` holds the partial results that the decode kernel computes for subsets of the keys.

    A *position* counts from the start of a sequence, and its cache index is `position + origin`. The `bounds` array has
    four cache indices for each query: the first key that the query sees, the end of those keys, the capacity at which
    indices wrap around, and the origin. A *slot* is a cache index after wrapping around.
    """

    def __init__(self, emitter: Emitter, kind: AttentionKind, row: Value, kv_head: Value) -> None:
        self.queries, self.out = StridedArray(emitter, _QUERIES), StridedArray(emitter, _OUT)
        self.sinks, self.partials = StridedArray(emitter, _SINKS), StridedArray(emitter, _PARTIALS)
        self._bounds = StridedArray(emitter, _BOUNDS, "int32")
        self.bias = StridedArray(emitter, _BIAS)
        self._keys = [StridedArray(emitter, _KEYS, kind.kv_dtype)]
        self._values = [StridedArray(emitter, _VALUES, kind.kv_dtype)]
        self._rope_keys = [StridedArray(emitter, _ROPE_KEYS, kind.kv_dtype)] if kind.rope_width else []
        if kind.bits:  # Quantized keys and values each consist of two arrays: the integers and the scales.
            self._keys.append(StridedArray(emitter, _KEY_SCALES, "float16"))
            self._values.append(StridedArray(emitter, _VALUE_SCALES, "float16"))
        self._kind = kind
        self._row = row
        self._kv_head = kv_head
        # All queries of a batch row have the same capacity and origin, so read the bounds of the first query.
        self._capacity = (self._bounds.at(row) + _CAPACITY).load()
        self._origin = (self._bounds.at(row) + _ORIGIN).load()

    def key_range(self, position: Value) -> tuple[Value, Value]:
        """Return the start and end of the key positions that a query sees, or (NO_KEY, 0) if the query sees no key."""
        bounds = self._bounds.at(self._row, position)

        def load_as_position(field: int) -> Value:
            cache_index = (bounds + field).load()
            return (cache_index - self._origin).convert("sext", LONG)

        first, end = load_as_position(_FIRST), load_as_position(_END)
        sees_keys = first.less_than(end)
        return where(sees_keys, first, first.like(NO_KEY)), where(sees_keys, end, end.like(0))

    def find_slot(self, position: Value) -> Value:
        """Return where the cache stores an int32 position in the sequence, or a vector of them."""
        index = position + self._origin
        return (index - self._capacity).replace(index.less_than(self._capacity), index)

    def key_parts(self, slots: Sequence[Value]) -> RowParts:
        """Locate the keys in these cache slots. Return (addresses, first feature, width) for each array of keys.

        There is usually one array. Latent attention keeps the last `rope_width` features of a key in a second array.
        """
        kind = self._kind
        segments = (self._keys, 0, kind.key_width), (self._rope_keys, kind.key_width, kind.rope_width)
        parts: RowParts = []
        for arrays, first_feature, width in segments:
            if width:
                addresses = [self._locate(arrays, slot) for slot in slots]
                parts.append((addresses, first_feature, width))
        return parts

    def value(self, slot: Value) -> Row:
        return self._locate(self._values, slot)

    def _locate(self, arrays: list[StridedArray], slot: Value) -> Row:
        data, *scaling = (array.at(self._row, self._kv_head, slot) for array in arrays)
        return QuantizedRow(self._kind, data, scaling[0], slot.like(0)) if scaling else data


def count_vector_registers() -> int:
    """Return the number of SIMD registers to plan for: 32 with the 16 lanes of AVX-512, and otherwise 16."""
    return 32 if vector_lanes() == 16 else 16


def softmax_weight(exponent: Value) -> Value:
    """Emit 2**x, rounding tiny results to zero because products in the subnormal range are very slow."""
    return exponent.at_least(_MIN_EXPONENT).exp2().replace(exponent.less_than(_MIN_EXPONENT), 0.0)


def sum_each(vectors: list[Value]) -> Value:
    """Return a vector whose lane i is the sum of `vectors[i]`. There must be as many vectors as lanes."""
    return reduce_each(vectors, operator.add)


def reduce_each(vectors: list[Value], combine: Callable[[Value, Value], Value]) -> Value:
    """Reduce each of N vectors of N lanes with `combine`, and return a vector whose lane i is the result for vector i.

    N is a power of two. Each step halves the number of vectors: it shuffles two vectors so that subtotals of the same
    input line up, and combines them. Every input is reduced in the same order, so a result does not depend on its lane.
    """
    inputs_per_vector = 1  # How many of the N inputs have their subtotals in each of `vectors`.
    while len(vectors) > 1:
        pairs = zip(vectors[::2], vectors[1::2], strict=True)
        if inputs_per_vector < _GROUP_LANES:  # An input still has several subtotals in each group. Combine neighbors.
            vectors = [combine(*_split_even_and_odd_lanes(left, right)) for left, right in pairs]
        else:  # An input has only one subtotal in each chunk of `inputs_per_vector` lanes. Combine neighboring chunks.
            vectors = [combine(*_split_even_and_odd_chunks(left, right, inputs_per_vector)) for left, right in pairs]
        inputs_per_vector *= 2
    return vectors[0]


def _split_even_and_odd_lanes(a: Value, b: Value) -> tuple[Value, Value]:
    """Return `a0 a2 b0 b2` and `a1 a3 b1 b3`. In wider vectors, every group of lanes is shuffled in this way."""
    group_lanes = min(a.lanes, _GROUP_LANES)
    even_lanes: list[int] = []
    for start in range(0, a.lanes, group_lanes):
        from_a = range(start, start + group_lanes, 2)
        even_lanes += [*from_a, *(a.lanes + lane for lane in from_a)]
    return a.shuffle(even_lanes, b), a.shuffle([lane + 1 for lane in even_lanes], b)


def _list_interleaved_lanes(selected: Sequence[int], lanes: int) -> list[int]:
    """Return the indices with which `a.shuffle(indices, b)` alternates between the `selected` lanes of a and b.

    Both vectors have `lanes` lanes. If lanes 0 and 1 are selected, the shuffle gives `a0 b0 a1 b1`.
    """
    return [index for lane in selected for index in (lane, lanes + lane)]


def transpose(vectors: list[Value]) -> list[Value]:
    """Transpose a square matrix whose rows are `vectors`. Its size must be a power of two."""
    rows, size = list(vectors), len(vectors)
    # First transpose each 4 x 4 submatrix, which takes log2(4) rounds of interleaving. A smaller matrix is done whole.
    submatrix_size = min(size, _GROUP_LANES)
    for _ in range(int(math.log2(submatrix_size))):
        rows = _interleave_within_groups(rows, submatrix_size)
    # If the submatrices of [[A, B], [C, D]] are transposed, swapping B and C transposes that whole, larger matrix.
    while submatrix_size < size:
        for first_row in range(0, size, 2 * submatrix_size):
            for upper in range(first_row, first_row + submatrix_size):
                lower = upper + submatrix_size  # The rows `A B` and `C D` become `A C` and `B D`.
                rows[upper], rows[lower] = _split_even_and_odd_chunks(rows[upper], rows[lower], submatrix_size)
        submatrix_size *= 2
    return rows


def _interleave_within_groups(rows: list[Value], group_lanes: int) -> list[Value]:
    """Apply one step of transposing each `group_lanes` x `group_lanes` submatrix of the square matrix `rows`.

    A 4 x 4 submatrix with rows a, b, c, d becomes `a0 c0 a1 c1`, `a2 c2 a3 c3`, `b0 d0 b1 d1`, `b2 d2 b3 d3`.
    """
    size = len(rows)
    half = group_lanes // 2
    lower_lanes = [lane for lane in range(size) if lane % group_lanes < half]  # 0, 1, 4, 5, ...
    upper_lanes = [lane + half for lane in lower_lanes]  # 2, 3, 6, 7, ...
    interleaved = []
    for first_row in range(0, size, group_lanes):
        for row in range(first_row, first_row + half):
            interleaved.append(rows[row].shuffle(_list_interleaved_lanes(lower_lanes, size), rows[row + half]))
            interleaved.append(rows[row].shuffle(_list_interleaved_lanes(upper_lanes, size), rows[row + half]))
    return interleaved


def _split_even_and_odd_chunks(a: Value, b: Value, chunk_lanes: int) -> tuple[Value, Value]:
    """Cut a and b into chunks of `chunk_lanes` lanes, and return the chunks `A0 B0 A2 B2 ...` and `A1 B1 A3 B3 ...`."""
    even_chunks: list[int] = []
    for start in range(0, a.lanes, 2 * chunk_lanes):
        from_a = range(start, start + chunk_lanes)
        even_chunks += [*from_a, *(a.lanes + lane for lane in from_a)]
    return a.shuffle(even_chunks, b), a.shuffle([lane + chunk_lanes for lane in even_chunks], b)
