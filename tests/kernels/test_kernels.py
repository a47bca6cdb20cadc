"""JIT-compiled SwiGLU, RMSNorm and matmul kernels, compared with MLX."""

import mlx.core as mx
import mlx.nn as nn
import numpy as np
import pytest

from tests.engine.inference.mlx.cpu.test_ops import make_random_array

pytest.importorskip("llvmlite", reason="llvmlite is installed only with the Linux CPU backend")
from exo_kernels import kernels
from exo_kernels.codegen import emitter, jit
from exo_kernels.gemm import matmul
from tests.support.tiers import sample


def test_swiglu_and_rms_norm_kernels_match_mlx():
    gate, x, weight = (
        make_random_array(2, 3, 40) * 60,
        make_random_array(2, 3, 40, seed=1),
        make_random_array(40, seed=2),
    )
    assert mx.allclose(kernels.swiglu(gate, x), nn.silu(gate) * x, rtol=2e-6, atol=2e-7).item()
    assert mx.allclose(kernels.rms_norm(gate, weight, 1e-5), mx.fast.rms_norm(gate, weight, 1e-5), rtol=2e-6).item()


@pytest.mark.parametrize("mode", sample(["affine", "nvfp4", "mxfp8", None], "affine"))
def test_many_positions_have_the_bits_of_one(mode):
    """The last block of rows, of columns and of positions is incomplete."""
    layer, x = nn.Linear(576, 37, bias=False), np.array(make_random_array(269, 576))
    layer.set_dtype(mx.bfloat16)
    layer = layer.to_quantized(mode=mode) if mode else layer
    matrices = [matmul.WeightMatrix(layer)]
    [together] = matmul.matmul(matrices, x)
    np.testing.assert_array_equal(together, [matmul.matmul(matrices, row[None])[0][0] for row in x])
    np.testing.assert_allclose(together, x @ matrices[0].dequantize_rows(np.arange(37)).T, atol=1e-5)


def test_float16_loads_on_a_cpu_without_f16c(monkeypatch):
    monkeypatch.setattr(jit, "host_features", frozenset)

    @emitter.jit(2, 1)
    def convert(code):
        source, out = code.pointers
        with code.loop(code.integers[0], 8) as index:
            (out + index).store((source.cast("float16") + index).load(8))
            (out + index).store((source.cast("float16") + index).load())
        assert "fpext" not in str(code.builder.module)

    values = np.arange(1 << 16, dtype=np.uint16).view(np.float16)
    values = values[np.isfinite(values)]
    out = np.empty(len(values), np.float32)
    convert(values.ctypes.data, out.ctypes.data, len(values))
    np.testing.assert_array_equal(out, values)
