"""The memory layouts of the panel matmul: interleaved weights and rounded activations.

A panel is 32 weight rows, interleaved in place so that each SIMD lane accumulates one output and no horizontal sum is
needed. Interleaving only moves bytes. Eight n-bit codes fill n bytes, so a run of 32 columns is four such octets, and
word j of the run takes byte j of each. The same shifts and masks then extract one code of every octet.
"""

import operator
from functools import cache
from typing import NamedTuple

import mlx.core as mx

from exo_cli.engine.inference.mlx.cpu.codegen.dot_products import NO_LIMIT, InstructionSet, SumLimit
from exo_cli.engine.inference.mlx.cpu.codegen.emitter import Emitter, jit
from exo_cli.engine.inference.mlx.cpu.codegen.jit import BYTE, INT, Array, CompiledKernel, WeightFormat

PANEL_ROWS, RUN_COLUMNS = 32, 32
SCALE_WORD, SUM_WORD, OFFSET_WORD, HEADER_WORDS = range(4)
FP4_ZERO_POINT = 12
"""FP4 values are multiples of 0.5 up to 6, so doubling them and adding this gives unsigned codes."""


class Interleaving(NamedTuple):
    """A layout that moves each row's bytes [runs, parts, words, bytes] into [runs, words, PANEL_ROWS, parts, bytes]."""

    parts: int
    words: int
    part_bytes: int

    def restore(self, array: mx.array) -> mx.array:
        """Return an interleaved array in its original order, lazily."""
        runs = array.shape[-1] * array.itemsize // (self.parts * self.words * self.part_bytes)
        panels = array.view(mx.uint8).reshape(-1, runs, self.words, PANEL_ROWS, self.parts, self.part_bytes)
        return panels.transpose(0, 3, 1, 4, 2, 5).reshape(*array.shape[:-1], -1).view(array.dtype)

    def take_rows(self, array: Array, indices: Array) -> Array:
        """Return a copy of some rows of an interleaved matrix, as bytes in their original order."""
        shape = len(array) // PANEL_ROWS, -1, self.words, PANEL_ROWS, self.parts, self.part_bytes
        rows: Array = array.view("uint8").reshape(shape)[indices // PANEL_ROWS, :, :, indices % PANEL_ROWS]
        return rows.swapaxes(2, 3).copy()


@cache
def compile_interleave(layout: Interleaving) -> CompiledKernel:
    """Compile a task that interleaves rows in place. It takes their address, their number and their size in bytes."""
    parts, words, part_bytes = layout
    word_bytes = parts * part_bytes
    run_bytes = words * word_bytes

    @jit(1, 2)
    def kernel(emitter: Emitter) -> None:
        rows, row_bytes = emitter.integers
        original = emitter.scratch.cast("int8")
        with emitter.loop(rows, PANEL_ROWS) as first_row:
            panel = emitter.pointers[0].cast("int8") + first_row * row_bytes
            original.copy_from(panel, row_bytes * PANEL_ROWS)  # The loop below overwrites the panel.
            with emitter.loop(row_bytes, run_bytes) as run_offset, emitter.loop(PANEL_ROWS) as row:
                run = (original + row * row_bytes + run_offset).load(run_bytes)  # [parts, words, part_bytes]
                for word in range(words):
                    # Gather run[:, word, :], and store it at [run, word, row] of the panel.
                    piece_starts = [(part * words + word) * part_bytes for part in range(parts)]
                    word_indices = [start + byte for start in piece_starts for byte in range(part_bytes)]
                    destination = panel + run_offset * PANEL_ROWS + (row + word * PANEL_ROWS) * word_bytes
                    destination.store(run.shuffle(word_indices))

    return kernel


class InputFormat(NamedTuple):
    """How a kernel reads activations: as float32, as bfloat16, or as int8 in blocks.

    An int8 block has these 32-bit words:

        SCALE_WORD     float32   The largest magnitude in the block divided by 127, or more to keep `sum_limit`.
        SUM_WORD       float32   The sum of the dequantized values, which multiplies the weights' bias.
        OFFSET_WORD    int32     The sum of the integers times -FP4_ZERO_POINT, with which an FP4 dot product starts.
        the others     4 x int8  Word i of a run has its columns i, i + 8, i + 16 and i + 24, which is the order in
                                 which shifts unpack the weights.

    A float32 or bfloat16 block has no header, and keeps the order of the columns.
    """

    dtype: str = "float32"
    block_columns: int = RUN_COLUMNS
    sum_limit: SumLimit = NO_LIMIT

    @property
    def block_words(self) -> int:
        if self.dtype == "int8":
            return HEADER_WORDS + self.block_columns // 4
        return self.block_columns // (2 if self.dtype == "bfloat16" else 1)

    def size_bytes(self, columns: int) -> int:
        """Return the size of one position."""
        return 4 * columns * self.block_words // self.block_columns


def select_input_format(weight_format: WeightFormat, isa: InstructionSet) -> InputFormat | None:
    """Return the input format of the panel kernel for these weights, or None if there is no such kernel."""
    if not weight_format.bits:  # The weights are not quantized.
        multiplies_bfloat16 = weight_format.dtype == "bfloat16" and "avx512bf16" in isa.features
        return InputFormat("bfloat16" if multiplies_bfloat16 else "float32")
    if weight_format.mode not in ("affine", "mxfp4"):
        return None
    is_8_bit = weight_format.bits == 8
    # Scaling 64 activations together is a fifth faster than 32, but an outlier then costs more of them their precision.
    # That error shows only with 8-bit weights, whose own error is small.
    block_columns = min(weight_format.group_size, 32 if is_8_bit else 64)
    if is_8_bit and not isa.has_dot_product:
        # The products then add up in an int16, so limit the activations' sum to the int16 maximum / the largest code.
        return InputFormat("int8", block_columns, SumLimit(words=1, total=32767 // 255))
    return InputFormat("int8", block_columns, NO_LIMIT)


def select_interleaving(weight_format: WeightFormat, input_format: InputFormat, item_bytes: int) -> Interleaving:
    """Return the layout of a weight tensor. Scales and biases use `Interleaving(1, 1, item_bytes)`."""
    if weight_format.bits:
        return Interleaving(parts=4, words=weight_format.bits, part_bytes=1)
    return Interleaving(parts=1, words=1, part_bytes=4 if input_format.dtype == "bfloat16" else item_bytes)


def _list_unpacking_order(columns: int) -> list[int]:
    """Return the column of each byte of an int8 block: every run [4 octets, 8] is transposed to [8, 4 octets]."""
    order = []
    for run_start in range(0, columns, RUN_COLUMNS):
        for index in range(8):
            order += [run_start + 8 * octet + index for octet in range(4)]
    return order


@cache
def compile_convert(input_format: InputFormat) -> CompiledKernel:
    """Compile a kernel that rounds activations. It takes float32 x, the output and the number of values.

    The output is a sequence of blocks, as `InputFormat` describes them.
    """
    columns = input_format.block_columns
    unpacking_order = _list_unpacking_order(columns)

    @jit(2, 1)
    def kernel(emitter: Emitter) -> None:
        x, out = emitter.pointers
        with emitter.loop(emitter.integers[0] // columns) as index:
            values = (x + index * columns).load(columns)
            block = out + index * input_format.block_words
            if input_format.dtype == "bfloat16":
                block.store(values.to_bfloat16())
            else:  # Quantize to int8, and write the block's header before the integers.
                values = values.shuffle(unpacking_order)
                scale = input_format.sum_limit.select_scale(values)
                inverse_scale = scale.like(1.0) / scale
                rounded = (values * inverse_scale).math("rint")
                total = rounded.reduce(operator.add)
                # An int8 cannot hold NaN. `total * 0.0` is NaN if any value is, so the scale carries it to the outputs.
                (block + SCALE_WORD).store(scale + total * 0.0)
                (block + SUM_WORD).store(total * scale)
                (block + OFFSET_WORD).store((total * -FP4_ZERO_POINT).convert("fptosi", INT))
                (block + HEADER_WORDS).store(rounded.convert("fptosi", INT).convert("trunc", BYTE))

    return kernel
