"""The panel and grouped matmul kernels, compared with NumPy on MLX's dequantized weights."""

import itertools
import operator
from functools import reduce

import mlx.core as mx
import mlx.nn as nn
import numpy as np
import pytest

pytest.importorskip("llvmlite", reason="llvmlite is installed only with the Linux CPU backend")
from exo_cli.engine.inference.mlx.cpu.layers.linear import install_matmul_kernels
from exo_cli.engine.inference.mlx_lm_imports import import_model_module
from exo_kernels.codegen import dot_products, jit
from exo_kernels.codegen.emitter import Value
from exo_kernels.gemm.grouped_matmul import gather_matmul, gather_scratch_bytes, plan_gather_matmul
from exo_kernels.gemm.matmul import WeightMatrix, matmul
from exo_kernels.gemm.panel_format import InputFormat
from exo_kernels.gemm.panel_matmul import compile_panel_matmul
from exo_kernels.runtime.thread_pool import pool

HOST = dot_products.host_instruction_set()
pytestmark = pytest.mark.skipif(HOST is None, reason="needs int8 dot products")
ROWS, COLUMNS = 544, 640
FORMATS = {
    "4-bit": (mx.float16, 64, 4),
    "8-bit": (mx.bfloat16, 64, 8),
    "mxfp4": (mx.bfloat16, 32, 4, "mxfp4"),
    "bfloat16": (mx.bfloat16,),
    "2-bit": (mx.float16, 32, 2),
    "3-bit": (mx.bfloat16, 128, 3),
    "5-bit": (mx.float32, 128, 5),
    "6-bit": (mx.float16, 64, 6),
    "float16": (mx.float16,),
    "float32": (mx.float32,),
}
I8MM = next(isa for isa in dot_products.INSTRUCTION_SETS if "i8mm" in isa.features)


def normal(*shape):
    return np.random.default_rng(shape).standard_normal(shape, np.float32)


def make_module(weights, name="4-bit"):
    dtype, *quantization = FORMATS[name]
    module = nn.Linear(1, 1, bias=False)
    module.weight = mx.array(weights).astype(dtype)
    if quantization:
        module = nn.QuantizedLinear(128, 1, False, *quantization)
        tensors = mx.quantize(mx.array(weights).astype(dtype), *quantization)
        module.update(dict(zip(("weight", "scales", "biases"), tensors, strict=False)))
    return module


def dequantize(module):
    if "scales" not in module:
        return np.array(module.weight.astype(mx.float32))
    is_affine = module.mode == "affine"
    scaling = [module[name].astype(mx.float32) for name in ("scales", "biases")] if is_affine else [module.scales]
    options = {"group_size": module.group_size, "bits": module.bits, "mode": module.mode, "dtype": mx.float32}
    return np.array(mx.dequantize(module.weight, *scaling, **options))


def interleave(module):
    weights, matrix = dequantize(module), WeightMatrix(module)
    matrix.interleave(module)
    assert matrix.is_interleaved
    return matrix, weights


def round_input(x, matrix):
    dtype, block_columns, limit = matrix.input_format
    if dtype != "int8":
        return np.array(mx.array(x).astype(getattr(mx, dtype)).astype(mx.float32), np.float64)
    blocks = x.reshape(-1, block_columns)
    scale = np.maximum(np.abs(blocks).max(1, keepdims=True), 1e-30) * np.float32(1 / 127)
    if limit != dot_products.NO_LIMIT:  # Columns i and i + 8 share an int16.
        pairs = blocks.reshape(len(blocks), -1, 2, 8)
        doubled_sums = (np.abs(pairs).sum(2) + np.abs(pairs.sum(2))).max((1, 2))
        scale = np.maximum(scale, doubled_sums[:, None] * np.float32(0.5 / 127))
    return (np.rint(blocks * (1 / scale)) * scale).reshape(x.shape).astype(np.float64)


