"""The kernels for ggml's blocks, compared with NumPy on the gguf package's dequantized weights."""

import itertools
import operator
from functools import reduce

import gguf
import numpy as np
import pytest

pytest.importorskip("llvmlite", reason="llvmlite is installed only with the Linux CPU backend")
from exo_cli.engine.core.models.gguf_formats import NATIVE_TYPES
from exo_kernels.codegen import dot_products, jit
from exo_kernels.codegen.emitter import Value
from exo_kernels.gemm.ggml_formats import BLOCK_FORMATS
from exo_kernels.gemm.ggml_matmul import compile_ggml_matmul
from exo_kernels.gemm.ggml_matrix import GgmlMatrix
from exo_kernels.gemm.ggml_panels import select_sum_limit
from exo_kernels.gemm.grouped_matmul import gather_matmul
from exo_kernels.gemm.matmul import matmul
from exo_kernels.runtime.thread_pool import pool
from tests.engine.inference.mlx.test_gguf_conversion import random_blocks
from tests.kernels.test_panel_matmul import HOST, emulate_arm, interleave, make_module, normal

pytestmark = pytest.mark.skipif(HOST is None, reason="needs int8 dot products")
ROWS, COLUMNS = 75, 768
DISTINCT_SETS = [isa for isa in dot_products.INSTRUCTION_SETS if "avx512bf16" not in isa.features or isa == HOST]


def make_matrix(name, *shape, isa=HOST):
    """Return a matrix of random blocks, and its values. The second row has the largest codes."""
    kind, block_format = gguf.GGMLQuantizationType[name], BLOCK_FORMATS[name]
    blocks = random_blocks(kind, int(np.prod(shape[:-1])), shape[-1])
    code_bytes = sorted(set(range(block_format.block_bytes)) - set(list_header_bytes(block_format)))
    blocks[1].reshape(-1, block_format.block_bytes)[:, code_bytes] = 0x7F if name == "Q8_0" else 0xFF
    matrix = GgmlMatrix(block_format, shape, isa)
    for first_row in range(0, len(blocks), 64):
        matrix.store_rows(first_row, blocks[first_row : first_row + 64])
    return matrix, gguf.dequantize(blocks, kind).reshape(shape)


def list_header_bytes(block_format):
    return [offset + index for offset, size in block_format.header.items() for index in range(size)]


def sum_lanes(runs, n_words):
    """Add in the kernel's order, so that ties round alike."""
    values = runs.reshape(len(runs), -1, n_words, 2, 2)
    while values.shape[2] > 1:
        values = np.add(*np.split(values, 2, axis=2))
    return values.sum(-1).reshape(len(runs), -1)


def round_input(x, name, isa=HOST):
    runs, (n_words, total) = x.reshape(-1, 32), select_sum_limit(BLOCK_FORMATS[name], isa)
    scale = np.maximum(np.abs(runs).max(1, keepdims=True), 1e-30) * np.float32(1 / 127)
    sums = sum_lanes(np.abs(runs), n_words) + np.abs(sum_lanes(runs, n_words))
    scale = np.maximum(scale, sums.max(1, keepdims=True) * np.float32(0.5 / (total - n_words)))
    return (np.rint(runs * (1 / scale)) * scale).reshape(x.shape).astype(np.float64)


def assert_product(out, x, weights, name="Q4_K", isa=HOST):
    """Allow float32 rounding, relative to the size of the terms."""
    limit = 2e-6 * np.abs(x).sum(-1, keepdims=True) * np.abs(weights).max(-1)
    assert np.all(np.abs(out - round_input(x, name, isa) @ weights.T) <= limit)


