"""Requests to the server of llama.cpp: what its chunks come to. They are as it sends them, without idle parts."""

from pathlib import Path

import pytest

from exo_cli.engine.core.tasks import ChatMessage, ChatParams, Sampling
from exo_cli.engine.core.tools import Tool, ToolCall
from exo_cli.engine.inference import EngineConfig, EngineError, GenerationResult, TextDelta
from exo_cli.engine.inference.llamacpp.engine import MAX_CONCURRENT_REQUESTS, LlamaCppEngine
from exo_cli.engine.inference.llamacpp.request import Request, StepwiseCompletion, TokenizerMetadata
from tests.engine.core.test_gguf import STRING, a_file, facts
from tests.engine.inference.tiny_models import TOLD, write_gguf_model
from tests.engine.runner.child_harness import an_instance

CONTEXT = 100
HELLO = (ChatMessage(role="user", content="hello"),)


@pytest.fixture(scope="module")
def wording(tmp_path_factory):
    return TokenizerMetadata(write_gguf_model(tmp_path_factory.mktemp("model") / "m.gguf"))


@pytest.fixture
def a_request(wording):
    def a_request(*, cancelled=lambda: False, sampling=None, **params):
        asked = ChatParams(messages=HELLO, sampling=Sampling(**(sampling or {})), **params)
        return Request("t-1", asked, cancelled, CONTEXT, wording)

    return a_request


def progress(total, cache=0):
    return {"choices": [{"finish_reason": None, "text": ""}], "prompt_progress": {"total": total, "cache": cache}}


def text(words, written, logprobs=None):
    choice = {"finish_reason": None, "text": words, "logprobs": logprobs and {"content": logprobs}}
    return {"choices": [choice], "timings": {"predicted_n": written}}


def end(reason, written):
    return {"choices": [{"finish_reason": reason, "text": ""}], "timings": {"predicted_n": written}}


def played(request, *chunks):
    """What comes of a request up to where it wants no more; the last is its result."""
    made = []
    for chunk in chunks:
        made += request.process_chunk(chunk)
        if request.is_finished:
            break
    return made + list(request.finish())


def told(made):
    return [(each.text, each.tokens) for each in made if isinstance(each, TextDelta) and (each.text or each.tokens)]


def test_the_end_of_a_text_is_no_token_of_it(a_request):
    request = a_request(sampling={"seed": 3})
    *pieces, result = played(request, progress(9, 4), text("a", 1), text("\u00e9", 3), text("<end>", 4), end("stop", 4))
    assert told(pieces) == [("a", 1), ("\u00e9", 2)]
    assert isinstance(result, GenerationResult)
    assert (result.reason, result.seed) == ("stop", 3)
    usage = result.usage
    assert (usage.prompt_tokens, usage.cached_tokens, usage.tokens) == (9, 4, 3)


def test_a_mark_that_ends_nothing_is_text(a_request):
    *pieces, result = played(
        a_request(), progress(9), text("<look>", 1), text("a", 2), text("<end>", 3), end("length", 3)
    )
    assert told(pieces) == [("<look>", 1), ("a", 1), ("<end>", 1)]
    assert (result.reason, result.usage.tokens) == ("length", 3)


def test_an_answer_that_is_cut_short_has_all_its_tokens(a_request):
    """The last one may have been half a character, of which no text has come."""
    *pieces, result = played(a_request(), progress(9), text("a", 1), end("length", 2))
    assert sum(piece.tokens for piece in pieces) == result.usage.tokens == 2
    assert result.reason == "length"


def test_stop_strings_are_ours_to_find(a_request):
    request = a_request(stop=("cd",))
    assert "stop" not in request.build_payload()
    *pieces, result = played(request, progress(9), text("abc", 1), text("dx", 2), text("never", 3))
    assert "".join(piece.text for piece in pieces) == "ab"
    assert (result.reason, result.usage.tokens) == ("stop", 2)
    *pieces, result = played(a_request(stop=("cd",)), text("abc", 1), end("stop", 2))
    assert "".join(piece.text for piece in pieces) == "abc", "what was held back comes at the end"


def test_a_call_is_read_from_the_text(a_request):
    chunks = [text(part, count) for count, part in enumerate((*TOLD, "<end>"), 1)]
    *made, _ = played(a_request(tools=(Tool(name="look"),)), *chunks, end("stop", len(TOLD) + 1))
    assert [(each.kind, each.text) for each in made if isinstance(each, TextDelta) and each.text] == [
        ("reasoning", "hm"),
        ("text", "Yes."),
    ]
    assert [each.name for each in made if isinstance(each, ToolCall)] == ["look"]


