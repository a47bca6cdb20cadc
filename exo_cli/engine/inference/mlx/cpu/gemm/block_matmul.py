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
    """Emits the kernel. Tiles at an edge repeat the last row or position.

    The scratch buffer holds a block's weights [row, column] and its partial sums [position, row, COLUMN_MULTIPLE].
    """

    def __init__(self, emitter: Emitter, weight_format: WeightFormat) -> None:
        *tensors, self._x, self._out = emitter.pointers
        self._rows, self._columns, self._positions, self._out_stride = emitter.integers
        self._emitter = emitter
        self._group_size = weight_format.group_size
        self._decoder = WeightDecoder(emitter.builder, weight_format, *(tensor.ir for tensor in tensors))
        self._weights = emitter.scratch
        self._partials = emitter.scratch + _BLOCK_ROWS * _ROW_STRIDE
        if "avx512bw" in host_features():
            self._lanes = 16
        elif "neon" in host_features():
            self._lanes = 4
        else:
            self._lanes = LANES
        # A tile's accumulators fill three quarters of the vector registers: 32 with AVX-512 or NEON, and else 16.
        self._tile_positions = 3 if self._lanes == LANES else 6

    def emit(self) -> None:
        """Emit loops that dequantize each block of weights once, and multiply it with a block of positions in tiles."""
        emitter = self._emitter
        with (
            emitter.loop(self._positions, _BLOCK_POSITIONS) as block_position,
            emitter.loop(self._rows, _BLOCK_ROWS) as block_row,
        ):
            n_rows = (self._rows - block_row).at_most(_BLOCK_ROWS)
            n_positions = (self._positions - block_position).at_most(_BLOCK_POSITIONS)
            with emitter.loop(self._columns, _BLOCK_COLUMNS) as block_column:
                width = (self._columns - block_column).at_most(_BLOCK_COLUMNS)
                self._dequantize(block_row, n_rows, block_column, width)
                with (
                    emitter.loop(n_positions, self._tile_positions) as position,
                    emitter.loop(n_rows, _TILE_ROWS) as tile_row,
                    emitter.loop(COLUMN_MULTIPLE, self._lanes) as lane,
                ):
                    self._multiply_tile(block_position, position, tile_row, lane, block_column, width)
            with emitter.loop(n_positions) as position:
                out = self._out + (block_position + position) * self._out_stride + block_row
                self._store_sums(out, position, n_rows)

    def _dequantize(self, first_row: Value, n_rows: Value, first_column: Value, width: Value) -> None:
        """Store a block of weights as float32 in the scratch buffer, padded to whole tiles of rows."""
        emitter = self._emitter
        decoder = self._decoder
        padded_rows = (n_rows + (_TILE_ROWS - 1)) & -_TILE_ROWS  # Round up to a multiple of _TILE_ROWS.
        with emitter.loop(padded_rows) as row:
            source_row = first_row + row.at_most(n_rows - 1)  # The padding repeats the last row.
            start = source_row * self._columns + first_column
            with emitter.loop(width, self._group_size) as column:
                group = (start + column) // self._group_size
                scaling = decoder.load_scaling(group.ir)
                decoder.prefetch_weights((start + column).ir)
                for index in range(0, self._group_size, LANES):
                    weights = Value(emitter.builder, decoder.load_weights((start + column + index).ir, scaling))
                    (self._weights + row * _ROW_STRIDE + column + index).store(weights)

    def _locate_partials(self, position: Value, row: Value) -> Pointer:
        return self._partials + (position * _BLOCK_ROWS + row) * COLUMN_MULTIPLE

    def _multiply_tile(
        self, block_position: Value, position: Value, row: Value, lane: Value, block_column: Value, width: Value
    ) -> None:
        """Multiply a tile of rows and positions over the block's `width` columns, and add to their partial sums.

        The tile starts at `position` and `row` in the block. One vector of each output's sums, from `lane`, is updated.
        """
        lanes = self._lanes
        positions = range(self._tile_positions)
        x_rows = []
        for i in positions:
            clamped_position = (block_position + position + i).at_most(self._positions - 1)
            x_rows.append(self._x + clamped_position * self._columns + block_column)
        # Each output [row][position] of the tile has a partial sum in memory, and an accumulator in a register.
        partials = [[self._locate_partials(position + i, row + j) + lane for i in positions] for j in range(_TILE_ROWS)]
        accumulators = [[self._emitter.accumulator(lanes) for _ in positions] for _ in range(_TILE_ROWS)]
        pairs: list[tuple[Pointer, Variable]] = []
        for row_partials, row_accumulators in zip(partials, accumulators, strict=True):
            pairs += zip(row_partials, row_accumulators, strict=True)

        # The accumulators start at zero in the first block of columns, and resume from memory in the others.
        has_earlier_blocks = block_column.like(0).less_than(block_column)
        with self._emitter.when(has_earlier_blocks):
            for partial, accumulator in pairs:
                accumulator.value = partial.load(lanes)
        with self._emitter.loop(width, COLUMN_MULTIPLE) as column:
            inputs = [(x_row + lane + column).load(lanes) for x_row in x_rows]
            for index, row_accumulators in enumerate(accumulators):
                weights = (self._weights + (row + index) * _ROW_STRIDE + lane + column).load(lanes)
                for vector, accumulator in zip(inputs, row_accumulators, strict=True):
                    accumulator.value = weights.multiply_add(vector, accumulator.value)
        for partial, accumulator in pairs:
            partial.store(accumulator.value)

    def _store_sums(self, out: Pointer, position: Value, n_rows: Value) -> None:
        """Add up the partial sums of each row at a position, and store the results in `out`."""
        # A whole vector could overrun `out`, so stage the sums over the weights, which are no longer needed.
        staging = self._weights
        with self._emitter.loop(n_rows, LANES) as row:
            partials = [self._locate_partials(position, (row + index).at_most(n_rows - 1)) for index in range(LANES)]
            target = staging + row
            # A row's COLUMN_MULTIPLE partial sums fill two vectors.
            row_vectors = [partial.load(LANES) + (partial + LANES).load(LANES) for partial in partials]
            target.store(sum_each(row_vectors))
        out.copy_from(staging, size_bytes=n_rows * 4)
