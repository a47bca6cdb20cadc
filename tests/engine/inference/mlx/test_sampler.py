"""Token sampling: seeds, temperature and filters."""

import mlx.core as mx
import pytest

from exo_cli.engine.core.sampling import Sampling
from exo_cli.engine.inference.mlx.generation.sampler import Sampler

PROBS = [0.5, 0.25, 0.15, 0.06, 0.04]


def make_logits():
    return mx.log(mx.array([PROBS])) + 3


def sample_tokens(seed=1, count=300, first=0, **sampling):
    sampler = Sampler(Sampling(**sampling), seed)
    return [sampler.sample(make_logits(), first + position)[0].item() for position in range(count)]


def test_greedy_selects_most_likely_token():
    assert set(sample_tokens(temperature=0, count=5)) == {0}


@pytest.mark.long
def test_seed_determines_samples():
    assert sample_tokens(seed=7, temperature=1) == sample_tokens(seed=7, temperature=1)
    assert sample_tokens(seed=7, temperature=1) != sample_tokens(seed=8, temperature=1)


def test_sample_is_independent_of_earlier_positions():
    assert (
        sample_tokens(seed=7, temperature=1, first=100, count=50)
        == sample_tokens(seed=7, temperature=1, count=150)[100:]
    )


def test_sampling_ignores_global_rng():
    before = sample_tokens(seed=7, temperature=1, count=20)
    mx.random.seed(99)
    mx.eval(mx.random.uniform(shape=(5,)))
    assert sample_tokens(seed=7, temperature=1, count=20) == before


@pytest.mark.long
def test_sample_frequencies_match_probabilities():
    tokens = sample_tokens(temperature=1, count=3000)
    for token, prob in enumerate(PROBS):
        assert tokens.count(token) / len(tokens) == pytest.approx(prob, abs=0.035)


@pytest.mark.long
@pytest.mark.parametrize(
    ("sampling", "expected"),
    [
        ({"top_k": 2}, {0, 1}),
        ({"top_k": 99}, {0, 1, 2, 3, 4}),
        ({"top_p": 0.7}, {0, 1}),
        ({"top_p": 0.01}, {0}),
        ({"min_p": 0.25}, {0, 1, 2}),
        ({"top_p": 0.95, "top_k": 3}, {0, 1, 2}),
    ],
)
def test_top_k_top_p_and_min_p_restrict_candidates(sampling, expected):
    assert set(sample_tokens(temperature=1, count=600, **sampling)) == expected


@pytest.mark.long
def test_low_temperature_is_nearly_greedy():
    assert set(sample_tokens(temperature=0.05)) == {0}


@pytest.mark.parametrize("temperature", [1e-5, 1e-7, 1e-40, 5e-324])
def test_near_zero_temperature_is_greedy(temperature):
    sampler = Sampler(Sampling(temperature=temperature), 1)
    assert sampler.sample(mx.array([[1.0, 2.0, 5.0, 4.0]]), 0)[0].item() == 2


@pytest.mark.long
def test_sampling_is_stable_under_rounding_noise():
    """The low bits of the logits depend on the other requests in the batch."""
    sampler = Sampler(Sampling(temperature=1), 7)
    logits = 2.5 * mx.random.normal((1, 49_152), key=mx.random.key(1))
    noise = 1e-5 * mx.random.normal(logits.shape, key=mx.random.key(2))
    exact, noisy = (
        [sampler.sample(scores, position)[0].item() for position in range(400)] for scores in (logits, logits + noise)
    )
    assert exact == noisy
    assert len(set(exact)) > 200
