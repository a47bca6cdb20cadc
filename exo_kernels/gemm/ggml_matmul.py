"""Matmul of ggml blocks in panels (see `ggml_panels`) with int8 activations, for any number of positions.

With few positions, the kernel unpacks the weights to 8 bits in registers. With many positions, it first unpacks each
panel into the scratch buffer. Both ways compute every output by the same operations in the same order, whatever the
batch size or thread count.

    panel   32 weight rows, interleaved so that each SIMD lane computes the output of one row.
    vector  As many consecutive rows of a panel as a register has lanes. `vector_starts` lists vectors by first row.
    block   The 32 or 256 columns that one ggml block covers.
    run     32 consecutive columns.
    group   The columns that share a weight scale: either a whole run or half of a run.
    word    32 bits: one float32, or the 8-bit values of four columns.
    tile    The positions that are computed together, and so share each load of the weights.

The activations x are [positions, runs, INPUT_WORDS]. Within a run, the scale is at offset `SCALE_WORD`, the sum of the
activations at `SUM_WORD`, the sums of the two halves at `HALF_SUM_WORDS`, and the int8 values at `VALUE_WORDS`.
The sums are stored times a constant from `SUM_FACTORS`, and `load_scaling` divides the biases by that constant.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass
from functools import cache, partial

from exo_kernels.codegen.dot_products import InstructionSet, Tile
from exo_kernels.codegen.emitter import Emitter, Pointer, Value, Variable, jit
from exo_kernels.codegen.jit import FLOAT, FLOAT_BYTES, INT, CompiledKernel
from exo_kernels.gemm.ggml_formats import BlockFormat
from exo_kernels.gemm.ggml_panels import (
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
from exo_kernels.gemm.panel_format import PANEL_ROWS, RUN_COLUMNS

_PACKED_TILE_SIZES = (8, 4, 3, 2, 1)
"""Positions that share each load of packed weights. The largest that fits is used first."""
_MIN_UNPACKED_POSITIONS = 16
_CACHE_LINE_BYTES = 64
_PREFETCH_BYTES, _PREFETCH_LEVEL = 8192, 2


@cache
def compile_ggml_matmul(block_format: BlockFormat, isa: InstructionSet) -> CompiledKernel:
    """Compile a kernel for `out = x @ W.T`. W must be padded to whole panels, but `out` needs no padding.

    The kernel takes pointers to W, scales, biases, x and `out`, then the numbers of rows, columns and positions, and
    the stride of `out`. All matmul kernels share this signature, but this kernel ignores the scales and biases.
    """
    return jit(n_pointers=5, n_integers=4)(lambda emitter: _GgmlEmitter(emitter, block_format, isa).emit())


@dataclass(frozen=True, slots=True)
class _UnpackedRun:
    """One run of a panel in the scratch buffer, as an array [words, PANEL_ROWS].

    Each row has `RUN_WORDS` words of 8-bit weights. Then, for each group, it has a scale and, with `has_bias`, a bias.
    `rows` has the first row of each vector, and the methods' `vector` is an index into `rows`.
    """

    words: Pointer
    rows: Sequence[Value]
    lanes: int
    has_bias: bool

    def locate(self, vector: int, word: int) -> Pointer:
        return self.words + word * PANEL_ROWS + self.rows[vector]

    def load_values(self, vector: int, word: int) -> Value:
        return self.locate(vector, word).cast("int32").load(self.lanes)

    def load_scaling(self, vector: int, group: int) -> Scaling:
        """Load a group's scale and bias for each row of a vector."""
        words_per_group = 2 if self.has_bias else 1
        scale_address = self.locate(vector, word=RUN_WORDS + words_per_group * group)
        scale = scale_address.load(self.lanes)
        # The bias is a row's next word, which is PANEL_ROWS elements further in the array.
        bias = (scale_address + PANEL_ROWS).load(self.lanes) if self.has_bias else None
        return Scaling(scale, bias)


_Run = PackedRun | _UnpackedRun
_RunLoop = Callable[[Sequence[Value]], AbstractContextManager[tuple[Value, _Run]]]
"""Given the first row of each vector, emits a loop over a panel that yields each run's index and a reader."""


