"""Matmul of weights in rows with many positions. It dequantizes blocks of weights, and multiplies them in tiles.

A result has the same bits as that of `kernels.compile_matmul`: column c goes to partial sum `c % COLUMN_MULTIPLE`, and
the partial sums are added in the same order. No BLAS promises that.

The weights are [rows, columns], x is [positions, columns], and the output is [positions, rows]. A *block* is a range of
each axis that fits in the L2 cache. A *tile* is the few rows and positions of a block whose sums fit in registers.
"""

from functools import cache
from typing import NamedTuple

from exo_kernels.codegen.emitter import Emitter, Pointer, Value, jit
from exo_kernels.codegen.jit import (
    FLOAT_BYTES,
    LANES,
    CompiledKernel,
    WeightDecoder,
    WeightFormat,
    host_features,
)
from exo_kernels.kernels import COLUMN_MULTIPLE
from exo_kernels.sdpa.attention_operands import sum_each

_BLOCK_ROWS, _BLOCK_COLUMNS, _BLOCK_POSITIONS = 32, 512, 264
"""A block's weights and partial sums stay in the L2 cache. Its positions are a multiple of every tile's."""
_ROW_STRIDE = _BLOCK_COLUMNS + 16
"""With a power of two, the rows of a tile would compete for the same cache sets."""
_TILE_ROWS = 4


@cache
def compile_block_matmul(weight_format: WeightFormat) -> CompiledKernel:
    """Compile a task with the arguments of `kernels.compile_matmul`. Positions need no padding."""
    return jit(5, 4)(lambda emitter: _BlockEmitter(emitter, weight_format).emit())


class _Block(NamedTuple):
    first_position: Value
    n_positions: Value
    first_column: Value
    n_columns: Value
    n_rows: Value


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
            self._lanes, n_vector_registers = 16, 32
        elif "neon" in host_features():
            self._lanes, n_vector_registers = 4, 32
        else:
            self._lanes, n_vector_registers = 8, 16
        n_accumulators = n_vector_registers * 3 // 4  # The other registers hold weights and inputs.
        self._tile_positions = n_accumulators // _TILE_ROWS  # A tile has one accumulator per row and position.

    def emit(self) -> None:
        """Emit loops that dequantize and multiply one block at a time, and then add up each output's partial sums."""
        emitter = self._emitter
        with (
            emitter.loop(self._positions, step=_BLOCK_POSITIONS) as first_position,
            emitter.loop(self._rows, step=_BLOCK_ROWS) as first_row,
        ):
            n_rows = (self._rows - first_row).at_most(_BLOCK_ROWS)
            n_positions = (self._positions - first_position).at_most(_BLOCK_POSITIONS)
            with emitter.loop(self._columns, step=_BLOCK_COLUMNS) as first_column:
                n_columns = (self._columns - first_column).at_most(_BLOCK_COLUMNS)
                self._dequantize(first_row, n_rows, first_column, n_columns)
                self._multiply_block(_Block(first_position, n_positions, first_column, n_columns, n_rows))
            with emitter.loop(n_positions) as position_in_block:
                out = self._out + (first_position + position_in_block) * self._out_stride + first_row
                self._store_sums(out, position_in_block, n_rows)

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

    def _multiply_block(self, block: _Block) -> None:
        """Add the products of a dequantized block to the partial sums, one tile at a time."""
        with (
            self._emitter.loop(block.n_positions, step=self._tile_positions) as position_in_block,
            self._emitter.loop(block.n_rows, step=_TILE_ROWS) as row_in_block,
            # Each output has COLUMN_MULTIPLE partial sums, and one register holds only `_lanes` partial sums.
            self._emitter.loop(COLUMN_MULTIPLE, step=self._lanes) as lane_offset,
        ):
            self._multiply_tile(block, position_in_block, row_in_block, lane_offset)

    def _locate_inputs(self, block: _Block, tile_position: Value) -> list[Pointer]:
        """Return the address in x of the block's first column, for each position of the tile at `tile_position`."""
        x_rows = []
        for offset in range(self._tile_positions):
            position = (block.first_position + tile_position + offset).at_most(self._positions - 1)  # Clamp to x.
            x_rows.append(self._x + position * self._columns + block.first_column)
        return x_rows

    def _multiply_tile(self, block: _Block, tile_position: Value, tile_row: Value, lane_offset: Value) -> None:
        """Add products to the partial sums of the tile that starts at (`tile_position`, `tile_row`) within a block.

        One call updates one register of each output's 16 partial sums. For example, with 4 lanes and a `lane_offset` of
        8, the partial sums 8 to 11 get the products of the columns 8 to 11, 24 to 27, and so on.
        """
        emitter, lanes = self._emitter, self._lanes
        x_rows = self._locate_inputs(block, tile_position)
        outputs = [(position, row) for row in range(_TILE_ROWS) for position in range(self._tile_positions)]
        partials = {
            (position, row): self._locate_partials(tile_position + position, tile_row + row) + lane_offset
            for position, row in outputs
        }
        accumulators = {output: emitter.accumulator(lanes) for output in outputs}  # Registers that start at zero.

        has_earlier_columns = emitter.integer(0).less_than(block.first_column)  # 0 < first_column
        with emitter.when(has_earlier_columns):  # Resume from the stored partial sums.
            for output in outputs:
                accumulators[output].value = partials[output].load(lanes)
        with emitter.loop(block.n_columns, step=COLUMN_MULTIPLE) as column:
            x_vectors = [(x_row + lane_offset + column).load(lanes) for x_row in x_rows]
            for row in range(_TILE_ROWS):
                weights = (self._weights + (tile_row + row) * _ROW_STRIDE + lane_offset + column).load(lanes)
                for position, x_vector in enumerate(x_vectors):
                    accumulator = accumulators[position, row]
                    accumulator.value = weights.multiply_add(x_vector, accumulator.value)
        for output in outputs:
            partials[output].store(accumulators[output].value)

    def _store_sums(self, out: Pointer, position: Value, n_rows: Value) -> None:
        """Add up the partial sums of each row at a position, and store the results in `out`."""
        # Storing a whole vector could write past the end of `out`, so collect the results in a staging buffer first.
        # Reuse the memory of the dequantized weights, which are no longer needed.
        staging = self._weights
        with self._emitter.loop(n_rows, LANES) as row:
            partials = [self._locate_partials(position, (row + index).at_most(n_rows - 1)) for index in range(LANES)]
            target = staging + row
            # Each row has two vectors of partial sums. Add the two vectors, and then add up the lanes of the result.
            row_vectors = [partial.load(LANES) + (partial + LANES).load(LANES) for partial in partials]
            target.store(sum_each(row_vectors))
        out.copy_from(staging, size_bytes=n_rows * FLOAT_BYTES)
