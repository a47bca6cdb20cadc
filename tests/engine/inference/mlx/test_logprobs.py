"""Logprobs come from the raw logits and are emitted once, with the text that completes their token."""

import mlx.core as mx
import pytest

from exo_cli.engine.core.sampling import Sampling
from exo_cli.engine.inference.mlx.generation.sampler import LogprobCollector, Sampler, make_logits_processors

PROBS = [0.5, 0.25, 0.15, 0.1]
LOGITS = mx.log(mx.array([PROBS])) + 3


def add_and_pop(collector, token, text):
    collector.gather(mx.log(mx.array([PROBS])), mx.array([token]))
    collector.push(collector.read(token), text)
    return [(entry.token, entry.text) for entry in collector.pop_ready(0)]


def test_logprobs_ignore_bias_and_sampling_settings():
    collector = LogprobCollector(2, "abcd".__getitem__)
    processors = make_logits_processors(Sampling(), ((3, 100.0),), [], [])
    sampler = Sampler(Sampling(temperature=5, top_k=1), 1, processors, collector)
    token, _ = sampler.sample(LOGITS, 0)
    collector.push(collector.read(token.item()), "d")
    [entry] = collector.pop_ready(0)
    assert (entry.token, entry.text, [candidate.text for candidate in entry.top]) == (3, "d", ["a", "b"])
    logprobs = mx.array([entry.logprob, *(candidate.logprob for candidate in entry.top)])
    assert mx.exp(logprobs).tolist() == pytest.approx([0.1, 0.5, 0.25])


def test_top_logprobs_clamp_to_vocabulary_size_and_finite_values():
    collector = LogprobCollector(20, "abcd".__getitem__)
    collector.gather(mx.array([[0.0, -float("inf"), -1.0, -2.0]]), mx.array([1]))
    collector.push(collector.read(1), "b")
    [entry] = collector.pop_ready(0)
    assert (entry.logprob, [candidate.text for candidate in entry.top]) == (-9999.0, ["a", "c", "d", "b"])


def test_logprobs_are_buffered_until_their_text_is_emitted():
    collector = LogprobCollector(0, "abcd".__getitem__)
    assert add_and_pop(collector, 0, "") == []  # A partial character.
    assert add_and_pop(collector, 1, "é") == [(0, "a"), (1, "b")]
    collector.gather(LOGITS, mx.array([2]))
    collector.push(collector.read(2), "xyz")
    assert collector.pop_ready(1) == ()  # The last character could start a stop string.
    collector.gather(LOGITS, mx.array([3]))
    collector.push(collector.read(3), "")
    assert [entry.token for entry in collector.pop_ready(0)] == [2]
    assert [entry.token for entry in collector.flush()] == [3]
    assert collector.flush() == ()
