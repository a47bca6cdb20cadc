"""llama.cpp request payloads and response parsing. Test chunks match the server's, minus unused fields."""

from pathlib import Path

import pytest

from exo_cli.engine.core.tasks import ChatMessage, ChatParams, Sampling
from exo_cli.engine.core.tools import Tool, ToolCall
from exo_cli.engine.inference import EngineConfig, EngineError, GenerationResult, TextDelta
from exo_cli.engine.inference.llamacpp.engine import MAX_CONCURRENT_REQUESTS, LlamaCppEngine
from exo_cli.engine.inference.llamacpp.request import Request, StepwiseCompletion
from exo_cli.engine.inference.llamacpp.tokenizer_metadata import TokenizerMetadata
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
        chat_params = ChatParams(messages=HELLO, sampling=Sampling(**(sampling or {})), **params)
        return Request("t-1", chat_params, cancelled, CONTEXT, wording)

    return a_request


def progress(total, cache=0):
    return {"choices": [{"finish_reason": None, "text": ""}], "prompt_progress": {"total": total, "cache": cache}}


def text(words, written, logprobs=None):
    choice = {"finish_reason": None, "text": words, "logprobs": logprobs and {"content": logprobs}}
    return {"choices": [choice], "timings": {"predicted_n": written}}


def end(reason, written):
    return {"choices": [{"finish_reason": reason, "text": ""}], "timings": {"predicted_n": written}}


def played(request, *chunks):
    """Feed chunks until the request finishes. Return its outputs, ending with the result."""
    outputs = []
    for chunk in chunks:
        outputs += request.process_chunk(chunk)
        if request.is_finished:
            break
    return outputs + list(request.finish())


def told(made):
    return [
        (output.text, output.tokens)
        for output in made
        if isinstance(output, TextDelta) and (output.text or output.tokens)
    ]


def test_eos_token_is_excluded_from_text_and_usage(a_request):
    request = a_request(sampling={"seed": 3})
    *deltas, result = played(request, progress(9, 4), text("a", 1), text("\u00e9", 3), text("<end>", 4), end("stop", 4))
    assert told(deltas) == [("a", 1), ("\u00e9", 2)]
    assert isinstance(result, GenerationResult)
    assert (result.reason, result.seed) == ("stop", 3)
    usage = result.usage
    assert (usage.prompt_tokens, usage.cached_tokens, usage.tokens) == (9, 4, 3)


def test_special_token_that_does_not_end_generation_is_text(a_request):
    *deltas, result = played(
        a_request(), progress(9), text("<look>", 1), text("a", 2), text("<end>", 3), end("length", 3)
    )
    assert told(deltas) == [("<look>", 1), ("a", 1), ("<end>", 1)]
    assert (result.reason, result.usage.tokens) == ("length", 3)


def test_truncated_response_counts_all_tokens(a_request):
    """The last token may be a partial character that produced no text."""
    *deltas, result = played(a_request(), progress(9), text("a", 1), end("length", 2))
    assert sum(delta.tokens for delta in deltas) == result.usage.tokens == 2
    assert result.reason == "length"


def test_stop_strings_are_matched_locally(a_request):
    request = a_request(stop=("cd",))
    assert "stop" not in request.build_payload()
    *deltas, result = played(request, progress(9), text("abc", 1), text("dx", 2), text("never", 3))
    assert "".join(delta.text for delta in deltas) == "ab"
    assert (result.reason, result.usage.tokens) == ("stop", 2)
    *deltas, result = played(a_request(stop=("cd",)), text("abc", 1), end("stop", 2))
    assert "".join(delta.text for delta in deltas) == "abc", "buffered text must be flushed at the end"


def test_tool_call_is_parsed_from_text(a_request):
    chunks = [text(part, count) for count, part in enumerate((*TOLD, "<end>"), 1)]
    *outputs, _ = played(a_request(tools=(Tool(name="look"),)), *chunks, end("stop", len(TOLD) + 1))
    assert [(output.kind, output.text) for output in outputs if isinstance(output, TextDelta) and output.text] == [
        ("reasoning", "hm"),
        ("text", "Yes."),
    ]
    assert [output.name for output in outputs if isinstance(output, ToolCall)] == ["look"]


