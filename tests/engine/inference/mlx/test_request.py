"""Prompt building and output parsing for an MLX request, with scripted tokens instead of a model."""

import itertools
import json
from dataclasses import replace

import mlx.core as mx
import pytest
from tokenizers import Tokenizer

from exo_cli.engine.core.chunks import GeneratedToken
from exo_cli.engine.core.sampling import Sampling
from exo_cli.engine.core.tasks import ChatMessage, ChatParams, PartialResponse
from exo_cli.engine.core.tools import Tool, ToolCall
from exo_cli.engine.inference import EngineError, GenerationResult, TextDelta
from exo_cli.engine.inference.mlx.generation.request import Request
from exo_cli.engine.inference.text.tokenizer import load_tokenizer
from exo_cli.engine.inference.text.tool_detection import detect_tool_format
from exo_cli.engine.store.sampling_defaults import find_sampling_defaults
from tests.engine.inference.tiny_models import CONFIGS, write_tokenizer

TEMPLATE = """\
{% for tool in tools or () %}<tools>{{ tool.function.name }}: {{ tool.function.parameters | tojson }}</tools>
{%- endfor %}
{% for message in messages %}[{{ message.role }}{{ " of " + message.name if message.name }}]{{ message.content }}
{%- for call in message.tool_calls or () %}<tool_call>{{ call.function | tojson }}</tool_call>{{ call.id }}
{%- endfor %}{{ message.tool_call_id }}
{%- endfor %}[assistant]{% if enable_thinking is not false %}<think>
{% endif %}"""
HELLO = ChatMessage(role="user", content="hello <think>")
WEATHER = Tool(name="weather", parameters={"type": "object"})
OTHER_TOOL = Tool(name="other")
CALL_BODY = '{"name": "weather", "arguments": {"city": "Rome"}}</tool_call>'


@pytest.fixture
def folder(tmp_path):
    """A tokenizer directory with reasoning tokens and a tool-calling template."""
    write_tokenizer(tmp_path)
    tokenizer = Tokenizer.from_file(str(tmp_path / "tokenizer.json"))
    tokenizer.add_tokens(["<think>", "</think>"])
    tokenizer.save(str(tmp_path / "tokenizer.json"))
    settings = json.loads((tmp_path / "tokenizer_config.json").read_text())
    (tmp_path / "tokenizer_config.json").write_text(json.dumps({**settings, "chat_template": TEMPLATE}))
    return tmp_path


@pytest.fixture
def model_tokenizer(folder):
    return load_tokenizer(folder, {**CONFIGS["qwen3"], "vocab_size": 260})


@pytest.fixture
def generate(model_tokenizer):
    return lambda *args, **params: run_request(model_tokenizer, *args, **params)


@pytest.fixture
def generate_harmony(folder):
    """Like `generate`, for a model that uses gpt-oss's Harmony format."""
    settings = json.loads((folder / "tokenizer_config.json").read_text())
    template = (
        "{{ tools or '' }}{% for message in messages %}{{ message.content }}{% for call in message.tool_calls or () %}"
        " to=functions.{{ call.function.name }}<|message|>{{ call.function.arguments | tojson }}{% endfor %}"
        "{% endfor %}<|start|>assistant"
    )
    (folder / "tokenizer_config.json").write_text(json.dumps({**settings, "chat_template": template}))
    tokenizer = Tokenizer.from_file(str(folder / "tokenizer.json"))
    tokenizer.add_tokens(["<|channel|>"])
    tokenizer.save(str(folder / "tokenizer.json"))
    harmony_tokenizer = load_tokenizer(folder, {**CONFIGS["gpt_oss"], "vocab_size": 260})
    return lambda *args, **params: run_request(harmony_tokenizer, *args, **params)


