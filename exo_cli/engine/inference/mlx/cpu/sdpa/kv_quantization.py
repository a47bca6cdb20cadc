"""JIT kernels for the rotation and rounding of `caches/quantization.py`. Each row's result depends only on that row."""

import math
import operator
from collections.abc import Sequence
from functools import cache

import mlx.core as mx

from exo_cli.engine.core.models.layout import KV_GROUP_SIZE
from exo_cli.engine.inference.mlx.caches.quantization import EXTREME_LEVELS, rotation_size
from exo_cli.engine.inference.mlx.cpu.codegen.emitter import Emitter, Pointer, Value, Variable
from exo_cli.engine.inference.mlx.cpu.codegen.jit import BYTE, INT, CompiledKernel
from exo_cli.engine.inference.mlx.cpu.graph.ranges import Domain
from exo_cli.engine.inference.mlx.cpu.graph.row_operations import RowOperation
from exo_cli.engine.inference.mlx.cpu.graph.rows import Row, compile_rows, vector_lanes
from exo_cli.engine.inference.mlx.cpu.graph.views import View
from exo_cli.engine.inference.mlx.cpu.runtime.operation import apply


def rotate(x: mx.array) -> mx.array:
    """Apply the Hadamard rotation to the last axis. The result is float32."""
    operation = RowOperation("Hadamard", _compile_rotate(x.shape[-1]))
    return apply(operation, [x.astype(mx.float32)], [(x.shape, mx.float32)])[0]


def quantize(x: mx.array, bits: int) -> tuple[mx.array, mx.array]:
    """Rotate and quantize keys or values [..., D]. Return the integers, packed in uint32, and each group's scale."""
    *outer, width = x.shape
    operation = _Quantize(f"Quantize bits={bits}", _compile_quantize(width, bits))
    outputs = ((*outer, width * bits // 32), mx.uint32), ((*outer, width // KV_GROUP_SIZE), mx.float16)
    words, scales = apply(operation, [x.astype(mx.float32)], outputs)
    return words, scales


class _Quantize(RowOperation):
    def find_domain(self, inputs: Sequence[View], outputs: Sequence[View]) -> Domain | None:
        """Count the elements of the input, because the rows of the outputs are shorter."""
        shape = inputs[0].shape
        return super().find_domain(inputs, outputs) and Domain(math.prod(shape), shape[-1], shape[-1])


@cache
def _compile_rotate(width: int) -> CompiledKernel:
    def emit_row(emitter: Emitter, rows: Sequence[Row], _depth: Value, _width: Value) -> None:
        _emit_rotation(emitter, rows[0].start.cast("float32"), rows[1].start.cast("float32"), width)

    return compile_rows(2, emit_row)


@cache
def _compile_quantize(width: int, bits: int) -> CompiledKernel:
    """Compile a kernel that rotates a row, and stores each group's scale and its levels in offset binary."""
    zero_point = float(1 << (bits - 1))

    def emit_row(emitter: Emitter, rows: Sequence[Row], _depth: Value, _width: Value) -> None:
        x, words, scales = (row.start for row in rows)
        _emit_rotation(emitter, x.cast("float32"), emitter.scratch, width)
        with emitter.loop(width // KV_GROUP_SIZE) as group:
            features = (emitter.scratch + group * KV_GROUP_SIZE).load(KV_GROUP_SIZE)
            spare_scratch = (emitter.scratch + width).cast("float16")  # The rotated row ends here.
            scale = _select_scale(emitter, features, bits, spare_scratch)
            (scales.cast("float16") + group).store(scale)
            levels = _round_to_levels(features, scale, bits) + zero_point
            # Adding 2**23 leaves the integer in the low bits of the float.
            levels = (levels + 2.0**23).view(INT, KV_GROUP_SIZE)  # Unlike `fptosi`, this is defined for NaN.
            if bits == 4:  # Pack two levels into each byte.
                even, odd = (levels.shuffle(range(first, KV_GROUP_SIZE, 2)) for first in (0, 1))
                levels = even | odd << 4
            bytes_per_group = levels.lanes
            (words + group * bytes_per_group).store(levels.convert("trunc", BYTE))

    return compile_rows(3, emit_row)


def _emit_rotation(emitter: Emitter, source: Pointer, target: Pointer, width: int) -> None:
    """Emit the fast Walsh-Hadamard transform: butterflies within vectors, and then between them."""
    size = rotation_size(width)
    lanes = vector_lanes()
    # A butterfly replaces two features that are `distance` apart with their sum and their difference.
    distances = [1 << level for level in range(size.bit_length() - 1)]  # 1, 2, 4, ..., size / 2
    within_vectors = [distance for distance in distances if distance < lanes]
    between_vectors = [distance for distance in distances if distance >= lanes]
    with emitter.loop(width, lanes) as column:
        x = (source + column).load(lanes) * (1 / math.sqrt(size))
        for distance in within_vectors:
            signs = emitter.constant([-1.0 if lane & distance else 1.0 for lane in range(lanes)])
            partners = x.shuffle([lane ^ distance for lane in range(lanes)])
            x = x.multiply_add(signs, partners)  # The lower lane of a pair gets the sum, the upper the difference.
        (target + column).store(x)
    for distance in between_vectors:
        with emitter.loop(width, 2 * distance) as start, emitter.loop(distance, lanes) as column:
            first = target + start + column
            second = target + start + column + distance
            left = first.load(lanes)
            right = second.load(lanes)
            first.store(left + right)
            second.store(left - right)


def _select_scale(emitter: Emitter, features: Value, bits: int, candidates: Pointer) -> Value:
    """Try a few float16 scales for a group, and return the one with the least squared error.

    `candidates` is scratch space, through which the scales are rounded to float16.
    """
    lowest = features.reduce(Value.at_most)  # The minimum over the lanes.
    highest = features.reduce(Value.at_least)  # The maximum.
    is_lowest_larger = highest.less_than(lowest * -1.0)
    extreme = highest.replace(is_lowest_larger, lowest)  # The feature of the largest magnitude.
    # Each candidate scale maps that feature to one of these levels.
    extreme_levels = emitter.constant(EXTREME_LEVELS[bits])
    candidates.store(extreme_levels.like(extreme) / extreme_levels)
    best = Variable(candidates.load())
    least_error = Variable(extreme.like(math.inf))
    with emitter.loop(extreme_levels.lanes) as index:
        scale = (candidates + index).load()
        residuals = features - _round_to_levels(features, scale, bits) * scale
        error = (residuals * residuals).reduce(operator.add)
        best.value = best.value.replace(error.less_than(least_error.value), scale)
        least_error.value = least_error.value.at_most(error)
    return best.value


def _round_to_levels(features: Value, scale: Value, bits: int) -> Value:
    """Round `features / scale` to signed integers of `bits` bits, as floats. A scale of 0 gives zeros."""
    zero_point = float(1 << (bits - 1))
    is_nonzero = scale.like(0.0).less_than(scale.math("fabs"))
    inverse = scale.like(0.0).replace(is_nonzero, scale.like(1.0) / scale)
    return (features * inverse).math("rint").at_least(-zero_point).at_most(zero_point - 1)
