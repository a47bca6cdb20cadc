"""What a request changes in its logits: biases and penalties."""

import mlx.core as mx
import pytest

from exo_cli.engine.core.tasks import Sampling
from exo_cli.engine.inference import EngineError
from exo_cli.engine.inference.mlx.sampler import make_logits_processors

LOGITS = [4.0, 2.0, 0.0, -2.0]


def changed(prompt=(), written=(), logit_bias=(), **sampling):
    logits = given = mx.array([LOGITS])
    for change in make_logits_processors(Sampling(**sampling), logit_bias, prompt, written):
        logits = change(logits)
    assert given.tolist() == [LOGITS], "what others read too was changed"
    return logits.tolist()[0]


def test_what_would_change_nothing_is_not_done():
    assert (
        make_logits_processors(Sampling(repetition_context=5, repetition_penalty=1, presence_penalty=0), (), [1], [2])
        == []
    )


@pytest.mark.parametrize(
    ("given", "logits"),
    [
        ({"logit_bias": ((0, -100.0), (3, 5.5))}, [-96, 2, 0, 3.5]),
        ({"written": [0, 3, 3], "repetition_penalty": 2}, [2, 2, 0, -4]),
        ({"prompt": [0, 1], "written": [3], "repetition_penalty": 2}, [2, 1, 0, -4]),
        ({"prompt": [0, 1], "written": [3], "repetition_penalty": 2, "repetition_context": 2}, [4, 1, 0, -4]),
        ({"prompt": [0, 1], "written": [3, 2], "repetition_penalty": 2, "repetition_context": 1}, LOGITS),
        ({"prompt": [0], "written": [1, 1, 3], "presence_penalty": 0.5}, [4, 1.5, 0, -2.5]),
        ({"prompt": [0], "written": [1, 1, 3], "frequency_penalty": 0.5}, [4, 1, 0, -2.5]),
        ({"prompt": [0], "written": [1, 1], "frequency_penalty": -1, "presence_penalty": 1}, [4, 3, 0, -2]),
        ({"written": [0], "presence_penalty": 1, "repetition_penalty": 2}, [1.5, 2, 0, -2]),
        ({"prompt": [0], "written": [], "frequency_penalty": 1, "presence_penalty": 1}, LOGITS),
    ],
)
def test_logits_change_as_they_should(given, logits):
    assert changed(**given) == logits


def test_what_is_written_later_counts_too():
    written = [0]
    [change] = make_logits_processors(Sampling(presence_penalty=1), (), [], written)
    assert change(mx.array([LOGITS])).tolist() == [[3, 2, 0, -2]]
    written.append(1)
    assert change(mx.array([LOGITS])).tolist() == [[3, 1, 0, -2]]


def test_a_token_that_does_not_exist_is_named():
    with pytest.raises(EngineError, match="has 4 tokens, and none is 4") as refused:
        changed(logit_bias=((4, 1.0),))
    assert refused.value.code == "bad_request"
