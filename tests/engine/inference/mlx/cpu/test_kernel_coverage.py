"""No supported architecture leaves heavy work to MLX's reference CPU kernels. tests/numerics has the full sweep."""

import mlx.core as mx
import pytest

pytest.importorskip("llvmlite", reason="llvmlite is installed only with the Linux CPU backend")
from tests.engine.inference import reference_kernels


@pytest.mark.long
def test_sample_of_architectures(tmp_path):
    names = ("glm4_moe_lite", "qwen3_5")
    assert reference_kernels.find_reference_kernels(tmp_path, names) == dict.fromkeys(names, ([], ["float16"]))


def test_reference_kernels_are_detected(monkeypatch):
    for name in (*reference_kernels.HEAVY_FUNCTIONS, "matmul", "stack"):
        monkeypatch.setattr(mx, name, getattr(mx, name))
    monkeypatch.setattr(mx.array, "__matmul__", mx.array.__matmul__)
    monkeypatch.setattr(mx.fast, "scaled_dot_product_attention", mx.fast.scaled_dot_product_attention)
    reached, x = set(), mx.ones((1, 2, 32, 32))
    reference_kernels.install_spies(reached)
    mx.quantized_matmul(x @ x, *mx.quantize(x[0, 0], 32), group_size=32)
    assert reached == {"batched matmul", "quantized_matmul"}
