"""Matmul of ggml blocks in panels (see `ggml_panels`) with int8 activations, for any number of positions.

A few positions unpack the weights in registers. For many, each panel is first unpacked into the scratch buffer. Both
compute every output by the same operations in the same order, whatever the batch size or thread count.

A *panel* is 32 interleaved rows, one per SIMD lane, and a *run* is 32 columns. A *group* is the columns of a run that
share a scale, a *tile* is the positions computed together, and a *word* is 32 bits.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass
from functools import cache

from exo_cli.engine.inference.mlx.cpu.codegen.dot_products import InstructionSet, Tile
from exo_cli.engine.inference.mlx.cpu.codegen.emitter import Emitter, Pointer, Value, Variable, jit
from exo_cli.engine.inference.mlx.cpu.codegen.jit import FLOAT, INT, CompiledKernel
from exo_cli.engine.inference.mlx.cpu.gemm.ggml_formats import BlockFormat
from exo_cli.engine.inference.mlx.cpu.gemm.ggml_panels import (
    HALF_SUM_WORDS,
    INPUT_WORDS,
    RUN_WORDS,
    SCALE_WORD,
    SUM_FACTORS,
    SUM_WORD,
    VALUE_WORDS,
    BlockReader,
    PackedRun,
    Scaling,
    select_sum_limit,
)
from exo_cli.engine.inference.mlx.cpu.gemm.panel_format import PANEL_ROWS, RUN_COLUMNS

_PACKED_TILE_SIZES = (8, 4, 3, 2, 1)
"""Positions that share each load of packed weights. The largest that fits is used first."""
_MIN_UNPACKED_POSITIONS = 16
_CACHE_LINE_BYTES = 64
_PREFETCH_BYTES, _PREFETCH_LEVEL = 8192, 2


@cache
def compile_ggml_matmul(block_format: BlockFormat, isa: InstructionSet) -> CompiledKernel:
    """Compile a task with the arguments of `compile_panel_matmul`, of which it ignores the scales and biases.

    The weights must be padded to whole panels, but the output need not be.
    """
    return jit(5, 4)(lambda emitter: _GgmlEmitter(emitter, block_format, isa).emit())


@dataclass(frozen=True, slots=True)
class _UnpackedRun:
    """32 columns in the scratch buffer, as `_GgmlEmitter._unpack_panel` stores them."""

    words: Pointer
    rows: Sequence[Value]
    lanes: int
    has_bias: bool

    def locate(self, vector: int, word: int) -> Pointer:
        return self.words + word * PANEL_ROWS + self.rows[vector]

    def load_values(self, vector: int, word: int) -> Value:
        return self.locate(vector, word).cast("int32").load(self.lanes)

    def load_scaling(self, vector: int, group: int) -> Scaling:
        words_per_group = 2 if self.has_bias else 1
        address = self.locate(vector, RUN_WORDS + words_per_group * group)
        scale = address.load(self.lanes)
        bias = (address + PANEL_ROWS).load(self.lanes) if self.has_bias else None
        return Scaling(scale, bias)


_Run = PackedRun | _UnpackedRun
_RunLoop = Callable[[Value, Sequence[Value], Value], AbstractContextManager[tuple[Value, _Run]]]
"""Given a panel, vectors of its rows and a tile's first position, emits a loop that yields each run with its index."""


