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
                # Take as many vectors of rows at a time as the registers can accumulate, rounded to a power of two.
                max_vectors = 1 << ((self._isa.accumulators // size).bit_length() - 1)
                vectors = min(PANEL_ROWS // lanes, max_vectors)
                end = self._positions - (self._positions - start) % size
                with emitter.loop_between(start, end, size) as first, emitter.loop(PANEL_ROWS, vectors * lanes) as row:
                    self._emit_tile(panel, [row + index * lanes for index in range(vectors)], first, size)
                start = end

    def _emit_tile(self, panel: Value, rows: Sequence[Value], first: Value, size: int) -> None:
        """Compute and store a panel's outputs for `size` positions from `first`, and a vector from each of `rows`."""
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
            if self._format.bits:
                groups_per_row = self._columns // self._format.group_size
                blocks_per_group = self._format.group_size // self._input.block_columns
                group = panel * groups_per_row + block // blocks_per_group
                sums = self._multiply_codes(sums, block_weights, rows, x, group * PANEL_ROWS)
            else:
                sums = self._multiply_floats(sums, block_weights, rows, x)
            for variables, values in zip(accumulators, sums, strict=True):
                for accumulator, value in zip(variables, values, strict=True):
                    accumulator.value = value
        for row, variables in zip(rows, accumulators, strict=True):
            for index, accumulator in enumerate(variables):
                (self._out + (first + index) * self._out_stride + panel * PANEL_ROWS + row).store(accumulator.value)

    def _plan_prefetch(self, first: Value) -> tuple[Value, Value]:
        """Return the offset from the panel at which a tile starts to prefetch, and its advance per block, in bytes.

        A single tile prefetches a fixed distance ahead. Several tiles each prefetch their share of the next panel.
        """
        tile_size = self._tile_sizes[0]
        n_tiles = (self._positions + (tile_size - 1)) // tile_size
        step = n_tiles.like(self._block_bytes) // n_tiles
        share_of_next_panel = self._n_blocks * (first // tile_size * step + self._block_bytes)
        return share_of_next_panel.replace(n_tiles.less_than(2), _PREFETCH_BYTES), step

    def _multiply_floats(self, sums: Tile, block: Pointer, rows: Sequence[Value], x: Sequence[Pointer]) -> Tile:
        """Add one block's products for unquantized weights. With bfloat16 input, each word is a pair of columns."""
        has_pairs = self._input.dtype == "bfloat16"
        weights = block.cast("int32" if has_pairs else self._format.dtype)

        def load(word: int) -> list[Value]:
            return [(weights + word * PANEL_ROWS + row).load(self._isa.lanes) for row in rows]

        def step(total: Value, vector: Value, values: Value) -> Value:
            if has_pairs:
                return total.call("llvm.x86.avx512bf16.dpbf16ps.512", total.ir.type, vector, values)
            total = vector.multiply_add(values, total)
            return total if self._isa.is_arm else pin(total)

        words = [pointer.cast("int32") for pointer in x] if has_pairs else x
        return accumulate(sums, load, words, range(self._input.block_words), step)

    def _multiply_codes(
        self, sums: Tile, block: Pointer, rows: Sequence[Value], x: Sequence[Pointer], group: Value
    ) -> Tile:
        """Add one block's `scale * (codes . x) + bias * sum(x)`. `group` indexes the panel's scales and biases."""
        isa = self._isa
        is_fp4 = self._format.mode == "mxfp4"
        x_words = [pointer.cast("int32") for pointer in x]
        max_code = max(_FP4_CODES) if is_fp4 else (1 << self._format.bits) - 1
        zeros = self._emitter.constant([0] * isa.lanes, INT)
        # FP4 codes are offset by a zero point. Starting from the activations' OFFSET_WORD cancels that.
        initial_dots = [zeros.like((pointer + OFFSET_WORD).load() if is_fp4 else 0) for pointer in x_words]

        def load_codes(word: int) -> list[Value]:
            return [self._unpack(block.cast("int32") + row, word) for row in rows]

        activations = [pointer + HEADER_WORDS for pointer in x_words]
        n_words = self._input.block_columns // 4
        limit = self._input.sum_limit
        dots = isa.multiply([initial_dots] * len(rows), load_codes, activations, n_words, max_code, limit)
        for row, totals, row_dots in zip(rows, sums, dots, strict=True):
            scale, bias = self._load_scaling(group + row, isa.zero_point(max_code))
            for index, (pointer, dot) in enumerate(zip(x, row_dots, strict=True)):
                if bias is not None:
                    totals[index] = bias.multiply_add((pointer + SUM_WORD).load(), totals[index])
                factor = scale * (pointer + SCALE_WORD).load()
                totals[index] = dot.convert("sitofp", FLOAT).multiply_add(factor, totals[index])
        return sums

    def _unpack(self, words: Pointer, index: int) -> Value:
        """Unpack from `words` the four codes per row that multiply activation word `index`, one in each byte."""
        bits = self._format.bits
        lanes = self._isa.lanes
        word, shift = divmod(index * bits, 8)
        low_bits = min(bits, 8 - shift)
        codes = ((words + word * PANEL_ROWS).load(lanes) >> shift) & _in_each_byte((1 << low_bits) - 1)
        if low_bits < bits:  # The codes continue in the next word.
            high = (words + (word + 1) * PANEL_ROWS).load(lanes) << low_bits
            codes |= high & _in_each_byte((1 << bits) - (1 << low_bits))
        is_fp4 = self._format.mode == "mxfp4"
        return self._isa.look_up(self._emitter.constant(_FP4_CODES, BYTE), codes) if is_fp4 else codes

    def _load_scaling(self, index: Value, zero_point: int) -> tuple[Value, Value | None]:
        """Load a vector of scales and of biases (None for FP4). The biases make up for subtracting `zero_point`."""
        lanes = self._isa.lanes
        is_fp4 = self._format.mode == "mxfp4"
        tensors = (self._scales,) if is_fp4 else (self._scales, self._biases)
        pointers = [tensor.cast("int8" if is_fp4 else self._format.dtype) + index for tensor in tensors]
        for pointer in pointers:  # Prefetch 16 quantization groups ahead.
            (pointer + 16 * PANEL_ROWS).prefetch(_PREFETCH_LEVEL)
        scale = pointers[0].load(lanes)
        if is_fp4:  # The scale is an exponent, and the codes are doubled.
            return (scale.convert("zext", INT) << 23).view(FLOAT, lanes) * 0.5, None
        bias = pointers[1].load(lanes)
        if zero_point:
            bias += scale * zero_point
        return scale, bias


def _in_each_byte(mask: int) -> int:
    return mask * 0x01010101
