"""Matmul of weights in rows with many positions. It dequantizes blocks of weights, and multiplies them in tiles.

A result has the same bits as that of `kernels.compile_matmul`: column c goes to partial sum `c % COLUMN_MULTIPLE`, and
the partial sums are added in the same order. No BLAS promises that.
"""

from functools import cache

from exo_cli.engine.inference.mlx.cpu.codegen.emitter import Emitter, Pointer, Value, Variable, jit
from exo_cli.engine.inference.mlx.cpu.codegen.jit import (
    LANES,
    CompiledKernel,
    WeightDecoder,
    WeightFormat,
    host_features,
)
from exo_cli.engine.inference.mlx.cpu.kernels import COLUMN_MULTIPLE
from exo_cli.engine.inference.mlx.cpu.sdpa.attention_operands import sum_each

_BLOCK_ROWS, _BLOCK_COLUMNS, _BLOCK_POSITIONS = 32, 512, 264
"""A block's weights and partial sums stay in the L2 cache. Its positions are a multiple of every tile's."""
_ROW_STRIDE = _BLOCK_COLUMNS + 16
"""With a power of two, the rows of a tile would compete for the same cache sets."""
_TILE_ROWS = 4


@cache
def compile_block_matmul(weight_format: WeightFormat) -> CompiledKernel:
    """Compile a task with the arguments of `kernels.compile_matmul`. Positions need no padding."""
    return jit(5, 4)(lambda emitter: _BlockEmitter(emitter, weight_format).emit())


class _BlockEmitter:
    """The scratch buffer holds a block's weights [row, column] and its partial sums [position, row, COLUMN_MULTIPLE].

    Tiles at an edge repeat the last row or position.
    """

    def __init__(self, emitter: Emitter, weight_format: WeightFormat) -> None:
        *tensors, self._x, self._out = emitter.pointers
        self._rows, self._columns, self._positions, self._out_stride = emitter.integers
        self._emitter = emitter
        self._group_size = weight_format.group_size
        self._decoder = WeightDecoder(emitter.builder, weight_format, *(tensor.ir for tensor in tensors))
        self._weights = emitter.scratch
        self._partials = emitter.scratch + _BLOCK_ROWS * _ROW_STRIDE
        # The accumulators of a tile fill three quarters of the registers.
        if "avx512bw" in host_features():
            self._lanes = 16
        elif "neon" in host_features():
            self._lanes = 4
        else:
            self._lanes = LANES
        self._tile_positions = 3 if self._lanes == LANES else 6

    def emit(self) -> None:
        """Emit loops that dequantize each block of weights once, and multiply it with a block of positions in tiles."""
        emitter = self._emitter
        with emitter.loop(self._positions, _BLOCK_POSITIONS) as first, emitter.loop(self._rows, _BLOCK_ROWS) as row:
            n_rows = (self._rows - row).at_most(_BLOCK_ROWS)
            count = (self._positions - first).at_most(_BLOCK_POSITIONS)
            with emitter.loop(self._columns, _BLOCK_COLUMNS) as column:
                width = (self._columns - column).at_most(_BLOCK_COLUMNS)
                self._dequantize(row, n_rows, column, width)
                with (
                    emitter.loop(count, self._tile_positions) as position,
                    emitter.loop(n_rows, _TILE_ROWS) as tile_row,
                    emitter.loop(COLUMN_MULTIPLE, self._lanes) as lane,
                ):
                    self._multiply_tile(first, position, tile_row, lane, column, width)
            with emitter.loop(count) as position:
                self._store(self._out + (first + position) * self._out_stride + row, position, n_rows)

    def _dequantize(self, first_row: Value, n_rows: Value, first_column: Value, width: Value) -> None:
        """Store a block of weights as float32 in the scratch buffer, padded to whole tiles of rows."""
        emitter = self._emitter
        decoder = self._decoder
        padded_rows = (n_rows + (_TILE_ROWS - 1)) & -_TILE_ROWS
        with emitter.loop(padded_rows) as row:
            start = (first_row + row.at_most(n_rows - 1)) * self._columns + first_column
            with emitter.loop(width, self._group_size) as column:
                scaling = decoder.load_scaling(((start + column) // self._group_size).ir)
                decoder.prefetch_weights((start + column).ir)
                for index in range(0, self._group_size, LANES):
                    weights = Value(emitter.builder, decoder.load_weights((start + column + index).ir, scaling))
                    (self._weights + row * _ROW_STRIDE + column + index).store(weights)

    def _locate_partials(self, position: Value, row: Value) -> Pointer:
        return self._partials + (position * _BLOCK_ROWS + row) * COLUMN_MULTIPLE

    def _multiply_tile(
        self, first: Value, position: Value, row: Value, lane: Value, start: Value, width: Value
    ) -> None:
        """Add the products of the block at column `start` to one vector of each of a tile's partial sums."""
        lanes = self._lanes
        positions = range(self._tile_positions)
        x = [self._x + (first + position + i).at_most(self._positions - 1) * self._columns + start for i in positions]
        partials = [[self._locate_partials(position + i, row + j) + lane for i in positions] for j in range(_TILE_ROWS)]
        totals = [[self._emitter.accumulator(lanes) for _ in positions] for _ in partials]
        pairs: list[tuple[Pointer, Variable]] = []
        for row_partials, row_totals in zip(partials, totals, strict=True):
            pairs += zip(row_partials, row_totals, strict=True)
        has_earlier_blocks = start.like(0).less_than(start)
        with self._emitter.when(has_earlier_blocks):
            for partial, total in pairs:
                total.value = partial.load(lanes)
        with self._emitter.loop(width, COLUMN_MULTIPLE) as column:
            inputs = [(pointer + lane + column).load(lanes) for pointer in x]
            for index, row_totals in enumerate(totals):
                weights = (self._weights + (row + index) * _ROW_STRIDE + lane + column).load(lanes)
                for vector, total in zip(inputs, row_totals, strict=True):
                    total.value = weights.multiply_add(vector, total.value)
        for partial, total in pairs:
            partial.store(total.value)

    def _store(self, out: Pointer, position: Value, n_rows: Value) -> None:
        """Add up a position's partial sums. The weights are no longer needed, so their memory holds the results."""
        with self._emitter.loop(n_rows, LANES) as row:
            partials = [self._locate_partials(position, (row + index).at_most(n_rows - 1)) for index in range(LANES)]
            (self._weights + row).store(sum_each([each.load(LANES) + (each + LANES).load(LANES) for each in partials]))
        out.copy_from(self._weights, n_rows * 4)
