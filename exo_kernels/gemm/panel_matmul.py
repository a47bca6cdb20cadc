"""Matmul of weights in panels (see `panel_format`), for any number of positions.

Quantized weights are unpacked in registers and multiplied with int8 activations. Every output is computed by the same
operations in the same order, whatever the batch size or thread count.

    panel   32 weight rows, interleaved so that each SIMD lane computes the output of one row.
    vector  As many consecutive rows of a panel as a register has lanes. `vector_starts` lists vectors by first row.
    block   The 32 or 64 columns that one loop iteration multiplies. In int8, a block's activations share a scale.
    tile    The positions that are computed together. A `Tile` holds their values, indexed by [vector][position].
    code    A quantized weight.
    word    32 bits.

The activations x are [positions, blocks, words]. An int8 block starts with `HEADER_WORDS` words: the scale at offset
`SCALE_WORD`, the sum of the activations at `SUM_WORD`, and a correction for FP4 weights at `OFFSET_WORD`.
"""

import itertools
from collections.abc import Sequence
from functools import cache

from exo_kernels.codegen.dot_products import InstructionSet, Tile, accumulate, pin
from exo_kernels.codegen.emitter import Emitter, Pointer, Value, jit
from exo_kernels.codegen.jit import BYTE, FLOAT, INT, CompiledKernel, WeightFormat
from exo_kernels.gemm.panel_format import (
    FP4_ZERO_POINT,
    HEADER_WORDS,
    OFFSET_WORD,
    PANEL_ROWS,
    SCALE_WORD,
    SUM_WORD,
    InputFormat,
)

_TILE_SIZES = (8, 4, 3, 2, 1)
"""Positions that share each load of the weights. The largest that fits is used first."""
_CACHE_LINE_BYTES = 64
_PREFETCH_BYTES, _PREFETCH_LEVEL = 8192, 2
"""L2 can have more misses in flight than L1, so one core reads a quarter more."""
_SCALE_PREFETCH_ELEMENTS = 16 * PANEL_ROWS
_FP4_CODES = [FP4_ZERO_POINT + sign * doubled for sign in (1, -1) for doubled in (0, 1, 2, 3, 4, 6, 8, 12)]


@cache
def compile_panel_matmul(weight_format: WeightFormat, input_format: InputFormat, isa: InstructionSet) -> CompiledKernel:
    """Compile `kernels.compile_matmul` for interleaved weights and x in `input_format`. Positions need no padding."""
    return jit(5, 4)(lambda emitter: _PanelEmitter(emitter, weight_format, input_format, isa).emit())