def run_request(tokenizer, text, *messages, max_tokens=None, **params):
    """Feed `text` to a request as model output. Return the prompt, text by kind, tool calls and result.

    If `text` is a list, each part is tokenized separately.
    """
    chat_params = ChatParams(messages=messages or (HELLO,), sampling=Sampling(max_tokens=max_tokens), **params)
    request = Request("t-1", chat_params, lambda: False, tokenizer, 5000)
    outputs, parts = [], [text] if isinstance(text, str) else text
    for token in [*itertools.chain(*map(tokenizer.encode, parts)), *tokenizer.eos_token_ids]:
        outputs += request.append_token(token)
        if request.finish_reason:
            break
    outputs += request.finish(request.finish_reason)
    texts = {"reasoning": "", "text": ""}
    for output in outputs:
        if isinstance(output, TextDelta):
            texts[output.kind] += output.text
    calls = [(output.name, json.loads(output.arguments)) for output in outputs if isinstance(output, ToolCall)]
    (result,) = (output for output in outputs if isinstance(output, GenerationResult))
    return (
        tokenizer.decode(request.prompt),
        {kind: content for kind, content in texts.items() if content},
        calls,
        result,
    )


def test_reasoning_follows_the_templates_default(generate):
    prompt, texts, _, result = generate("hm</think>\n\nyes")
    assert prompt.endswith("[user]hello <think>[assistant]<think>\n")
    assert texts == {"reasoning": "hm", "text": "yes"}
    assert (result.reason, result.usage.tokens) == ("stop", 8)


def test_think_false_disables_reasoning(generate):
    prompt, texts, _, _ = generate("yes", think=False)
    # A <think> tag in the user's message must not start a reasoning block.
    assert prompt.endswith("hello <think>[assistant]")
    assert texts == {"text": "yes"}


def test_tools_are_rendered_and_calls_are_parsed(generate):
    prompt, texts, calls, result = generate(f"so</think><tool_call>{CALL_BODY}", tools=(WEATHER, OTHER_TOOL))
    assert prompt.startswith('<tools>weather: {"type": "object"}</tools><tools>other: {"type": "object", "prop')
    assert (texts, calls) == ({"reasoning": "so"}, [("weather", {"city": "Rome"})])
    assert result.reason == "stop"


def test_grammar_applies_only_inside_a_call_and_allows_quoted_markers(model_tokenizer):
    params = ChatParams(messages=(HELLO,), tools=(WEATHER,), sampling=Sampling(temperature=0), think=False)
    request, calls = Request("t", params, lambda: False, model_tokenizer, 5000), []
    for text, is_batched in (
        ("So.", True),
        (' <tool_call>{"name', False),
        (CALL_BODY[6:].replace("Rome", "<think>"), True),
    ):
        for token in model_tokenizer.encode(text):
            logits = (mx.arange(260) == token)[None].astype(mx.float32)
            assert request.sampler.sample(logits, 0)[0].tolist() == [token]
            calls += [output.arguments for output in request.append_token(token) if isinstance(output, ToolCall)]
        assert (request.sampler.is_pure_greedy, request.has_grammar) == (is_batched, not is_batched)
    assert calls == ['{"city": "<think>"}']


def test_call_continues_without_a_grammar_that_the_vocabulary_cannot_have(generate, model_tokenizer, monkeypatch):
    def fail(*_):
        raise EngineError("too complex")

    monkeypatch.setattr(model_tokenizer.grammar_compiler, "create_grammar", fail)
    _, _, calls, result = generate(f"<tool_call>{CALL_BODY}", tools=(WEATHER,), think=False)
    assert (calls, result.usage.call_issues) == ([("weather", {"city": "Rome"})], {"unconstrained": 1})
    with pytest.raises(EngineError, match="too complex"):
        generate(CALL_BODY, tools=(WEATHER,), tool_choice="required")


def test_call_cut_inside_a_character_keeps_the_whole_ones(generate):
    tool = Tool(name="weather", parameters={"properties": {"city": {"const": "鯨鰐鷲"}}}, strict=True)
    whole = '<tool_call>{"name": "weather", "arguments": {"city": "鯨鰐'
    _, texts, _, _ = generate(f"{whole}鷲", tools=(tool,), think=False, max_tokens=len(whole.encode()) + 1)
    assert texts == {"text": whole}


