"""The int8 dot product instructions of each CPU family, behind one interface.

A weight vector holds four unsigned codes in each 32-bit lane, and a lane is one output row. An activation word holds
the four matching int8 values. The sums are exact, so every instruction set gives the same result.
"""

import itertools
from collections.abc import Callable, Sequence
from typing import NamedTuple

from exo_cli.engine.inference.mlx.cpu.emitter import Pointer, Value, vector_type
from exo_cli.engine.inference.mlx.cpu.jit import BYTE, INT, LONG, SHORT, host_features, ir

Tile = list[list[Value]]
"""Values by vector of rows, then by position."""
WeightLoader = Callable[[int], list[Value]]
"""Returns the weight vectors for an activation word. Loading them late keeps few registers live."""


class InstructionSet(NamedTuple):
    """`features` are LLVM's names. `accumulators` is the number of vector registers left for sums."""

    features: tuple[str, ...]
    lanes: int
    accumulators: int

    @property
    def is_arm(self) -> bool:
        return "dotprod" in self.features

    def zero_point(self, max_code: int) -> int:
        """Return what `multiply` subtracts from each code. Arm multiplies signed bytes."""
        return 128 if self.is_arm and max_code > 127 else 0

    def look_up(self, table: Value, indices: Value) -> Value:
        """Replace each byte of `indices` with that entry of a 16-byte table."""
        name = {4: "aarch64.neon.tbl1.v16i8", 8: "x86.avx2.pshuf.b", 16: "x86.avx512.pshuf.b.512"}[self.lanes]
        tables = table.shuffle([*range(16)] * (self.lanes // 4))
        return tables.call(f"llvm.{name}", tables.ir.type, _as_bytes(indices)).view(INT, self.lanes)

    def multiply(self, sums: Tile, load: WeightLoader, x: Sequence[Pointer], words: int, max_code: int) -> Tile:
        """Add to int32 `sums` the dot products of codes up to `max_code` with `words` words at each position of x."""
        if self.is_arm:
            flip = 0x80808080 if self.zero_point(max_code) else 0
            if "i8mm" in self.features and len(x) % 2 == 0:
                return _multiply_pairs(sums, lambda word: [w ^ flip for w in load(word)], x, words)
            return accumulate(sums, lambda word: [w ^ flip for w in load(word)], x, range(words), _sdot)
        if any(feature.endswith("vnni") for feature in self.features):
            return accumulate(sums, load, x, range(words), _vpdpbusd)
        if max_code <= 127:
            return _multiply_in_int16(sums, load, x, words, max_code)
        # Two products of whole bytes could saturate an int16, so take the nibbles separately.
        sums = _multiply_in_int16(sums, lambda word: [w & 0x0F0F0F0F for w in load(word)], x, words, 15)
        return _multiply_in_int16(sums, lambda word: [w >> 4 & 0x0F0F0F0F for w in load(word)], x, words, 15, 16)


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
    """Apply `sum = step(sum, weights, broadcast activation word)` across a tile, for each word."""
    sums = [list(row) for row in sums]
    for word in words:
        vectors = load(word)
        for position, pointer in enumerate(x):
            values = (pointer + word).load().broadcast(vectors[0].lanes)
            for row, weights in zip(sums, vectors, strict=True):
                row[position] = step(row[position], weights, values)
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


def _multiply_in_int16(
    sums: Tile, load: WeightLoader, x: Sequence[Pointer], words: int, max_code: int, factor: int = 1
) -> Tile:
    """Multiply without VNNI, widening the int16 sums just before they could overflow. Products count `factor` times."""
    lanes = sums[0][0].lanes
    multiply_bytes, multiply_shorts = {
        8: ("llvm.x86.avx2.pmadd.ub.sw", "llvm.x86.avx2.pmadd.wd"),
        16: ("llvm.x86.avx512.pmaddubs.w.512", "llvm.x86.avx512.pmaddw.d.512"),
    }[lanes]

    def step(total: Value, weights: Value, values: Value) -> Value:
        return pin(total + _as_bytes(weights).call(multiply_bytes, total.ir.type, _as_bytes(values)))

    run, zero = min(words, 32767 // (2 * max_code * 127)), sums[0][0].view(SHORT, 2 * lanes).like(0)
    for start in range(0, words, run):
        shorts = accumulate([[zero] * len(x)] * len(sums), load, x, range(start, min(words, start + run)), step)
        sums = [
            [a + b.call(multiply_shorts, vector_type(INT, lanes), b.like(factor)) for a, b in zip(*rows, strict=True)]
            for rows in zip(sums, shorts, strict=True)
        ]
    return sums


def _multiply_pairs(sums: Tile, load: WeightLoader, x: Sequence[Pointer], words: int) -> Tile:
    """Multiply with Arm's SMMLA, which takes eight columns of two positions and two rows, and gives a 2 x 2 block."""
    firsts, halves = range(0, len(x), 2), ((0, 1, 4, 5), (2, 3, 6, 7))
    blocks = [[[row[p].shuffle(half, row[p + 1]) for half in halves] for p in firsts] for row in sums]
    for word in range(0, words, 2):
        pairs = zip(load(word), load(word + 1), strict=True)
        weights = [[a.shuffle(order, b) for order in ((0, 4, 1, 5), (2, 6, 3, 7))] for a, b in pairs]
        for pair, first in enumerate(firsts):
            upper, lower = ((pointer + word).load(2).view(LONG, 1) for pointer in x[first : first + 2])
            values = upper.shuffle((0, 1), lower).view(BYTE, 16)
            for vector, half in itertools.product(range(len(sums)), range(2)):
                total, rows = blocks[vector][pair][half], _as_bytes(weights[vector][half])
                blocks[vector][pair][half] = total.call(_SMMLA, total.ir.type, values, rows)
    return [[left.shuffle(half, right) for left, right in row for half in halves] for row in blocks]


_SMMLA = "llvm.aarch64.neon.smmla.v4i32.v16i8"
