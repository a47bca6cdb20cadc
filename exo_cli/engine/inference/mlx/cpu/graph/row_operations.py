"""RMSNorm, RoPE and argsort along the last axis, each as one pass over a row."""

import operator
from collections.abc import Sequence
from functools import cache

from exo_cli.engine.inference.mlx.cpu.codegen.emitter import Emitter, Value, Variable
from exo_cli.engine.inference.mlx.cpu.codegen.jit import FLOAT, INT, Array, CompiledKernel
from exo_cli.engine.inference.mlx.cpu.graph.ranges import Domain, RangeOperation, Split
from exo_cli.engine.inference.mlx.cpu.graph.rows import (
    Row,
    compile_rows,
    emit_columns,
    find_row_domain,
    plan_rows,
    row_layout,
    vector_lanes,
)
from exo_cli.engine.inference.mlx.cpu.graph.views import View
from exo_cli.engine.inference.mlx.cpu.runtime.operation import Step


class RowOperation(RangeOperation):
    """Runs one of this module's kernels. The other inputs broadcast to the first, except in the last axis."""

    accepts_strides = True

    def __init__(self, description: str, kernel: CompiledKernel) -> None:
        self._description = description
        self._kernel = kernel

    def describe(self) -> str:
        return self._description

    def plan(self, inputs: Sequence[Array], outputs: Sequence[Array]) -> list[Step]:
        arrays = [*inputs, *outputs]
        return [plan_rows(self._kernel, arrays, row_layout(arrays))]

    def find_domain(self, inputs: Sequence[View], outputs: Sequence[View]) -> Domain | None:
        return find_row_domain(outputs[0], outputs[0].shape[-1])

    def plan_ranges(self, inputs: Sequence[Array], outputs: Sequence[Array], split: Split) -> list[Array]:
        arrays = [*inputs, *outputs]
        return [plan_rows(self._kernel, arrays, row_layout(arrays), split)]


@cache
def compile_rms_norm(eps: float, *, has_weight: bool) -> CompiledKernel:
    """Compile RMSNorm for float32 x, an optional weight, and the output."""
    lanes = vector_lanes()

    def emit_row(emitter: Emitter, rows: Sequence[Row], _depth: Value, width: Value) -> None:
        x, *weights, out = (row.start.cast("float32") for row in rows)  # `weights` is empty without `has_weight`.
        # `emit_columns` visits whole vectors and then single elements, so keep a sum of squares for each lane count.
        squares = {n_lanes: emitter.accumulator(n_lanes) for n_lanes in (lanes, 1)}

        def accumulate(index: Value, n_lanes: int) -> None:
            values = (x + index).load(n_lanes)
            squares[n_lanes].value = values.multiply_add(values, squares[n_lanes].value)

        emit_columns(emitter, width, lanes, accumulate)
        total = squares[lanes].value.reduce(operator.add) + squares[1].value.reduce(operator.add)
        mean_square = total / width.convert("uitofp", FLOAT)
        scale = total.like(1.0) / (mean_square + eps).math("sqrt")  # `like` makes a constant of the same type.

        def normalize(index: Value, n_lanes: int) -> None:
            values = (x + index).load(n_lanes) * scale
            (out + index).store(values * (weights[0] + index).load(n_lanes) if weights else values)

        emit_columns(emitter, width, lanes, normalize)

    return compile_rows(3 if has_weight else 2, emit_row)


@cache
def compile_rope(dims: int, *, interleaved: bool) -> CompiledKernel:
    """Compile RoPE on the first `dims` features, for float32 x, cosines and sines [dims / 2], and the output."""
    lanes = vector_lanes()

    def emit_row(emitter: Emitter, rows: Sequence[Row], _depth: Value, width: Value) -> None:
        x, cosines, sines, out = (row.start.cast("float32") for row in rows)

        def rotate(index: Value, count: int) -> None:
            """Rotate `count` pairs of features, starting at pair `index`."""
            if interleaved:  # Pair i is (x[2i], x[2i + 1]), so separate the even lanes from the odd ones.
                first = (x + index * 2).load(2 * count).shuffle(range(0, 2 * count, 2))
                second = (x + index * 2).load(2 * count).shuffle(range(1, 2 * count, 2))
            else:  # Pair i is (x[i], x[i + dims / 2]).
                first = (x + index).load(count)
                second = (x + index + dims // 2).load(count)
            cos = (cosines + index).load(count)
            sin = (sines + index).load(count)
            first, second = first * cos - second * sin, first * sin + second * cos
            if interleaved:
                # Alternate the lanes of `first` and `second`. A shuffle numbers those of `second` from `count`.
                alternating = [source for lane in range(count) for source in (lane, count + lane)]
                (out + index * 2).store(first.shuffle(alternating, second))
            else:
                (out + index).store(first)
                (out + index + dims // 2).store(second)

        def copy_unrotated(index: Value, count: int) -> None:
            (out + dims + index).store((x + dims + index).load(count))

        emit_columns(emitter, width.like(dims // 2), lanes, rotate)
        emit_columns(emitter, width - dims, lanes, copy_unrotated)

    return compile_rows(4, emit_row)


@cache
def compile_argsort() -> CompiledKernel:
    """Compile a stable argsort of int32 keys.

    It counts the keys that precede each one, which takes quadratic time but no branches, and so suits MoE routers.
    """
    lanes = vector_lanes()

    def emit_row(emitter: Emitter, rows: Sequence[Row], _depth: Value, width: Value) -> None:
        keys, out = (row.start.cast("int32") for row in rows)
        scratch = emitter.scratch.cast("int32")

        def rank_and_store(first: Value, count: int) -> None:
            """Rank `count` keys from `first`, one in each lane, and store each key's index at its rank."""
            lane_keys = (keys + first).load(count)
            ranks = Variable(emitter.constant([0] * count, INT))
            positions = emitter.constant(range(count), INT) + first.convert("trunc", INT)

            def count_below(index: Value, bound: Value) -> None:
                """Broadcast the key at `index`, and add 1 to the rank of each lane whose `bound` exceeds it."""
                ranks.value += lane_keys.like((keys + index).load()).less_than(bound).convert("zext", INT)

            # For a stable sort, an equal key counts only if it comes earlier. `< key + 1` stands for `<= key`.
            with emitter.loop_between(0, first) as index:  # These keys are earlier than those of all lanes.
                count_below(index, lane_keys + 1)
            with emitter.loop_between(first, first + count) as index:  # These are the lanes' own keys.
                is_earlier = lane_keys.like(index.convert("trunc", INT)).less_than(positions)
                count_below(index, lane_keys + is_earlier.convert("zext", INT))
            with emitter.loop_between(first + count, width) as index:  # These are later than those of all lanes.
                count_below(index, lane_keys)
            scratch.store(ranks.value)  # Spill the ranks, to read them one lane at a time.
            with emitter.loop(count) as lane:
                rank = (scratch + lane).load()
                (out + rank).store((first + lane).convert("trunc", INT))

        emit_columns(emitter, width, lanes, rank_and_store)

    return compile_rows(2, emit_row)
