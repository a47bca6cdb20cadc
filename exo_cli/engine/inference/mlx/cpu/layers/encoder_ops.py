"""Multithreaded CPU kernels for encoders: LayerNorm, GELU, masked attention and float32 linear layers.

An encoder's matrices are small and its batches large, so MLX's single-threaded elementwise operations would take as
long as the matmuls. The kernels differ from MLX only in rounding.
"""

import math
import operator
from functools import cache
from typing import Any

import mlx.core as mx
import mlx.nn
import numpy as np

from exo_cli.engine.inference import patches
from exo_cli.engine.inference.mlx.cpu import ops
from exo_cli.engine.inference.mlx.cpu.codegen.emitter import Emitter, Pointer, Value, Variable, jit
from exo_cli.engine.inference.mlx.cpu.codegen.jit import FLOAT, INT, Array, CompiledKernel, call_external, ir
from exo_cli.engine.inference.mlx.cpu.kernels import CBLAS_NO_TRANS, CBLAS_ROW_MAJOR, CBLAS_TRANS
from exo_cli.engine.inference.mlx.cpu.runtime.thread_pool import SCRATCH_FLOATS, build_tasks, pool
from exo_cli.engine.inference.mlx.cpu.sdpa.attention_operands import MASKED_SCORE, softmax_weight

nn: Any = mlx.nn  # mlx.nn has no type annotations.
Matrix = tuple[Pointer, Value | int]
"""A row-major matrix and its row stride."""
_LANES = 16
_QUERY_BLOCK = 64
_LOG2_E = 1 / math.log(2)
_ERFC_SCALE, _ERFC_COEFFICIENTS = 0.3275911, (1.061405429, -1.453152027, 1.421413741, -0.284496736, 0.254829592)
"""Abramowitz and Stegun 7.1.26, highest power first. The absolute error is below 1.5e-7."""


def install_encoder_attention() -> None:
    """Use the encoder's attention kernel for every model in this process."""
    patches.replace_function(mx.fast, "scaled_dot_product_attention", attention)


def install_encoder_kernels(model: Any) -> None:
    """Switch the model's modules to these kernels, before `install_matmul_kernels`."""
    for module in model.modules():
        # The kernels take float32 weights, and have no code for a partial vector.
        weight_fits = "weight" in module and module.weight.dtype == mx.float32 and len(module.weight) % _LANES == 0
        if type(module) is nn.GELU and module._approx != "fast":  # The sigmoid approximation has no kernel.
            patches.replace_class(module, _GELU)
        elif type(module) is nn.LayerNorm and weight_fits:
            patches.replace_class(module, _LayerNorm)
        elif type(module) is nn.Linear and weight_fits:
            patches.replace_class(module, _Linear)


class _GELU(nn.GELU):  # type: ignore[misc]
    def __call__(self, x: mx.array) -> Any:
        if x.size % _LANES:
            return super().__call__(x)
        source = _as_float32(x)
        out = np.empty(x.shape, np.float32)
        starts, sizes = _partition(x.size, _LANES)
        kernel = _compile_gelu(self._approx == "none")
        pool.run(build_tasks(kernel, _address(source, starts), _address(out, starts), sizes))
        return mx.array(out)


class _LayerNorm(nn.LayerNorm):  # type: ignore[misc]
    def __call__(self, x: mx.array) -> mx.array:
        source = _as_float32(x)
        out = np.empty(x.shape, np.float32)
        weight, bias = _get_parameters(self)
        starts, sizes = _partition(x.size, len(weight))
        pointers = _address(source, starts), _address(weight), _address(bias), _address(out, starts)
        pool.run(build_tasks(_compile_layer_norm(len(weight), self.eps), *pointers, sizes))
        return mx.array(out)


class _Linear(nn.Linear):  # type: ignore[misc]
    def __call__(self, x: mx.array) -> mx.array:
        source = _as_float32(x)
        weight, bias = _get_parameters(self)
        n_outputs, n_inputs = weight.shape
        if x.shape[-1] != n_inputs:
            raise ValueError(f"a linear layer with {n_inputs} inputs got {x.shape[-1]}")
        out = np.empty((*x.shape[:-1], n_outputs), np.float32)
        # Each thread computes one range of the outputs, for all positions.
        starts, sizes = _partition(n_outputs, _LANES)
        pointers = _address(source), _address(weight, starts * n_inputs), _address(bias, starts), _address(out, starts)
        n_positions = x.size // n_inputs
        pool.run(build_tasks(_compile_linear(), *pointers, n_positions, sizes, n_inputs, n_outputs))
        return mx.array(out)


