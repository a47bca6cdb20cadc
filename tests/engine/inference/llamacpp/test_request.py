"""llama.cpp request payloads and response parsing. Test chunks match the server's, minus unused fields."""

import math
from pathlib import Path

import numpy as np
import pytest

from exo_cli.engine.core.placement.offload import MAX_SLOTS
from exo_cli.engine.core.sampling import Sampling
from exo_cli.engine.core.tasks import ChatMessage, ChatParams
from exo_cli.engine.core.tools import Tool, ToolCall
from exo_cli.engine.inference import EngineConfig, EngineError, GenerationResult, TextDelta
from exo_cli.engine.inference.llamacpp.engine import LlamaCppEngine
from exo_cli.engine.inference.llamacpp.request import Request
from exo_cli.engine.inference.llamacpp.tokenizer_metadata import TokenizerMetadata
from tests.engine.core.test_gguf import ARRAY, STRING, UINT32, make_gguf, make_metadata, pack_string_array
from tests.engine.inference.tiny_models import TOOL_RESPONSE_TOKENS, write_gguf_model
from tests.engine.runner.child_harness import make_instance

CONTEXT = 100
HELLO = (ChatMessage(role="user", content="hello"),)


@pytest.fixture(scope="module")
def tokenizer_metadata(tmp_path_factory):
    return TokenizerMetadata(write_gguf_model(tmp_path_factory.mktemp("model") / "m.gguf"))


@pytest.fixture
def make_request(tokenizer_metadata):
    def build(*, cancelled=lambda: False, sampling=None, **params):
        chat_params = ChatParams(messages=HELLO, sampling=Sampling(**(sampling or {})), **params)
        return Request("t-1", chat_params, cancelled, CONTEXT, tokenizer_metadata)

    return build


def make_progress_chunk(total, cache=0):
    return {
        "choices": [{"finish_reason": None, "text": ""}],
        "prompt_progress": {"total": total, "cache": cache, "processed": cache},
    }


def make_text_chunk(content, token_count, logprobs=None):
    choice = {"finish_reason": None, "text": content, "logprobs": logprobs and {"content": logprobs}}
    return {"choices": [choice], "timings": {"predicted_n": token_count}}


def make_final_chunk(reason, token_count):
    return {"choices": [{"finish_reason": reason, "text": ""}], "timings": {"predicted_n": token_count}}


def feed_chunks(request, *chunks):
    """Feed chunks until the request finishes. Return its outputs, ending with the result."""
    outputs = []
    for chunk in chunks:
        outputs += request.process_chunk(chunk)
        if request.is_finished:
            break
    return outputs + list(request.finish())


def extract_deltas(outputs):
    return [
        (output.text, output.tokens)
        for output in outputs
        if isinstance(output, TextDelta) and (output.text or output.tokens)
    ]


def test_eos_token_is_excluded_from_text_and_usage(make_request):
    request = make_request(sampling={"seed": 3})
    *deltas, result = feed_chunks(
        request,
        make_progress_chunk(9, 4),
        make_text_chunk("a", 1),
        make_text_chunk("\u00e9", 3),
        make_text_chunk("<end>", 4),
        make_final_chunk("stop", 4),
    )
    assert extract_deltas(deltas) == [("a", 1), ("\u00e9", 2)]
    assert isinstance(result, GenerationResult)
    assert (result.reason, result.seed) == ("stop", 3)
    usage = result.usage
    assert (usage.prompt_tokens, usage.cached_tokens, usage.tokens) == (9, 4, 3)


def test_special_token_that_does_not_end_generation_is_text(make_request):
    *deltas, result = feed_chunks(
        make_request(),
        make_progress_chunk(9),
        make_text_chunk("<look>", 1),
        make_text_chunk("a", 2),
        make_text_chunk("<end>", 3),
        make_final_chunk("length", 3),
    )
    assert extract_deltas(deltas) == [("<look>", 1), ("a", 1), ("<end>", 1)]
    assert (result.reason, result.usage.tokens) == ("length", 3)