def test_generation_stops_when_json_is_complete(a_request):
    request = a_request(json_schema='{"enum": ["no"]}', sampling={"max_tokens": 2})
    assert request.build_payload()["grammar"].startswith("%llguidance {}\nstart: %json {")
    *deltas, result = played(request, text('"n', 1), text('o"', 2), end("length", 2))
    assert (told(deltas), result.reason) == ([('"n', 1), ('o"', 1)], "stop")
    request = a_request(json_schema='{"enum": ["no"]}')
    request.build_payload()
    with pytest.raises(EngineError, match="cannot enforce the JSON schema"):
        played(request, text("so", 1))


def test_logprobs_are_emitted_with_their_text(a_request):
    alternative = {"id": 4, "token": "#", "bytes": [35], "logprob": -1.7e308}
    logprobs = [{"id": 3, "token": "", "bytes": [195], "logprob": -0.5, "top_logprobs": [alternative]}]
    request = a_request(top_logprobs=1, stop=("ab",))
    assert request.build_payload()["n_probs"] == 1
    *deltas, _ = played(
        request, text("a", 1, logprobs), text("c", 2, logprobs), text("<end>", 3, logprobs), end("stop", 3)
    )
    assert [len(delta.logprobs) for delta in deltas if delta.tokens] == [0, 2]
    [entry, _] = deltas[1].logprobs
    assert (entry.text, entry.logprob, entry.top[0].logprob) == ("\N{REPLACEMENT CHARACTER}", -0.5, -9999)


def test_cancellation_takes_effect_on_next_chunk(a_request):
    [result] = played(a_request(cancelled=lambda: True), progress(9), text("a", 1))
    assert result.reason == "cancelled"


@pytest.mark.parametrize(
    ("error", "code", "message"),
    [
        ({"type": "exceed_context_size_error", "n_prompt_tokens": 631, "n_ctx": 100}, "context_overflow", "has 631"),
        ({"type": "invalid_request_error", "message": "no"}, "bad_request", "llama.cpp: no"),
        ({"type": "server_error", "message": "bad"}, "generation_failed", "llama.cpp: bad"),
        ({}, "generation_failed", "llama.cpp"),
    ],
)
def test_server_errors_map_to_error_codes(a_request, error, code, message):
    with pytest.raises(EngineError, match=message) as raised:
        a_request().process_chunk({"error": error})
    assert raised.value.code == code


def test_missing_finish_reason_is_an_error(a_request):
    with pytest.raises(EngineError, match="without a finish reason"):
        played(a_request(), text("a", 1))


def test_default_sampling_matches_other_engines(a_request):
    payload = a_request().build_payload()
    names = ("temperature", "top_k", "top_p", "min_p", "repeat_penalty", "n_predict")
    assert [payload[name] for name in names] == [0.7, 0, 1.0, 0.0, 1.0, -1]
    assert a_request(sampling={"seed": 2**32 - 1}).build_payload()["seed"] != 2**32 - 1, (
        "llama.cpp treats this value as a request for a random seed"
    )


def test_leading_special_token_prevents_duplicate_bos(wording):
    """A chat template may emit the BOS token that llama.cpp also prepends to text prompts."""
    assert wording.split_leading_special_token("<end>[user]") == [wording.vocab_size - 1, "[user]"]
    assert wording.split_leading_special_token("[user]<end>") == ["[user]<end>"]


def test_sentencepiece_leading_space_is_stripped(tmp_path):
    (tmp_path / "m.gguf").write_bytes(a_file(facts(tokenizer__ggml__model=(STRING, "llama"))))
    metadata = TokenizerMetadata(tmp_path / "m.gguf")
    assert metadata.render_prompt(HELLO, (), None) == "hello", "this model has no chat template"
    request = Request("t-1", ChatParams(messages=HELLO), lambda: False, CONTEXT, metadata)
    assert told(played(request, text(" Hi", 1), text(" you", 2), end("stop", 3))) == [("Hi", 1), (" you", 1)]


def test_truncated_gguf_error_names_file(tmp_path):
    for size in (100, 0):
        (tmp_path / "m.gguf").write_bytes(a_file()[:size])
        with pytest.raises(EngineError, match=r"m\.gguf: ") as raised:
            TokenizerMetadata(tmp_path / "m.gguf")
        assert raised.value.code == "bad_model"


