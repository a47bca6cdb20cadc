"""One stream out of several requests, on a fake server."""

import pytest

from exo_cli.engine.inference import EngineError
from tests.engine.inference.llamacpp.fake_server import FakeBackend, make_choice, make_progress

CONTEXT, PROMPT = 200, "hello"
PENALTIES = {"presence_penalty": 0.5, "frequency_penalty": 0.25}


class FixedText(FakeBackend):
    """Generates fixed text, and emits no chunk for a partial character."""

    def __init__(self, text):
        super().__init__(CONTEXT)
        self.text, self.payloads = text.encode(), []

    def stream(self, payload, on_chunk):
        self.payloads.append(payload)
        length = len(payload["prompt"])
        tokens = self.text[length - len(PROMPT) :][: payload["n_predict"]]
        if on_chunk(make_progress(length, 0, length)):
            return
        for count in range(1, len(tokens) + 1):
            decoded = tokens[:count].decode("utf-8", "replace")
            chunk = make_choice(decoded[-1], count, tokens[count - 1])
            if "n_probs" in payload:
                chunk["choices"][0]["logprobs"] = {"content": [{"logprob": self.logprob}]}
            if "\N{REPLACEMENT CHARACTER}" not in decoded and on_chunk(chunk):
                return
        is_truncated = len(tokens) == payload["n_predict"]
        on_chunk(make_choice("", len(tokens) + (not is_truncated), reason="length" if is_truncated else "stop"))


def run(text, max_tokens=-1, stop_at=None, **fields):
    """Return a completion's payloads, deltas and finish reason."""
    server, chunks = FixedText(text), []

    def on_chunk(chunk):
        chunks.extend([chunk] if "choices" in chunk else [])
        return "choices" in chunk and chunk["choices"][0]["text"] == stop_at

    server.complete(
        {"prompt": [PROMPT], "logit_bias": ((97, 1.0),), "seed": 1, "n_predict": max_tokens, **fields}, on_chunk
    )
    deltas = [(chunk["choices"][0]["text"], chunk["timings"]["predicted_n"]) for chunk in chunks]
    return server.payloads, deltas, chunks[-1]["choices"][0]["finish_reason"]


def test_penalties_count_only_the_output():
    payloads, deltas, reason = run("aba\u00e9!", **PENALTIES)
    assert (deltas, reason) == ([("a", 1), ("b", 2), ("a", 3), ("\u00e9", 5), ("!", 6), ("", 7)], "stop")
    assert payloads[0]["logit_bias"] == [(97, 1.0)]
    assert dict(payloads[3]["logit_bias"]) == {97: 1 - 0.5 - 2 * 0.25, 98: -0.75}
    assert bytes(payloads[5]["prompt"]).decode() == "helloaba\u00e9"
    assert len({payload["seed"] for payload in payloads}) == 6, "retrying a partial character must reuse the seed"


@pytest.mark.parametrize(
    ("text", "max_tokens"), [("", -1), ("xx", 1), ("xxxx", 3), ("abxxx", 4), ("ab" + "x" * 40, -1)]
)
def test_degenerate_output_fails_only_if_its_logits_are_nan(monkeypatch, text, max_tokens):
    _, deltas, _ = run(text, max_tokens)
    assert "".join(delta for delta, _ in deltas) == (text if max_tokens < 0 else text[:max_tokens])
    monkeypatch.setattr(FakeBackend, "logprob", None)
    assert run("abxx")[2] == "stop"
    with pytest.raises(EngineError, match="NaN"):
        run(text, max_tokens)


@pytest.mark.parametrize(("n_earlier", "windows"), [(0, [0, 1, 2, 4, 8, 16]), (5, [5, 10, 20])])
def test_the_servers_presence_penalty_gets_a_window_that_doubles_with_the_output(n_earlier, windows):
    payloads, deltas, _ = run("abc" * 8, presence_penalty=1.5, penalized_prompt_tokens=n_earlier)
    assert "".join(text for text, _ in deltas) == "abc" * 8
    assert [payload["repeat_last_n"] for payload in payloads] == windows
    assert {(payload["presence_penalty"], payload["logit_bias"]) for payload in payloads} == {(1.5, ((97, 1.0),))}


def test_steps_stop_at_limits_and_on_cancel():
    assert run("abcdef", 3, **PENALTIES)[1:] == ([("a", 1), ("b", 2), ("c", 3), ("", 3)], "length")
    assert run("ab\u00e9", 3, **PENALTIES)[1:] == ([("a", 1), ("b", 2), ("", 3)], "length")
    assert len(run("x" * 2 * CONTEXT, **PENALTIES)[1]) == CONTEXT - len(PROMPT) + 1
    assert run("abcdef", stop_at="b", **PENALTIES)[1] == [("a", 1), ("b", 2)]


def test_long_response_continues_across_reservations_even_inside_a_character():
    text = "xy" * 31 + "x\u00e9" + "yz" * 40
    payloads, deltas, reason = run(text)
    assert ("".join(text for text, _ in deltas), deltas[-1][1], reason) == (text, len(text.encode()) + 1, "stop")
    assert [payload["n_predict"] for payload in payloads] == [64, 64, 64]