def test_truncated_response_counts_all_tokens(make_request):
    """The last token may be a partial character that produced no text."""
    *deltas, result = feed_chunks(
        make_request(), make_progress_chunk(9), make_text_chunk("a", 1), make_final_chunk("length", 2)
    )
    assert sum(delta.tokens for delta in deltas) == result.usage.tokens == 2
    assert result.reason == "length"


def test_stop_strings_are_matched_locally(make_request):
    request = make_request(stop=("cd",))
    assert "stop" not in request.build_payload()
    *deltas, result = feed_chunks(
        request,
        make_progress_chunk(9),
        make_text_chunk("abc", 1),
        make_text_chunk("dx", 2),
        make_text_chunk("never", 3),
    )
    assert "".join(delta.text for delta in deltas) == "ab"
    assert (result.reason, result.usage.tokens) == ("stop", 2)
    *deltas, result = feed_chunks(make_request(stop=("cd",)), make_text_chunk("abc", 1), make_final_chunk("stop", 2))
    assert "".join(delta.text for delta in deltas) == "abc", "buffered text must be flushed at the end"


def test_tool_call_is_parsed_from_text(make_request):
    chunks = [make_text_chunk(part, count) for count, part in enumerate((*TOOL_RESPONSE_TOKENS, "<end>"), 1)]
    *outputs, _ = feed_chunks(
        make_request(tools=(Tool(name="look"),)), *chunks, make_final_chunk("stop", len(TOOL_RESPONSE_TOKENS) + 1)
    )
    assert [(output.kind, output.text) for output in outputs if isinstance(output, TextDelta) and output.text] == [
        ("reasoning", "hm"),
        ("text", "Yes."),
    ]
    assert [output.name for output in outputs if isinstance(output, ToolCall)] == ["look"]


def test_generation_stops_when_json_is_complete(make_request):
    request = make_request(json_schema='{"enum": ["no"]}', sampling={"max_tokens": 2})
    assert request.build_payload()["grammar"].startswith("%llguidance {}\nstart: %json {")
    *deltas, result = feed_chunks(
        request, make_text_chunk('"n', 1), make_text_chunk('o"', 2), make_final_chunk("length", 2)
    )
    assert (extract_deltas(deltas), result.reason) == ([('"n', 1), ('o"', 1)], "stop")
    request = make_request(json_schema='{"enum": ["no"]}')
    request.build_payload()
    with pytest.raises(EngineError, match="cannot enforce the JSON schema"):
        feed_chunks(request, make_text_chunk("so", 1))


def test_logprobs_are_emitted_with_their_text(make_request):
    alternative = {"id": 4, "token": "#", "bytes": [35], "logprob": -1.7e308}
    logprobs = [{"id": 3, "token": "", "bytes": [195], "logprob": -0.5, "top_logprobs": [alternative]}]
    request = make_request(top_logprobs=1, stop=("ab",))
    assert request.build_payload()["n_probs"] == 1
    *deltas, _ = feed_chunks(
        request,
        make_text_chunk("a", 1, logprobs),
        make_text_chunk("c", 2, logprobs),
        make_text_chunk("<end>", 3, logprobs),
        make_final_chunk("stop", 3),
    )
    assert [len(delta.logprobs) for delta in deltas if delta.tokens] == [0, 2]
    [entry, _] = deltas[1].logprobs
    assert (entry.text, entry.logprob, entry.top[0].logprob) == ("\N{REPLACEMENT CHARACTER}", -0.5, -9999)


def test_cancellation_takes_effect_on_next_chunk(make_request):
    [result] = feed_chunks(make_request(cancelled=lambda: True), make_progress_chunk(9), make_text_chunk("a", 1))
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
def test_server_errors_map_to_error_codes(make_request, error, code, message):
    with pytest.raises(EngineError, match=message) as raised:
        make_request().process_chunk({"error": error})
    assert raised.value.code == code


def test_missing_finish_reason_is_an_error(make_request):
    with pytest.raises(EngineError, match="without a finish reason"):
        feed_chunks(make_request(), make_text_chunk("a", 1))


