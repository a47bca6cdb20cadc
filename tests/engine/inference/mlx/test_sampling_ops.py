"""Sampling in NumPy against sampling in MLX."""

import math

import mlx.core as mx
import numpy as np
import pytest

from exo_cli.engine.core.sampling import Sampling
from exo_cli.engine.inference.mlx import device
from exo_cli.engine.inference.mlx.generation import sampling_ops
from exo_cli.engine.inference.mlx.generation.sampler import Sampler, make_logits_processors
from tests.support.tiers import sample_first


@pytest.mark.parametrize(
    "options",
    sample_first(
        [
            {},
            {"top_k": 20},
            {"top_k": 20, "top_p": 0.9},
            {"top_p": 0.9},
            {"min_p": 0.05},
            {"repetition_penalty": 2, "presence_penalty": 1},
        ]
    ),
)
def test_a_seed_gives_the_same_tokens_on_every_device(monkeypatch, options):
    logits, sampling = mx.random.normal((1, 501), key=mx.random.key(7)) * 4, Sampling(temperature=1.5, **options)
    processors = make_logits_processors(sampling, [(3, 9.0)], [], list(range(0, 501, 3)))
    sampler, tokens = Sampler(sampling, 11, processors), []
    for on_gpu in (False, True):
        monkeypatch.setattr(device, "on_gpu", lambda on_gpu=on_gpu: on_gpu)
        tokens.append([sampler.sample(logits, position)[0].item() for position in range(20)])
    assert tokens[0] == tokens[1]
    assert len(set(tokens[0])) > 3


@pytest.mark.parametrize("size", [1, 37, 1000])
def test_the_random_kernel_has_the_bits_of_mlx(size):
    pytest.importorskip("llvmlite")
    from exo_kernels.random_kernel import uniform_at

    seed, indices = (0xFEDCBA98 << 32) + 5, np.arange(size)[::-1]
    expected = np.array(mx.random.uniform(shape=(size,), key=mx.random.key(seed)))
    np.testing.assert_array_equal(uniform_at(seed, size, indices), expected[indices])


@pytest.mark.parametrize("row", [[0, math.nan], [0, math.inf], [-math.inf, -math.inf]])
def test_invalid_logits_have_no_finite_normalizer(row):
    with np.errstate(all="ignore"):
        assert not math.isfinite(sampling_ops.logsumexp(np.float32([row])).item())
    sampler = Sampler(Sampling(temperature=1, top_p=0.5), 0)
    assert not math.isfinite(sampler.sample(mx.array([row]), 0)[1].item())
