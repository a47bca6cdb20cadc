"""Conversation normalization, prefill, template variables and fill-in-the-middle."""

import json
from itertools import pairwise

import pytest
from tokenizers import Tokenizer

from exo_cli.engine.core.tasks import ChatMessage, ChatParams
from exo_cli.engine.core.tools import ToolCall
from exo_cli.engine.inference import EngineError
from exo_cli.engine.inference.model_capabilities import detect_capabilities
from exo_cli.engine.inference.text.chat_template import ChatTemplate
from exo_cli.engine.inference.text.prompt import prepare_prompt
from exo_cli.engine.inference.text.tokenizer import load_tokenizer
from tests.engine.inference.tiny_models import CONFIGS, write_tokenizer
from tests.support.conversations import SHAPES, TOOL, find_lost_texts, make_conversation

FIM_TOKENS = ["<|fim_prefix|>", "<|fim_suffix|>", "<|fim_middle|>"]


def make_source(body="m.content ~ m.tool_calls", messages="messages"):
    return "{% for m in " + messages + " %}[{{ m.role }}]{{ " + body + " }};{% endfor %}[assistant]"


SOURCES = {
    "complete": make_source(),
    "first_system": make_source("m.content ~ m.tool_calls if loop.first or m.role != 'system'"),
    "alternating": make_source("m.content if m.role == loop.cycle('user', 'assistant') else raise_exception('no')"),
    "first_call": make_source("m.tool_calls[0] if m.tool_calls else m.content"),
    "content_parts": make_source("m.content[0].text"),
    "needs_tools": "{{ tools | length }}" + make_source(),
    "needs_reasoning": make_source("m.reasoning_content + m.content"),
    "no_history": make_source(messages="messages[-2:]"),
}


@pytest.fixture
def load(tmp_path):
    def load_with(template=SOURCES["complete"], tokens=()):
        write_tokenizer(tmp_path)
        tokenizer = Tokenizer.from_file(str(tmp_path / "tokenizer.json"))
        tokenizer.add_tokens(list(tokens))
        tokenizer.save(str(tmp_path / "tokenizer.json"))
        (tmp_path / "tokenizer_config.json").write_text(json.dumps({"chat_template": template}))
        return load_tokenizer(tmp_path, CONFIGS["llama"])

    return load_with


def render(tokenizer, shape="u", **fields):
    return prepare_prompt("t", ChatParams(messages=make_conversation(shape), **fields), tokenizer)[0].content


@pytest.mark.parametrize("name", SOURCES)
def test_no_message_is_lost(name):
    template = ChatTemplate(SOURCES[name], {})
    for shape in SHAPES:
        messages = make_conversation(shape)
        assert not find_lost_texts(messages, template.render(messages, prefill=shape.endswith("a"))), shape


@pytest.mark.parametrize(
    ("name", "shape", "expected"),
    [
        ("complete", "sduu", "[system]Text0Z\n\nText1Z;[user]Text2Z\n\nText3Z;[assistant]"),
        ("complete", "sus", "[system]Text0Z;[user]Text1Z;[system]Text2Z;[assistant]"),
        ("first_system", "sus", "[system]Text0Z;[user]Text1Z\n\nText2Z;[assistant]"),
        ("alternating", "su", "[user]Text0Z\n\nText1Z;[assistant]"),
        ("complete", "ua", "[user]Text0Z;[assistant]Text1Z"),
    ],
)
def test_least_invasive_rewrite_is_used(load, name, shape, expected):
    assert render(load(SOURCES[name]), shape) == expected


@pytest.mark.parametrize("fields", [{"json_schema": "{}"}, {"template_kwargs": {"add_generation_prompt": True}}])
def test_prefill_can_be_disabled(load, fields):
    assert render(load(), "ua", **fields).endswith("Text1Z;[assistant]")


@pytest.mark.parametrize(
    ("prefill", "kind"), [("<think>So", "reasoning"), ("<think>So</think>1,", "text"), ("1,", "text")]
)
def test_output_continues_the_section_that_the_prefill_opened(load, prefill, kind):
    params = ChatParams(messages=(*make_conversation("u"), ChatMessage(role="assistant", content=prefill)))
    _, parser = prepare_prompt("t", params, load(tokens=["<think>", "</think>"]))
    assert [delta.kind for delta in parser.feed("2")] == [kind]


def test_malformed_replayed_arguments_are_kept_as_text():
    message = ChatMessage(role="assistant", content="", calls=(ToolCall(id="1", name="f", arguments='{"city":"Os'),))
    assert '{"city":"Os' in ChatTemplate(SOURCES["complete"], {}).render((message,))