def emulate_arm(monkeypatch):
    """Replace Arm's intrinsics with their definitions in portable IR."""
    native_call = Value.call

    def sum_products(total, left, right, left_order, right_order):
        products = left.shuffle(left_order).convert("sext", jit.INT) * right.shuffle(right_order).convert(
            "sext", jit.INT
        )
        size = products.lanes // 4
        return reduce(operator.add, (products.shuffle(range(i, 4 * size, size)) for i in range(size)), total)

    def call(self, name, return_type, *args):
        if "neon.sdot" in name:
            return sum_products(self, *args, range(16), range(16))
        if "neon.smmla" in name:
            cells = list(itertools.product(range(2), range(2), range(8)))
            return sum_products(self, *args, [8 * i + k for i, _, k in cells], [8 * j + k for _, j, k in cells])
        return native_call(self, name.replace("aarch64.neon.tbl1.v16i8", "x86.ssse3.pshuf.b.128"), return_type, *args)

    monkeypatch.setattr(Value, "call", call)


def select_tier(isa, name):
    """Each case compiles a kernel, so CI runs every format only on its own CPU, and the hardest on the others."""
    if isa == HOST:
        return [] if name == "4-bit" else pytest.mark.long
    is_sampled = (isa.features[-1], name) in {("avx2", "8-bit"), ("avx2", "6-bit"), ("i8mm", "8-bit")}
    return pytest.mark.long if is_sampled else pytest.mark.numerics


@pytest.mark.long
@pytest.mark.parametrize(
    ("isa", "name"),
    [
        pytest.param(isa, name, marks=select_tier(isa, name), id=f"{isa.features[-1]}-{name}")
        for isa, name in itertools.product(dot_products.INSTRUCTION_SETS, FORMATS)
    ],
)
def test_matches_numpy_and_is_batch_invariant(monkeypatch, isa, name):
    if isa.is_arm and not HOST.is_arm:
        emulate_arm(monkeypatch)
    elif not jit.host_features().issuperset(isa.features) and (isa.lanes, "avx512vnni" in HOST.features) != (8, True):
        pytest.skip("this CPU lacks the instructions")  # AVX-512 includes those of AVX-VNNI.
    monkeypatch.setattr(dot_products, "host_instruction_set", lambda: isa)
    values, x = normal(ROWS, COLUMNS), normal(23, COLUMNS)
    # The largest int16 partial sums, an all-zero block, and an outlier.
    values[0], values[0, ::32], values[1], x[0], x[1, :64], x[2, 5] = 1, -2, 6, -1, 0, 300
    module = make_module(values, name)
    matrix, weights = interleave(module)
    [out] = matmul([matrix], x)
    np.testing.assert_allclose(out, round_input(x, matrix) @ weights.T, rtol=1e-5, atol=1e-3)
    for count in range(1, 10):
        np.testing.assert_array_equal(matmul([matrix], x[:count])[0], out[:count])

    for value in (np.nan, np.inf):
        x[0, 77] = value
        assert np.isfinite(matmul([matrix], x[:2])[0]).sum(1).tolist() == [0, ROWS]
    rows = np.array([0, 17, ROWS - 1, 17])
    np.testing.assert_allclose(matrix.dequantize_rows(rows), weights[rows], atol=1e-6)
    np.testing.assert_array_equal(dequantize(module), weights)


@pytest.mark.long
@pytest.mark.parametrize("name", ["5-bit", "6-bit", "8-bit"])
def test_outlier_coarsens_only_32_activations_of_wide_weights(name):
    matrix, weights = interleave(make_module(normal(ROWS, COLUMNS), name))
    x = np.zeros((1, COLUMNS), np.float32)
    x[0, 5], x[0, 32:64] = 300, normal(32)
    np.testing.assert_allclose(matmul([matrix], x)[0], x @ weights.T, atol=0.5)