class _GgmlEmitter:
    """Emits the kernel. A `_Run` is a reader that loads one run's weights, from a packed or an unpacked panel."""

    def __init__(self, emitter: Emitter, block_format: BlockFormat, isa: InstructionSet) -> None:
        self._emitter = emitter
        self._format = block_format
        self._isa = isa
        weights, _, _, self._x, self._out = emitter.pointers  # Only other matmul kernels use the two skipped pointers.
        self._n_rows, n_columns, self._n_positions, self._out_stride = emitter.integers
        self._weights = weights.cast("int8")
        self._panel_block_bytes = PANEL_ROWS * block_format.block_bytes  # One block of every row in a panel.
        self._n_blocks = n_columns // block_format.block_size
        self._n_runs = n_columns // RUN_COLUMNS
        self._groups_per_run = RUN_COLUMNS // block_format.group_size
        self._has_bias = block_format.minimum is not None  # ggml calls a bias a "minimum".
        # In an unpacked run, each row has `RUN_WORDS` words of weights, followed by its groups' scales and biases.
        scale_and_bias_words = self._groups_per_run * (2 if self._has_bias else 1)
        self._unpacked_run_words = PANEL_ROWS * (RUN_WORDS + scale_and_bias_words)
        min_registers_per_position = 2  # Two registers of output rows can then share each load of x.
        self._max_tile_positions = isa.accumulators // min_registers_per_position

    def emit(self) -> None:
        """Emit a loop that multiplies each panel with all positions.

        With enough positions, the panel is unpacked into scratch once, and all full tiles use that copy. The remaining
        positions read the packed weights.
        """
        emitter = self._emitter
        n_in_full_tiles = self._n_positions - self._n_positions % self._max_tile_positions
        is_too_few_to_unpack = self._n_positions.less_than(_MIN_UNPACKED_POSITIONS)
        # `a.replace(condition, b)` emits `b if condition else a`.
        n_positions_using_copy = n_in_full_tiles.replace(is_too_few_to_unpack, 0)
        with emitter.loop(self._n_rows, step=PANEL_ROWS) as first_row, self._open_output(first_row) as (out, stride):
            panel = first_row // PANEL_ROWS
            is_copy_needed = emitter.integer(0).less_than(n_positions_using_copy)
            with emitter.when(is_copy_needed):
                self._unpack_panel(panel)
                self._emit_unpacked_tiles(panel, out, stride, end=n_positions_using_copy)
            self._emit_packed_tiles(panel, out, stride, start=n_positions_using_copy)

    def _emit_unpacked_tiles(self, panel: Value, out: Pointer, out_stride: Value, end: Value) -> None:
        """Multiply the unpacked copy of a panel with the positions before `end`, which must fill whole tiles."""
        with self._emitter.loop(end, step=self._max_tile_positions) as first_position:
            loop_over_runs = partial(self._loop_unpacked_runs, panel, first_position)
            self._emit_tile(loop_over_runs, first_position, self._max_tile_positions, out, out_stride)

    def _emit_packed_tiles(self, panel: Value, out: Pointer, out_stride: Value, start: Value) -> None:
        """Multiply a panel's bit-packed weights with the positions from `start` on, in tiles of decreasing size."""
        loop_packed_runs = partial(self._loop_packed_runs, panel)
        tile_sizes = [size for size in _PACKED_TILE_SIZES if size <= self._max_tile_positions]
        for tile_size in tile_sizes:
            n_left_for_smaller_tiles = (self._n_positions - start) % tile_size
            end = self._n_positions - n_left_for_smaller_tiles
            with self._emitter.loop_between(start, end, step=tile_size) as first_position:
                self._emit_tile(loop_packed_runs, first_position, tile_size, out, out_stride)
            start = end

    @contextmanager
    def _open_output(self, first_row: Value) -> Iterator[tuple[Pointer, Value]]:
        """Yield the address and stride to which a panel's results are written.

        A last panel that has padding rows writes to scratch instead, and on exit only its real rows are copied out.
        """
        emitter, builder = self._emitter, self._emitter.builder
        out = self._out + first_row
        n_remaining_rows = self._n_rows - first_row
        is_padded = n_remaining_rows.less_than(PANEL_ROWS)
        unpacked_panel_size = self._n_runs * self._unpacked_run_words
        staging = emitter.scratch + unpacked_panel_size  # The scratch buffer starts with the unpacked panel.
        target = Pointer(builder, builder.select(is_padded.ir, staging.ir, out.ir))
        stride = Value(builder, builder.select(is_padded.ir, emitter.integer(PANEL_ROWS).ir, self._out_stride.ir))
        yield target, stride
        with emitter.when(is_padded), emitter.loop(self._n_positions) as position:
            destination = out + position * self._out_stride
            destination.copy_from(staging + position * PANEL_ROWS, size_bytes=n_remaining_rows * FLOAT_BYTES)

    def _unpack_panel(self, panel: Value) -> None:
        """Unpack a panel into scratch. Each run stores its 8-bit weights, and then each group's scale and bias."""
        vector_starts = [self._emitter.integer(row) for row in range(0, PANEL_ROWS, self._isa.lanes)]
        with self._loop_packed_runs(panel, vector_starts) as (run_index, packed_run):
            unpacked_run = self._locate_unpacked_run(run_index, vector_starts)
            for vector in range(len(vector_starts)):
                weights = [packed_run.load_values(vector, word) for word in range(RUN_WORDS)]
                scales_and_biases: list[Value] = []
                for group in range(self._groups_per_run):
                    scale, bias = packed_run.load_scaling(vector, group)
                    scales_and_biases += [scale] if bias is None else [scale, bias]
                for word, contents in enumerate(weights + scales_and_biases):
                    unpacked_run.locate(vector, word).store(contents)

    def _locate_unpacked_run(self, index: Value, rows: Sequence[Value]) -> _UnpackedRun:
        words = self._emitter.scratch + index * self._unpacked_run_words
        return _UnpackedRun(words, rows, self._isa.lanes, self._has_bias)

    @contextmanager
    def _loop_packed_runs(self, panel: Value, vector_starts: Sequence[Value]) -> Iterator[tuple[Value, _Run]]:
        """Emit a loop over the runs of a packed panel. Yield each run's index and a reader for the given vectors."""
        emitter = self._emitter
        runs_per_block = self._format.block_size // RUN_COLUMNS
        run_bytes = self._panel_block_bytes // runs_per_block
        with emitter.loop(self._n_blocks) as block:
            block_start = self._weights + (panel * self._n_blocks + block) * self._panel_block_bytes
            block_reader = BlockReader(emitter, self._format, self._isa, block_start, vector_starts)
            with emitter.loop(runs_per_block) as run_in_block:
                # Prefetch one run's worth of cache lines, `_PREFETCH_BYTES` ahead of the current run.
                for line_offset in range(0, run_bytes, _CACHE_LINE_BYTES):
                    run_start = block_start + run_in_block * run_bytes
                    (run_start + (_PREFETCH_BYTES + line_offset)).prefetch(_PREFETCH_LEVEL)
                yield block * runs_per_block + run_in_block, block_reader.open_run(run_in_block)

    @contextmanager
    def _loop_unpacked_runs(
        self, panel: Value, first_position: Value, vector_starts: Sequence[Value]
    ) -> Iterator[tuple[Value, _Run]]:
        """Emit a loop over the unpacked panel's runs. Yield each run's index and a reader for the given vectors."""
        prefetch_start = self._locate_prefetch_start(panel, first_position, vector_starts)
        with self._emitter.loop(self._n_runs) as run_index:
            # Prefetch one cache line of the next panel's packed weights.
            (prefetch_start + run_index * _CACHE_LINE_BYTES).prefetch(_PREFETCH_LEVEL)
            yield run_index, self._locate_unpacked_run(run_index, vector_starts)

    def _locate_prefetch_start(self, panel: Value, first_position: Value, vector_starts: Sequence[Value]) -> Pointer:
        """Return the address in the next panel at which the current pass over this panel starts to prefetch.

        Each pass prefetches one cache line per run, and continues where the previous pass stopped.
        """
        panel_bytes = self._n_blocks * self._panel_block_bytes
        n_earlier_passes = self._count_earlier_passes(first_position, vector_starts)
        next_panel = self._weights + (panel + 1) * panel_bytes
        prefetched_bytes = n_earlier_passes * self._n_runs * _CACHE_LINE_BYTES
        return next_panel + prefetched_bytes.at_most(panel_bytes)  # Stop advancing at the end of the next panel.

    def _count_earlier_passes(self, first_position: Value, vector_starts: Sequence[Value]) -> Value:
        """Count the passes over a panel's columns that precede the pass for this tile of positions and these rows."""
        rows_per_pass = len(vector_starts) * self._isa.lanes
        passes_per_tile = PANEL_ROWS // rows_per_pass
        n_earlier_tiles = first_position // self._max_tile_positions
        return n_earlier_tiles * passes_per_tile + vector_starts[0] // rows_per_pass

    def _emit_tile(
        self, loop_over_runs: _RunLoop, first_position: Value, tile_size: int, out: Pointer, out_stride: Value
    ) -> None:
        """Compute and store a panel's outputs for `tile_size` positions. `loop_over_runs` supplies the weights."""
        emitter = self._emitter
        lanes = self._isa.lanes
        # Compute as many vectors at once as the registers allow. Each vector needs one accumulator per position.
        max_vectors = _round_down_to_power_of_two(self._isa.accumulators // tile_size)
        n_vectors = min(PANEL_ROWS // lanes, max_vectors)
        with emitter.loop(PANEL_ROWS, step=n_vectors * lanes) as first_row:
            vector_starts = [first_row + vector * lanes for vector in range(n_vectors)]
            accumulators = [[emitter.accumulator(lanes) for _ in range(tile_size)] for _ in range(n_vectors)]
            with loop_over_runs(vector_starts) as (run_index, run):
                x = [self._locate_input(first_position + position, run_index) for position in range(tile_size)]
                self._add_run(accumulators, run, x)
            for vector_start, vector_accumulators in zip(vector_starts, accumulators, strict=True):
                for position, accumulator in enumerate(vector_accumulators):
                    (out + (first_position + position) * out_stride + vector_start).store(accumulator.value)

    def _locate_input(self, position: Value, run_index: Value) -> Pointer:
        return self._x + (position * self._n_runs + run_index) * INPUT_WORDS

    def _add_run(self, accumulators: Sequence[Sequence[Variable]], run: _Run, x: Sequence[Pointer]) -> None:
        """Read the accumulators, add each group's products with the activations x, and write the sums back."""
        sums = [[accumulator.value for accumulator in row] for row in accumulators]
        for group in range(self._groups_per_run):
            self._add_group(sums, run, x, group)
        for row_accumulators, row_sums in zip(accumulators, sums, strict=True):
            for accumulator, total in zip(row_accumulators, row_sums, strict=True):
                accumulator.value = total

    def _add_group(self, outputs: Tile, run: _Run, x: Sequence[Pointer], group: int) -> None:
        """Add one group's products to `outputs[vector][position]`, in place. `x` points to the run at each position.

        A weight is `scale * (value - zero_point) + bias`, and an activation is `x_scale * x_int8`. So each output gains
        `bias * x_sum + scale * product`, where `product = dot(values, x_int8) * x_scale - zero_point * x_sum`.
        """
        dots = self._multiply_group(len(outputs), run, x, group)
        group_is_whole_run = self._groups_per_run == 1
        x_sum_offset = SUM_WORD if group_is_whole_run else HALF_SUM_WORDS + group
        minus_zero_point = self._compute_zero_point_factor()
        scalings = [run.load_scaling(vector, group) for vector in range(len(outputs))]
        for position, x_run in enumerate(x):
            x_scale = (x_run + SCALE_WORD).load().broadcast(self._isa.lanes)
            x_sum = (x_run + x_sum_offset).load().broadcast(self._isa.lanes)
            for vector, (scale, bias) in enumerate(scalings):
                dot = dots[vector][position].convert("sitofp", FLOAT)
                product = dot.multiply_add(x_scale, x_sum * minus_zero_point) if minus_zero_point else dot * x_scale
                output = outputs[vector][position]
                if bias is not None:
                    output = bias.multiply_add(x_sum, output)  # bias * x_sum + output
                outputs[vector][position] = scale.multiply_add(product, output)  # scale * product + output

    def _compute_zero_point_factor(self) -> float:
        """Return the factor that turns a stored sum of activations into the term `-zero_point * sum(x)`."""
        subtracted_by_dot_product = self._isa.zero_point(self._format.max_value)  # 128 for 8-bit values on Arm, else 0.
        remaining_zero_point = self._format.zero_point - subtracted_by_dot_product
        return -remaining_zero_point / SUM_FACTORS[self._format.group_size]  # Sums are stored times this constant.

    def _multiply_group(self, n_vectors: int, run: _Run, x: Sequence[Pointer], group: int) -> Tile:
        """Return `dots[vector][position]`, the int32 dot products of one group's weights with the int8 activations."""
        n_words = self._format.group_size // 4  # A word holds four 8-bit values.
        first_word = group * n_words
        zero = self._emitter.constant([0] * self._isa.lanes, INT)
        initial_dots = [[zero] * len(x)] * n_vectors

        def load_weights(word: int) -> list[Value]:
            return [run.load_values(vector, first_word + word) for vector in range(n_vectors)]

        x_offset = VALUE_WORDS + first_word  # `VALUE_WORDS` is the offset of the int8 values in a run of x.
        x_int8 = [x_run.cast("int32") + x_offset for x_run in x]
        x_limit = select_sum_limit(self._format, self._isa)  # x was quantized within this limit, to prevent overflow.
        return self._isa.multiply(initial_dots, load_weights, x_int8, n_words, self._format.max_value, x_limit)


def _round_down_to_power_of_two(number: int) -> int:
    return 1 << (number.bit_length() - 1)
