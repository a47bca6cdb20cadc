"""JIT-compiled CPU kernels for matmul, SwiGLU and RMSNorm.

Matmul at small batch sizes is memory-bound, so quantized and 16-bit weights are converted to float32 in registers and
reused across several positions. MLX takes ten times as long on quantized weights, and twice as long on weights
converted to float32 in advance. Activations are float32, with a row width that is a multiple of `LANES`.
"""

import itertools
import math
from collections.abc import Callable
from functools import cache, reduce
from typing import Any

import mlx.core as mx
import numpy as np

from exo_kernels.codegen.emitter import Emitter, jit
from exo_kernels.codegen.jit import (
    FLOAT,
    FLOAT_VECTOR,
    INT,
    LANES,
    LONG,
    CompiledKernel,
    WeightDecoder,
    WeightFormat,
    call_external,
    compile_kernel,
    emit_loop,
    ir,
    load_vector,
    multiply_add,
    store_floats,
)

_ACCUMULATORS = 2
"""Per position, to hide multiply-add latency. All tiles have as many, so that rounding does not depend on the batch."""
TILE_SIZES = (0, 1, 2, 3, 4, 8)
"""The positions that share each load of the weights. A kernel with size 0 only dequantizes."""
COLUMN_MULTIPLE = 16
"""Row lengths and quantization group sizes must be multiples of this."""

BLOCK_ROWS = 96
"""Rows dequantized per BLAS call, few enough to stay in the CPU cache."""
CBLAS_ROW_MAJOR, CBLAS_NO_TRANS, CBLAS_TRANS = 101, 111, 112
"""Constants from cblas.h."""


@cache
def select_tile_size(positions: int) -> int:
    """Return the smallest tile size (positions per pass) that covers `positions`, or the largest available."""
    return min(count for count in TILE_SIZES if count >= min(positions, max(TILE_SIZES)))


@cache
def compile_matmul(weight_format: WeightFormat, tile_size: int) -> CompiledKernel:
    """Compile `out = x @ W.T` for W [O, I], float32 x [P, I] and out [P, O], `tile_size` positions at a time.

    The kernel takes five pointers: W, its scales, its biases, x and out. It then takes four integers: the number of W's
    rows to compute, I, P and O. Results are bitwise identical for all tile sizes.
    A `tile_size` of 0 is a special case: that kernel multiplies nothing, and only dequantizes W into out [O, I].
    """
    return compile_kernel(
        n_pointers=5, n_integers=4, emit_body=lambda function: _MatmulEmitter(function, weight_format, tile_size).emit()
    )


@cache
def compile_blas_matmul(weight_format: WeightFormat) -> CompiledKernel:
    """Compile a matmul for large batches that dequantizes blocks of rows and multiplies them with OpenBLAS.

    The kernel takes the same five pointers and four integers as that of `compile_matmul`. It needs a float32 scratch
    buffer [BLOCK_ROWS, input features], and OpenBLAS must be loaded in the process.
    """

    def emit_body(function: Any) -> None:
        _MatmulEmitter(function, weight_format, tile_size=0).emit_blas()  # OpenBLAS multiplies, so no tile is needed.

    return compile_kernel(n_pointers=5, n_integers=4, emit_body=emit_body)