def test_template_variables_are_passed_through(load):
    tokenizer = load(
        "{{ raise_exception('no') if reasoning_effort == 'max' }}{{ reasoning_effort }}|{{ enable_thinking }}"
    )
    assert render(tokenizer, reasoning_effort="low") == "low|"
    assert render(tokenizer, reasoning_effort="max") == "|"
    assert render(tokenizer, reasoning_effort="none") == "none|False"
    assert render(tokenizer, template_kwargs={"thinking": False}) == "|False"
    with pytest.raises(EngineError, match="cannot set 'chat_template'"):
        render(tokenizer, template_kwargs={"chat_template": "x"})
    assert render(load("{{ x | tojson(separators=(',', ':')) }}"), template_kwargs={"x": [1, 2]}) == "[1,2]"


def test_tool_use_template_is_selected_when_tools_are_offered(load):
    template = load([{"name": name, "template": name} for name in ("tool_use", "default")]).template
    assert [template.render(make_conversation("u"), tools) for tools in ((), (TOOL,))] == ["default", "tool_use"]


@pytest.mark.parametrize("template", [None, 7, [{"name": "default"}], "{% for %}"])
def test_unusable_template_leaves_only_completion(load, tmp_path, template):
    tokenizer = load(template)
    with pytest.raises(EngineError) as raised:
        render(tokenizer)
    assert raised.value.code == "bad_template"
    assert render(tokenizer, raw=True) == "Text0Z"
    assert detect_capabilities(tmp_path) == ["completion"]


def test_infill_requires_its_tokens(load, tmp_path):
    with pytest.raises(EngineError, match="no fill-in-the-middle tokens"):
        render(load(), raw=True, suffix="end")
    assert detect_capabilities(tmp_path) == ["completion", "tools"]
    tokenizer = load(tokens=[*FIM_TOKENS, "<think>"])
    assert render(tokenizer, raw=True, suffix="end") == "<|fim_prefix|>Text0Z<|fim_suffix|>end<|fim_middle|>"
    assert detect_capabilities(tmp_path) == ["completion", "tools", "thinking", "insert"]


def test_system_prompt_becomes_user_text_if_the_template_rejects_it(load):
    source = "{% for m in messages %}{{ raise_exception('no') if m.role == 'system' else m.content }}{% endfor %}"
    assert load(source).template.render(make_conversation("su")) == "Text0Z\n\nText1Z"


AGENT_SOURCES = {
    "hoists_system": make_source(messages="messages if m.role == 'system'").removesuffix("[assistant]")
    + make_source("m.reasoning_content ~ m.content ~ m.tool_calls", "messages if m.role != 'system'"),
    "reasons_since_user": make_source(
        "(m.reasoning_content if 'user' not in messages[loop.index:] | map(attribute='role') else '') ~ m.content"
        " ~ m.tool_calls if loop.first or m.role != 'system' else raise_exception('no')"
    ),
}


def make_reasoned(shape):
    turns = enumerate(make_conversation(shape))
    return tuple(turn.model_copy(update={"reasoning": f"Why{i}Z"}) if turn.calls else turn for i, turn in turns)


@pytest.mark.parametrize("name", AGENT_SOURCES)
def test_later_system_message_keeps_the_prefix_and_the_reasoning(name):
    template = ChatTemplate(AGENT_SOURCES[name], {})
    prompts = [template.render(make_reasoned(shape)) for shape in ("sus", "suscts", "susctscts")]
    assert all(later.startswith(earlier) for earlier, later in pairwise(prompts))
    assert all(text in prompts[-1] for text in ("Why3Z", "Why6Z", "[tool]Text4Z\n\nText5Z;"))


@pytest.mark.parametrize(
    ("body", "expected"),
    [
        ("m.content", "[assistant]<think>\nWhy5Z\n</think>\n<tool_call>"),
        ("m.reasoning_content ~ '|' ~ m.content", "[assistant]Why5Z|<tool_call>"),
        ("m.content.split('</think>')[-1]", "[assistant]<tool_call>"),
        ("'<think></think>' ~ m.content", "[assistant]<think></think><tool_call>"),
    ],
)
def test_reasoning_of_the_current_calls_goes_in_the_content_if_only_that_renders_it(load, body, expected):
    tokenizer = load(make_source(body), ["<think>", "</think>"])
    prompt = prepare_prompt("t", ChatParams(messages=make_reasoned("uctauct")), tokenizer)[0].content
    assert expected in prompt.partition("Text4Z")[2]
    assert "<think>\nWhy1Z" not in prompt
