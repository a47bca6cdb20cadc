"""Logit bias and repetition, presence and frequency penalties."""

import mlx.core as mx
import pytest

from exo_cli.engine.core.sampling import Sampling
from exo_cli.engine.inference import EngineError
from exo_cli.engine.inference.mlx.generation.sampler import make_logits_processors

LOGITS = [4.0, 2.0, 0.0, -2.0]


def apply_processors(prompt=(), generated=(), logit_bias=(), **sampling):
    logits = original = mx.array([LOGITS])
    for processor in make_logits_processors(Sampling(**sampling), logit_bias, prompt, generated):
        logits = processor(logits)
    assert original.tolist() == [LOGITS], "the shared input logits were mutated"
    return logits.tolist()[0]


def test_neutral_settings_create_no_processors():
    assert (
        make_logits_processors(Sampling(repetition_context=5, repetition_penalty=1, presence_penalty=0), (), [1], [2])
        == []
    )


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ({"logit_bias": ((0, -100.0), (3, 5.5))}, [-96, 2, 0, 3.5]),
        ({"generated": [0, 3, 3], "repetition_penalty": 2}, [2, 2, 0, -4]),
        ({"prompt": [0, 1], "generated": [3], "repetition_penalty": 2}, [2, 1, 0, -4]),
        ({"prompt": [0, 1], "generated": [3], "repetition_penalty": 2, "repetition_context": 2}, [4, 1, 0, -4]),
        ({"prompt": [0, 1], "generated": [3, 2], "repetition_penalty": 2, "repetition_context": 1}, LOGITS),
        ({"prompt": [0], "generated": [1, 1, 3], "presence_penalty": 0.5}, [4, 1.5, 0, -2.5]),
        ({"prompt": [0], "generated": [1, 1, 3], "frequency_penalty": 0.5}, [4, 1, 0, -2.5]),
        ({"prompt": [0], "generated": [1, 1], "frequency_penalty": -1, "presence_penalty": 1}, [4, 3, 0, -2]),
        ({"generated": [0], "presence_penalty": 1, "repetition_penalty": 2}, [1.5, 2, 0, -2]),
        ({"prompt": [0], "generated": [], "frequency_penalty": 1, "presence_penalty": 1}, LOGITS),
    ],
)
def test_biases_and_penalties_adjust_logits(options, expected):
    assert apply_processors(**options) == expected


def test_penalty_includes_newly_generated_tokens():
    generated = [0]
    [processor] = make_logits_processors(Sampling(presence_penalty=1), (), [], generated)
    assert processor(mx.array([LOGITS])).tolist() == [[3, 2, 0, -2]]
    generated.append(1)
    assert processor(mx.array([LOGITS])).tolist() == [[3, 1, 0, -2]]


def test_out_of_range_logit_bias_is_rejected():
    with pytest.raises(EngineError, match=r"token ID 4 is out of range \(vocabulary size 4\)") as raised:
        apply_processors(logit_bias=((4, 1.0),))
    assert raised.value.code == "bad_request"
