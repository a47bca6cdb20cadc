"""Matmul of weights in panels (see `panel_format`), for any number of positions.

Quantized weights are unpacked in registers and multiplied with int8 activations. Every output is computed by the same
operations in the same order, whatever the batch size or thread count. A *panel* is 32 interleaved rows, one per SIMD
lane. A *block* is the columns that share an activation scale, a *tile* is the positions computed together, a *code* is
a quantized weight, and a *word* is 32 bits.
"""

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
        self._tile_sizes = [size for size in _TILE_SIZES if 2 * size <= isa.accumulators]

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

    def _emit_tile(self, panel: Value, rows: Sequence[Value], first: Value, size: int) -> None:
        """Compute and store a panel's outputs for `size` positions from `first`. Each of `rows` starts a vector."""
        emitter = self._emitter
        n_blocks = self._n_blocks
        block_words = self._input.block_words
        accumulators = [[emitter.accumulator(self._isa.lanes) for _ in range(size)] for _ in rows]
        weights = self._weights.cast("int8") + panel * n_blocks * self._block_bytes
        prefetch_start, prefetch_step = self._plan_prefetch(first)
        with emitter.loop(n_blocks) as block:
            for offset in range(0, self._block_bytes, _CACHE_LINE_BYTES):
                (weights + prefetch_start + block * prefetch_step + offset).prefetch(_PREFETCH_LEVEL)
            x = [self._x + ((first + index) * n_blocks + block) * block_words for index in range(size)]
            sums = [[accumulator.value for accumulator in row] for row in accumulators]
            block_weights = weights + block * self._block_bytes
            if self._format.bits:  # The weights are quantized.
                scale_index = self._locate_scales(panel, block)
                sums = self._multiply_codes(sums, block_weights, rows, x, scale_index)
            else:
                sums = self._multiply_floats(sums, block_weights, rows, x)
            for row_accumulators, row_sums in zip(accumulators, sums, strict=True):
                for accumulator, total in zip(row_accumulators, row_sums, strict=True):
                    accumulator.value = total

        for row, row_accumulators in zip(rows, accumulators, strict=True):
            for index, accumulator in enumerate(row_accumulators):
                (self._out + (first + index) * self._out_stride + panel * PANEL_ROWS + row).store(accumulator.value)

    def _locate_scales(self, panel: Value, block: Value) -> Value:
        """Return the index of a block's first scale and bias. They are stored as [panel, quantization group, row]."""
        groups_per_row = self._columns // self._format.group_size
        blocks_per_group = self._format.group_size // self._input.block_columns
        group = panel * groups_per_row + block // blocks_per_group
        return group * PANEL_ROWS

    def _plan_prefetch(self, first: Value) -> tuple[Value, Value]:
        """Return the offset from the panel at which a tile starts to prefetch, and its advance per block, in bytes.

        A single tile prefetches a fixed distance ahead. Several tiles each prefetch their share of the next panel.
        """
        tile_size = self._tile_sizes[0]
        n_tiles = (self._positions + (tile_size - 1)) // tile_size
        step = n_tiles.like(self._block_bytes) // n_tiles  # `like` makes an IR constant.
        tile_index = first // tile_size
        # Skip this panel (n_blocks * block_bytes) and the shares of the earlier tiles (n_blocks * step each).
        share_start = self._n_blocks * (tile_index * step + self._block_bytes)
        is_single_tile = n_tiles.less_than(2)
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
        self, sums: Tile, block: Pointer, rows: Sequence[Value], x: Sequence[Pointer], scale_index: Value
    ) -> Tile:
        """Add one block's `scale * (codes . x) + bias * sum(x)`. The header of each `x` has its own scale and sum."""
        max_code = max(_FP4_CODES) if self._is_fp4 else (1 << self._format.bits) - 1
        dots = self._dot_codes(block, rows, x, max_code)
        for row, totals, row_dots in zip(rows, sums, dots, strict=True):
            scale, bias = self._load_scaling(scale_index + row, self._isa.zero_point(max_code))
            for index, (header, dot) in enumerate(zip(x, row_dots, strict=True)):
                if bias is not None:
                    x_sum = (header + SUM_WORD).load()
                    totals[index] = bias.multiply_add(x_sum, totals[index])
                combined_scale = scale * (header + SCALE_WORD).load()
                totals[index] = dot.convert("sitofp", FLOAT).multiply_add(combined_scale, totals[index])
        return sums

    def _dot_codes(self, block: Pointer, rows: Sequence[Value], x: Sequence[Pointer], max_code: int) -> Tile:
        """Return the int32 dot products of one block's weight codes with the int8 activations of each position."""
        x_words = [pointer.cast("int32") for pointer in x]
        zeros = self._emitter.constant([0] * self._isa.lanes, INT)
        # FP4 codes are offset by a zero point. Starting from the activations' OFFSET_WORD cancels that.
        initial_dots = [zeros.like((pointer + OFFSET_WORD).load() if self._is_fp4 else 0) for pointer in x_words]

        def load_codes(word: int) -> list[Value]:
            return [self._unpack(block.cast("int32") + row, word) for row in rows]

        activations = [pointer + HEADER_WORDS for pointer in x_words]
        n_words = self._input.block_columns // 4
        limit = self._input.sum_limit
        return self._isa.multiply([initial_dots] * len(rows), load_codes, activations, n_words, max_code, limit)

    def _unpack(self, words: Pointer, index: int) -> Value:
        """Unpack from `words` the four codes per row that multiply activation word `index`, one in each byte."""
        bits = self._format.bits
        lanes = self._isa.lanes
        # Each of a word's four bytes belongs to its own stream of codes, which continues in the row's next word.
        word, shift = divmod(index * bits, 8)
        low_bits = min(bits, 8 - shift)
        low_mask = (1 << low_bits) - 1
        codes = ((words + word * PANEL_ROWS).load(lanes) >> shift) & _in_each_byte(low_mask)
        if low_bits < bits:  # The codes' high bits are at the bottom of the next word's bytes.
            high_mask = (1 << bits) - (1 << low_bits)
            high = (words + (word + 1) * PANEL_ROWS).load(lanes) << low_bits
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