def test_an_answer_is_over_where_its_json_is(a_request):
    request = a_request(json_schema='{"enum": ["no"]}', sampling={"max_tokens": 2})
    assert request.build_payload()["grammar"].startswith("%llguidance {}\nstart: %json {")
    *pieces, result = played(request, text('"n', 1), text('o"', 2), end("length", 2))
    assert (told(pieces), result.reason) == ([('"n', 1), ('o"', 1)], "stop")
    request = a_request(json_schema='{"enum": ["no"]}')
    request.build_payload()
    with pytest.raises(EngineError, match="can no longer be held"):
        played(request, text("so", 1))


def test_chances_come_with_their_text(a_request):
    other = {"id": 4, "token": "#", "bytes": [35], "logprob": -1.7e308}
    said = [{"id": 3, "token": "", "bytes": [195], "logprob": -0.5, "top_logprobs": [other]}]
    request = a_request(top_logprobs=1, stop=("ab",))
    assert request.build_payload()["n_probs"] == 1
    *pieces, _ = played(request, text("a", 1, said), text("c", 2, said), text("<end>", 3, said), end("stop", 3))
    assert [len(piece.logprobs) for piece in pieces if piece.tokens] == [0, 2]
    [chosen, _] = pieces[1].logprobs
    assert (chosen.text, chosen.logprob, chosen.top[0].logprob) == ("\N{REPLACEMENT CHARACTER}", -0.5, -9999)


def test_a_cancel_ends_it_with_the_next_chunk(a_request):
    [result] = played(a_request(cancelled=lambda: True), progress(9), text("a", 1))
    assert result.reason == "cancelled"


@pytest.mark.parametrize(
    ("error", "code", "words"),
    [
        ({"type": "exceed_context_size_error", "n_prompt_tokens": 631, "n_ctx": 100}, "context_overflow", "has 631"),
        ({"type": "invalid_request_error", "message": "no"}, "bad_request", "llama.cpp: no"),
        ({"type": "server_error", "message": "bad"}, "generation_failed", "llama.cpp: bad"),
        ({}, "generation_failed", "llama.cpp"),
    ],
)
def test_what_the_server_says_of_a_failure(a_request, error, code, words):
    with pytest.raises(EngineError, match=words) as raised:
        a_request().process_chunk({"error": error})
    assert raised.value.code == code


def test_an_answer_without_an_end_is_a_failure(a_request):
    with pytest.raises(EngineError, match="without a reason"):
        played(a_request(), text("a", 1))


def test_who_says_nothing_is_sampled_as_with_any_engine(a_request):
    asked = a_request().build_payload()
    names = ("temperature", "top_k", "top_p", "min_p", "repeat_penalty", "n_predict")
    assert [asked[name] for name in names] == [0.7, 0, 1.0, 0.0, 1.0, -1]
    assert a_request(sampling={"seed": 2**32 - 1}).build_payload()["seed"] != 2**32 - 1, (
        "which llama.cpp takes for none"
    )


def test_a_prompt_that_begins_with_a_mark_gets_no_other_beginning(wording):
    """A template may write the mark that llama.cpp puts before a text by itself."""
    assert wording.split_leading_special_token("<end>[user]") == [wording.vocab_size - 1, "[user]"]
    assert wording.split_leading_special_token("[user]<end>") == ["[user]<end>"]


def test_the_first_word_of_an_answer_has_no_blank_before_it(tmp_path):
    """Where words are pieces that carry the blank before them."""
    (tmp_path / "m.gguf").write_bytes(a_file(facts(tokenizer__ggml__model=(STRING, "llama"))))
    wording = TokenizerMetadata(tmp_path / "m.gguf")
    assert wording.render_prompt(HELLO, (), None) == "hello", "which has no template"
    request = Request("t-1", ChatParams(messages=HELLO), lambda: False, CONTEXT, wording)
    assert told(played(request, text(" Hi", 1), text(" you", 2), end("stop", 3))) == [("Hi", 1), (" you", 1)]


def test_a_damaged_file_is_named(tmp_path):
    for left in (100, 0):
        (tmp_path / "m.gguf").write_bytes(a_file()[:left])
        with pytest.raises(EngineError, match=r"m\.gguf: ") as refused:
            TokenizerMetadata(tmp_path / "m.gguf")
        assert refused.value.code == "bad_model"


