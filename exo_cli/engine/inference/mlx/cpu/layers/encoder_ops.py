"""Multithreaded CPU kernels for encoders: LayerNorm, GELU, masked attention and float32 linear layers.

An encoder's matrices are small and its batches large, so MLX's single-threaded elementwise operations would take as
long as the matmuls. The kernels differ from MLX only in rounding.

A *task* is one call of a kernel on the thread pool. `build_tasks` takes the kernel's arguments in order: an array has
one value per task, and an integer is shared by all tasks. Kernels emit LLVM IR for SIMD vectors of `_LANES` floats. In
that code, `a.at_least(b)` is the maximum of a and b, and `a.like(1.0)` is the constant 1.0 with the type of a.
"""

import math
import operator
from functools import cache
from typing import Any, NamedTuple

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
_LANES = 16
_QUERY_BLOCK = 64
_LOG2_E = 1 / math.log(2)
_ERFC_SCALE, _ERFC_COEFFICIENTS = 0.3275911, (1.061405429, -1.453152027, 1.421413741, -0.284496736, 0.254829592)
"""Abramowitz and Stegun 7.1.26, highest power first. The absolute error is below 1.5e-7."""


class Matrix(NamedTuple):
    """A row-major matrix in emitted code. `stride` is the number of floats from one row to the next."""

    data: Pointer
    shape: tuple[Value | int, Value | int]
    stride: Value | int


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
        """Apply GELU in float32, with one range of the elements per thread."""
        if x.size % _LANES:  # The kernel handles only whole SIMD vectors.
            return super().__call__(x)
        source = _as_float32(x)
        out = np.empty(x.shape, np.float32)
        starts, sizes = _split_among_threads(x.size, unit=_LANES)
        kernel = _compile_gelu(is_exact=self._approx == "none")
        pool.run(build_tasks(kernel, _addresses_at(source, starts), _addresses_at(out, starts), sizes))
        return mx.array(out)


class _LayerNorm(nn.LayerNorm):  # type: ignore[misc]
    def __call__(self, x: mx.array) -> mx.array:
        """Apply `nn.LayerNorm` in float32, with one range of whole rows per thread."""
        source = _as_float32(x)
        out = np.empty(x.shape, np.float32)
        weight, bias = _get_parameters(self)
        starts, sizes = _split_among_threads(x.size, unit=len(weight))  # Both count elements, with an entry per thread.
        source_addresses, out_addresses = _addresses_at(source, starts), _addresses_at(out, starts)
        kernel = _compile_layer_norm(width=len(weight), eps=self.eps)
        pool.run(build_tasks(kernel, source_addresses, weight.ctypes.data, bias.ctypes.data, out_addresses, sizes))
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
        starts, sizes = _split_among_threads(n_outputs, unit=_LANES)
        addresses = _addresses_at(weight, starts * n_inputs), _addresses_at(bias, starts), _addresses_at(out, starts)
        n_positions = x.size // n_inputs
        kernel = _compile_linear()
        pool.run(build_tasks(kernel, source.ctypes.data, *addresses, n_positions, sizes, n_inputs, n_outputs))
        return mx.array(out)


def attention(
    queries: mx.array, keys: mx.array, values: mx.array, *, scale: float, mask: Any = None, **options: Any
) -> mx.array:
    """Compute `mx.fast.scaled_dot_product_attention`, holding the scores of only one block of queries per thread."""
    batch_size, n_heads, length, _ = queries.shape
    kv_len = keys.shape[2]
    padded_kv_len = math.ceil(kv_len / _LANES) * _LANES  # Rows of scores are padded to whole SIMD vectors.
    scores_fit_in_scratch = padded_kv_len * _QUERY_BLOCK <= SCRATCH_FLOATS
    if options.get("sinks") is not None or values.shape != keys.shape or not scores_fit_in_scratch:
        return ops.attention(queries, keys, values, scale=scale, mask=mask, **options)  # The general implementation.

    additive_mask = np.zeros(1) if mask is None else _as_float32(ops.to_additive_mask(mask, length, kv_len))
    padded_mask = np.full((*additive_mask.shape[:-1], padded_kv_len), -np.inf, np.float32)  # -inf hides the padding.
    padded_mask[..., :kv_len] = additive_mask
    full_mask = np.broadcast_to(padded_mask, (batch_size, n_heads, length, padded_kv_len))

    # The kernel uses [B, L, n_heads, D], which is the layout that the projections produce and consume.
    mx.eval(queries, keys, values)
    q, k, v = (np.ascontiguousarray(np.asarray(x.astype(mx.float32)).swapaxes(1, 2)) for x in (queries, keys, values))
    out = np.empty_like(q)
    pool.run(_plan_attention(q, k, v, full_mask, out, scale))
    return mx.array(out).swapaxes(1, 2)