@pytest.mark.long
def test_matrices_of_different_formats_share_an_input():
    pairs = [interleave(make_module(normal(ROWS, COLUMNS), name)) for name in ("4-bit", "mxfp4", "4-bit")]
    small = make_module(normal(20, COLUMNS))
    matrices, weights = zip(*pairs, (WeightMatrix(small), dequantize(small)), strict=True)
    x = normal(5, COLUMNS)
    for out, matrix, values in zip(matmul(matrices, x), matrices, weights, strict=True):
        np.testing.assert_allclose(out, round_input(x, matrix) @ values.T, atol=1e-4)


def test_modules_that_share_weights_are_not_interleaved():
    model = nn.Sequential(*(make_module(normal(ROWS, COLUMNS)) for _ in range(2)))
    model.layers[1].update(model.layers[0].parameters())
    weights, x = dequantize(model.layers[0]), normal(1, COLUMNS)
    install_matmul_kernels(model, 1, int8=True)
    for layer in model.layers:
        np.testing.assert_allclose(np.array(layer(mx.array(x))), x @ weights.T, atol=1e-4)


@pytest.mark.parametrize(("positions", "top_k"), [(1, 3), (7, 1), (5, 2), (300, 2)])
def test_one_expert_plan_follows_any_routing(positions, top_k):
    matrices, weights = zip(*(interleave(make_module(normal(4, n, 128), "mxfp4")) for n in (160, 128)), strict=True)
    x, weights, indices = normal(positions, 128), np.concatenate(weights, 1), np.zeros((positions, top_k), np.uint32)
    out = np.empty((positions, top_k, 288), np.float32)
    scratch = np.full(gather_scratch_bytes(matrices, positions, top_k), 255, np.uint8)
    rounds = plan_gather_matmul(
        matrices, positions, top_k, *(array.ctypes.data for array in (x, indices, out, scratch))
    )
    products = np.einsum("pi,eoi->peo", round_input(x, matrices[0]), weights, optimize=True)
    for routing in (np.random.default_rng(0).integers(0, 4, indices.shape), 2, 0xFFFFFFFF):
        indices[:] = routing
        pool.run(*rounds)
        np.testing.assert_allclose(out, products[np.arange(positions)[:, None], indices.clip(0, 3)], atol=3e-5)


def test_experts_on_the_row_kernels():
    module = make_module(normal(3, 20, 64))
    x, experts = normal(7, 64), np.array([[1, 2], [1, 0], *[[2, 1]] * 5])
    expected = np.einsum("pi,pkoi->pko", x, dequantize(module)[experts]).reshape(14, -1)
    np.testing.assert_allclose(gather_matmul(WeightMatrix(module), x, experts), expected, atol=3e-5)


@pytest.mark.parametrize(("heads", "transpose"), [(3, True), (1, True), (3, False)])
def test_latent_attention_heads(heads, transpose):
    module = import_model_module("mla").QuantizedMultiLinear(128, 128, 3, 64, 4, "affine")
    module.set_dtype(mx.float16)
    weights, x = dequantize(module), normal(2, heads, 5, 128)
    install_matmul_kernels(module, 1, int8=True)
    expected = round_input(x, module.cpu_matmul.matrix) @ weights.swapaxes(1, 2) if transpose else x @ weights
    np.testing.assert_allclose(np.array(module(mx.array(x), transpose=transpose)), expected, atol=6e-6)


@pytest.mark.long
def test_arm_kernel_compiles_to_its_dot_product_instructions(monkeypatch):
    sources = []
    monkeypatch.setattr(jit, "compile_functions", lambda source, **_: sources.append(source) or [print, None])
    compile_panel_matmul.__wrapped__(jit.WeightFormat("uint8", 4, 32, "mxfp4"), InputFormat("int8"), I8MM)
    jit.llvm.initialize_all_targets()
    jit.llvm.initialize_all_asmprinters()
    machine = jit.llvm.Target.from_triple("aarch64-linux-gnu").create_target_machine(features="+dotprod,+i8mm")
    assembly = machine.emit_assembly(jit.llvm.parse_assembly(sources[0]))
    assert all(instruction in assembly for instruction in ("smmla", "sdot", "tbl"))
