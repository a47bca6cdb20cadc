"""RMSNorm, LayerNorm, RoPE and argsort along the last axis, each as one pass over a row."""

import operator
from collections.abc import Callable, Sequence
from functools import cache

from exo_kernels.codegen.emitter import Emitter, Pointer, Value, Variable
from exo_kernels.codegen.jit import FLOAT, INT, Array, CompiledKernel
from exo_kernels.graph.ranges import Domain, RangeOperation, Split
from exo_kernels.graph.rows import (
    Row,
    compile_rows,
    emit_columns,
    find_row_domain,
    plan_rows,
    row_layout,
    vector_lanes,
)
from exo_kernels.graph.views import View
from exo_kernels.runtime.operation import Step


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
    """Compile an RMSNorm kernel that takes float32 arrays: x, then the weight if `has_weight`, then the output."""
    lanes = vector_lanes()
    n_inputs = 2 if has_weight else 1

    def emit_row(emitter: Emitter, rows: Sequence[Row], _depth: Value, width: Value) -> None:
        """Emit the LLVM IR for one row of `width` elements. Only kernels that reduce another axis use `_depth`."""
        pointers = [row.start.cast("float32") for row in rows]
        x, out = pointers[0], pointers[-1]
        weight = pointers[1] if has_weight else None
        scale = _emit_inverse_sqrt(_emit_mean(emitter, x, width, _add_squares) + eps)

        def normalize(index: Value, n_lanes: int) -> None:
            values = (x + index).load(n_lanes) * scale
            target = out + index
            if weight is not None:
                values *= (weight + index).load(n_lanes)
            target.store(values)

        emit_columns(emitter, width, lanes, normalize)

    return compile_rows(n_arrays=n_inputs + 1, emit_row=emit_row)


@cache
def compile_layer_norm(eps: float) -> CompiledKernel:
    """Compile a LayerNorm kernel that takes float32 arrays: x, the weight, the bias and the output."""
    lanes = vector_lanes()

    def emit_row(emitter: Emitter, rows: Sequence[Row], _depth: Value, width: Value) -> None:
        x, weight, bias, out = (row.start.cast("float32") for row in rows)
        mean = _emit_mean(emitter, x, width, operator.add)
        variance = _emit_mean(emitter, x, width, lambda total, values: _add_squares(total, values - mean))
        scale = _emit_inverse_sqrt(variance + eps)

        def normalize(index: Value, n_lanes: int) -> None:
            values = ((x + index).load(n_lanes) - mean) * scale
            target = out + index
            target.store(values * (weight + index).load(n_lanes) + (bias + index).load(n_lanes))

        emit_columns(emitter, width, lanes, normalize)

    return compile_rows(n_arrays=4, emit_row=emit_row)


def _emit_mean(emitter: Emitter, x: Pointer, width: Value, add_terms: Callable[[Value, Value], Value]) -> Value:
    """Emit the scalar mean of a term over the `width` float32 values at `x`. `add_terms(total, values)` sums it."""
    lanes = vector_lanes()
    # `emit_columns` visits whole vectors and then single elements, so keep a sum for each lane count.
    sums_by_lanes = {n_lanes: emitter.accumulator(n_lanes) for n_lanes in (lanes, 1)}

    def accumulate(index: Value, n_lanes: int) -> None:
        sums_by_lanes[n_lanes].value = add_terms(sums_by_lanes[n_lanes].value, (x + index).load(n_lanes))

    emit_columns(emitter, width, lanes, accumulate)
    total = sums_by_lanes[lanes].value.reduce(operator.add) + sums_by_lanes[1].value.reduce(operator.add)
    return total / width.convert("uitofp", FLOAT)


def _add_squares(total: Value, values: Value) -> Value:
    return values.multiply_add(values, total)


def _emit_inverse_sqrt(value: Value) -> Value:
    return value.like(1.0) / value.math("sqrt")  # `like` makes a constant of the same type.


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
    """Compile a stable argsort kernel that takes two arrays: int32 keys below INT32_MAX, and the output.

    It ranks each key by counting the keys that sort before it. That takes quadratic time but no branches, and so suits
    MoE routers.
    """
    lanes = vector_lanes()

    def emit_row(emitter: Emitter, rows: Sequence[Row], _depth: Value, width: Value) -> None:
        """Emit the LLVM IR for one row of `width` keys. Only kernels that reduce another axis use `_depth`."""
        keys, out = (row.start.cast("int32") for row in rows)
        scratch = emitter.scratch.cast("int32")

        def rank_and_store(first: Value, count: int) -> None:
            """Rank the `count` keys that start at index `first`, and store each key's index in `out[rank]`."""
            ranks = _emit_ranks(emitter, keys, width, first, count)
            scratch.store(ranks)  # Spill the vector of ranks, to read it one lane at a time.
            with emitter.loop(count) as lane:
                rank = (scratch + lane).load()
                (out + rank).store((first + lane).convert("trunc", INT))

        emit_columns(emitter, width, lanes, rank_and_store)

    return compile_rows(n_arrays=2, emit_row=emit_row)


def _emit_ranks(emitter: Emitter, keys: Pointer, n_keys: Value, first: Value, count: int) -> Value:
    """Emit the LLVM IR that ranks `keys[first : first + count]` among all `n_keys` keys, with one key in each lane.

    A key's rank is the number of smaller keys, plus the number of equal keys at earlier indices.
    """
    lane_keys = (keys + first).load(count)
    ranks = Variable(emitter.constant([0] * count, INT))
    lane_indices = emitter.constant(range(count), INT) + first.convert("trunc", INT)

    def count_key_if_below(index: Value, limits: Value) -> None:
        ranks.value += _emit_is_less((keys + index).load(), limits)

    # An earlier key also counts if it is equal, so its limit is higher by 1: `a < b + 1` means `a <= b`.
    with emitter.loop_between(0, first) as index:  # These keys are earlier than the keys of all lanes.
        count_key_if_below(index, lane_keys + 1)
    with emitter.loop_between(first, first + count) as index:  # These keys are earlier for only some lanes.
        one_if_earlier = _emit_is_less(index.convert("trunc", INT), lane_indices)
        count_key_if_below(index, lane_keys + one_if_earlier)
    with emitter.loop_between(first + count, n_keys) as index:  # These keys are later than the keys of all lanes.
        count_key_if_below(index, lane_keys)
    return ranks.value


def _emit_is_less(scalar: Value, vector: Value) -> Value:
    """Emit an int32 vector that is 1 in each lane where `scalar < vector[lane]`, and 0 elsewhere."""
    return scalar.broadcast(vector.lanes).less_than(vector).convert("zext", INT)