def _plan_attention(q: Array, k: Array, v: Array, mask: Array, out: Array, scale: float) -> Array:
    """Return one attention task for each sequence, head and block of queries.

    `q`, `k`, `v` and `out` are [batch, positions, heads, head_dim]. `mask` is [batch, heads, queries, padded keys].
    """
    batch_size, length, n_heads, head_dim = q.shape
    _, kv_len, n_kv_heads, _ = k.shape
    padded_kv_len = mask.shape[3]
    mask_row_stride = mask.strides[2] // mask.itemsize
    # Each of these arrays has one entry per task.
    sequences, heads, first_queries = np.mgrid[:batch_size, :n_heads, :length:_QUERY_BLOCK].reshape(3, -1)
    query_counts = np.minimum(_QUERY_BLOCK, length - first_queries)
    kv_heads = heads // (n_heads // n_kv_heads)
    first_key = 0
    addresses = (
        _row_addresses(q, sequences, first_queries, heads),
        _row_addresses(k, sequences, first_key, kv_heads),
        _row_addresses(v, sequences, first_key, kv_heads),
        _row_addresses(mask, sequences, heads, first_queries),
        _row_addresses(out, sequences, first_queries, heads),
    )
    kernel = _compile_attention(n_heads, n_kv_heads, head_dim, scale)
    return build_tasks(kernel, *addresses, query_counts, kv_len, padded_kv_len, mask_row_stride)


def _as_float32(x: mx.array) -> Array:
    return np.ascontiguousarray(x.astype(mx.float32))


def _get_parameters(module: Any) -> tuple[Array, Array]:
    weight = _as_float32(module.weight)
    return weight, _as_float32(module.bias) if "bias" in module else np.zeros(len(weight), np.float32)


def _addresses_at(array: Array, offsets: Array) -> Array:
    """Return the address of `array.flat[offset]` for each offset, in a contiguous array."""
    addresses: Array = array.ctypes.data + array.itemsize * offsets
    return addresses


def _row_addresses(array: Array, i: Array, j: Array | int, k: Array) -> Array:
    """Return the address of the row `array[i, j, k]` for each entry of the index arrays."""
    addresses: Array = array.ctypes.data + i * array.strides[0] + j * array.strides[1] + k * array.strides[2]
    return addresses