def emulate_x86(monkeypatch):
    """Replace the intrinsics of VNNI and AVX-512 with AVX2's, or with their definitions in portable IR."""
    native_call = Value.call
    halved = {"pshuf.b.512": "pshuf.b", "pmaddubs.w.512": "pmadd.ub.sw", "pmaddw.d.512": "pmadd.wd"}

    def call(self, name, return_type, *args):
        if "vpdpbusd" in name:
            codes, x = (value.view(jit.BYTE, 4 * self.lanes) for value in args)
            products = codes.convert("zext", jit.INT) * x.convert("sext", jit.INT)
            return reduce(operator.add, (products.shuffle(range(i, products.lanes, 4)) for i in range(4)), self)
        if (narrow := halved.get(name.removeprefix("llvm.x86.avx512."))) is None:
            return native_call(self, name, return_type, *args)
        half_type, lanes = jit.ir.VectorType(return_type.element, return_type.count // 2), self.lanes
        low, high = (
            native_call(self.shuffle(half), f"llvm.x86.avx2.{narrow}", half_type, args[0].shuffle(half))
            for half in (range(lanes // 2), range(lanes // 2, lanes))
        )
        return low.shuffle(range(return_type.count), high)

    monkeypatch.setattr(Value, "call", call)
    monkeypatch.setattr(dot_products, "pin", lambda value: value)


def select_tier(isa, name):
    """Each case compiles three kernels, so CI runs every type only on its own CPU, and the hardest on the others."""
    if isa == HOST:
        return [] if name == "Q4_K" else pytest.mark.long
    is_sampled = (isa.features[-1], name) in {
        ("avx2", "Q6_K"),
        ("avx2", "IQ4_XS"),
        ("avx512bw", "Q3_K"),
        ("i8mm", "IQ4_XS"),
    }
    return pytest.mark.long if is_sampled else pytest.mark.numerics


def test_placement_knows_the_types_that_have_kernels():
    assert set(BLOCK_FORMATS) == NATIVE_TYPES


@pytest.mark.long
@pytest.mark.parametrize(
    ("isa", "name"),
    [
        pytest.param(isa, name, marks=select_tier(isa, name), id=f"{isa.features[-1]}-{name}")
        for isa, name in itertools.product(DISTINCT_SETS, BLOCK_FORMATS)
    ],
)
def test_matches_the_gguf_package_for_any_batch_and_threads(monkeypatch, isa, name):
    if not jit.host_features().issuperset(isa.features):
        if HOST.is_arm:
            pytest.skip("this CPU lacks the instructions")
        (emulate_arm if isa.is_arm else emulate_x86)(monkeypatch)
    (matrix, weights), x = make_matrix(name, ROWS, COLUMNS, isa=isa), normal(23, COLUMNS)
    x[0], x[1, :64], x[2, 5], x[3] = -1, 0, 300, 1  # The largest int16 sums, an all-zero run, and an outlier.
    x[4:12] = np.abs(x[4:12]) + np.arange(8)[:, None]  # Sums at the limit, which rounding must not exceed.
    np.testing.assert_array_equal(matrix.dequantize_rows(np.arange(ROWS)[::-1]), weights[::-1])
    pool.set_thread_count(1)
    [out] = matmul([matrix], x)
    assert_product(out, x, weights, name, isa)
    pool.set_thread_count(3)
    for count in (*range(1, 10), 17):
        np.testing.assert_array_equal(matmul([matrix], x[-count:])[0], out[-count:])
    pool.set_thread_count(1)
    for value in (np.nan, np.inf):
        x[0, 77] = value
        assert np.isfinite(matmul([matrix], x[:2])[0]).sum(1).tolist() == [0, ROWS]


@pytest.mark.parametrize(("name", "error"), [("Q6_K", 0.006), ("Q8_0", 0.008), ("IQ4_XS", 0.015)])
def test_sum_limits_coarsen_little_even_without_outliers(name, error):
    """Without a limit, the relative error is 0.0054."""
    x, avx2 = normal(64, 256), next(isa for isa in DISTINCT_SETS if isa.features == ("avx2",))
    assert np.linalg.norm(round_input(x, name, avx2) - x) < error * np.linalg.norm(x)


@pytest.mark.long
def test_matrices_with_different_sum_limits_share_an_input():
    names, x = ("Q4_K", "IQ4_XS", "Q8_0"), np.abs(normal(3, 256))
    matrices, weights = zip(*(make_matrix(name, 32, 256) for name in names), strict=True)
    for out, values, name in zip(matmul(matrices, x), weights, names, strict=True):
        assert_product(out, x, values, name)


@pytest.mark.long
def test_padded_panels_and_other_formats_share_an_input():
    (first, first_weights), (last, last_weights) = make_matrix("Q4_K", 5, 512), make_matrix("Q6_K", 33, 512)
    affine, x = interleave(make_module(normal(512, 512)))[0], normal(9, 512)
    outputs = matmul([first, affine, last], x)
    assert_product(outputs[0], x, first_weights)
    np.testing.assert_array_equal(outputs[1], matmul([affine], x)[0])
    assert_product(outputs[2], x, last_weights)


@pytest.mark.long
def test_experts_give_the_same_result_in_any_group():
    (matrix, weights), x = make_matrix("Q4_K", 3, 96, 256), normal(200, 256)
    experts = np.random.default_rng(0).integers(0, 3, (200, 2))
    out = gather_matmul(matrix, x, experts).reshape(200, 2, -1)
    for position, slot in itertools.product((0, 101, 199), range(2)):
        assert_product(out[position, slot], x[position], weights[experts[position, slot]])
        np.testing.assert_array_equal(gather_matmul(matrix, x[[position]], experts[[position]]), out[position])


@pytest.mark.parametrize("row", [-1, 5])
def test_lookup_outside_the_matrix_is_refused(row):
    with pytest.raises(IndexError):
        make_matrix("Q4_K", 5, 256)[0].dequantize_rows(np.array([0, row]))


@pytest.mark.long
@pytest.mark.parametrize(
    ("triple", "feature", "instructions"),
    [("aarch64", "i8mm", ("smmla", "sdot", "tbl")), ("x86_64", "avx512vnni", ("vpdpbusd", "vpshufb", "zmm"))],
)
def test_kernels_compile_to_the_dot_products_of_other_cpus(monkeypatch, triple, feature, instructions):
    sources, isa = [], next(isa for isa in dot_products.INSTRUCTION_SETS if isa.features[-1] == feature)
    monkeypatch.setattr(jit, "compile_functions", lambda source, **_: sources.append(source) or [print, None])
    compile_ggml_matmul.__wrapped__(BLOCK_FORMATS["IQ4_XS"], isa)
    jit.llvm.initialize_all_targets()
    jit.llvm.initialize_all_asmprinters()
    features = ",".join(f"+{name}" for name in isa.features)
    machine = jit.llvm.Target.from_triple(f"{triple}-linux-gnu").create_target_machine(features=features)
    assembly = machine.emit_assembly(jit.llvm.parse_assembly(sources[0]))
    assert all(instruction in assembly for instruction in instructions)
