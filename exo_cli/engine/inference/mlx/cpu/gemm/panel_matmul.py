"""Matmul of weights in panels (see `panel_format`), for any number of positions.

Quantized weights are unpacked in registers and multiplied with int8 activations. Every output is computed by the same
operations in the same order, whatever the batch size or thread count.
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
        self._blocks = self._columns // input_format.block_columns
        bits = weight_format.bits or (32 if weight_format.dtype == "float32" else 16)
        self._block_bytes = PANEL_ROWS * input_format.block_columns * bits // 8
        self._tile_sizes = [size for size in _TILE_SIZES if 2 * size <= isa.accumulators]

    def emit(self) -> None:
        """Emit a loop over panels. Each covers the positions with the largest tiles first, then smaller ones."""
        emitter = self._emitter
        lanes = self._isa.lanes
        with emitter.loop(self._rows // PANEL_ROWS) as panel:
            start = emitter.integer(0)
            for size in self._tile_sizes:
                # The largest power of two that fits in the registers.
                max_vectors = 1 << ((self._isa.accumulators // size).bit_length() - 1)
                vectors = min(PANEL_ROWS // lanes, max_vectors)
                end = self._positions - (self._positions - start) % size
                with emitter.loop_between(start, end, size) as first, emitter.loop(PANEL_ROWS, vectors * lanes) as row:
                    self._emit_tile(panel, [row + index * lanes for index in range(vectors)], first, size)
                start = end

    def _emit_tile(self, panel: Value, rows: Sequence[Value], first: Value, size: int) -> None:
        """Compute the vectors that start at `rows` of a panel, for `size` positions from `first`."""
        emitter = self._emitter
        blocks = self._blocks
        block_words = self._input.block_words
        totals = [[emitter.accumulator(self._isa.lanes) for _ in range(size)] for _ in rows]
        weights = self._weights.cast("int8") + panel * blocks * self._block_bytes
        ahead, stride = self._plan_prefetch(first)
        with emitter.loop(blocks) as block:
            for offset in range(0, self._block_bytes, _CACHE_LINE_BYTES):
                (weights + ahead + block * stride + offset).prefetch(_PREFETCH_LEVEL)
            x = [self._x + ((first + index) * blocks + block) * block_words for index in range(size)]
            sums = [[total.value for total in row] for row in totals]
            words = weights + block * self._block_bytes
            if self._format.bits:
                groups_per_row = self._columns // self._format.group_size
                blocks_per_group = self._format.group_size // self._input.block_columns
                group = panel * groups_per_row + block // blocks_per_group
                sums = self._multiply_codes(sums, words, rows, x, group * PANEL_ROWS)
            else:
                sums = self._multiply_floats(sums, words, rows, x)
            for variables, values in zip(totals, sums, strict=True):
                for total, value in zip(variables, values, strict=True):
                    total.value = value
        for row, variables in zip(rows, totals, strict=True):
            for index, total in enumerate(variables):
                (self._out + (first + index) * self._out_stride + panel * PANEL_ROWS + row).store(total.value)

    def _plan_prefetch(self, first: Value) -> tuple[Value, Value]:
        """Return the offset from the panel at which a tile starts to prefetch, and its advance per block, in bytes.

        A single tile streams the weights. Several tiles each fetch a part of the next panel while they compute.
        """
        size = self._tile_sizes[0]
        tiles = (self._positions + (size - 1)) // size
        stride = tiles.like(self._block_bytes) // tiles
        ahead = self._blocks * (first // size * stride + self._block_bytes)
        return ahead.replace(tiles.less_than(2), _PREFETCH_BYTES), stride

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
        words = [pointer.cast("int32") for pointer in x]
        max_code = max(_FP4_CODES) if is_fp4 else (1 << self._format.bits) - 1
        zero = self._emitter.constant([0] * isa.lanes, INT)
        initial_dots = [zero.like((pointer + OFFSET_WORD).load() if is_fp4 else 0) for pointer in words]

        def load_codes(word: int) -> list[Value]:
            return [self._unpack(block.cast("int32") + row, word) for row in rows]

        activations = [pointer + HEADER_WORDS for pointer in words]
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
        """Return the codes that multiply activation word `index` of a block, one in each byte."""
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
        """Return a vector of scales, and of biases if the format has them, for codes less `zero_point`."""
        lanes = self._isa.lanes
        is_fp4 = self._format.mode == "mxfp4"
        tensors = (self._scales,) if is_fp4 else (self._scales, self._biases)
        pointers = [tensor.cast("int8" if is_fp4 else self._format.dtype) + index for tensor in tensors]
        for pointer in pointers:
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
