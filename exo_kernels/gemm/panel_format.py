"""The memory layouts of the panel matmul: interleaved weights and rounded activations.

A *panel* is 32 weight rows, interleaved in place so that each SIMD lane accumulates one output and no horizontal sum is
needed. A *code* is a quantized weight, and a *word* is the bytes that one lane loads at a time, usually four.

Interleaving only moves bytes. A *run* is 32 columns of a row, and has four *parts* of eight columns. With n-bit codes a
part fills n bytes, and word j of the run takes byte j of each part. One shift and mask of a word then extracts one code
from each part. In tensors without codes, such as scales, `Interleaving` treats each word as a run with a single part.
"""

import operator
from functools import cache
from typing import NamedTuple

import mlx.core as mx
import numpy as np

from exo_kernels.codegen.dot_products import NO_LIMIT, InstructionSet, SumLimit
from exo_kernels.codegen.emitter import Emitter, Pointer, Value, jit
from exo_kernels.codegen.jit import BYTE, INT, Array, CompiledKernel, WeightFormat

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
    """Compile a kernel that interleaves rows in place. It takes their address, their number and a row's size in bytes.

    The kernel transposes each panel's bytes from [PANEL_ROWS, runs, parts, words, part_bytes] to
    [runs, words, PANEL_ROWS, parts, part_bytes].
    """
    word_bytes = layout.parts * layout.part_bytes
    run_bytes = layout.words * word_bytes
    byte_indices = np.arange(run_bytes).reshape(layout.parts, layout.words, layout.part_bytes)
    byte_indices_by_word = [byte_indices[:, word, :].flatten().tolist() for word in range(layout.words)]

    @jit(n_pointers=1, n_integers=2)
    def kernel(emitter: Emitter) -> None:
        n_rows, row_bytes = emitter.integers
        original = emitter.scratch.cast("int8")
        with emitter.loop(n_rows, step=PANEL_ROWS) as first_row:
            panel = emitter.pointers[0].cast("int8") + first_row * row_bytes
            original.copy_from(panel, row_bytes * PANEL_ROWS)  # The loop below overwrites the panel.
            with emitter.loop(row_bytes, step=run_bytes) as run_offset, emitter.loop(PANEL_ROWS) as row:
                source_run = (original + row * row_bytes + run_offset).load(run_bytes)
                for word, source_indices in enumerate(byte_indices_by_word):
                    target_run = panel + run_offset * PANEL_ROWS  # Skip the earlier runs of all rows.
                    destination = target_run + (row + word * PANEL_ROWS) * word_bytes  # target_run[word, row]
                    destination.store(source_run.shuffle(source_indices))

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
    # Each block of activations shares one int8 scale. Blocks of 64 are a fifth faster than blocks of 32, but double
    # the error. That is noticeable with weights wider than 4 bits, whose own error is small.
    block_columns = min(weight_format.group_size, 32 if weight_format.bits > 4 else 64)
    if weight_format.bits == 8 and not isa.has_dot_product:
        # This CPU adds products in an int16. To prevent overflow, bound the sum of the activations within each word.
        int16_max, max_8_bit_weight = 32767, 255
        return InputFormat("int8", block_columns, SumLimit(words=1, total=int16_max // max_8_bit_weight))
    return InputFormat("int8", block_columns, NO_LIMIT)


def select_interleaving(weight_format: WeightFormat, input_format: InputFormat, item_bytes: int) -> Interleaving:
    """Return the layout of a weight tensor. Scales and biases use `Interleaving(1, 1, item_bytes)`."""
    if weight_format.bits:
        return Interleaving(parts=4, words=weight_format.bits, part_bytes=1)
    return Interleaving(parts=1, words=1, part_bytes=4 if input_format.dtype == "bfloat16" else item_bytes)


def _list_unpacking_order(columns: int) -> list[int]:
    """Return the column indices in the order in which the matmul unpacks the weights. Activations must match it.

    Within each run, the order is 0, 8, 16, 24, then 1, 9, 17, 25, and so on: one column from each part in turn.
    """
    columns_per_part = 8
    order: list[int] = []
    for run_start in range(0, columns, RUN_COLUMNS):
        for index_in_part in range(columns_per_part):
            order += range(run_start + index_in_part, run_start + RUN_COLUMNS, columns_per_part)
    return order


@cache
def compile_convert(input_format: InputFormat) -> CompiledKernel:
    """Compile a kernel that rounds float32 activations to blocks of bfloat16 or int8, as `input_format` specifies."""
    columns = input_format.block_columns

    @jit(n_pointers=2, n_integers=1)
    def kernel(emitter: Emitter) -> None:
        x, out = emitter.pointers
        [n_values] = emitter.integers
        with emitter.loop(n_values // columns) as index:
            values = (x + index * columns).load(columns)
            block = out + index * input_format.block_words
            if input_format.dtype == "bfloat16":
                block.store(values.to_bfloat16())
            else:
                _store_int8_block(block, values, input_format.sum_limit)

    return kernel


def _store_int8_block(block: Pointer, values: Value, sum_limit: SumLimit) -> None:
    """Quantize activations to int8 with one scale. Store a header of three words in `block`, and then the integers."""
    values = values.shuffle(_list_unpacking_order(values.lanes))  # Match the order in which the matmul unpacks weights.
    scale = sum_limit.select_scale(values)  # This is max|value| / 127, or more if the matmul could overflow an int16.
    inverse_scale = scale.like(1.0) / scale  # `like` makes an IR constant.
    rounded = (values * inverse_scale).math("rint")
    total = rounded.reduce(operator.add)
    # An int8 cannot hold NaN. `total * 0.0` is NaN if any value is, so the scale passes a NaN on to the matmul.
    (block + SCALE_WORD).store(scale + total * 0.0)
    (block + SUM_WORD).store(total * scale)  # The matmul multiplies this sum by the weights' bias.
    # The matmul adds `FP4_ZERO_POINT` to FP4 weights to make them unsigned. This term corrects their dot products.
    (block + OFFSET_WORD).store((total * -FP4_ZERO_POINT).convert("fptosi", INT))
    (block + HEADER_WORDS).store(rounded.convert("fptosi", INT).convert("trunc", BYTE))
