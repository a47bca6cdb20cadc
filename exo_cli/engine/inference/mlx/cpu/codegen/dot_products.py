"""The int8 dot product instructions of each CPU family, behind one interface.

A weight vector holds four unsigned codes in each 32-bit lane, and a lane is one output row. An activation word holds
the four matching int8 values. The sums are exact, so every instruction set gives the same result.
"""

import itertools
from collections.abc import Callable, Sequence
from typing import NamedTuple

from exo_cli.engine.inference.mlx.cpu.codegen.emitter import Pointer, Value, vector_type
from exo_cli.engine.inference.mlx.cpu.codegen.jit import BYTE, INT, LONG, SHORT, host_features, ir

Tile = list[list[Value]]
"""Values by vector of rows, then by position."""
WeightLoader = Callable[[int], list[Value]]
"""Returns the weight vectors for an activation word. Loading them late keeps few registers live."""


class SumLimit(NamedTuple):
    """A bound on activations, which lets a CPU without a dot product instruction add more products in an int16.

    An int16 lane takes the lower or the upper two values of each word. In each aligned group of `words` words, a lane's
    positive values add up to at most `total`, and its negative values to at least `-total`.
    """

    words: int
    total: int

    def count_int16_words(self, max_code: int) -> int:
        """Return how many words' products fit into an int16, which is 0 if even one word's may not."""
        return max(32767 // (max_code * limit.total) * limit.words for limit in (self, NO_LIMIT))

    def select_scale(self, values: Value) -> Value:
        """Return the scale that quantizes float32 `values` to int8: max|value| / 127, or more to keep this limit."""
        magnitudes = values.math("fabs")  # The values are in the order of their words.
        maximum = Value.at_least
        scale = magnitudes.reduce(maximum).at_least(1e-30) * (1 / 127)  # The floor keeps the scale above zero.
        if self == NO_LIMIT:
            return scale
        # sum(|x|) + |sum(x)| is twice the sum of the positive or of the negative values, whichever is larger.
        doubled_sums = self._sum_lanes(magnitudes) + self._sum_lanes(values).math("fabs")
        rounding_margin = self.words  # A lane has two values per word, and rounding adds up to 0.5 to each.
        allowed_sum = self.total - rounding_margin
        scale_for_limit = doubled_sums.reduce(maximum) * (0.5 / allowed_sum)  # The 0.5 undoes the doubling.
        return scale.at_least(scale_for_limit)

    def _sum_lanes(self, values: Value) -> Value:
        """Return one sum per int16 lane and group of `words` words, by adding pairs at shrinking distances."""
        group_size = 4 * self.words  # A word has four values.
        word_distances = [group_size >> level for level in range(1, self.words.bit_length())]  # Halving down to 4.
        for distance in (*word_distances, 1):  # The last step adds the two adjacent values within a word.
            lower_indices = [index for index in range(values.lanes) if not index & distance]
            upper_indices = [index + distance for index in lower_indices]
            values = values.shuffle(lower_indices) + values.shuffle(upper_indices)
        return values


NO_LIMIT = SumLimit(1, 2 * 127)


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

        `load(word)` gives weight codes up to `max_code`. `x` points to `words` words for each position.
        """
        if self.is_arm:
            sign_bits = 0x80808080 if self.zero_point(max_code) else 0  # The XOR subtracts 128 from each byte.

            def load_signed(word: int) -> list[Value]:
                return [weights ^ sign_bits for weights in load(word)]

            if "i8mm" in self.features and len(x) % 2 == 0:
                return _multiply_pairs(sums, load_signed, x, words)
            return accumulate(sums, load_signed, x, range(words), _sdot)
        if self.has_dot_product:
            return accumulate(sums, load, x, range(words), _vpdpbusd)
        int16_words = limit.count_int16_words(max_code)
        assert int16_words, "the limit keeps one word's products within an int16"
        return _multiply_in_int16(sums, load, x, words, int16_words)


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
    sums = [list(row) for row in sums]
    for word in words:
        weight_vectors = load(word)
        for position, pointer in enumerate(x):
            activations = (pointer + word).load().broadcast(weight_vectors[0].lanes)
            for row, weights in zip(sums, weight_vectors, strict=True):
                row[position] = step(row[position], weights, activations)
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


def _multiply_in_int16(sums: Tile, load: WeightLoader, x: Sequence[Pointer], words: int, words_per_sum: int) -> Tile:
    """Multiply on x86 without VNNI: add up the products of `words_per_sum` words in int16, then widen to int32."""
    lanes = sums[0][0].lanes
    multiply_bytes, multiply_shorts = {
        8: ("llvm.x86.avx2.pmadd.ub.sw", "llvm.x86.avx2.pmadd.wd"),
        16: ("llvm.x86.avx512.pmaddubs.w.512", "llvm.x86.avx512.pmaddw.d.512"),
    }[lanes]
    int16_zero = sums[0][0].view(SHORT, 2 * lanes).like(0)

    def multiply(weights: Value, values: Value) -> Value:
        return _as_bytes(weights).call(multiply_bytes, int16_zero.ir.type, _as_bytes(values))

    def widen(shorts: Value) -> Value:  # Multiplying by 1 adds each pair of int16 values into an int32.
        return shorts.call(multiply_shorts, vector_type(INT, lanes), shorts.like(1))

    def add_widened(total: Value, weights: Value, values: Value) -> Value:
        return pin(total + widen(multiply(weights, values)))

    def add_int16(total: Value, weights: Value, values: Value) -> Value:
        return pin(total + multiply(weights, values))

    if words_per_sum == 1:  # Widening at once leaves the registers to the int32 sums.
        return accumulate(sums, load, x, range(words), add_widened)
    for start in range(0, words, words_per_sum):
        zeros = [[int16_zero] * len(x)] * len(sums)
        word_range = range(start, min(words, start + words_per_sum))
        int16_sums = accumulate(zeros, load, x, word_range, add_int16)
        sums = [
            [total + widen(addend) for total, addend in zip(totals, addends, strict=True)]
            for totals, addends in zip(sums, int16_sums, strict=True)
        ]
    return sums


def _multiply_pairs(sums: Tile, load: WeightLoader, x: Sequence[Pointer], words: int) -> Tile:
    """Multiply with Arm's SMMLA, which takes eight columns of two positions and two rows, and gives a 2 x 2 block."""
    pair_starts = range(0, len(x), 2)
    # Shuffles of two 4-lane vectors A and B, in which lanes 4 to 7 are B's.
    halves = ((0, 1, 4, 5), (2, 3, 6, 7))  # A0 A1 B0 B1, and A2 A3 B2 B3
    interleavings = ((0, 4, 1, 5), (2, 6, 3, 7))  # A0 B0 A1 B1, and A2 B2 A3 B3
    # Regroup the sums into 2 x 2 blocks, indexed by [vector][pair of positions][half of the vector's rows].
    blocks = [[[row[p].shuffle(half, row[p + 1]) for half in halves] for p in pair_starts] for row in sums]
    for word in range(0, words, 2):
        # Each SMMLA operand is eight columns (two words) of one row or position, then those of the next.
        adjacent_words = zip(load(word), load(word + 1), strict=True)
        weights = [[low.shuffle(order, high) for order in interleavings] for low, high in adjacent_words]
        for pair, first in enumerate(pair_starts):
            x_first, x_second = ((pointer + word).load(2).view(LONG, 1) for pointer in x[first : first + 2])
            activations = x_first.shuffle((0, 1), x_second).view(BYTE, 16)
            for vector, half in itertools.product(range(len(sums)), range(2)):
                total = blocks[vector][pair][half]
                weight_rows = _as_bytes(weights[vector][half])
                blocks[vector][pair][half] = total.call(_SMMLA, total.ir.type, activations, weight_rows)
    # The same shuffles turn the blocks back into one vector per position.
    return [[lower.shuffle(half, upper) for lower, upper in row for half in halves] for row in blocks]


_SMMLA = "llvm.aarch64.neon.smmla.v4i32.v16i8"