def test_truncated_tool_call_is_text(generate):
    _, texts, calls, result = generate(f"<tool_call>{CALL_BODY}", tools=(WEATHER,), think=False, max_tokens=20)
    assert (texts, calls, result.reason) == ({"text": f"<tool_call>{CALL_BODY}"[:20]}, [], "length")


def test_tool_choice_forces_or_disables_calls(generate):
    prompt, _, calls, _ = generate(CALL_BODY, tools=(WEATHER, OTHER_TOOL), tool_choice="weather")
    assert "other" not in prompt
    assert prompt.endswith("<think>\n\n</think>\n\n<tool_call>")
    assert calls == [("weather", {"city": "Rome"})]
    prompt, texts, _, _ = generate(f"<tool_call>{CALL_BODY}", tools=(WEATHER,), tool_choice="none", think=False)
    assert "<tools>weather" in prompt
    assert texts == {"text": f"<tool_call>{CALL_BODY}"}


def test_generation_stops_after_first_call_without_parallel_calls(generate):
    _, _, calls, result = generate(f"<tool_call>{CALL_BODY}" * 2, tools=(WEATHER,), several_calls=False, think=False)
    assert (len(calls), result.reason) == (1, "stop")


def test_tool_results_are_rendered_with_matching_call_id(generate):
    call = ToolCall(id="toolu_1", name="weather", arguments='{"city": "Rome"}')
    turns = (HELLO, ChatMessage(role="assistant", content="", calls=(call,)))
    prompt, *_ = generate(
        "fine", *turns, ChatMessage(role="tool", content="sunny", call_id="toolu_1"), tools=(WEATHER,)
    )
    before, _, rest = prompt.partition("</tool_call>")
    # The ID is normalized to nine alphanumeric characters, which every template accepts.
    assert before.endswith('<tool_call>{"name": "weather", "arguments": {"city": "Rome"}}')
    assert rest[:9].isalnum()
    assert rest[9:].startswith(f"[tool of weather]sunny{rest[:9]}[assistant]")


def test_harmony_prompt_selects_channel_for_request(generate_harmony):
    analysis = "<|channel|>analysis<|message|>hm<|end|><|start|>assistant"
    prompt, texts, _, _ = generate_harmony(f"{analysis}<|channel|>final<|message|>yes")
    assert prompt.endswith("<|start|>assistant")
    assert texts == {"reasoning": "hm", "text": "yes"}
    prompt, texts, _, _ = generate_harmony("yes", think=False)
    assert prompt.endswith("<|start|>assistant<|channel|>final<|message|>")
    assert texts == {"text": "yes"}
    prompt, texts, _, _ = generate_harmony([*'{"a":"<|end|>"}'], json_schema='{"type": "object"}')
    assert prompt.endswith("<|start|>assistant<|channel|>final<|message|>")
    assert texts == {"text": '{"a":"<|end|>"}'}
    prompt, _, calls, _ = generate_harmony(
        'weather <|constrain|>json<|message|>{"a": 1}', tools=(WEATHER,), tool_choice="required"
    )
    assert prompt.endswith("<|start|>assistant<|channel|>commentary to=functions.")
    assert calls == [("weather", {"a": 1})]


def test_json_schema_disables_reasoning_and_stops_after_value(generate):
    content = '{"a":"<think>x</think>"}'
    prompt, texts, _, result = generate([*content, "more"], json_schema='{"type": "object"}', think=True)
    assert prompt.endswith("hello <think>[assistant]")
    assert (texts, result.reason) == ({"text": content}, "stop")


@pytest.fixture
def collect_logprobs(model_tokenizer):
    def collect(text, **params):
        """Return (kind, text, logprob tokens) for each non-empty delta."""
        params = ChatParams(messages=(HELLO,), top_logprobs=0, **params)
        request, outputs = Request("t-1", params, lambda: False, model_tokenizer, 5000), []
        for token in model_tokenizer.encode(text):
            request.sampler.sample(mx.zeros((1, 300)), len(request.output_tokens))
            outputs += request.append_token(token)
            if request.finish_reason:
                break
        outputs += request.finish("stop")
        deltas = [
            (output.kind, output.text, list(output.logprobs)) for output in outputs if isinstance(output, TextDelta)
        ]
        assert [entry.token for *_, logprobs in deltas for entry in logprobs] == request.output_tokens
        return [
            (kind, content, [entry.text for entry in logprobs])
            for kind, content, logprobs in deltas
            if content or logprobs
        ]

    return collect