def attention(
    queries: mx.array, keys: mx.array, values: mx.array, *, scale: float, mask: Any = None, **options: Any
) -> mx.array:
    """Compute `mx.fast.scaled_dot_product_attention`, holding the scores of only one block of queries per thread."""
    batch_size, n_heads, length, head_dim = queries.shape
    n_kv_heads, kv_len = keys.shape[1:3]
    width = kv_len + -kv_len % _LANES  # Rows of scores are padded to whole vectors.
    fits_in_scratch = width * _QUERY_BLOCK <= SCRATCH_FLOATS
    if options.get("sinks") is not None or values.shape != keys.shape or not fits_in_scratch:
        return ops.attention(queries, keys, values, scale=scale, mask=mask, **options)

    additive_mask = np.zeros(1) if mask is None else _as_float32(ops.to_additive_mask(mask, length, kv_len))
    padded_mask = np.full((*additive_mask.shape[:-1], width), -np.inf, np.float32)
    padded_mask[..., :kv_len] = additive_mask
    # The mask's strides in floats, by sequence, head and query. They are 0 on the axes that it is broadcast along.
    full_mask = np.broadcast_to(padded_mask, (batch_size, n_heads, length, width))
    mask_strides = np.array(full_mask.strides[:3]) // padded_mask.itemsize

    # [B, L, n_heads, D] is the layout that the projections produce and consume.
    mx.eval(queries, keys, values)
    q, k, v = (np.ascontiguousarray(np.asarray(x.astype(mx.float32)).swapaxes(1, 2)) for x in (queries, keys, values))
    out = np.empty_like(q)

    # Each task takes one block of queries of one head. Each of these arrays has one entry per task.
    grid = np.mgrid[:batch_size, :n_heads, :length:_QUERY_BLOCK].reshape(3, -1)
    sequence, head, first_query = grid
    n_queries = np.minimum(_QUERY_BLOCK, length - first_query)
    q_offset = ((sequence * length + first_query) * n_heads + head) * head_dim
    kv_head = head // (n_heads // n_kv_heads)
    kv_offset = (sequence * kv_len * n_kv_heads + kv_head) * head_dim
    pointers = (
        _address(q, q_offset),
        _address(k, kv_offset),
        _address(v, kv_offset),
        _address(padded_mask, mask_strides @ grid),
        _address(out, q_offset),
    )
    kernel = _compile_attention(n_heads, n_kv_heads, head_dim, scale)
    pool.run(build_tasks(kernel, *pointers, n_queries, kv_len, width, mask_strides[2]))
    return mx.array(out).swapaxes(1, 2)


def _as_float32(x: mx.array) -> Array:
    return np.ascontiguousarray(x.astype(mx.float32))


def _get_parameters(module: Any) -> tuple[Array, Array]:
    weight = _as_float32(module.weight)
    return weight, _as_float32(module.bias) if "bias" in module else np.zeros(len(weight), np.float32)


def _address(array: Array, offset: int | Array = 0) -> int | Array:
    return array.ctypes.data + 4 * offset


