"""One request from its prompt to its result, without a model: the tokens are given."""

import itertools
import json
from dataclasses import replace

import mlx.core as mx
import pytest
from tokenizers import Tokenizer

from exo_cli.engine.core.tasks import ChatMessage, ChatParams, Sampling
from exo_cli.engine.core.tools import Tool, ToolCall
from exo_cli.engine.inference import EngineError, GenerationResult, TextDelta
from exo_cli.engine.inference.mlx.request import Request
from exo_cli.engine.inference.text.tokenizer import load_tokenizer
from tests.engine.inference.tiny_models import CONFIGS, write_tokenizer

TEMPLATE = """\
{% for tool in tools or () %}<tools>{{ tool.function.name }}: {{ tool.function.parameters | tojson }}</tools>
{%- endfor %}
{% for message in messages %}[{{ message.role }}{{ " of " + message.name if message.name }}]{{ message.content }}
{%- for call in message.tool_calls or () %}<tool_call>{{ call.function | tojson }}</tool_call>{{ call.id }}
{%- endfor %}{{ message.tool_call_id }}
{%- endfor %}[assistant]{% if enable_thinking %}<think>
{% endif %}"""
HELLO = ChatMessage(role="user", content="hello <think>")
WEATHER = Tool(name="weather", parameters={"type": "object"})
OTHER = Tool(name="other")
CALLED = '{"name": "weather", "arguments": {"city": "Rome"}}</tool_call>'


@pytest.fixture
def folder(tmp_path):
    """A vocabulary that can think and call."""
    write_tokenizer(tmp_path)
    tokenizer = Tokenizer.from_file(str(tmp_path / "tokenizer.json"))
    tokenizer.add_tokens(["<think>", "</think>"])
    tokenizer.save(str(tmp_path / "tokenizer.json"))
    settings = json.loads((tmp_path / "tokenizer_config.json").read_text())
    (tmp_path / "tokenizer_config.json").write_text(json.dumps({**settings, "chat_template": TEMPLATE}))
    return tmp_path


@pytest.fixture
def vocabulary(folder):
    return load_tokenizer(folder, {**CONFIGS["qwen3"], "vocab_size": 260})


@pytest.fixture
def ask(vocabulary):
    return lambda *words, **params: answered(vocabulary, *words, **params)


@pytest.fixture
def ask_on_channels(folder):
    """The same of a model that answers as gpt-oss does."""
    settings = json.loads((folder / "tokenizer_config.json").read_text())
    template = "{% if tools %}tools{% endif %}{{ messages[0].content }}<|start|>assistant{# <|channel|> #}"
    (folder / "tokenizer_config.json").write_text(json.dumps({**settings, "chat_template": template}))
    tokenizer = Tokenizer.from_file(str(folder / "tokenizer.json"))
    tokenizer.add_tokens(["<|channel|>"])
    tokenizer.save(str(folder / "tokenizer.json"))
    vocabulary = load_tokenizer(folder, {**CONFIGS["gpt_oss"], "vocab_size": 260})
    return lambda *words, **params: answered(vocabulary, *words, **params)


def answered(vocabulary, text, *messages, max_tokens=None, **params):
    """The prompt, and what comes of a model that says this: a text, or parts whose tokens do not reach further."""
    asked = ChatParams(messages=messages or (HELLO,), sampling=Sampling(max_tokens=max_tokens), **params)
    request = Request("t-1", asked, lambda: False, vocabulary, 5000)
    made, parts = [], [text] if isinstance(text, str) else text
    for token in [*itertools.chain(*map(vocabulary.encode, parts)), *vocabulary.eos_token_ids]:
        made += request.append_token(token)
        if request.finish_reason:
            break
    made += request.finish(request.finish_reason)
    texts = {"reasoning": "", "text": ""}
    for each in made:
        if isinstance(each, TextDelta):
            texts[each.kind] += each.text
    calls = [(each.name, json.loads(each.arguments)) for each in made if isinstance(each, ToolCall)]
    (result,) = (each for each in made if isinstance(each, GenerationResult))
    return vocabulary.decode(request.prompt), {kind: said for kind, said in texts.items() if said}, calls, result


