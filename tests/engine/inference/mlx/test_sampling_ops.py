"""The NumPy sampling operations against MLX's own."""

import math

import mlx.core as mx
import pytest

from exo_cli.engine.inference.mlx import sampling_ops


def test_operations_match_mlx():
    key = mx.random.key(7)
    x = mx.random.normal((2, 5000), key=key) * 5
    x[0, :100] = -math.inf
    assert mx.array_equal(sampling_ops.sort(x), mx.sort(x))
    assert mx.allclose(sampling_ops.exp(x), mx.exp(x))
    assert mx.allclose(sampling_ops.logsumexp(x), mx.logsumexp(x, axis=-1, keepdims=True))
    assert mx.allclose(sampling_ops.gumbel(x.shape, key), mx.random.gumbel(x.shape, key=key), atol=1e-5)


@pytest.mark.parametrize("row", [[0, math.nan], [0, math.inf], [-math.inf, -math.inf]])
def test_invalid_logits_have_no_finite_normalizer(row):
    assert not math.isfinite(sampling_ops.logsumexp(mx.array([row])).item())