def _partition(total: int, unit: int) -> tuple[Array, Array]:
    """Return the start and size of each thread's share of `total`, in multiples of `unit`."""
    step = unit * -(-total // (unit * pool.thread_count))
    starts = np.arange(0, total, step)
    return starts, np.minimum(step, total - starts)


def _emit_gemm(
    a: Matrix, b: Matrix, out: Matrix, shape: tuple[Value | int, ...], *, transpose: bool, add: bool = False
) -> None:
    """Emit `out = a @ b`, or `+=` with `add`, for `shape` (M, N, K). `transpose` applies to `b`."""

    def to_int32(size: Value | int) -> Any:
        return size.convert("trunc", INT).ir if isinstance(size, Value) else INT(size)

    (a_data, a_stride), (b_data, b_stride), (out_data, out_stride) = a, b, out
    m, n, k, lda, ldb, ldc = map(to_int32, (*shape, a_stride, b_stride, out_stride))
    layout = map(INT, (CBLAS_ROW_MAJOR, CBLAS_NO_TRANS, CBLAS_TRANS if transpose else CBLAS_NO_TRANS))
    alpha, beta = FLOAT(1.0), FLOAT(1.0 if add else 0.0)
    operands = alpha, a_data.ir, lda, b_data.ir, ldb, beta, out_data.ir, ldc
    call_external(a_data.builder, "cblas_sgemm", ir.VoidType(), *layout, m, n, k, *operands)


@cache
def _compile_linear() -> CompiledKernel:
    """Compile `out = x @ weight.T + bias`, which copies the bias to each position and adds the product to it."""

    @jit(4, 4)
    def kernel(emitter: Emitter) -> None:
        x, weight, bias, out = emitter.pointers
        positions, rows, columns, stride = emitter.integers
        with emitter.loop(positions) as position, emitter.loop(rows, _LANES) as index:
            (out + position * stride + index).store((bias + index).load(_LANES))
        _emit_gemm((x, columns), (weight, columns), (out, stride), (positions, rows, columns), transpose=True, add=True)

    return kernel


@cache
def _compile_gelu(is_exact: bool) -> CompiledKernel:
    """Compile GELU, exactly or with the tanh approximation. The kernel takes x, out and their length."""

    @jit(2, 1)
    def kernel(emitter: Emitter) -> None:
        source, out = emitter.pointers
        with emitter.loop(emitter.integers[0], _LANES) as index:
            x = (source + index).load(_LANES)
            result = _emit_exact_gelu(x) if is_exact else _emit_tanh_gelu(x)
            (out + index).store(result)

    return kernel


def _emit_exact_gelu(x: Value) -> Value:
    """Emit `relu(x) - |x| * erfc(z) / 2` for `z = |x| / sqrt(2)`, where `erfc(z) = polynomial(t) * t * exp(-z^2)`."""
    t = x.like(1.0) / (x.math("fabs") * (_ERFC_SCALE / math.sqrt(2)) + 1.0)
    half_polynomial = x.like(0.0)
    for coefficient in _ERFC_COEFFICIENTS:  # Horner's rule
        half_polynomial = half_polynomial.multiply_add(t, x.like(coefficient / 2))
    relu = x.at_least(0.0)
    amplitude = x.math("fabs") * half_polynomial * t
    gaussian = softmax_weight(x * x * (-_LOG2_E / 2))  # exp(-z^2), as a power of two
    return relu - amplitude * gaussian


def _emit_tanh_gelu(x: Value) -> Value:
    """Emit `x * (1 + tanh(u)) / 2` as `x / (exp(-2u) + 1)`, where `u = sqrt(2 / pi) * (x + 0.044715 * x^3)`."""
    exponent = (x * x * 0.044715 + 1.0) * x * (-2 * math.sqrt(2 / math.pi) * _LOG2_E)
    return x / (exponent.at_most(64.0).exp2() + 1.0)  # The limit prevents an overflow.


@cache
def _compile_layer_norm(width: int, eps: float) -> CompiledKernel:
    """Compile LayerNorm. The kernel takes x, the weight, the bias, out and the number of elements in x."""

    @jit(4, 1)
    def kernel(emitter: Emitter) -> None:
        x, weight, bias, out = emitter.pointers
        with emitter.loop(emitter.integers[0], width) as row:
            total = emitter.accumulator(_LANES)
            squares = emitter.accumulator(_LANES)
            with emitter.loop(width, _LANES) as index:
                total.value += (x + row + index).load(_LANES)
            mean = total.value.reduce(operator.add) / float(width)
            with emitter.loop(width, _LANES) as index:
                centered = (x + row + index).load(_LANES) - mean
                squares.value = centered.multiply_add(centered, squares.value)
            variance = squares.value.reduce(operator.add) / float(width)
            scale = mean.like(1.0) / (variance + eps).math("sqrt")
            with emitter.loop(width, _LANES) as index:
                normalized = ((x + row + index).load(_LANES) - mean) * scale
                (out + row + index).store(normalized * (weight + index).load(_LANES) + (bias + index).load(_LANES))

    return kernel


@cache
def _compile_attention(n_heads: int, n_kv_heads: int, head_dim: int, scale: float) -> CompiledKernel:
    """Compile attention for a block of queries of one head: a matmul, a softmax per row, and another matmul.

    Rows of scores are padded to `width`, where the mask must be -inf.
    """
    q_stride, kv_stride = n_heads * head_dim, n_kv_heads * head_dim

    @jit(5, 4)
    def kernel(emitter: Emitter) -> None:
        queries, keys, values, mask, out = emitter.pointers
        count, kv_len, width, mask_stride = emitter.integers
        scores = emitter.scratch
        zero = emitter.constant([0.0] * _LANES)
        # scores = queries @ keys.T. That does not write the padding, so first zero the last vector of each row.
        with emitter.loop(count) as query:
            (scores + ((query + 1) * width - _LANES)).store(zero)
        _emit_gemm((queries, q_stride), (keys, kv_stride), (scores, width), (count, kv_len, head_dim), transpose=True)
        with emitter.loop(count) as query:
            row = scores + query * width
            highest = Variable(zero.like(MASKED_SCORE))
            total = Variable(zero)
            with emitter.loop(width, _LANES) as index:  # Scale and mask the scores.
                score = (row + index).load(_LANES) * scale + (mask + query * mask_stride + index).load(_LANES)
                (row + index).store(score)
                highest.value = highest.value.at_least(score)
            max_score = highest.value.reduce(Value.at_least)  # The maximum over the lanes.
            with emitter.loop(width, _LANES) as index:  # Replace each score with exp(score - max_score).
                weight = softmax_weight(((row + index).load(_LANES) - max_score) * _LOG2_E)
                (row + index).store(weight)
                total.value += weight
            # Normalize. The sum is below 1 only for a fully masked query, whose output is then zero.
            inverse = max_score.like(1.0) / total.value.reduce(operator.add).at_least(1.0)
            with emitter.loop(width, _LANES) as index:
                (row + index).store((row + index).load(_LANES) * inverse)
        _emit_gemm((scores, width), (values, kv_stride), (out, q_stride), (count, head_dim, kv_len), transpose=False)

    return kernel