@pytest.mark.parametrize(("prefill", "temperature"), [("<think>So", 1.0), ("So", 0.7)])
def test_the_makers_settings_follow_the_mode_and_the_server_applies_their_penalty(tmp_path, prefill, temperature):
    metadata = TokenizerMetadata(write_gguf_model(tmp_path / "m.gguf"), "unsloth/Qwen3.5-9B-GGUF:Q4_K_M")
    params = ChatParams(messages=(*HELLO, ChatMessage(role="assistant", content=prefill)))
    payload = Request("t-1", params, lambda: False, CONTEXT, metadata).build_payload()
    expected = {"temperature": temperature, "top_k": 20, "presence_penalty": 1.5, "penalized_prompt_tokens": 0}
    assert {name: payload[name] for name in expected} == expected


def test_default_sampling_matches_other_engines(make_request):
    payload = make_request().build_payload()
    names = ("temperature", "top_k", "top_p", "min_p", "repeat_penalty", "n_predict")
    assert [payload[name] for name in names] == [0.7, 0, 1.0, math.exp(-20 * 0.7), 1.0, -1]
    assert make_request(sampling={"seed": 2**32 - 1}).build_payload()["seed"] != 2**32 - 1, (
        "llama.cpp treats this value as a request for a random seed"
    )


def run_samplers(logits, payload):
    """Return the probabilities that a payload's samplers leave, if the three likeliest tokens have occurred before."""
    weights = np.exp(np.sort(logits)[::-1])
    for name in payload["samplers"]:
        order = np.argsort(-weights)
        if name == "penalties":
            weights[:3] /= math.exp(payload.get("presence_penalty", 0))
        elif name == "top_k" and payload[name]:
            weights[order[payload[name] :]] = 0
        elif name == "top_p" and payload[name] < 1:
            weights[order[1:][weights[order].cumsum()[:-1] >= payload[name] * weights.sum()]] = 0
        elif name == "min_p":
            weights[weights < payload[name] * weights.max()] = 0
        elif name == "temperature":
            weights **= 1 / payload[name]
    return weights / weights.sum()


@pytest.mark.parametrize(
    ("sampling", "first"),
    [
        ({"top_p": 0.9}, "min_p"),
        ({"presence_penalty": 2}, "min_p"),
        ({"presence_penalty": 1.5, "top_k": 20, "top_p": 0.95}, "min_p"),
        ({"presence_penalty": 1.5, "min_p": 0.1, "top_p": 0.9}, "penalties"),
    ],
)
def test_filtering_before_the_slow_samplers_keeps_the_distribution(make_request, sampling, first):
    for temperature in (0.05, 0.7, 2):
        payload = make_request(sampling=sampling | {"temperature": temperature}).build_payload()
        plain = payload | {"samplers": ["penalties", "top_k", "top_p", "min_p", "temperature"], "min_p": 0} | sampling
        assert payload["samplers"][0] == first
        for logits in np.random.default_rng(0).normal(0, 4, (10, 200)):
            np.testing.assert_allclose(run_samplers(logits, payload), run_samplers(logits, plain), atol=1e-6)


def test_leading_special_token_prevents_duplicate_bos(tokenizer_metadata):
    """A chat template may emit the BOS token that llama.cpp also prepends to text prompts."""
    assert tokenizer_metadata.split_leading_special_token("<end>[user]") == [
        tokenizer_metadata.vocab_size - 1,
        "[user]",
    ]
    assert tokenizer_metadata.split_leading_special_token("[user]<end>") == ["[user]<end>"]


