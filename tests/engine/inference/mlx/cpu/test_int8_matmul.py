"""The int8 matmul kernels, compared with NumPy on MLX's dequantized weights."""

import mlx.core as mx
import mlx.nn as nn
import numpy as np
import pytest

pytest.importorskip("llvmlite", reason="llvmlite is installed only with the Linux CPU backend")
from exo_cli.engine.inference.mlx.cpu import int8_matmul, jit
from exo_cli.engine.inference.mlx.cpu.linear import install_matmul_kernels
from exo_cli.engine.inference.mlx.cpu.matmul import WeightMatrix, gather_matmul, matmul

FEATURES = sorted(jit.host_features() & {"avx512bw", "avx2", "dotprod"})
pytestmark = pytest.mark.skipif(not FEATURES, reason="needs int8 dot products")
ROWS, COLUMNS = 528, 640


def make_module(weights, group_size=64, dtype=mx.float16):
    module = nn.QuantizedLinear(group_size, 1, bias=False, group_size=group_size)
    module.weight, module.scales, module.biases = mx.quantize(mx.array(weights).astype(dtype), group_size, 4)
    return module


def dequantize(module):
    scaling = (module[name].astype(mx.float32) for name in ("scales", "biases"))
    return np.array(mx.dequantize(module.weight, *scaling, module.group_size, 4))


def interleave(module):
    weights, matrix = dequantize(module), WeightMatrix(module)
    matrix.enable_int8(module)
    assert matrix.is_interleaved
    return matrix, weights


def round_to_int8(x):
    blocks = x.reshape(-1, 32)
    scale = np.maximum(np.abs(blocks).max(1, keepdims=True), 1e-30) * np.float32(1 / 127)
    return (np.rint(blocks * (1 / scale)) * scale).reshape(x.shape).astype(np.float64)


def normal(*shape):
    return np.random.default_rng(shape).standard_normal(shape, np.float32)


@pytest.mark.parametrize("feature", FEATURES)
@pytest.mark.parametrize(("group_size", "dtype"), [(32, mx.float32), (64, mx.float16), (128, mx.bfloat16)])
def test_matches_numpy_and_is_batch_invariant(monkeypatch, feature, group_size, dtype):
    monkeypatch.setattr(int8_matmul, "dot_product_feature", lambda: feature)
    values, x = normal(ROWS, COLUMNS), normal(19, COLUMNS)
    # The largest int16 partial sums, an all-zero block, and an outlier.
    values[0], values[0, ::group_size], x[0], x[1, :32], x[2, 5] = 1, -2, -1, 0, 300
    matrix, weights = interleave(make_module(values, group_size, dtype))
    [out] = matmul([matrix], x)
    np.testing.assert_allclose(out, round_to_int8(x) @ weights.T, rtol=1e-4, atol=1e-3)
    for count in (1, 2, 3, 4) if group_size == 64 else (1,):
        np.testing.assert_array_equal(matmul([matrix], x[:count])[0], out[:count])


@pytest.mark.parametrize("value", [np.nan, np.inf])
def test_non_finite_input_reaches_only_its_own_output(value):
    matrix, _ = interleave(make_module(normal(ROWS, COLUMNS)))
    x = normal(2, COLUMNS)
    x[0, 77] = value
    assert np.isfinite(matmul([matrix], x)[0]).sum(1).tolist() == [0, ROWS]


def test_interleaved_weights_still_read_correctly():
    module = make_module(normal(ROWS, COLUMNS))
    matrix, weights = interleave(module)
    rows = np.array([0, 17, ROWS - 1, 17])
    np.testing.assert_allclose(matrix.dequantize_rows(rows), weights[rows], atol=1e-6)
    np.testing.assert_array_equal(dequantize(module), weights)


def test_modules_that_share_weights_are_not_interleaved():
    model = nn.Sequential(*(make_module(normal(ROWS, COLUMNS)) for _ in range(2)))
    model.layers[1].update(model.layers[0].parameters())
    weights, x = dequantize(model.layers[0]), normal(1, COLUMNS)
    install_matmul_kernels(model, 1, int8=True)
    for layer in model.layers:
        np.testing.assert_allclose(np.array(layer(mx.array(x))), x @ weights.T, atol=1e-3)


@pytest.mark.parametrize("experts", [[2, 0, 2], [1, 2, 1, 1, 2, 0, 1]])
def test_experts_match_numpy(experts):
    matrix, weights = interleave(make_module(normal(3, ROWS, COLUMNS)))
    x = normal(len(experts), COLUMNS)
    expected = np.einsum("pi,poi->po", round_to_int8(x), weights[experts])
    np.testing.assert_allclose(gather_matmul(matrix, x, np.array(experts, np.uint32)), expected, atol=1e-3)


def test_aarch64_kernel_uses_dot_product_instructions(monkeypatch):
    sources = []
    monkeypatch.setattr(jit, "compile_functions", lambda source, **_: sources.append(source) or [print, None])
    int8_matmul.compile_matmul.__wrapped__(jit.WeightFormat("float16", 4, 64), 4, "dotprod")
    jit.llvm.initialize_all_targets()
    jit.llvm.initialize_all_asmprinters()
    machine = jit.llvm.Target.from_triple("aarch64-linux-gnu").create_target_machine(features="+dotprod")
    assert machine.emit_assembly(jit.llvm.parse_assembly(sources[0])).count("sdot") == 4 * 8