def test_admission_never_overcommits_kv_cache(a_request):
    """The KV cache fits two full contexts, or many requests with a small `max_tokens`."""
    instance = an_instance("llamacpp", context=CONTEXT)
    engine = LlamaCppEngine(EngineConfig(instance, instance.shards[0], 1, "auto", Path()), "")

    def join(name, **sampling):
        engine._running[name] = request = a_request(sampling=sampling)
        request.process_chunk(progress(9))

    for count in range(2):
        assert engine.seats == count + 1
        join(f"{count}")
    assert engine.seats == 2, "both requests may fill their context"
    engine._running.clear()
    for count in range(MAX_CONCURRENT_REQUESTS):
        assert engine.seats == count + 1
        join(f"{count}", max_tokens=3)
    assert engine.seats == MAX_CONCURRENT_REQUESTS


def test_tokens_are_reserved_before_server_tokenizes_prompt(a_request):
    """This allows simultaneous requests to be admitted together."""
    request = a_request(sampling={"max_tokens": 3})
    prompt = "".join(part for part in request.build_payload()["prompt"] if isinstance(part, str))
    assert len(prompt) + 3 <= request.reserved_tokens < CONTEXT
    assert a_request().reserved_tokens == CONTEXT, "a request without max_tokens reserves the full context"


def test_presence_penalty_with_json_schema_is_rejected(a_request):
    with pytest.raises(EngineError, match="--engine mlx") as raised:
        a_request(json_schema="{}", sampling={"presence_penalty": 1})
    assert raised.value.code == "unsupported"


class Letters:
    """A server that generates fixed text, one token per byte, and emits no chunk for a partial character."""

    def __init__(self, text):
        self.text, self.payloads = text.encode(), []

    def __call__(self, asked, take):
        self.payloads.append(asked)
        offset = sum(1 if isinstance(part, int) else len(part.encode()) for part in asked["prompt"][1:])
        tokens = self.text[offset : offset + asked["n_predict"]]
        if take(progress(5 + offset)):
            return
        for count in range(1, len(tokens) + 1):
            decoded = (self.text[offset : offset + count] + b"|").decode("utf-8", "replace")[:-1]
            if "\N{REPLACEMENT CHARACTER}" not in decoded and take(
                text(decoded[-1], count, [{"id": tokens[count - 1]}])
            ):
                return
        is_truncated = len(tokens) == asked["n_predict"]
        take(end("length", len(tokens)) if is_truncated else end("stop", len(tokens) + 1))


def in_steps(text, most=-1, wants=lambda chunk: True, **request):
    """Run a stepwise completion and return its payloads, deltas and finish reason."""
    server, chunks = Letters(text), []
    payload = {"prompt": ["hello"], "logit_bias": ((97, 1.0),), "seed": 1, "n_predict": most}
    payload |= {"presence_penalty": 0.5, "frequency_penalty": 0.25, **request}

    def take(chunk):
        chunks.append(chunk)
        return not wants(chunk)

    StepwiseCompletion(server, payload, take, CONTEXT).run()
    deltas = [(chunk["choices"][0]["text"], chunk["timings"]["predicted_n"]) for chunk in chunks if "timings" in chunk]
    return server.payloads, deltas, chunks[-1]["choices"][0]["finish_reason"]


def test_stepwise_completion_streams_single_response_with_penalties():
    payloads, deltas, reason = in_steps("aba\u00e9!")
    assert (deltas, reason) == ([("a", 1), ("b", 2), ("a", 3), ("\u00e9", 5), ("!", 6), ("", 7)], "stop")
    assert payloads[0]["logit_bias"] == [(97, 1.0)]
    assert dict(payloads[3]["logit_bias"]) == {97: 1 - 0.5 - 2 * 0.25, 98: -0.75}
    assert payloads[5]["prompt"] == ["hello", 97, 98, 97, "\u00e9"]
    assert len({payload["seed"] for payload in payloads}) == 6, "retrying a partial character must reuse the seed"


def test_stepwise_completion_stops_at_limits_and_on_cancel():
    assert in_steps("abcdef", 3)[1:] == ([("a", 1), ("b", 2), ("c", 3), ("", 3)], "length")
    assert in_steps("ab\u00e9", 3)[1:] == ([("a", 1), ("b", 2), ("", 3)], "length")
    assert len(in_steps("x" * 2 * CONTEXT)[1]) == CONTEXT - 5 + 1
    assert in_steps("abcdef", wants=lambda chunk: chunk["choices"][0]["text"] != "b")[1] == [("a", 1), ("b", 2)]
