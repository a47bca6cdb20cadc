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

from exo_cli.engine.inference.mlx.cpu.codegen.dot_products import InstructionSet, Tile, accumulate, pin
from exo_cli.engine.inference.mlx.cpu.codegen.emitter import Emitter, Pointer, Value, jit
from exo_cli.engine.inference.mlx.cpu.codegen.jit import BYTE, FLOAT, INT, CompiledKernel, WeightFormat
from exo_cli.engine.inference.mlx.cpu.gemm.panel_format import (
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
        self._input = input_format
        self._isa = isa
        self._is_fp4 = weight_format.mode == "mxfp4"
        self._weights, self._scales, self._biases, self._x, self._out = emitter.pointers
        self._rows, self._columns, self._positions, self._out_stride = emitter.integers
        self._n_blocks = self._columns // input_format.block_columns
        float_bits = 32 if weight_format.dtype == "float32" else 16
        bits = weight_format.bits or float_bits  # Unquantized formats have `bits` 0.
        self._block_bytes = PANEL_ROWS * input_format.block_columns * bits // 8
        min_vectors = 2  # A tile computes at least two vectors, and needs an accumulator per vector and position.
        self._tile_sizes = [n_positions for n_positions in _TILE_SIZES if min_vectors * n_positions <= isa.accumulators]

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
        vectors_and_positions = list(itertools.product(range(len(vector_starts)), range(tile_size)))
        accumulators = [[emitter.accumulator(self._isa.lanes) for _ in range(tile_size)] for _ in vector_starts]
        panel_weights = self._weights.cast("int8") + panel * self._n_blocks * self._block_bytes
        prefetch_start, prefetch_step = self._plan_prefetch(first_position)
        with emitter.loop(self._n_blocks) as block:
            # Prefetch one block's worth of the weights that will be needed later.
            for line_offset in range(0, self._block_bytes, _CACHE_LINE_BYTES):
                (panel_weights + prefetch_start + block * prefetch_step + line_offset).prefetch(_PREFETCH_LEVEL)
            # Read the accumulators, add this block's products, and write the sums back.
            x = [self._locate_input(first_position + position, block) for position in range(tile_size)]
            sums = [[accumulator.value for accumulator in by_position] for by_position in accumulators]
            block_weights = panel_weights + block * self._block_bytes
            if self._format.bits:  # The weights are quantized.
                scale_index = self._locate_scales(panel, block)
                sums = self._multiply_codes(sums, block_weights, vector_starts, x, scale_index)
            else:
                sums = self._multiply_floats(sums, block_weights, vector_starts, x)
            for vector, position in vectors_and_positions:
                accumulators[vector][position].value = sums[vector][position]

        for vector, position in vectors_and_positions:
            panel_out = self._out + (first_position + position) * self._out_stride + panel * PANEL_ROWS
            (panel_out + vector_starts[vector]).store(accumulators[vector][position].value)

    def _locate_input(self, position: Value, block: Value) -> Pointer:
        return self._x + (position * self._n_blocks + block) * self._input.block_words

    def _locate_scales(self, panel: Value, block: Value) -> Value:
        """Return the index of a block's first scale and bias. They are stored as [panel, quantization group, row]."""
        groups_per_row = self._columns // self._format.group_size
        blocks_per_group = self._format.group_size // self._input.block_columns
        group = panel * groups_per_row + block // blocks_per_group
        return group * PANEL_ROWS

    def _plan_prefetch(self, first_position: Value) -> tuple[Value, Value]:
        """Return where the tile at `first_position` starts to prefetch, and how far it advances per block.

        Both are in bytes, and the start is relative to the current panel. If all positions fit in one tile, that tile
        prefetches a fixed distance ahead. Otherwise each tile prefetches an equal share of the next panel.
        """
        tile_size = max(self._tile_sizes)
        n_tiles = (self._positions + (tile_size - 1)) // tile_size
        step = self._emitter.integer(self._block_bytes) // n_tiles
        tile_index = first_position // tile_size
        # Skip this panel (n_blocks * block_bytes) and the shares of the earlier tiles (n_blocks * step each).
        share_start = self._n_blocks * (tile_index * step + self._block_bytes)
        is_single_tile = n_tiles.less_than(2)
        # `a.replace(condition, b)` emits `b if condition else a`.
        return share_start.replace(is_single_tile, _PREFETCH_BYTES), step

    def _multiply_floats(self, sums: Tile, block: Pointer, rows: Sequence[Value], x: Sequence[Pointer]) -> Tile:
        """Add one block's products for unquantized weights. With bfloat16 input, each word is a pair of columns."""
        has_pairs = self._input.dtype == "bfloat16"
        weights = block.cast("int32" if has_pairs else self._format.dtype)

        def load(word: int) -> list[Value]:
            return [(weights + word * PANEL_ROWS + row).load(self._isa.lanes) for row in rows]

        def add_product(total: Value, weight_vector: Value, activations: Value) -> Value:
            if has_pairs:  # This instruction adds the products of both columns.
                return total.call("llvm.x86.avx512bf16.dpbf16ps.512", total.ir.type, weight_vector, activations)
            total = weight_vector.multiply_add(activations, total)
            return total if self._isa.is_arm else pin(total)  # On x86, LLVM would reorder the sums and spill.

        x_words = [pointer.cast("int32") for pointer in x] if has_pairs else x
        return accumulate(sums, load, x_words, range(self._input.block_words), add_product)

    def _multiply_codes(
        self, sums: Tile, block: Pointer, vector_starts: Sequence[Value], x: Sequence[Pointer], scale_index: Value
    ) -> Tile:
        """Add one block's products for quantized weights to `sums` in place, and return `sums`.

        `x` points to the block at each position. Each sum gains `scale * x_scale * dot(codes, x_int8) + bias * sum(x)`.
        """
        max_code = max(_FP4_CODES) if self._is_fp4 else (1 << self._format.bits) - 1
        dots = self._dot_codes(block, vector_starts, x, max_code)
        # On Arm, the dot products subtract 128 from 8-bit codes. `_load_scaling` adjusts the bias to compensate.
        subtracted_zero_point = self._isa.zero_point(max_code)
        for vector, vector_start in enumerate(vector_starts):
            scale, bias = self._load_scaling(scale_index + vector_start, subtracted_zero_point)
            for position, x_block in enumerate(x):
                if bias is not None:
                    x_sum = (x_block + SUM_WORD).load()
                    sums[vector][position] = bias.multiply_add(x_sum, sums[vector][position])
                combined_scale = scale * (x_block + SCALE_WORD).load()
                dot = dots[vector][position].convert("sitofp", FLOAT)
                sums[vector][position] = dot.multiply_add(combined_scale, sums[vector][position])
        return sums

    def _dot_codes(self, block: Pointer, vector_starts: Sequence[Value], x: Sequence[Pointer], max_code: int) -> Tile:
        """Return the int32 dot products of one block's weight codes with the int8 activations of each position."""
        lanes = self._isa.lanes
        x_blocks = [pointer.cast("int32") for pointer in x]
        if self._is_fp4:
            # FP4 codes include a zero point. To cancel it, start from `-zero_point * sum(x_int8)`, which x stores.
            initial_by_position = [(x_block + OFFSET_WORD).load().broadcast(lanes) for x_block in x_blocks]
        else:
            initial_by_position = [self._emitter.constant([0] * lanes, INT)] * len(x)
        initial_dots = [initial_by_position] * len(vector_starts)

        def load_codes(word: int) -> list[Value]:
            return [self._unpack_codes(block.cast("int32") + vector_start, word) for vector_start in vector_starts]

        x_int8 = [x_block + HEADER_WORDS for x_block in x_blocks]
        n_words = self._input.block_columns // 4  # A word holds four int8 activations.
        # Some CPUs add products in int16. The largest code and the bound on sums of x tell them how many products fit.
        sum_limit = self._input.sum_limit
        return self._isa.multiply(initial_dots, load_codes, x_int8, n_words, max_code=max_code, limit=sum_limit)

    def _unpack_codes(self, packed_words: Pointer, code_index: int) -> Value:
        """Return four codes for each row of a vector, one in each byte. FP4 codes are mapped to unsigned integers.

        `packed_words` points to the vector's first row in a block [words, PANEL_ROWS]. A row stores its codes in four
        bit streams, and word n holds byte n of each stream. The result has code number `code_index` of each stream.
        """
        bits = self._format.bits
        lanes = self._isa.lanes
        # For example, with 3-bit codes, code 2 starts at bit 6 of its stream. It has 2 bits in word 0 and 1 in word 1.
        word, shift = divmod(code_index * bits, 8)
        low_bits = min(bits, 8 - shift)
        low_mask = (1 << low_bits) - 1
        codes = ((packed_words + word * PANEL_ROWS).load(lanes) >> shift) & _in_each_byte(low_mask)
        if low_bits < bits:  # The codes' high bits are at the bottom of the next word's bytes.
            high_mask = (1 << bits) - (1 << low_bits)
            high = (packed_words + (word + 1) * PANEL_ROWS).load(lanes) << low_bits
            codes |= high & _in_each_byte(high_mask)
        return self._isa.look_up(self._emitter.constant(_FP4_CODES, BYTE), codes) if self._is_fp4 else codes

    def _load_scaling(self, index: Value, zero_point: int) -> tuple[Value, Value | None]:
        """Load a vector of scales and of biases (None for FP4). The biases make up for subtracting `zero_point`."""
        lanes = self._isa.lanes
        prefetch_distance = 16 * PANEL_ROWS  # 16 quantization groups
        if self._is_fp4:
            exponents = self._scales.cast("int8") + index
            (exponents + prefetch_distance).prefetch(_PREFETCH_LEVEL)
            float_bits = exponents.load(lanes).convert("zext", INT) << 23  # This is a float32's exponent field.
            return float_bits.view(FLOAT, lanes) * 0.5, None  # Halved, because `_FP4_CODES` are doubled.
        scales = self._scales.cast(self._format.dtype) + index
        biases = self._biases.cast(self._format.dtype) + index
        (scales + prefetch_distance).prefetch(_PREFETCH_LEVEL)
        (biases + prefetch_distance).prefetch(_PREFETCH_LEVEL)
        scale = scales.load(lanes)
        bias = biases.load(lanes)
        if zero_point:
            bias += scale * zero_point
        return scale, bias


def _in_each_byte(mask: int) -> int:
    return mask * 0x01010101
