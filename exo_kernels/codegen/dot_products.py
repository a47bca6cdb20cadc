"""The int8 dot product instructions of each CPU family, behind one interface. The functions emit LLVM IR.

A *word* is 32 bits of one position's activations: four adjacent int8 values. A *weight vector* has one 32-bit lane per
output row, and each lane holds the four unsigned weight *codes* that multiply one word. `load(word)` returns the weight
vectors for a word index, and `x[position]` points to a position's words. The results form a `Tile`, in which
`sums[vector][position]` has one sum per row of that weight vector. The sums are exact on every instruction set.
"""

from collections.abc import Callable, Sequence
from typing import NamedTuple

from exo_kernels.codegen.emitter import Pointer, Value, vector_type
from exo_kernels.codegen.jit import BYTE, INT, LONG, SHORT, host_features, ir

Tile = list[list[Value]]
"""Values by vector of rows, then by position."""
WeightLoader = Callable[[int], list[Value]]
"""Returns the weight vectors for an activation word. Loading them late keeps few registers live."""


class SumLimit(NamedTuple):
    """A bound on activations, which lets a CPU without a dot product instruction add more products in an int16.

    Such a CPU keeps two int16 sums per row. One *int16 lane* takes the first two values of each word, and the other
    takes the last two. In each aligned group of `words` words, a lane's positive values must add up to at most `total`,
    and its negative values to at least `-total`. Weight codes are never negative, so this bounds the sum of products.
    """

    words: int
    total: int

    def count_int16_words(self, max_code: int) -> int:
        """Return how many words' products fit into an int16, which is 0 if even one word's may not."""
        return max(32767 // (max_code * limit.total) * limit.words for limit in (self, NO_LIMIT))

    def select_scale(self, values: Value) -> Value:
        """Return the scale that quantizes a vector of float32 activations to int8.

        The scale is max|value| / 127, or larger if the quantized values would otherwise exceed this limit.
        """
        magnitudes = values.math("fabs")
        scale = magnitudes.reduce_max().at_least(1e-30) * (1 / 127)  # The floor keeps the scale above zero.
        if self == NO_LIMIT:
            return scale
        # If the positive values add up to P and the negative values to -N, this is (P + N) + |P - N| = 2 * max(P, N).
        doubled_sums = self._sum_int16_lanes(magnitudes) + self._sum_int16_lanes(values).math("fabs")
        values_per_sum = 2 * self.words
        allowed_sum = self.total - 0.5 * values_per_sum  # Rounding to int8 may add 0.5 to each value.
        scale_for_limit = doubled_sums.reduce_max() * (0.5 / allowed_sum)  # max(P, N) / allowed_sum
        return scale.at_least(scale_for_limit)

    def _sum_int16_lanes(self, values: Value) -> Value:
        """Add up the values that go into the same int16 lane, which gives two sums for each group of words.

        With groups of two words, `[a, b, c, d, e, f, g, h]` becomes `[a + b + e + f, c + d + g + h]`.
        """
        values_per_word = 4
        group_size = values_per_word * self.words
        while group_size >= 2 * values_per_word:  # Fold each group in half, until it is a single word.
            group_size //= 2
            values = _add_pairs(values, distance=group_size)
        return _add_pairs(values, distance=1)  # Add the first two values of that word, and the last two.


NO_LIMIT = SumLimit(1, 2 * 127)


def _add_pairs(values: Value, distance: int) -> Value:
    """Add elements that lie `distance` (a power of two) apart. For 2, `[a, b, c, d]` becomes `[a + c, b + d]`."""
    lower_indices = [index for index in range(values.lanes) if not index & distance]
    upper_indices = [index + distance for index in lower_indices]
    return values.shuffle(lower_indices) + values.shuffle(upper_indices)


class InstructionSet(NamedTuple):
    """`features` are LLVM's names. `accumulators` is the number of vector registers left for sums."""

    features: tuple[str, ...]
    lanes: int
    accumulators: int

    @property
    def is_arm(self) -> bool:
        return "dotprod" in self.features

    @property
    def has_dot_product(self) -> bool:
        """Whether products of bytes go straight into int32 sums."""
        return self.is_arm or any(feature.endswith("vnni") for feature in self.features)

    def zero_point(self, max_code: int) -> int:
        """Return what `multiply` subtracts from each code. Arm multiplies signed bytes."""
        return 128 if self.is_arm and max_code > 127 else 0

    def look_up(self, table: Value, indices: Value) -> Value:
        """Replace each byte of `indices` with that entry of a 16-byte table."""
        name = {4: "aarch64.neon.tbl1.v16i8", 8: "x86.avx2.pshuf.b", 16: "x86.avx512.pshuf.b.512"}[self.lanes]
        tables = table.shuffle([*range(16)] * (self.lanes // 4))
        return tables.call(f"llvm.{name}", tables.ir.type, _as_bytes(indices)).view(INT, self.lanes)

    def multiply(
        self,
        sums: Tile,
        load: WeightLoader,
        x: Sequence[Pointer],
        words: int,
        max_code: int,
        limit: SumLimit = NO_LIMIT,
    ) -> Tile:
        """Return int32 `sums` plus the dot products of weights and activations, using the best instruction available.

        Each position has `words` words of activations, which must satisfy `limit`. No weight code exceeds `max_code`.
        On Arm, the weights are `code - zero_point(max_code)`, and the caller must compensate for that.
        """
        if self.is_arm:
            return self._multiply_on_arm(sums, load, x, words, max_code)
        if self.has_dot_product:  # x86 with VNNI.
            return accumulate(sums, load, x, range(words), _vpdpbusd)
        # Without VNNI, x86 adds products in int16, which can take only so many words before it might overflow.
        words_per_sum = limit.count_int16_words(max_code)
        assert words_per_sum, "the limit keeps one word's products within an int16"
        return _multiply_in_int16(sums, load, x, words, words_per_sum)

    def _multiply_on_arm(self, sums: Tile, load: WeightLoader, x: Sequence[Pointer], words: int, max_code: int) -> Tile:
        # Arm multiplies signed bytes. If codes can exceed 127, flip each byte's top bit, which subtracts 128.
        sign_bits = 0x80808080 if self.zero_point(max_code) == 128 else 0

        def load_signed(word: int) -> list[Value]:
            return [weights ^ sign_bits for weights in load(word)]

        if "i8mm" in self.features and len(x) % 2 == 0:  # The SMMLA instruction takes two positions at a time.
            return _multiply_with_smmla(sums, load_signed, x, words)
        return accumulate(sums, load_signed, x, range(words), _sdot)


INSTRUCTION_SETS = (
    InstructionSet(("avx512bw", "avx512vnni", "avx512bf16"), 16, 16),
    InstructionSet(("avx512bw", "avx512vnni"), 16, 16),
    InstructionSet(("avx512bw",), 16, 16),
    InstructionSet(("avx2", "avxvnni"), 8, 8),
    InstructionSet(("avx2",), 8, 8),
    InstructionSet(("dotprod", "i8mm"), 4, 16),
    InstructionSet(("dotprod",), 4, 16),
)
"""In order of preference."""


def host_instruction_set() -> InstructionSet | None:
    """Return the best instruction set that this CPU supports, if any."""
    return next((isa for isa in INSTRUCTION_SETS if host_features().issuperset(isa.features)), None)


def accumulate(
    sums: Tile, load: WeightLoader, x: Sequence[Pointer], words: range, step: Callable[[Value, Value, Value], Value]
) -> Tile:
    """Return a copy of `sums` in which `sum = step(sum, weights, activations)` has been applied for each word."""
    sums = [list(sums_by_position) for sums_by_position in sums]
    for word in words:
        weight_vectors = load(word)
        for position, first_word_pointer in enumerate(x):
            activations = (first_word_pointer + word).load().broadcast(weight_vectors[0].lanes)
            for sums_by_position, weights in zip(sums, weight_vectors, strict=True):
                sums_by_position[position] = step(sums_by_position[position], weights, activations)
    return sums


def _as_bytes(words: Value) -> Value:
    return words.view(BYTE, 4 * words.lanes)


def pin(value: Value) -> Value:
    """Pass an x86 vector through empty assembly. LLVM would otherwise reorder the sums and spill their terms."""
    signature = ir.FunctionType(value.ir.type, [value.ir.type])
    return Value(value.builder, value.builder.asm(signature, "", "=v,0", [value.ir], side_effect=True))


def _vpdpbusd(total: Value, weights: Value, x: Value) -> Value:
    return total.call(f"llvm.x86.avx512.vpdpbusd.{32 * total.lanes}", total.ir.type, weights, x)


def _sdot(total: Value, weights: Value, x: Value) -> Value:
    return total.call("llvm.aarch64.neon.sdot.v4i32.v16i8", total.ir.type, _as_bytes(weights), _as_bytes(x))


def _pmaddubsw(weights: Value, activations: Value) -> Value:
    """Multiply unsigned weight bytes by signed activation bytes, and add each two adjacent products into an int16."""
    intrinsic = {8: "llvm.x86.avx2.pmadd.ub.sw", 16: "llvm.x86.avx512.pmaddubs.w.512"}[weights.lanes]
    return _as_bytes(weights).call(intrinsic, vector_type(SHORT, 2 * weights.lanes), _as_bytes(activations))


def _widen(int16_sums: Value) -> Value:
    """Add each two adjacent int16 values into an int32, by using x86's multiply-add (PMADDWD) with factors of 1."""
    int32_lanes = int16_sums.lanes // 2
    intrinsic = {8: "llvm.x86.avx2.pmadd.wd", 16: "llvm.x86.avx512.pmaddw.d.512"}[int32_lanes]
    return int16_sums.call(intrinsic, vector_type(INT, int32_lanes), int16_sums.like(1))


def _multiply_in_int16(sums: Tile, load: WeightLoader, x: Sequence[Pointer], n_words: int, words_per_sum: int) -> Tile:
    """Multiply on x86 without VNNI. Sum the products in int16, and widen to int32 before a sum could overflow."""
    n_vectors, n_positions = len(sums), len(x)
    int16_zero = sums[0][0].view(SHORT, lanes=2 * sums[0][0].lanes).like(0)  # A constant register of int16 zeros.

    # `pin` returns its argument, and keeps LLVM from reordering the additions, which would spill registers.
    def add_to_int32(total: Value, weights: Value, activations: Value) -> Value:
        return pin(total + _widen(_pmaddubsw(weights, activations)))

    def add_to_int16(total: Value, weights: Value, activations: Value) -> Value:
        return pin(total + _pmaddubsw(weights, activations))

    if words_per_sum == 1:  # Separate int16 sums would only waste registers.
        return accumulate(sums, load, x, range(n_words), add_to_int32)
    for start in range(0, n_words, words_per_sum):
        zeros = [[int16_zero] * n_positions] * n_vectors
        word_range = range(start, min(n_words, start + words_per_sum))
        int16_sums = accumulate(zeros, load, x, word_range, add_to_int16)
        sums = [
            [sums[vector][position] + _widen(int16_sums[vector][position]) for position in range(n_positions)]
            for vector in range(n_vectors)
        ]
    return sums


def _multiply_with_smmla(sums: Tile, load: WeightLoader, x: Sequence[Pointer], n_words: int) -> Tile:
    """Return `sums` plus the dot products, using Arm's SMMLA instruction on two positions and two words at a time.

    SMMLA updates a 2 x 2 block of sums, for two positions and two rows. A weight vector has four rows, so it needs a
    low block for rows 0 and 1, and a high block for rows 2 and 3. `_swap_halves` converts to these blocks and back.
    """
    even_positions = range(0, len(x), 2)
    blocks = [{even: _swap_halves(totals[even], totals[even + 1]) for even in even_positions} for totals in sums]
    for word in range(0, n_words, 2):
        weights = [_pair_rows(first, second) for first, second in zip(load(word), load(word + 1), strict=True)]
        for even in even_positions:
            activations = _load_two_words_each(x[even], x[even + 1], word)
            for vector, (low_rows, high_rows) in enumerate(weights):
                low, high = blocks[vector][even]
                blocks[vector][even] = _smmla(low, low_rows, activations), _smmla(high, high_rows, activations)
    new_sums: Tile = [[] for _ in sums]
    for vector, vector_blocks in enumerate(blocks):
        for low, high in vector_blocks.values():
            new_sums[vector] += _swap_halves(low, high)
    return new_sums


def _swap_halves(a: Value, b: Value) -> tuple[Value, Value]:
    """Turn the vectors `[A0 A1 A2 A3]` and `[B0 B1 B2 B3]` into `[A0 A1 B0 B1]` and `[A2 A3 B2 B3]`."""
    return a.shuffle((0, 1, 4, 5), b), a.shuffle((2, 3, 6, 7), b)  # The indices 4 to 7 select from `b`.


def _pair_rows(a: Value, b: Value) -> tuple[Value, Value]:
    """Interleave the weight vectors of two words into `[A0 B0 A1 B1]` (rows 0 and 1) and `[A2 B2 A3 B3]` (2 and 3)."""
    return a.shuffle((0, 4, 1, 5), b), a.shuffle((2, 6, 3, 7), b)  # The indices 4 to 7 select from `b`.


def _load_two_words_each(first_position: Pointer, second_position: Pointer, word: int) -> Value:
    """Return 16 bytes: the words `word` and `word + 1` of the first position, and then those of the second."""
    first = (first_position + word).load(lanes=2).view(LONG, lanes=1)  # Two words as one 64-bit element.
    second = (second_position + word).load(lanes=2).view(LONG, lanes=1)
    return first.shuffle((0, 1), second).view(BYTE, lanes=16)  # This shuffle concatenates the two elements.


def _smmla(block: Value, weights: Value, activations: Value) -> Value:
    return block.call("llvm.aarch64.neon.smmla.v4i32.v16i8", block.ir.type, activations, _as_bytes(weights))