class _GgmlEmitter:
    def __init__(self, emitter: Emitter, block_format: BlockFormat, isa: InstructionSet) -> None:
        self._emitter = emitter
        self._format = block_format
        self._isa = isa
        weights, _, _, self._x, self._out = emitter.pointers
        self._rows, columns, self._positions, self._out_stride = emitter.integers
        self._weights = weights.cast("int8")
        self._block_bytes = PANEL_ROWS * block_format.type.block_bytes
        self._n_blocks = columns // block_format.type.block_size
        self._n_runs = columns // RUN_COLUMNS
        self._groups_per_run = RUN_COLUMNS // block_format.group_size
        self._has_bias = block_format.minimum is not None
        words_per_group = 2 if self._has_bias else 1  # A scale, and any bias.
        self._unpacked_run_words = PANEL_ROWS * (RUN_WORDS + words_per_group * self._groups_per_run)
        self._unpacked_tile_size = isa.accumulators // 2

    def emit(self) -> None:
        """Emit a loop that multiplies each panel with all positions.

        With enough positions, the panel is unpacked into scratch once, and all full tiles use that copy. The remaining
        positions read the packed weights, in tiles of decreasing size.
        """
        emitter = self._emitter
        positions = self._positions
        n_in_full_tiles = positions - positions % self._unpacked_tile_size
        is_too_few_to_unpack = positions.less_than(_MIN_UNPACKED_POSITIONS)
        n_unpacked = n_in_full_tiles.replace(is_too_few_to_unpack, 0)
        packed_tile_sizes = [size for size in _PACKED_TILE_SIZES if size <= self._unpacked_tile_size]
        with emitter.loop(self._rows, PANEL_ROWS) as first_row, self._open_output(first_row) as (out, stride):
            panel = first_row // PANEL_ROWS
            with emitter.when(emitter.integer(0).less_than(n_unpacked)):
                self._unpack_panel(panel)
                with emitter.loop(n_unpacked, self._unpacked_tile_size) as first:
                    self._emit_tile(self._loop_unpacked, panel, first, self._unpacked_tile_size, out, stride)
            start = n_unpacked
            for size in packed_tile_sizes:
                end = positions - (positions - start) % size  # After the last full tile of this size.
                with emitter.loop_between(start, end, size) as first:
                    self._emit_tile(self._loop_packed, panel, first, size, out, stride)
                start = end

    @contextmanager
    def _open_output(self, first_row: Value) -> Iterator[tuple[Pointer, Value]]:
        """Yield the address and stride to which a panel's results are written.

        A last panel that has padding rows writes to scratch instead, and on exit only its real rows are copied out.
        """
        emitter = self._emitter
        out = self._out + first_row
        n_rows = self._rows - first_row
        is_padded = n_rows.less_than(PANEL_ROWS)
        staging = emitter.scratch + self._n_runs * self._unpacked_run_words  # Behind the unpacked panel.
        target = Pointer(emitter.builder, emitter.builder.select(is_padded.ir, staging.ir, out.ir))
        stride = self._out_stride.replace(is_padded, PANEL_ROWS)
        yield target, stride
        with emitter.when(is_padded), emitter.loop(self._positions) as position:
            (out + position * self._out_stride).copy_from(staging + position * PANEL_ROWS, size_bytes=n_rows * 4)

    def _unpack_panel(self, panel: Value) -> None:
        """Unpack each run of a panel into scratch as [N, PANEL_ROWS]: its values, then each group's scale and bias."""
        rows = [self._emitter.integer(row) for row in range(0, PANEL_ROWS, self._isa.lanes)]
        with self._loop_packed(panel, rows, self._emitter.integer(0)) as (index, run):
            target = self._locate_unpacked_run(index, rows)
            for vector in range(len(rows)):
                values = [run.load_values(vector, word) for word in range(RUN_WORDS)]
                for group in range(self._groups_per_run):
                    scale, bias = run.load_scaling(vector, group)
                    values += [scale] if bias is None else [scale, bias]
                for word, value in enumerate(values):
                    target.locate(vector, word).store(value)

    def _locate_unpacked_run(self, index: Value, rows: Sequence[Value]) -> _UnpackedRun:
        words = self._emitter.scratch + index * self._unpacked_run_words
        return _UnpackedRun(words, rows, self._isa.lanes, self._has_bias)

    @contextmanager
    def _loop_packed(self, panel: Value, rows: Sequence[Value], _first: Value) -> Iterator[tuple[Value, _Run]]:
        """Emit a loop over the runs of a packed panel, which prefetches ahead of the weights that it reads."""
        emitter = self._emitter
        runs_per_block = self._format.type.block_size // RUN_COLUMNS
        run_bytes = self._block_bytes // runs_per_block
        with emitter.loop(self._n_blocks) as block:
            start = self._weights + (panel * self._n_blocks + block) * self._block_bytes
            reader = BlockReader(emitter, self._format, self._isa, start, rows)
            with emitter.loop(runs_per_block) as run:
                for offset in range(0, run_bytes, _CACHE_LINE_BYTES):
                    (start + run * run_bytes + (_PREFETCH_BYTES + offset)).prefetch(_PREFETCH_LEVEL)
                yield block * runs_per_block + run, reader.open_run(run)

    @contextmanager
    def _loop_unpacked(self, panel: Value, rows: Sequence[Value], first: Value) -> Iterator[tuple[Value, _Run]]:
        """Emit a loop over the unpacked runs. The first tiles also prefetch the next panel, a cache line per run."""
        panel_bytes = self._n_blocks * self._block_bytes
        # A pass is one execution of this loop, for some of a tile's rows. Each prefetches where the last one stopped.
        passes_per_tile = PANEL_ROWS // (len(rows) * self._isa.lanes)
        rows_per_pass = PANEL_ROWS // passes_per_tile
        n_earlier_tiles = first // self._unpacked_tile_size
        n_earlier_passes = n_earlier_tiles * passes_per_tile + rows[0] // rows_per_pass
        next_panel = self._weights + (panel + 1) * panel_bytes
        prefetched_bytes = n_earlier_passes * self._n_runs * _CACHE_LINE_BYTES
        prefetch_start = next_panel + prefetched_bytes.at_most(panel_bytes)
        with self._emitter.loop(self._n_runs) as index:
            (prefetch_start + index * _CACHE_LINE_BYTES).prefetch(_PREFETCH_LEVEL)
            yield index, self._locate_unpacked_run(index, rows)

    def _emit_tile(
        self, loop_over_runs: _RunLoop, panel: Value, first: Value, size: int, out: Pointer, stride: Value
    ) -> None:
        """Compute a panel's outputs for `size` positions from `first`."""
        emitter = self._emitter
        lanes = self._isa.lanes
        max_vectors = 1 << ((self._isa.accumulators // size).bit_length() - 1)  # A power of two that fits in registers.
        n_vectors = min(PANEL_ROWS // lanes, max_vectors)
        with emitter.loop(PANEL_ROWS, n_vectors * lanes) as first_row:
            rows = [first_row + vector * lanes for vector in range(n_vectors)]
            accumulators = [[emitter.accumulator(lanes) for _ in range(size)] for _ in rows]  # [vector][position]
            with loop_over_runs(panel, rows, first) as (run_index, run):
                x = [self._x + ((first + i) * self._n_runs + run_index) * INPUT_WORDS for i in range(size)]
                self._add_run(accumulators, run, x)
            for row, row_accumulators in zip(rows, accumulators, strict=True):
                for position, accumulator in enumerate(row_accumulators):
                    (out + (first + position) * stride + row).store(accumulator.value)

    def _add_run(self, accumulators: Sequence[Sequence[Variable]], run: _Run, x: Sequence[Pointer]) -> None:
        """Read the accumulators, add each group's products with the activations x, and write the sums back."""
        sums = [[accumulator.value for accumulator in row] for row in accumulators]
        for group in range(self._groups_per_run):
            self._add_group(sums, run, x, group)
        for row_accumulators, row_sums in zip(accumulators, sums, strict=True):
            for accumulator, total in zip(row_accumulators, row_sums, strict=True):
                accumulator.value = total

    def _add_group(self, sums: Tile, run: _Run, x: Sequence[Pointer], group: int) -> None:
        """Add `scale * (values . x - zero_point * sum(x)) + bias * sum(x)` of one group of a run."""
        isa = self._isa
        dots = self._multiply_group(len(sums), run, x, group)
        # x stores its sum over the whole run and over each half. A group is one or the other.
        sum_word = SUM_WORD if self._groups_per_run == 1 else HALF_SUM_WORDS + group
        # `dots` may already have had a part of the zero point subtracted, by the instruction set.
        zero_point = self._format.zero_point - isa.zero_point(self._format.max_value)
        # The stored sums of x are premultiplied by `SUM_FACTORS`, which this divides out.
        zero_point_factor = -zero_point / SUM_FACTORS[self._format.group_size]
        scalings = [run.load_scaling(vector, group) for vector in range(len(sums))]
        for position, pointer in enumerate(x):
            x_scale = (pointer + SCALE_WORD).load().broadcast(isa.lanes)
            x_sum = (pointer + sum_word).load().broadcast(isa.lanes)
            for totals, row_dots, (scale, bias) in zip(sums, dots, scalings, strict=True):
                dot = row_dots[position].convert("sitofp", FLOAT)
                total = totals[position]
                product = dot.multiply_add(x_scale, x_sum * zero_point_factor) if zero_point_factor else dot * x_scale
                if bias is not None:
                    total = bias.multiply_add(x_sum, total)
                totals[position] = scale.multiply_add(product, total)

    def _multiply_group(self, n_vectors: int, run: _Run, x: Sequence[Pointer], group: int) -> Tile:
        """Return the int32 dot products [vector of rows][position] of one group's weights with the activations x."""
        n_words = self._format.group_size // 4  # A word holds four 8-bit values.
        first_word = group * n_words
        zero = self._emitter.constant([0] * self._isa.lanes, INT)
        zeros = [[zero] * len(x)] * n_vectors

        def load_weights(word: int) -> list[Value]:
            return [run.load_values(vector, first_word + word) for vector in range(n_vectors)]

        activations = [pointer.cast("int32") + (VALUE_WORDS + first_word) for pointer in x]
        limit = select_sum_limit(self._format, self._isa)
        return self._isa.multiply(zeros, load_weights, activations, n_words, self._format.max_value, limit)
