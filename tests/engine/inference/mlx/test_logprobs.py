"""How likely tokens were: of the model alone, each told once, with the text in which it ends."""

import mlx.core as mx
import pytest

from exo_cli.engine.core.tasks import Sampling
from exo_cli.engine.inference.mlx.sampler import LogprobCollector, Sampler, make_logits_processors

CHANCES = [0.5, 0.25, 0.15, 0.1]
LOGITS = mx.log(mx.array([CHANCES])) + 3


def told(odds, token, text):
    odds.gather(mx.log(mx.array([CHANCES])), mx.array([token]))
    odds.add_token(token, text)
    return [(chosen.token, chosen.text) for chosen in odds.pop_ready(0)]


def test_what_is_told_is_the_models_own():
    odds = LogprobCollector(2, "abcd".__getitem__)
    changes = make_logits_processors(Sampling(), ((3, 100.0),), [], [])
    sampler = Sampler(Sampling(temperature=5, top_k=1), 1, changes, odds)
    token, _ = sampler.sample(LOGITS, 0)
    odds.add_token(token.item(), "d")
    [chosen] = odds.pop_ready(0)
    assert (chosen.token, chosen.text, [each.text for each in chosen.top]) == (3, "d", ["a", "b"])
    logprobs = mx.array([chosen.logprob, *(each.logprob for each in chosen.top)])
    assert mx.exp(logprobs).tolist() == pytest.approx([0.1, 0.5, 0.25])


def test_more_than_there_are_and_what_is_impossible():
    odds = LogprobCollector(20, "abcd".__getitem__)
    odds.gather(mx.array([[0.0, -float("inf"), -1.0, -2.0]]), mx.array([1]))
    odds.add_token(1, "b")
    [chosen] = odds.pop_ready(0)
    assert (chosen.logprob, [each.text for each in chosen.top]) == (-9999.0, ["a", "c", "d", "b"])


def test_none_is_told_before_its_text_or_lost():
    odds = LogprobCollector(0, "abcd".__getitem__)
    assert told(odds, 0, "") == []  # the beginning of a character
    assert told(odds, 1, "é") == [(0, "a"), (1, "b")]
    odds.gather(LOGITS, mx.array([2]))
    odds.add_token(2, "xyz")
    assert odds.pop_ready(1) == ()  # the rest of it could begin a stop string
    odds.gather(LOGITS, mx.array([3]))
    odds.add_token(3, "")
    assert [chosen.token for chosen in odds.pop_ready(0)] == [2]
    assert [chosen.token for chosen in odds.flush()] == [3]
    assert odds.flush() == ()