def test_logprobs_are_emitted_with_their_text(collect_logprobs):
    assert collect_logprobs("m</think>yes", stop=("es!",)) == [
        ("reasoning", "m", ["m"]),
        ("text", "", ["</think>"]),
        ("text", "y", ["y"]),
        ("text", "es", ["e", "s"]),
    ]


@pytest.mark.parametrize(
    ("content", "params"),
    [
        ("m</think>\n\né yes", {}),
        ("m</think>it stops here", {"stop": ("stops",)}),
        (f"m</think><tool_call>{CALL_BODY} then", {"tools": (WEATHER,)}),
        (f"m</think><tool_call>{CALL_BODY}"[:40], {"tools": (WEATHER,)}),
    ],
)
def test_each_logprob_is_emitted_exactly_once(collect_logprobs, content, params):
    assert collect_logprobs(content, **params)[0] == ("reasoning", "m", ["m"])


@pytest.mark.parametrize(
    ("params", "message"),
    [
        ({"tool_choice": "weather"}, "does not match any tool"),
    ],
)  # fmt: skip
def test_invalid_tool_parameters_are_rejected(generate, params, message):
    with pytest.raises(EngineError, match=message) as raised:
        generate("", **params)
    assert raised.value.code == "bad_request"


def test_prompt_token_outside_model_vocabulary_is_rejected(model_tokenizer):
    """The lookup would read past the end of the embedding table."""
    raw = ChatParams(messages=(HELLO,), raw=True)
    small = replace(model_tokenizer, vocab_size=max(model_tokenizer.encode(HELLO.content)))
    with pytest.raises(
        EngineError, match=rf"token ID {small.vocab_size} is out of range \(vocabulary size {small.vocab_size}\)"
    ) as raised:
        Request("t", raw, lambda: False, small, 500)
    assert raised.value.code == "bad_request"
    assert Request("t", raw, lambda: False, replace(small, vocab_size=small.vocab_size + 1), 500).prompt


def test_generic_format_is_used_without_template_support(tmp_path):
    write_tokenizer(tmp_path)
    tokenizer = load_tokenizer(tmp_path, CONFIGS["llama"])
    call = ChatMessage(role="assistant", content="", calls=(ToolCall(id="1", name="weather"),))
    history = (HELLO, call, ChatMessage(role="tool", content="sunny", call_id="1"))
    output = '<tool_call>\n{"name": "weather", "arguments": {}}\n</tool_call>'
    prompt, texts, calls, _ = run_request(tokenizer, f"Again.{output}", *history, tools=(WEATHER,))
    assert (texts, calls) == ({"text": "Again."}, [("weather", {})])
    assert '"name": "weather"' in prompt.partition("[user]")[0]
    turns = f"[assistant]{output}[user]<tool_response>\nsunny\n</tool_response>[assistant]"
    assert prompt.endswith(turns)
    assert run_request(tokenizer, "", *history)[0] == f"[user]{HELLO.content}{turns}"


def test_harmony_allows_call_or_json_without_reasoning(generate_harmony):
    params = {"tools": (WEATHER,), "json_schema": '{"type": "object"}'}
    prompt, texts, calls, _ = generate_harmony('commentary to=functions.weather<|message|>{"a": 1}', **params)
    assert prompt.endswith("analysis<|message|><|end|><|start|>assistant<|channel|>")
    assert (texts, calls) == ({}, [("weather", {"a": 1})])
    assert generate_harmony('final<|message|>{"a":"<|end|>"} more', **params)[1] == {"text": '{"a":"<|end|>"}'}


