"""JIT kernels for the rotation and rounding of a quantized KV cache. Each row's result depends only on that row.

A row is one key or value. Each *group* of `KV_GROUP_SIZE` features is stored as integer *levels* and a float16 scale.
Operations on a `Value` emit LLVM IR: `a.at_least(b)` is max(a, b), `a.at_most(b)` is min(a, b), `a.like(1.0)` is a
constant of a's type, and `a.replace(condition, b)` is `b if condition else a`.
"""

import math
import operator
from collections.abc import Sequence
from functools import cache

import mlx.core as mx

from exo_kernels.codegen.emitter import Emitter, Pointer, Value, Variable
from exo_kernels.codegen.jit import BYTE, INT, CompiledKernel
from exo_kernels.graph.ranges import Domain
from exo_kernels.graph.row_operations import RowOperation
from exo_kernels.graph.rows import Row, compile_rows, vector_lanes
from exo_kernels.graph.views import View
from exo_kernels.runtime.operation import apply
from exo_kernels.sdpa.kv_format import EXTREME_LEVELS, KV_GROUP_SIZE, rotation_size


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
    """Compile a kernel that rotates a row of `width` features, and stores each group's scale and unsigned levels."""
    zero_point = float(1 << (bits - 1))
    bytes_per_group = KV_GROUP_SIZE * bits // 8

    def emit_row(emitter: Emitter, rows: Sequence[Row], *_runtime_shape: Value) -> None:
        source, level_bytes, scales = (row.start for row in rows)
        rotated = emitter.scratch
        _emit_rotation(emitter, source.cast("float32"), rotated, width)
        with emitter.loop(width // KV_GROUP_SIZE) as group:
            features = (rotated + group * KV_GROUP_SIZE).load(KV_GROUP_SIZE)
            unused_scratch = rotated + width
            scale = _select_scale(emitter, features, bits, unused_scratch)
            (scales.cast("float16") + group).store(scale)
            float_levels = _round_to_levels(features, scale, bits) + zero_point
            # Adding 2**23 puts a level in the low byte of its float. Unlike a conversion, this is defined for NaN.
            levels = (float_levels + 2.0**23).view(INT, KV_GROUP_SIZE)
            packed = _pack_nibbles(levels) if bits == 4 else levels
            (level_bytes + group * bytes_per_group).store(packed.convert("trunc", BYTE))  # Keep each lane's low byte.

    return compile_rows(n_arrays=3, emit_row=emit_row)


def _pack_nibbles(levels: Value) -> Value:
    """Join each two adjacent 4-bit levels in the low byte of one lane. The first level becomes the low nibble."""
    even = levels.shuffle(range(0, KV_GROUP_SIZE, 2))
    odd = levels.shuffle(range(1, KV_GROUP_SIZE, 2))
    return even | (odd << 4)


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


def _select_scale(emitter: Emitter, features: Value, bits: int, scratch: Pointer) -> Value:
    """Try a few float16 scales for a group of features, and return the scale with the least squared rounding error."""
    minimum = features.reduce(Value.at_most)
    maximum = features.reduce_max()
    minimum_has_larger_magnitude = maximum.less_than(minimum * -1.0)
    extreme_feature = maximum.replace(minimum_has_larger_magnitude, minimum)
    # Each candidate scale maps the extreme feature to a point near the lowest level: -7, -7.5, -8 or -8.5 for 4 bits.
    target_levels = emitter.constant(EXTREME_LEVELS[bits])
    n_candidates = target_levels.lanes
    candidates = scratch.cast("float16")
    candidates.store(extreme_feature.broadcast(n_candidates) / target_levels)  # Storing rounds the scales to float16.
    best_scale = Variable(candidates.load())  # Start with the first candidate.
    least_error = Variable(extreme_feature.like(math.inf))
    with emitter.loop(n_candidates) as index:
        scale = (candidates + index).load()
        residuals = features - _round_to_levels(features, scale, bits) * scale
        error = (residuals * residuals).reduce(operator.add)
        best_so_far = best_scale.value
        is_better = error.less_than(least_error.value)
        best_scale.value = best_so_far.replace(is_better, scale)
        least_error.value = least_error.value.at_most(error)
    return best_scale.value


def _round_to_levels(features: Value, scale: Value, bits: int) -> Value:
    """Round `features / scale` to signed integers of `bits` bits, as floats. A scale of 0 gives zeros."""
    zero_point = float(1 << (bits - 1))
    is_nonzero = scale.like(0.0).less_than(scale.math("fabs"))
    inverse = scale.like(0.0).replace(is_nonzero, scale.like(1.0) / scale)
    return (features * inverse).math("rint").at_least(-zero_point).at_most(zero_point - 1)