class _PanelEmitter:
    """Emits the kernel. Its arguments, such as `_rows` and `_positions`, are IR values known only at run time."""

    def __init__(
        self, emitter: Emitter, weight_format: WeightFormat, input_format: InputFormat, isa: InstructionSet
    ) -> None:
        self._emitter = emitter
        self._format = weight_format
        self._input_format = input_format
        self._isa = isa
        self._is_fp4 = weight_format.mode == "mxfp4"
        self._weights, self._scales, self._biases, self._x, self._out = emitter.pointers
        self._rows, self._columns, self._positions, self._out_stride = emitter.integers
        self._n_blocks = self._columns // input_format.block_columns
        self._max_code = max(_FP4_CODES) if self._is_fp4 else (1 << weight_format.bits) - 1
        float_bits = 32 if weight_format.dtype == "float32" else 16
        bits_per_weight = weight_format.bits or float_bits  # Unquantized formats have `bits` 0.
        weights_per_block = PANEL_ROWS * input_format.block_columns  # Weights and x use the same blocks of columns.
        self._block_weight_bytes = weights_per_block * bits_per_weight // 8
        min_registers_per_position = 2  # Two registers of output rows can then share each load of x.
        self._tile_sizes = [size for size in _TILE_SIZES if size * min_registers_per_position <= isa.accumulators]

    def emit(self) -> None:
        """Emit a loop over panels. Each covers the positions with the largest tiles first, then smaller ones."""
        emitter = self._emitter
        lanes = self._isa.lanes
        with emitter.loop(self._rows // PANEL_ROWS) as panel:
            start = emitter.integer(0)
            for size in self._tile_sizes:
                n_vectors = self._count_row_vectors(size)
                end = self._positions - (self._positions - start) % size  # The remainder is left to smaller tiles.
                with (
                    emitter.loop_between(start, end, step=size) as first_position,
                    emitter.loop(PANEL_ROWS, step=n_vectors * lanes) as first_row,
                ):
                    rows = [first_row + index * lanes for index in range(n_vectors)]
                    self._emit_tile(panel, rows, first_position, size)
                start = end

    def _count_row_vectors(self, tile_size: int) -> int:
        """Return how many vectors of a panel's rows to compute at once. Each needs a register per position."""
        n_fitting = self._isa.accumulators // tile_size
        power_of_two = 1 << (n_fitting.bit_length() - 1)  # Rounded down, so that it divides the panel.
        return min(PANEL_ROWS // self._isa.lanes, power_of_two)

    def _emit_tile(self, panel: Value, vector_starts: Sequence[Value], first_position: Value, tile_size: int) -> None:
        """Compute and store the outputs of some of a panel's vectors, for `tile_size` positions."""
        emitter = self._emitter
        accumulators = [[emitter.accumulator(self._isa.lanes) for _ in range(tile_size)] for _ in vector_starts]
        panel_weights = self._weights.cast("int8") + panel * self._n_blocks * self._block_weight_bytes
        prefetch_offset, prefetch_step = self._plan_prefetch(first_position)  # Both are in bytes.
        with emitter.loop(self._n_blocks) as block:
            for line_offset in range(0, self._block_weight_bytes, _CACHE_LINE_BYTES):
                upcoming_weights = panel_weights + prefetch_offset + block * prefetch_step
                (upcoming_weights + line_offset).prefetch(_PREFETCH_LEVEL)
            x_blocks = [self._locate_input(first_position + position, block) for position in range(tile_size)]
            sums = [[accumulator.value for accumulator in by_position] for by_position in accumulators]
            block_weights = panel_weights + block * self._block_weight_bytes
            if self._format.bits:  # The weights are quantized.
                first_scale = self._locate_scales(panel, block)
                sums = self._multiply_codes(sums, block_weights, vector_starts, x_blocks, first_scale=first_scale)
            else:
                sums = self._multiply_floats(sums, block_weights, vector_starts, x_blocks)
            for vector, position in itertools.product(range(len(vector_starts)), range(tile_size)):
                accumulators[vector][position].value = sums[vector][position]
        for vector_start, vector_accumulators in zip(vector_starts, accumulators, strict=True):
            for position, accumulator in enumerate(vector_accumulators):
                panel_out = self._out + (first_position + position) * self._out_stride + panel * PANEL_ROWS
                (panel_out + vector_start).store(accumulator.value)

    def _locate_input(self, position: Value, block: Value) -> Pointer:
        return self._x + (position * self._n_blocks + block) * self._input_format.block_words

    def _locate_scales(self, panel: Value, block: Value) -> Value:
        """Return the index of a block's first scale and bias. They are stored as [panel, quantization group, row]."""
        groups_per_row = self._columns // self._format.group_size
        blocks_per_group = self._format.group_size // self._input_format.block_columns
        group = panel * groups_per_row + block // blocks_per_group
        return group * PANEL_ROWS

    def _plan_prefetch(self, first_position: Value) -> tuple[Value, Value]:
        """Return where the tile at `first_position` starts to prefetch, and how far it advances per block.

        Both are in bytes, and the start is relative to the current panel. If all positions fit in one tile, that tile
        prefetches a fixed distance ahead. Otherwise each tile prefetches an equal share of the next panel.
        """
        tile_size = max(self._tile_sizes)
        n_tiles = (self._positions + (tile_size - 1)) // tile_size
        step = self._emitter.integer(self._block_weight_bytes) // n_tiles
        tile_index = first_position // tile_size
        # Skip the earlier tiles' shares, of `step` bytes per block each, and the whole current panel.
        skipped_bytes_per_block = tile_index * step + self._block_weight_bytes
        share_start = self._n_blocks * skipped_bytes_per_block
        is_single_tile = n_tiles.less_than(2)
        return share_start.replace(is_single_tile, _PREFETCH_BYTES), step  # `a.replace(c, b)` emits `b if c else a`.

    def _multiply_floats(self, sums: Tile, block: Pointer, first_rows: Sequence[Value], x: Sequence[Pointer]) -> Tile:
        """Return `sums` plus the products of one block of unquantized weights, stored as [words, PANEL_ROWS], and x."""
        if self._input_format.dtype == "bfloat16":  # Two columns are loaded together, as one int32.
            weights = block.cast("int32")
            x = [pointer.cast("int32") for pointer in x]
            add_products = _add_bfloat16_products
        else:
            weights = block.cast(self._format.dtype)
            add_products = self._add_float32_products

        def load_weights(word: int) -> list[Value]:
            return [(weights + word * PANEL_ROWS + first_row).load(self._isa.lanes) for first_row in first_rows]

        return accumulate(sums, load_weights, x, words=range(self._input_format.block_words), step=add_products)

    def _add_float32_products(self, total: Value, weights: Value, x: Value) -> Value:
        total = weights.multiply_add(x, total)
        # `pin` is an optimization barrier. Without it, LLVM reorders the additions on x86 and runs out of registers.
        return total if self._isa.is_arm else pin(total)

    def _multiply_codes(
        self, sums: Tile, block: Pointer, first_rows: Sequence[Value], x_blocks: Sequence[Pointer], first_scale: Value
    ) -> Tile:
        """Add one block's products for quantized weights to `sums` in place, and return `sums`.

        Each sum gains `bias * x_sum + scale * x_scale * dot(codes, x_int8)`. `first_rows` has each vector's first row.
        The block has a scale and a bias for each row of the panel, from index `first_scale` on.
        """
        dots = self._dot_codes(block, first_rows, x_blocks)
        for vector, first_row in enumerate(first_rows):
            scale, bias = self._load_scaling(first_scale + first_row)
            for position, x_block in enumerate(x_blocks):
                if bias is not None:
                    x_sum = (x_block + SUM_WORD).load()
                    sums[vector][position] = bias.multiply_add(x_sum, sums[vector][position])
                x_scale = (x_block + SCALE_WORD).load()
                combined_scale = scale * x_scale
                dot = dots[vector][position].convert("sitofp", FLOAT)
                sums[vector][position] = dot.multiply_add(combined_scale, sums[vector][position])
        return sums

    def _dot_codes(self, block: Pointer, first_rows: Sequence[Value], x_blocks: Sequence[Pointer]) -> Tile:
        """Return the int32 dot products of one block's weight codes with the int8 activations of each position."""
        lanes = self._isa.lanes
        x_headers = [x_block.cast("int32") for x_block in x_blocks]  # A block of x is a header, then the int8 values.
        if self._is_fp4:
            # FP4 codes include a zero point. To cancel it, start from the header's `-zero_point * sum(x_int8)`.
            initial_by_position = [(header + OFFSET_WORD).load().broadcast(lanes) for header in x_headers]
        else:
            initial_by_position = [self._emitter.constant([0] * lanes, INT)] * len(x_blocks)
        initial_dots = [initial_by_position] * len(first_rows)

        def load_codes(word: int) -> list[Value]:
            return [self._unpack_codes(block.cast("int32") + first_row, word) for first_row in first_rows]

        x_int8 = [header + HEADER_WORDS for header in x_headers]
        n_words = self._input_format.block_columns // 4  # A word holds four int8 activations.
        x_limit = self._input_format.sum_limit  # x was quantized within this limit, to prevent overflow.
        return self._isa.multiply(initial_dots, load_codes, x_int8, n_words, self._max_code, x_limit)

    def _unpack_codes(self, packed_words: Pointer, code_index: int) -> Value:
        """Unpack four codes for each row of a vector, one code into each byte of the row's lane.

        `packed_words` points to the vector's first row in a block [words, PANEL_ROWS]. The same shift and mask apply to
        all four bytes. With 3-bit codes, `code_index` 2 takes bits 6 and 7 of each byte of word 0, and bit 0 of word 1.
        """
        bits, lanes = self._format.bits, self._isa.lanes
        word, shift = divmod(code_index * bits, 8)
        low_bits = min(bits, 8 - shift)
        low_mask = (1 << low_bits) - 1
        codes = ((packed_words + word * PANEL_ROWS).load(lanes) >> shift) & _in_each_byte(low_mask)
        if high_bits := bits - low_bits:  # The codes continue at the bottom of the next word's bytes.
            high_mask = (1 << high_bits) - 1
            high = (packed_words + (word + 1) * PANEL_ROWS).load(lanes) << low_bits
            codes |= high & _in_each_byte(high_mask << low_bits)
        if self._is_fp4:  # Map the 4-bit floats to unsigned integers, which the dot product instructions need.
            return self._isa.look_up(self._emitter.constant(_FP4_CODES, BYTE), codes)
        return codes

    def _load_scaling(self, index: Value) -> tuple[Value, Value | None]:
        """Load one register of scales and one of biases, from element `index` of their arrays. FP4 has no biases."""
        if self._is_fp4:
            return self._load_fp4_scales(index), None
        scales = self._scales.cast(self._format.dtype) + index
        biases = self._biases.cast(self._format.dtype) + index
        (scales + _SCALE_PREFETCH_ELEMENTS).prefetch(_PREFETCH_LEVEL)
        (biases + _SCALE_PREFETCH_ELEMENTS).prefetch(_PREFETCH_LEVEL)
        scale = scales.load(self._isa.lanes)
        bias = biases.load(self._isa.lanes)
        # On Arm, the dot product uses `code - 128` for 8-bit codes. Adding `scale * 128` to the bias makes up for that.
        if zero_point := self._isa.zero_point(self._max_code):
            bias += scale * zero_point
        return scale, bias

    def _load_fp4_scales(self, index: Value) -> Value:
        """Load one register of MXFP4 scales, which are stored as 8-bit exponents, from element `index`."""
        exponents = self._scales.cast("int8") + index
        (exponents + _SCALE_PREFETCH_ELEMENTS).prefetch(_PREFETCH_LEVEL)
        float_bits = exponents.load(self._isa.lanes).convert("zext", INT) << 23  # float32's exponent starts at bit 23.
        return float_bits.view(FLOAT, self._isa.lanes) * 0.5  # The kernel doubles FP4 weights to make them integers.


def _add_bfloat16_products(total: Value, weights: Value, x: Value) -> Value:
    """Multiply the two bfloat16 values in each lane of `weights` by those of `x`, and add both products to `total`."""
    return total.call("llvm.x86.avx512bf16.dpbf16ps.512", total.ir.type, weights, x)


def _in_each_byte(mask: int) -> int:
    return mask * 0x01010101