@pytest.mark.long
def test_prompts_and_markers_match_mlx_lm(folder):
    native = load_tokenizer(folder, CONFIGS["qwen3"])
    fallback = load_tokenizer(folder, {**CONFIGS["qwen3"], "model_type": "unlisted"})
    call = ToolCall(id="toolu_1", name="weather")
    messages = (HELLO, ChatMessage(role="assistant", content="", reasoning="so", calls=(call,)))
    for think in (None, True, False):
        assert native.apply_chat_template(messages, (WEATHER,), think) == fallback.apply_chat_template(
            messages, (WEATHER,), think
        )
    assert native.reasoning_markers == fallback.reasoning_markers
    assert detect_tool_format(native.template) is detect_tool_format(fallback.template)
    assert native.encode("a<think>") == fallback.encode("a<think>")


@pytest.mark.parametrize(("budget", "reasoning"), [(0, ""), (3, "aaa"), (4, "aaa\u00e9")])
def test_reasoning_budget_forces_the_end_marker_between_characters(model_tokenizer, budget, reasoning):
    params = ChatParams(messages=(HELLO,), sampling=Sampling(temperature=0, max_tokens=30), reasoning_budget=budget)
    request, outputs = Request("t-1", params, lambda: False, model_tokenizer, 5000), []
    preferred = itertools.chain(model_tokenizer.encode("aaa\u00e9"), itertools.repeat(*model_tokenizer.encode("b")))
    [end] = model_tokenizer.encode("</think>")
    while request.finish_reason is None:
        logits = mx.zeros((1, 260)).at[0, next(preferred)].add(2).at[0, end].add(1)
        outputs += request.append_token(request.sampler.sample(logits, len(request.output_tokens))[0].item())
    *_, result = request.finish(request.finish_reason)
    assert "".join(output.text for output in outputs if output.kind == "reasoning") == reasoning
    assert "".join(output.text for output in outputs if output.kind == "text").endswith("bbb")
    assert result.usage.reasoning_tokens == len(reasoning.encode()) + 1


def test_reasoning_that_resumes_in_a_smaller_context_ends_at_once(model_tokenizer):
    tokens = tuple(GeneratedToken(token, None) for token in model_tokenizer.encode("a" * 60))
    checkpoint = PartialResponse(request_id="t-1", seed=1, tokens=tokens)
    params = ChatParams(messages=(HELLO,), sampling=Sampling(temperature=0), checkpoint=checkpoint)
    request = Request("t-2", params, lambda: False, model_tokenizer, 100)
    [end] = model_tokenizer.encode("</think>")
    logits = mx.zeros((1, 260)).at[0, tokens[0].token_id].add(2).at[0, end].add(1)
    assert request.sampler.sample(logits, 60)[0].item() == end


@pytest.mark.parametrize(("think", "expected"), [(None, 0), (False, 1)])
def test_the_makers_penalty_follows_the_mode(model_tokenizer, think, expected):
    tokenizer = replace(
        model_tokenizer, sampling_defaults=find_sampling_defaults("Qwen/Qwen3.8-27B", Sampling(top_k=1))
    )
    request = Request("t-1", ChatParams(messages=(HELLO,), think=think), lambda: False, tokenizer, 100)
    request.append_token(0)
    assert request.sampler.sample(mx.zeros((1, 260)).at[0, 0].add(2).at[0, 1].add(1), 1)[0].item() == expected


def test_logprobs_of_partial_characters_have_their_bytes(model_tokenizer):
    params = ChatParams(messages=(HELLO,), sampling=Sampling(temperature=0), top_logprobs=1)
    request, logprobs = Request("t-1", params, lambda: False, model_tokenizer, 5000), []
    for token in model_tokenizer.encode("\u20ac"):
        request.sampler.sample(mx.zeros((1, 260)).at[0, token].add(1), len(request.output_tokens))
        logprobs += (entry for output in request.append_token(token) for entry in output.logprobs)
    assert [(entry.data, entry.top[0].data) for entry in logprobs] == [((byte,),) * 2 for byte in "\u20ac".encode()]
