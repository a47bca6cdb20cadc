"""JIT-compiled CPU kernels for matmul, SwiGLU and RMSNorm.

Matmul at small batch sizes is memory-bound, so quantized and 16-bit weights are converted to float32 in registers and
reused across several positions. MLX takes ten times as long on quantized weights, and twice as long on weights
converted to float32 in advance. Activations are float32, with a row width that is a multiple of `LANES`.
"""

import itertools
import math
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import cache, reduce
from typing import Any

import mlx.core as mx
import numpy as np

from exo_cli.engine.inference.mlx.cpu.jit import (
    FLOAT,
    FLOATS,
    INT,
    LANES,
    LONG,
    Compiled,
    Lanes,
    Numbers,
    added,
    all_of,
    called,
    compiled,
    ir,
    loaded,
    one_everywhere,
    power,
    store,
    summed,
)

_SUMS = {0: 0, 1: 2, 2: 2, 3: 2, 4: 2, 8: 1}
"""Accumulators per position, by tile size. Independent accumulators hide multiply-add latency; eight fit in registers.
"""
TOGETHER = tuple(_SUMS)
STEP = 16
"""Row lengths and quantization group sizes must be multiples of this."""

BLOCK = 96
"""Rows dequantized per BLAS call, few enough to stay in the CPU cache."""
_BY_ROWS, _AS_IT_IS, _TURNED = 101, 111, 112
"""Constants from cblas.h."""


@cache
def at_once(positions: int) -> int:
    """Return the smallest tile size (positions per pass) that covers `positions`, or the largest available."""
    return min(count for count in _SUMS if count >= min(positions, max(_SUMS)))


@cache
def kernel(numbers: Numbers, positions: int) -> Compiled:
    """Compile `out = x @ W.T` for W [O, I], float32 x [P, I] and out [P, O], `tile_size` positions at a time.

    The kernel takes pointers to W, its scales, its biases, x and out, then the number of rows to compute, I, P and O.
    Results are bitwise identical for tile sizes 1 to 4. With tile size 0, the kernel instead dequantizes W into out [O,
    I].
    """
    return compiled(5, 4, lambda function: _Writing(function, numbers, positions).write())


@cache
def wide_kernel(numbers: Numbers) -> Compiled:
    """Compile a matmul for large batches that dequantizes blocks of rows and multiplies them with OpenBLAS.

    The kernel takes the same arguments as that of `compile_matmul`. It needs a [BLOCK_ROWS, I] scratch buffer, and
    OpenBLAS must be loaded in the process.
    """
    return compiled(5, 4, lambda function: _Writing(function, numbers, 0).write_blocks())


@contextmanager
def each(code: Any, end: Any, step: int = 1) -> Iterator[Any]:
    """Emit a loop over `range(0, end, step)` and yield its index. The range must not be empty."""
    preheader = code.block
    body = code.append_basic_block()
    code.branch(body)
    code.position_at_end(body)
    index = code.phi(LONG)
    index.add_incoming(LONG(0), preheader)
    yield index
    next_index = code.add(index, LONG(step))
    index.add_incoming(next_index, code.block)
    exit_block = code.append_basic_block()
    code.cbranch(code.icmp_unsigned("<", next_index, end), body, exit_block)
    code.position_at_end(exit_block)


