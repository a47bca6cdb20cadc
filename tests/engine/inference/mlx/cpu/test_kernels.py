"""JIT-compiled SwiGLU and RMSNorm kernels, compared with MLX."""

import mlx.core as mx
import mlx.nn as nn
import numpy as np
import pytest

from tests.engine.inference.mlx.cpu.test_ops import make_random_array

pytest.importorskip("llvmlite", reason="llvmlite is installed only with the Linux CPU backend")
from exo_cli.engine.inference.mlx.cpu import emitter, jit, kernels


def test_swiglu_and_rms_norm_kernels_match_mlx():
    gate, x, weight = (
        make_random_array(2, 3, 40) * 60,
        make_random_array(2, 3, 40, seed=1),
        make_random_array(40, seed=2),
    )
    assert mx.allclose(kernels.swiglu(gate, x), nn.silu(gate) * x, rtol=2e-6, atol=2e-7).item()
    assert mx.allclose(kernels.rms_norm(gate, weight, 1e-5), mx.fast.rms_norm(gate, weight, 1e-5), rtol=2e-6).item()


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
