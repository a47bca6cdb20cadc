"""JIT-compiled SwiGLU and RMSNorm kernels, compared with MLX."""

import mlx.core as mx
import mlx.nn as nn
import pytest

from tests.engine.inference.mlx.cpu.test_ops import make_random_array

pytest.importorskip("llvmlite", reason="llvmlite is installed only with the Linux CPU backend")
from exo_cli.engine.inference.mlx.cpu import kernels


def test_swiglu_and_rms_norm_kernels_match_mlx():
    gate, x, weight = (
        make_random_array(2, 3, 40) * 60,
        make_random_array(2, 3, 40, seed=1),
        make_random_array(40, seed=2),
    )
    assert mx.allclose(kernels.swiglu(gate, x), nn.silu(gate) * x, rtol=1e-5, atol=1e-6).item()
    assert mx.allclose(kernels.rms_norm(gate, weight, 1e-5), mx.fast.rms_norm(gate, weight, 1e-5), rtol=1e-5).item()