@pytest.mark.parametrize(("raw", "first"), [(None, "Hi"), (True, " Hi")])
def test_sentencepiece_leading_space_is_stripped_only_in_a_new_turn(tmp_path, raw, first):
    fields = make_metadata(
        tokenizer__ggml__model=(STRING, "llama"), tokenizer__chat_template=(STRING, "{{ messages }}")
    )
    (tmp_path / "m.gguf").write_bytes(make_gguf(fields))
    metadata = TokenizerMetadata(tmp_path / "m.gguf")
    request = Request("t-1", ChatParams(messages=HELLO, raw=raw), lambda: False, CONTEXT, metadata)
    assert extract_deltas(
        feed_chunks(request, make_text_chunk(" Hi", 1), make_text_chunk(" you", 2), make_final_chunk("stop", 3))
    ) == [(first, 1), (" you", 1)]


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("a</s> b c", ["a</s", 1, "b c</s>"]),
        ("</s>\u00e9 ", ["</s", 1, 3 + 0xC3, 3 + 0xA9, 2, "</s>"]),
        ("</s></s>", ["</s", 1, 3 + ord("<"), 3 + ord("/"), 3 + ord("s"), "", 1, "</s>"]),
    ],
)
def test_sentencepiece_adds_no_space_inside_control_token_text(tmp_path, text, expected):
    """The server puts a space before each text of a prompt, unless it starts with a control token."""
    fields = make_metadata(
        tokenizer__ggml__model=(STRING, "llama"),
        tokenizer__ggml__tokens=(ARRAY, pack_string_array("</s>", ">", "\u2581", "<0x00>", "x" * 9)),
        tokenizer__ggml__eos_token_id=(UINT32, 0),
        tokenizer__chat_template=(STRING, "{{ messages[0].content }}</s>"),
    )
    (tmp_path / "m.gguf").write_bytes(make_gguf(fields))
    params = ChatParams(messages=(ChatMessage(role="user", content=text),))
    request = Request("t-1", params, lambda: False, CONTEXT, TokenizerMetadata(tmp_path / "m.gguf"))
    assert request.build_payload()["prompt"] == expected


def test_sampling_defaults_come_from_the_header(tmp_path):
    fields = make_metadata(general__sampling__top_k=(UINT32, 2), general__sampling__temp=(UINT32, 1))
    (tmp_path / "m.gguf").write_bytes(make_gguf(fields))
    params = ChatParams(messages=HELLO, raw=True, sampling=Sampling(temperature=0.5))
    payload = Request("t-1", params, lambda: False, CONTEXT, TokenizerMetadata(tmp_path / "m.gguf")).build_payload()
    assert (payload["top_k"], payload["temperature"]) == (2, 0.5)


def test_truncated_gguf_error_names_file(tmp_path):
    for size in (100, 0):
        (tmp_path / "m.gguf").write_bytes(make_gguf()[:size])
        with pytest.raises(EngineError, match=r"m\.gguf: ") as raised:
            TokenizerMetadata(tmp_path / "m.gguf")
        assert raised.value.code == "bad_model"


def test_a_large_token_limit_costs_no_slot(tokenizer_metadata):
    """The KV cache fits two full contexts, but a request reserves its output a step at a time."""
    instance = make_instance("llamacpp", context=4096)
    engine = LlamaCppEngine(EngineConfig(instance, instance.shards[0], 1, "auto", Path()), "")

    def count_slots(prompt_tokens):
        engine._running.clear()
        while engine.max_concurrent_requests > len(engine._running):
            params = ChatParams(messages=HELLO, sampling=Sampling(max_tokens=32000))
            request = Request("t-1", params, lambda: False, 4096, tokenizer_metadata)
            request.process_chunk(make_progress_chunk(prompt_tokens))
            engine._running[f"{len(engine._running)}"] = request
        return len(engine._running)

    assert (count_slots(9), count_slots(4000)) == (MAX_SLOTS, 2)


def test_tokens_are_reserved_before_server_tokenizes_prompt(make_request):
    """This allows simultaneous requests to be admitted together."""
    request = make_request(sampling={"max_tokens": 3})
    prompt = "".join(part for part in request.build_payload()["prompt"] if isinstance(part, str))
    assert len(prompt) + 3 <= request.reserved_tokens < CONTEXT


def test_checkpoint_of_multi_token_characters_stays_one_prompt(make_request):
    request = make_request(raw=True, checkpoint={"request_id": "q", "seed": 0, "tokens": [(5, None, "\u00e9", 2)]})
    request.replay()
    assert request.build_payload()["prompt"] == ["hello\u00e9"]