def test_nobody_is_let_in_who_could_push_another_out(a_request):
    """The cache has room for two whole contexts, or for many requests that say how little they need."""
    instance = an_instance("llamacpp", context=CONTEXT)
    engine = LlamaCppEngine(EngineConfig(instance, instance.shards[0], 1, "auto", Path()), "")

    def join(name, **sampling):
        engine._running[name] = request = a_request(sampling=sampling)
        request.process_chunk(progress(9))

    for count in range(2):
        assert engine.seats == count + 1
        join(f"{count}")
    assert engine.seats == 2, "both may write up to the end of their context"
    engine._running.clear()
    for count in range(MAX_CONCURRENT_REQUESTS):
        assert engine.seats == count + 1
        join(f"{count}", max_tokens=3)
    assert engine.seats == MAX_CONCURRENT_REQUESTS


def test_those_who_come_together_are_let_in_together(a_request):
    """What a request may take is known before the server has counted its prompt."""
    request = a_request(sampling={"max_tokens": 3})
    asked = "".join(part for part in request.build_payload()["prompt"] if isinstance(part, str))
    assert len(asked) + 3 <= request.reserved_tokens < CONTEXT
    assert a_request().reserved_tokens == CONTEXT, "which may write up to the end"


def test_what_it_cannot_do_is_refused_and_not_left_out(a_request):
    with pytest.raises(EngineError, match="--engine mlx") as refused:
        a_request(json_schema="{}", sampling={"presence_penalty": 1})
    assert refused.value.code == "unsupported"


class Letters:
    """A server that writes a text: each byte is a token, and half a character says nothing."""

    def __init__(self, text):
        self.text, self.asked = text.encode(), []

    def __call__(self, asked, take):
        self.asked.append(asked)
        at = sum(1 if isinstance(each, int) else len(each.encode()) for each in asked["prompt"][1:])
        wanted = self.text[at : at + asked["n_predict"]]
        if take(progress(5 + at)):
            return
        for count in range(1, len(wanted) + 1):
            whole = (self.text[at : at + count] + b"|").decode("utf-8", "replace")[:-1]
            if "\N{REPLACEMENT CHARACTER}" not in whole and take(text(whole[-1], count, [{"id": wanted[count - 1]}])):
                return
        is_cut = len(wanted) == asked["n_predict"]
        take(end("length", len(wanted)) if is_cut else end("stop", len(wanted) + 1))


def in_steps(text, most=-1, wants=lambda chunk: True, **request):
    """What is asked, and what comes, of an answer in steps."""
    server, came = Letters(text), []
    asked = {"prompt": ["hello"], "logit_bias": ((97, 1.0),), "seed": 1, "n_predict": most}
    asked |= {"presence_penalty": 0.5, "frequency_penalty": 0.25, **request}

    def take(chunk):
        came.append(chunk)
        return not wants(chunk)

    StepwiseCompletion(server, asked, take, CONTEXT).run()
    words = [(chunk["choices"][0]["text"], chunk["timings"]["predicted_n"]) for chunk in came if "timings" in chunk]
    return server.asked, words, came[-1]["choices"][0]["finish_reason"]


def test_an_answer_in_steps_is_one():
    asked, words, reason = in_steps("aba\u00e9!")
    assert (words, reason) == ([("a", 1), ("b", 2), ("a", 3), ("\u00e9", 5), ("!", 6), ("", 7)], "stop")
    assert asked[0]["logit_bias"] == [(97, 1.0)]
    assert dict(asked[3]["logit_bias"]) == {97: 1 - 0.5 - 2 * 0.25, 98: -0.75}
    assert asked[5]["prompt"] == ["hello", 97, 98, 97, "\u00e9"]
    assert len({each["seed"] for each in asked}) == 6, "a character is drawn again as it was"


def test_an_answer_in_steps_ends_where_it_has_to():
    assert in_steps("abcdef", 3)[1:] == ([("a", 1), ("b", 2), ("c", 3), ("", 3)], "length")
    assert in_steps("ab\u00e9", 3)[1:] == ([("a", 1), ("b", 2), ("", 3)], "length")
    assert len(in_steps("x" * 2 * CONTEXT)[1]) == CONTEXT - 5 + 1
    assert in_steps("abcdef", wants=lambda chunk: chunk["choices"][0]["text"] != "b")[1] == [("a", 1), ("b", 2)]