def _split_among_threads(total: int, unit: int) -> tuple[Array, Array]:
    """Return the start and size of each thread's share of `total`, in multiples of `unit`."""
    step = unit * -(-total // (unit * pool.thread_count))
    starts = np.arange(0, total, step)
    return starts, np.minimum(step, total - starts)


def _emit_gemm(a: Matrix, b: Matrix, out: Matrix, *, transpose_b: bool, add: bool = False) -> None:
    """Emit a BLAS call for `out = a @ b`, or for `out += a @ b` with `add`."""

    def to_int32(size: Value | int) -> Any:
        return size.convert("trunc", INT).ir if isinstance(size, Value) else INT(size)

    m, n, k, lda, ldb, ldc = map(to_int32, (*out.shape, a.shape[1], a.stride, b.stride, out.stride))
    layout = map(INT, (CBLAS_ROW_MAJOR, CBLAS_NO_TRANS, CBLAS_TRANS if transpose_b else CBLAS_NO_TRANS))
    alpha, beta = FLOAT(1.0), FLOAT(1.0 if add else 0.0)
    operands = alpha, a.data.ir, lda, b.data.ir, ldb, beta, out.data.ir, ldc
    call_external(a.data.builder, "cblas_sgemm", ir.VoidType(), *layout, m, n, k, *operands)


@cache
def _compile_linear() -> CompiledKernel:
    """Compile `out = x @ weight.T + bias`. `out` may be a range of columns in a matrix that is `out_stride` wide."""

    @jit(n_pointers=4, n_integers=4)
    def kernel(emitter: Emitter) -> None:
        x, weight, bias, out = emitter.pointers
        n_positions, n_outputs, n_inputs, out_stride = emitter.integers
        # Copy the bias into every row of `out`, one SIMD vector at a time. The matmul then adds to those rows.
        with emitter.loop(n_positions) as position, emitter.loop(n_outputs, step=_LANES) as column:
            (out + position * out_stride + column).store((bias + column).load(_LANES))
        x_matrix = Matrix(x, shape=(n_positions, n_inputs), stride=n_inputs)
        weight_matrix = Matrix(weight, shape=(n_outputs, n_inputs), stride=n_inputs)
        out_matrix = Matrix(out, shape=(n_positions, n_outputs), stride=out_stride)
        _emit_gemm(x_matrix, weight_matrix, out_matrix, transpose_b=True, add=True)

    return kernel


@cache
def _compile_gelu(is_exact: bool) -> CompiledKernel:
    """Compile GELU, exactly or with the tanh approximation. The kernel takes x, out and their length."""

    @jit(n_pointers=2, n_integers=1)
    def kernel(emitter: Emitter) -> None:
        source, out = emitter.pointers
        [length] = emitter.integers
        with emitter.loop(length, step=_LANES) as index:
            x = (source + index).load(_LANES)
            result = _emit_exact_gelu(x) if is_exact else _emit_tanh_gelu(x)
            (out + index).store(result)

    return kernel


def _emit_exact_gelu(x: Value) -> Value:
    """Emit GELU as `relu(x) - |x| * erfc(z) / 2`, where `z = |x| / sqrt(2)`.

    `erfc(z)` is approximated by `polynomial(t) * t * exp(-z^2)`, where `t = 1 / (_ERFC_SCALE * z + 1)`.
    """
    t = x.like(1.0) / (x.math("fabs") * (_ERFC_SCALE / math.sqrt(2)) + 1.0)
    half_polynomial = x.like(0.0)
    for coefficient in _ERFC_COEFFICIENTS:  # Compute `polynomial(t) / 2` by Horner's rule, with halved coefficients.
        half_polynomial = half_polynomial.multiply_add(t, x.like(coefficient / 2))
    relu = x.at_least(0.0)
    amplitude = x.math("fabs") * half_polynomial * t
    gaussian = _exp(x * x, factor=-0.5)  # exp(-0.5 * x^2), which is exp(-z^2)
    return relu - amplitude * gaussian


def _exp(x: Value, factor: float = 1.0) -> Value:
    """Emit `exp(factor * x)`, rounding tiny results to zero."""
    return softmax_weight(x * (factor * _LOG2_E))  # `softmax_weight(y)` is 2**y.


def _emit_tanh_gelu(x: Value) -> Value:
    """Emit `x * (1 + tanh(u)) / 2` as `x / (exp(-2u) + 1)`, where `u = sqrt(2 / pi) * (x + 0.044715 * x^3)`."""
    exponent = (x * x * 0.044715 + 1.0) * x * (-2 * math.sqrt(2 / math.pi) * _LOG2_E)
    return x / (exponent.at_most(64.0).exp2() + 1.0)  # The limit prevents an overflow.


@cache
def _compile_layer_norm(width: int, eps: float) -> CompiledKernel:
    """Compile LayerNorm for consecutive rows of `width` floats."""

    @jit(n_pointers=4, n_integers=1)
    def kernel(emitter: Emitter) -> None:
        x, weight, bias, out = emitter.pointers
        [n_elements] = emitter.integers
        with emitter.loop(n_elements, step=width) as row_start:
            total = emitter.accumulator(_LANES)
            squares = emitter.accumulator(_LANES)
            with emitter.loop(width, _LANES) as index:
                total.value += (x + row_start + index).load(_LANES)
            mean = total.value.reduce(operator.add) / float(width)
            with emitter.loop(width, _LANES) as index:
                centered = (x + row_start + index).load(_LANES) - mean
                squares.value = centered.multiply_add(centered, squares.value)
            variance = squares.value.reduce(operator.add) / float(width)
            scale = variance.like(1.0) / (variance + eps).math("sqrt")
            with emitter.loop(width, _LANES) as index:
                normalized = ((x + row_start + index).load(_LANES) - mean) * scale
                target = out + row_start + index
                target.store(normalized * (weight + index).load(_LANES) + (bias + index).load(_LANES))

    return kernel


@cache
def _compile_attention(n_heads: int, n_kv_heads: int, head_dim: int, scale: float) -> CompiledKernel:
    """Compile `out = softmax(queries @ keys.T * scale + mask) @ values` for a block of queries of one head.

    Rows of scores are padded from `kv_len` to whole SIMD vectors. The mask must be -inf in that padding.
    """
    q_stride, kv_stride = n_heads * head_dim, n_kv_heads * head_dim

    @jit(n_pointers=5, n_integers=4)
    def kernel(emitter: Emitter) -> None:
        n_queries, kv_len, padded_kv_len, mask_stride = emitter.integers
        query_data, key_data, value_data, mask_data, out_data = emitter.pointers
        queries = Matrix(query_data, shape=(n_queries, head_dim), stride=q_stride)
        keys = Matrix(key_data, shape=(kv_len, head_dim), stride=kv_stride)
        values = Matrix(value_data, shape=(kv_len, head_dim), stride=kv_stride)
        mask = Matrix(mask_data, shape=(n_queries, padded_kv_len), stride=mask_stride)
        out = Matrix(out_data, shape=(n_queries, head_dim), stride=q_stride)
        scores = Matrix(emitter.scratch, shape=(n_queries, kv_len), stride=padded_kv_len)
        # The matmul does not write the padding, so first zero the last vector of each row of scores.
        with emitter.loop(n_queries) as query:
            row_end = (query + 1) * padded_kv_len
            (scores.data + (row_end - _LANES)).store(emitter.constant([0.0] * _LANES))
        _emit_gemm(queries, keys, out=scores, transpose_b=True)
        with emitter.loop(n_queries) as query:
            _emit_softmax(emitter, scores, mask, query, scale)
        _emit_gemm(scores, values, out=out, transpose_b=False)

    return kernel


def _emit_softmax(emitter: Emitter, scores: Matrix, mask: Matrix, query: Value, scale: float) -> None:
    """Emit `scores[query] = softmax(scores[query] * scale + mask[query])`, including the padding of that row."""
    padded_kv_len = scores.stride
    row = scores.data + query * padded_kv_len
    lane_maxima = Variable(emitter.constant([MASKED_SCORE] * _LANES))
    lane_sums = emitter.accumulator(_LANES)
    with emitter.loop(padded_kv_len, step=_LANES) as key:  # Scale and mask the scores, and find the highest.
        score = (row + key).load(_LANES) * scale + (mask.data + query * mask.stride + key).load(_LANES)
        (row + key).store(score)
        lane_maxima.value = lane_maxima.value.at_least(score)
    max_score = lane_maxima.value.reduce_max()
    with emitter.loop(padded_kv_len, step=_LANES) as key:
        weight = _exp((row + key).load(_LANES) - max_score)
        (row + key).store(weight)
        lane_sums.value += weight
    # The sum is below 1 only for a fully masked query. Raising the sum to 1 then avoids a division by zero.
    inverse_sum = max_score.like(1.0) / lane_sums.value.reduce(operator.add).at_least(1.0)
    with emitter.loop(padded_kv_len, step=_LANES) as key:
        (row + key).store((row + key).load(_LANES) * inverse_sum)