def test_a_prompt_that_lets_the_model_think(ask):
    prompt, texts, _, result = ask("hm</think>\n\nyes")
    assert prompt.endswith("[user]hello <think>[assistant]<think>\n")
    assert texts == {"reasoning": "hm", "text": "yes"}
    assert (result.reason, result.usage.tokens) == ("stop", 8)


def test_a_model_that_is_not_to_think(ask):
    prompt, texts, _, _ = ask("yes", think=False)
    # What the user wrote opens nothing.
    assert prompt.endswith("hello <think>[assistant]")
    assert texts == {"text": "yes"}


def test_tools_are_offered_and_called(ask):
    prompt, texts, calls, result = ask(f"so</think><tool_call>{CALLED}", tools=(WEATHER, OTHER))
    assert prompt.startswith('<tools>weather: {"type": "object"}</tools><tools>other: {"type": "object", "prop')
    assert (texts, calls) == ({"reasoning": "so"}, [("weather", {"city": "Rome"})])
    assert result.reason == "stop"


def test_a_call_that_is_cut_off_is_text(ask):
    _, texts, calls, result = ask(f"<tool_call>{CALLED}", tools=(WEATHER,), think=False, max_tokens=20)
    assert (texts, calls, result.reason) == ({"text": f"<tool_call>{CALLED}"[:20]}, [], "length")


def test_who_has_to_call_is_led_there(ask):
    prompt, _, calls, _ = ask(CALLED, tools=(WEATHER, OTHER), tool_choice="weather")
    assert "other" not in prompt
    assert prompt.endswith("<think>\n\n</think>\n\n<tool_call>")
    assert calls == [("weather", {"city": "Rome"})]
    prompt, texts, _, _ = ask(f"<tool_call>{CALLED}", tools=(WEATHER,), tool_choice="none", think=False)
    assert "<tools>" not in prompt
    assert texts == {"text": f"<tool_call>{CALLED}"}


def test_one_call_and_no_more(ask):
    _, _, calls, result = ask(f"<tool_call>{CALLED}" * 2, tools=(WEATHER,), several_calls=False, think=False)
    assert (len(calls), result.reason) == (1, "stop")


def test_a_conversation_with_results(ask):
    call = ToolCall(id="toolu_1", name="weather", arguments='{"city": "Rome"}')
    turns = (HELLO, ChatMessage(role="assistant", content="", calls=(call,)))
    prompt, *_ = ask("fine", *turns, ChatMessage(role="tool", content="sunny", call_id="toolu_1"), tools=(WEATHER,))
    called, _, rest = prompt.partition("</tool_call>")
    # The id is one that every template takes, and the same in both places.
    assert called.endswith('<tool_call>{"name": "weather", "arguments": {"city": "Rome"}}')
    assert rest[:9].isalnum()
    assert rest[9:].startswith(f"[tool of weather]sunny{rest[:9]}[assistant]")


def test_a_model_with_channels(ask_on_channels):
    thought = "<|channel|>analysis<|message|>hm<|end|><|start|>assistant"
    prompt, texts, _, _ = ask_on_channels(f"{thought}<|channel|>final<|message|>yes")
    assert prompt.endswith("<|start|>assistant")
    assert texts == {"reasoning": "hm", "text": "yes"}
    prompt, texts, _, _ = ask_on_channels("yes", think=False)
    assert prompt.endswith("<|start|>assistant<|channel|>final<|message|>")
    assert texts == {"text": "yes"}
    prompt, texts, _, _ = ask_on_channels([*'{"a":"<|end|>"}'], json_schema='{"type": "object"}')
    assert prompt.endswith("<|start|>assistant<|channel|>final<|message|>")
    assert texts == {"text": '{"a":"<|end|>"}'}
    prompt, _, calls, _ = ask_on_channels('weather<|message|>{"a": 1}', tools=(WEATHER,), tool_choice="required")
    assert prompt.endswith("<|start|>assistant<|channel|>commentary to=functions.")
    assert calls == [("weather", {"a": 1})]


def test_json_of_a_schema_is_the_whole_answer(ask):
    """Nothing in it is read as thoughts, though the prompt would have let the model think; nothing follows it."""
    said = '{"a":"<think>x</think>"}'
    prompt, texts, _, result = ask([*said, "more"], json_schema='{"type": "object"}', think=True)
    assert prompt.endswith("hello <think>[assistant]")
    assert (texts, result.reason) == ({"text": said}, "stop")