class _Writing:
    """Emits the LLVM IR of a matmul or dequantization kernel."""

    def __init__(self, function: Any, numbers: Numbers, positions: int) -> None:
        self._room, matrix, scales, biases, self._seen, self._made = function.args[:6]
        self._rows, self._columns, self._count, self._height = function.args[6:]
        self._group = LONG(numbers.group)
        self._code = builder = ir.IRBuilder(function.append_basic_block())
        self._lanes = Lanes(builder, numbers, matrix, scales, biases)
        self._sums = [[builder.alloca(FLOATS) for _ in range(_SUMS[positions])] for _ in range(positions)]

    def write(self) -> None:
        """Emit a loop that multiplies each weight row, or dequantizes it if the tile size is 0."""
        with each(self._code, self._rows) as row:
            if self._sums:
                self._multiply(row)
            else:
                self._widen(row, self._code.mul(row, self._columns), self._made)
        self._code.ret_void()

    def write_blocks(self) -> None:
        """Emit a loop that dequantizes each block of rows into the scratch buffer and calls `cblas_sgemm`."""
        builder, scratch = self._code, self._room
        with each(builder, self._rows, BLOCK) as first_row:
            remaining = builder.sub(self._rows, first_row)
            rows = builder.select(builder.icmp_unsigned("<", remaining, LONG(BLOCK)), remaining, LONG(BLOCK))
            with each(builder, rows) as index:
                self._widen(builder.add(first_row, index), builder.mul(index, self._columns), scratch)
            out = builder.gep(self._made, [first_row], source_etype=FLOAT)
            n_positions, n_rows, columns, out_stride = (
                builder.trunc(size, INT) for size in (self._count, rows, self._columns, self._height)
            )
            called(
                *(
                    builder,
                    "cblas_sgemm",
                    ir.VoidType(),
                    *map(INT, (_BY_ROWS, _AS_IT_IS, _TURNED)),
                    n_positions,
                    n_rows,
                    columns,
                ),
                *(FLOAT(1.0), self._seen, columns, scratch, columns, FLOAT(0.0), out, out_stride),
            )
        builder.ret_void()

    def _widen(self, row: Any, begin: Any, made: Any) -> None:
        """Store a weight row as float32 at `out[offset:]`."""
        builder = self._code
        self._along(row, lambda _, column, weights: store(builder, weights, made, builder.add(begin, column)))

    def _multiply(self, row: Any) -> None:
        """Compute the dot product of a weight row with every input position, one tile at a time."""
        builder = self._code
        with each(self._code, self._count, len(self._sums)) as tile_start:
            positions = [builder.add(tile_start, LONG(index)) for index in range(len(self._sums))]
            offsets = [builder.mul(position, self._columns) for position in positions]
            for accumulator in itertools.chain(*self._sums):
                builder.store(ir.Constant(FLOATS, None), accumulator)

            def add(number: int, column: Any, weights: Any) -> None:
                for offset, sums in zip(offsets, self._sums, strict=True):
                    total = sums[number % len(sums)]
                    x = loaded(builder, self._seen, builder.add(offset, column))
                    builder.store(added(builder, weights, x, builder.load(total, typ=FLOATS)), total)

            self._along(row, add)
            for position, total in zip(positions, self._sums, strict=True):
                store(builder, self._one(total), self._made, builder.add(builder.mul(position, self._height), row))

    def _along(self, row: Any, use: Callable[[int, Any, Any], None]) -> None:
        """Loop over a row, emitting `visit(vector index in group, first column, weights)` for every eight weights."""
        builder = self._code
        groups = builder.udiv(self._columns, self._group)
        with each(self._code, groups) as group:
            scaling = self._lanes.scaling(builder.add(builder.mul(row, groups), group))
            offset = builder.mul(group, self._group)
            for index in range(0, self._group.constant, LANES):
                column = builder.add(offset, LONG(index))
                weights = self._lanes.weights(builder.add(builder.mul(row, self._columns), column), scaling)
                use(index // LANES, column, weights)

    def _one(self, sums: list[Any]) -> Any:
        """Sum all lanes of the accumulators in a fixed order, so that results are reproducible."""
        builder = self._code
        lanes = reduce(builder.fadd, [builder.load(accumulator, typ=FLOATS) for accumulator in sums])
        while (count := lanes.type.count // 2) > 0:
            halves = [ir.Constant(ir.VectorType(INT, count), list(range(index, index + count))) for index in (0, count)]
            lanes = builder.fadd(*(builder.shuffle_vector(lanes, lanes, half) for half in halves))
        return builder.extract_element(lanes, INT(0))


def gated(gate: mx.array, x: mx.array) -> mx.array:
    """Compute `gate * sigmoid(gate) * x`."""
    gate_array, x_array = np.ascontiguousarray(gate), np.ascontiguousarray(x)
    out = np.empty(gate_array.shape, np.float32)
    _gate()(gate_array.ctypes.data, x_array.ctypes.data, out.ctypes.data, out.size)
    return mx.array(out)


def normed(x: mx.array, weight: mx.array, eps: float) -> mx.array:
    """Compute `x / sqrt(mean(x**2) + eps) * weight` over the last axis."""
    x_array, weight_array = np.ascontiguousarray(x), np.ascontiguousarray(weight)
    out = np.empty(x_array.shape, np.float32)
    width = x_array.shape[-1]
    _norm(eps)(x_array.ctypes.data, weight_array.ctypes.data, out.ctypes.data, out.size // width, width)
    return mx.array(out)


@cache
def _gate() -> Compiled:
    def write(function: Any) -> None:
        _, gate, x, out, count = function.args
        builder = ir.IRBuilder(function.append_basic_block())
        with each(builder, count, LANES) as index:
            gate_values = loaded(builder, gate, index)
            # exp2 clamps to the float32 range; the sigmoid saturates well before that.
            exponents = builder.fmul(gate_values, all_of(-1 / math.log(2), FLOATS))
            exp_neg_gate = power(builder, exponents)
            result = builder.fdiv(
                builder.fmul(gate_values, loaded(builder, x, index)), builder.fadd(exp_neg_gate, all_of(1.0, FLOATS))
            )
            store(builder, result, out, index)
        builder.ret_void()

    return compiled(3, 1, write)


@cache
def _norm(eps: float) -> Compiled:
    def write(function: Any) -> None:
        _, x, weight, out, rows, width = function.args
        builder = ir.IRBuilder(function.append_basic_block())
        total = builder.alloca(FLOATS)
        with each(builder, rows) as row:
            offset = builder.mul(row, width)
            builder.store(ir.Constant(FLOATS, None), total)
            with each(builder, width, LANES) as index:
                values = loaded(builder, x, builder.add(offset, index))
                builder.store(added(builder, values, values, builder.load(total, typ=FLOATS)), total)
            sum_of_squares = summed(builder, builder.load(total, typ=FLOATS))
            mean = builder.fadd(builder.fdiv(sum_of_squares, builder.uitofp(width, FLOAT)), FLOAT(eps))
            inverse_rms = one_everywhere(
                builder, builder.fdiv(FLOAT(1.0), called(builder, "llvm.sqrt.f32", FLOAT, mean))
            )
            with each(builder, width, LANES) as index:
                values = builder.fmul(loaded(builder, x, builder.add(offset, index)), inverse_rms)
                store(builder, builder.fmul(values, loaded(builder, weight, index)), out, builder.add(offset, index))
        builder.ret_void()

    return compiled(3, 2, write)
