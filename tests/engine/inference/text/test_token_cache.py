"""Cached tokens equal fresh ones, whatever a control token does to the text around it."""

import random
import tracemalloc

import pytest
from tokenizers import AddedToken

from exo_cli.engine.inference.text import token_cache
from exo_cli.engine.inference.text.control_tokens import ControlTokens
from exo_cli.engine.inference.text.token_cache import TokenCache
from tests.engine.inference.text.test_control_tokens import FRAGMENTS, SPECIAL, train_tokenizer
from tests.support.tiers import sample_first


@pytest.mark.parametrize("kind", sample_first(["gpt2", "llama3", "sentencepiece"]))
@pytest.mark.parametrize("option", sample_first(["special", "lstrip", "rstrip", "single_word", "normalized"]))
def test_edited_text_gets_the_tokens_of_a_fresh_tokenization(monkeypatch, kind, option):
    monkeypatch.setattr(token_cache, "MIN_SEGMENT_CHARACTERS", 3)
    tokenizer, rng = train_tokenizer(kind), random.Random(0)
    added = [*SPECIAL, "</s>\n", ".[INST]"]
    tokenizer.add_tokens([AddedToken(token, **{"normalized": False, option: True}) for token in added])
    markers = [*SPECIAL, "<think>"]  # To the tokenizer, the last is ordinary text.
    cache = TokenCache(lambda text: tokenizer.encode(text).ids, ControlTokens(markers))
    pieces = [""] * 10
    for _ in range(300):
        pieces[rng.randrange(len(pieces))] = rng.choice(FRAGMENTS + 2 * markers)
        text = "".join(pieces)
        assert cache.encode(text) == tokenizer.encode(text).ids, text


def test_only_new_and_edited_messages_are_tokenized():
    texts = []

    def encode(text):
        texts.append(text)
        return list(text.replace("</s>", "\0").encode())

    cache = TokenCache(encode, ControlTokens(["</s>"]))
    messages = [f"{index:2000}" for index in range(50)]
    cache.encode("</s>".join([*messages, ""])).clear()  # The caller owns the result.
    texts.clear()
    messages[3] += " edited"
    text = "</s>".join([*messages, "new"])
    tokens = cache.encode(text)
    assert texts == [f"</s>{messages[3]}</s>", "</s>new"]
    assert tokens == encode(text)


@pytest.mark.parametrize("length", [1, 200, 1100])
def test_memory_is_bounded(monkeypatch, length):
    monkeypatch.setattr(token_cache, "MAX_TOKENS", 1000)
    cache = TokenCache(lambda _: [int("1000") for _ in range(length)], ControlTokens())
    tracemalloc.start()
    try:
        for index in range(100):
            assert len(cache.encode(str(index))) == length
        snapshot = tracemalloc.take_snapshot().filter_traces([tracemalloc.Filter(True, token_cache.__file__)])
    finally:
        tracemalloc.stop()
    assert sum(trace.size for trace in snapshot.traces) < 10 * token_cache.MAX_TOKENS