@pytest.fixture
def watch(vocabulary):
    def watch(text, **params):
        """What each piece says, and the tokens whose chances are told beside it."""
        params = ChatParams(messages=(HELLO,), top_logprobs=0, **params)
        request, made = Request("t-1", params, lambda: False, vocabulary, 5000), []
        for token in vocabulary.encode(text):
            request.sampler.sample(mx.zeros((1, 300)), 0)
            made += request.append_token(token)
            if request.finish_reason:
                break
        made += request.finish("stop")
        told = [(each.kind, each.text, list(each.logprobs)) for each in made if isinstance(each, TextDelta)]
        assert [chosen.token for *_, chances in told for chosen in chances] == request.output_tokens
        return [(kind, said, [chosen.text for chosen in chances]) for kind, said, chances in told if said or chances]

    return watch


def test_each_chance_is_told_beside_its_text(watch):
    assert watch("m</think>yes", stop=("es!",)) == [
        ("reasoning", "m", ["m"]),
        ("text", "", ["</think>"]),
        ("text", "y", ["y"]),
        ("text", "es", ["e", "s"]),
    ]


@pytest.mark.parametrize(
    ("said", "params"),
    [
        ("m</think>\n\né yes", {}),
        ("m</think>it stops here", {"stop": ("stops",)}),
        (f"m</think><tool_call>{CALLED} then", {"tools": (WEATHER,)}),
        (f"m</think><tool_call>{CALLED}"[:40], {"tools": (WEATHER,)}),
    ],
)
def test_no_chance_is_lost_or_told_twice(watch, said, params):
    assert watch(said, **params)[0] == ("reasoning", "m", ["m"])


@pytest.mark.parametrize(
    ("params", "says"),
    [
        ({"tool_choice": "weather"}, "no such tool"),
        ({"json_schema": "{}", "tools": (WEATHER,)}, "leave out one"),
        ({"messages": (ChatMessage(role="assistant", content="", calls=(ToolCall(id="1", name="a", arguments="["),)),)},
         "no JSON object"),
    ],
)  # fmt: skip
def test_what_makes_no_prompt_is_refused(ask, params, says):
    with pytest.raises(EngineError, match=says) as caught:
        ask("", *params.pop("messages", ()), **params)
    assert caught.value.code == "bad_request"


def test_a_token_that_only_the_tokenizer_has_is_refused(vocabulary):
    """To look it up would read beyond the numbers of the model."""
    raw = ChatParams(messages=(HELLO,), raw=True)
    small = replace(vocabulary, vocab_size=max(vocabulary.encode(HELLO.content)))
    with pytest.raises(
        EngineError, match=f"this model has {small.vocab_size} tokens, and none is {small.vocab_size}"
    ) as caught:
        Request("t", raw, lambda: False, small, 500)
    assert caught.value.code == "bad_request"
    assert Request("t", raw, lambda: False, replace(small, vocab_size=small.vocab_size + 1), 500).prompt


def test_a_model_that_knows_no_tools_says_so(tmp_path):
    write_tokenizer(tmp_path)
    vocabulary = load_tokenizer(tmp_path, CONFIGS["llama"])
    with pytest.raises(EngineError, match="knows none"):
        Request("t", ChatParams(messages=(HELLO,), tools=(WEATHER,)), lambda: False, vocabulary, 500)


@pytest.mark.long
def test_mlx_lm_makes_the_same_prompts_and_reads_the_same_marks(folder):
    quick = load_tokenizer(folder, CONFIGS["qwen3"])
    slow = load_tokenizer(folder, {**CONFIGS["qwen3"], "model_type": "not in the table"})
    call = ToolCall(id="toolu_1", name="weather")
    talk = (HELLO, ChatMessage(role="assistant", content="", reasoning="so", calls=(call,)))
    for think in (None, True, False):
        assert quick.apply_chat_template(talk, (WEATHER,), think) == slow.apply_chat_template(talk, (WEATHER,), think)
    assert quick.reasoning_markers == slow.reasoning_markers
    quick_writing, slow_writing = quick.get_tool_format(), slow.get_tool_format()
    assert (quick_writing.start, quick_writing.end) == (slow_writing.start, slow_writing.end)
    assert quick.encode("a<think>") == slow.encode("a<think>")