class _MatmulEmitter:
    """Emits the LLVM IR of a matmul or dequantization kernel."""

    def __init__(self, function: Any, weight_format: WeightFormat, tile_size: int) -> None:
        self._scratch, matrix, scales, biases, self._x, self._out = function.args[:6]
        self._rows, self._columns, self._n_positions, self._out_stride = function.args[6:]
        self._tile_size = tile_size
        self._group_size = LONG(weight_format.group_size)
        self._builder = builder = ir.IRBuilder(function.append_basic_block())
        self._decoder = WeightDecoder(builder, weight_format, matrix, scales, biases)
        self._accumulators = [[builder.alloca(FLOAT_VECTOR) for _ in range(_ACCUMULATORS)] for _ in range(tile_size)]

    def emit(self) -> None:
        """Emit a loop that multiplies each weight row, or dequantizes it if the tile size is 0."""
        with emit_loop(self._builder, self._rows) as row:
            if self._tile_size:
                self._multiply_row(row)
            else:
                self._dequantize_row(row, self._builder.mul(row, self._columns), self._out)
        self._builder.ret_void()

    def emit_blas(self) -> None:
        """Emit a loop that dequantizes each block of rows into the scratch buffer and calls `cblas_sgemm`."""
        builder = self._builder
        scratch = self._scratch
        with emit_loop(builder, self._rows, BLOCK_ROWS) as first_row:
            rows_left = builder.sub(self._rows, first_row)
            is_partial_block = builder.icmp_unsigned("<", rows_left, LONG(BLOCK_ROWS))
            block_rows = builder.select(is_partial_block, rows_left, LONG(BLOCK_ROWS))
            with emit_loop(builder, block_rows) as index:
                self._dequantize_row(builder.add(first_row, index), builder.mul(index, self._columns), scratch)
            out = builder.gep(self._out, [first_row], source_etype=FLOAT)
            # out[m, n] = alpha * x[m, k] @ scratch[n, k].T + beta * out. Each matrix is followed by its row stride.
            sizes = self._n_positions, block_rows, self._columns, self._out_stride
            m, n, k, out_stride = (builder.trunc(size, INT) for size in sizes)
            layout = map(INT, (CBLAS_ROW_MAJOR, CBLAS_NO_TRANS, CBLAS_TRANS))
            alpha, beta = FLOAT(1.0), FLOAT(0.0)
            operands = alpha, self._x, k, scratch, k, beta, out, out_stride
            call_external(builder, "cblas_sgemm", ir.VoidType(), *layout, m, n, k, *operands)
        builder.ret_void()

    def _dequantize_row(self, row: Any, offset: Any, out: Any) -> None:
        """Store a weight row as float32 at `out[offset:]`."""
        builder = self._builder

        def store(_vector_index: int, column: Any, weights: Any) -> None:
            store_floats(builder, weights, out, builder.add(offset, column))

        self._visit_row(row, store)

    def _multiply_row(self, row: Any) -> None:
        """Compute the dot product of a weight row with every input position, one tile at a time."""
        builder = self._builder
        with emit_loop(builder, self._n_positions, self._tile_size) as tile_start:
            positions = [builder.add(tile_start, LONG(index)) for index in range(self._tile_size)]
            x_offsets = [builder.mul(position, self._columns) for position in positions]
            for accumulator in itertools.chain(*self._accumulators):
                builder.store(ir.Constant(FLOAT_VECTOR, None), accumulator)  # None means all zeros.

            def accumulate(vector_index: int, column: Any, weights: Any) -> None:
                for x_offset, position_sums in zip(x_offsets, self._accumulators, strict=True):
                    slot = position_sums[vector_index % _ACCUMULATORS]  # Take turns, to hide multiply-add latency.
                    x = load_vector(builder, self._x, builder.add(x_offset, column))
                    partial_sum = builder.load(slot, typ=FLOAT_VECTOR)
                    builder.store(multiply_add(builder, weights, x, partial_sum), slot)

            self._visit_row(row, accumulate)
            for position, position_sums in zip(positions, self._accumulators, strict=True):
                dot_product = self._reduce_accumulators(position_sums)
                out_index = builder.add(builder.mul(position, self._out_stride), row)
                store_floats(builder, dot_product, self._out, out_index)

    def _visit_row(self, row: Any, visit: Callable[[int, Any, Any], None]) -> None:
        """Loop over a row, emitting `visit(vector index in group, first column, weights)` for every eight weights."""
        builder = self._builder

        def flat_index(column: Any, row_length: Any) -> Any:
            return builder.add(builder.mul(row, row_length), column)

        n_groups = builder.udiv(self._columns, self._group_size)
        with emit_loop(builder, n_groups) as group:  # The weights of a quantization group share their scaling.
            scaling = self._decoder.load_scaling(flat_index(group, n_groups))
            group_start = builder.mul(group, self._group_size)
            self._decoder.prefetch_weights(flat_index(group_start, self._columns))
            for offset in range(0, self._group_size.constant, LANES):
                column = builder.add(group_start, LONG(offset))
                weights = self._decoder.load_weights(flat_index(column, self._columns), scaling)
                visit(offset // LANES, column, weights)

    def _reduce_accumulators(self, sums: list[Any]) -> Any:
        """Sum all lanes of the accumulators pairwise, like `sum_each` in `block_matmul`, so that both round alike."""
        builder = self._builder
        vector = reduce(builder.fadd, [builder.load(accumulator, typ=FLOAT_VECTOR) for accumulator in sums])
        while vector.type.count > 1:  # Each step adds adjacent lanes.
            lanes = list(range(vector.type.count))
            mask_type = ir.VectorType(INT, len(lanes) // 2)
            even = builder.shuffle_vector(vector, vector, ir.Constant(mask_type, lanes[0::2]))
            odd = builder.shuffle_vector(vector, vector, ir.Constant(mask_type, lanes[1::2]))
            vector = builder.fadd(even, odd)
        return builder.extract_element(vector, INT(0))


def swiglu(gate: mx.array, x: mx.array) -> mx.array:
    """Compute `gate * sigmoid(gate) * x`."""
    gate_array = np.ascontiguousarray(gate)
    x_array = np.ascontiguousarray(x)
    out = np.empty(gate_array.shape, np.float32)
    compile_swiglu()(gate_array.ctypes.data, x_array.ctypes.data, out.ctypes.data, out.size)
    return mx.array(out)


def rms_norm(x: mx.array, weight: mx.array, eps: float) -> mx.array:
    """Compute `x / sqrt(mean(x**2) + eps) * weight` over the last axis."""
    x_array = np.ascontiguousarray(x)
    weight_array = np.ascontiguousarray(weight)
    out = np.empty(x_array.shape, np.float32)
    width = x_array.shape[-1]
    compile_rms_norm(eps)(x_array.ctypes.data, weight_array.ctypes.data, out.ctypes.data, out.size // width, width)
    return mx.array(out)


@cache
def compile_swiglu() -> CompiledKernel:
    """Compile SwiGLU, `out = gate * x / (1 + exp(-gate))`. The kernel takes the gate, x, out and their length."""

    @jit(n_pointers=3, n_integers=1)
    def kernel(emitter: Emitter) -> None:
        gate_pointer, x_pointer, out_pointer = emitter.pointers
        [length] = emitter.integers
        with emitter.loop(length, step=LANES) as index:
            gate = (gate_pointer + index).load(LANES)
            # exp2 clamps to the float32 range; the sigmoid saturates well before that.
            exp_neg_gate = (gate * (-1 / math.log(2))).exp2()
            (out_pointer + index).store(gate * (x_pointer + index).load(LANES) / (exp_neg_gate + 1.0))

    return kernel


@cache
def compile_rms_norm(eps: float) -> CompiledKernel:
    """Compile RMSNorm. The kernel takes x, the weight, out, the number of rows and their width."""

    @jit(3, 2)
    def kernel(emitter: Emitter) -> None:
        x, weight, out = emitter.pointers
        rows, width = emitter.integers
        with emitter.loop(rows) as row:
            offset = row * width
            squares = emitter.accumulator(LANES)
            with emitter.loop(width, LANES) as index:
                values = (x + offset + index).load(LANES)
                squares.value = values.multiply_add(values, squares.value)
            rms = (squares.value.sum_in_order() / width.convert("uitofp", FLOAT) + eps).math("sqrt")
            scale = rms.like(1.0) / rms
            with emitter.loop(width, LANES) as index:
                (out + offset + index).store((x + offset + index).load(LANES) * scale * (weight + index).load(LANES))

    return kernel
