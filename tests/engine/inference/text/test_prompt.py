"""Conversation normalization, prefill, template variables and fill-in-the-middle."""

import json
from itertools import pairwise

import pytest
from tokenizers import Tokenizer

from exo_cli.engine.core.tasks import ChatMessage, ChatParams
from exo_cli.engine.core.tools import ToolCall
from exo_cli.engine.inference import EngineError
from exo_cli.engine.inference.model_capabilities import inspect_model
from exo_cli.engine.inference.text.chat_template import ChatTemplate
from exo_cli.engine.inference.text.prompt import prepare_prompt
from exo_cli.engine.inference.text.tokenizer import load_tokenizer
from tests.engine.inference.tiny_models import CONFIGS, write_tokenizer
from tests.support.conversations import SHAPES, TOOL, find_lost_texts, make_conversation

FIM_TOKENS = ["<|fim_prefix|>", "<|fim_suffix|>", "<|fim_middle|>"]


def make_source(body="m.content ~ m.tool_calls", messages="messages"):
    return "{% for m in " + messages + " %}[{{ m.role }}]{{ " + body + " }};{% endfor %}[assistant]"


def tag(text):
    return f"<system_message>\n{text}\n</system_message>"


SOURCES = {
    "complete": make_source(),
    "first_system": make_source("m.content ~ m.tool_calls if loop.first or m.role != 'system'"),
    "alternating": make_source("m.content if m.role == loop.cycle('user', 'assistant') else raise_exception('no')"),
    "first_call": make_source("m.tool_calls[0] if m.tool_calls else m.content"),
    "content_parts": make_source("m.content | map(attribute='text') | join"),
    "needs_tools": "{{ tools | length }}" + make_source(),
    "needs_reasoning": make_source("m.reasoning_content + m.content"),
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


@pytest.mark.parametrize(
    ("fields", "loop"),
    [
        ({"tools": (TOOL,)}, "answer"),
        ({}, None),
        ({"raw": True}, None),
        ({"tools": (TOOL,), "tool_choice": "none"}, None),
        ({"tools": (TOOL,), "benchmark": True}, None),
        ({"tools": (TOOL,), "sampling": {"loop_tolerance": 0}}, None),
    ],
)
def test_answer_is_cut_only_if_tools_are_offered(load, fields, loop):
    _, parser = prepare_prompt("t", ChatParams(messages=make_conversation("u"), **fields), load())
    for _ in range(40):
        parser.feed_token("again " * 200)
    assert parser.loop == loop


@pytest.mark.parametrize("name", SOURCES)
def test_no_message_is_lost(name):
    template = ChatTemplate(SOURCES[name], {})
    for shape in SHAPES:
        messages = make_conversation(shape)
        assert not find_lost_texts(messages, template.render(messages, prefill=shape.endswith("a"))), shape


@pytest.mark.parametrize(
    ("name", "shape", "expected"),
    [
        ("complete", "sduu", "[system]Text0Z;[system]Text1Z;[user]Text2Z\n\nText3Z;[assistant]"),
        ("complete", "dssu", "[system]Text0Z\n\nText1Z\n\nText2Z;[user]Text3Z;[assistant]"),
        ("first_system", "sdu", f"[system]Text0Z;[user]{tag('Text1Z')}\n\nText2Z;[assistant]"),
        ("complete", "sus", "[system]Text0Z;[user]Text1Z;[system]Text2Z;[assistant]"),
        ("first_system", "sus", f"[system]Text0Z;[user]Text1Z\n\n{tag('Text2Z')};[assistant]"),
        ("alternating", "su", f"[user]{tag('Text0Z')}\n\nText1Z;[assistant]"),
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


@pytest.mark.parametrize(("think", "expected"), [(True, "adaptive|True"), (False, "False|False")])
def test_a_thinking_mode_reaches_the_template_unless_reasoning_is_off(load, think, expected):
    tokenizer = load("{{ thinking }}|{{ enable_thinking }}")
    assert render(tokenizer, think=think, template_kwargs={"thinking": "adaptive"}) == expected


def test_reasoning_tokens_do_not_override_the_templates_default(load):
    tokenizer = load("{{ '<think>' if enable_thinking else '<think></think>' }}", ["<think>", "</think>"])
    assert [render(tokenizer, think=think) for think in (None, True)] == ["<think></think>", "<think>"]


def test_overridden_stop_tokens_count_unless_they_are_ordinary_text(load, tmp_path):
    outer, inner = load(tokens=["<a>", "<b>"]).encode("<a><b>")
    (tmp_path / "config.json").write_text(json.dumps({"eos_token_id": [2, outer]}))
    config = CONFIGS["gemma3"] | {"text_config": CONFIGS["gemma3"]["text_config"] | {"eos_token_id": inner}}
    assert load_tokenizer(tmp_path, config).eos_token_ids == {255, outer, inner}


@pytest.mark.parametrize(
    ("free_tokens", "max_tokens", "budget", "expected"),
    [
        (400, None, None, 300),
        (400, 100, None, 75),
        (400, 100, 99, 99),
        (400, 900, 899, 300),
        (50_000, None, None, 41_808),
    ],
)
def test_reasoning_leaves_room_for_an_answer(load, free_tokens, max_tokens, budget, expected):
    params = ChatParams(messages=make_conversation("u"), reasoning_budget=budget)
    _, parser = prepare_prompt("t", params, load("<think>", ["<think>", "</think>"]))
    parser.reserve_answer(free_tokens, max_tokens)
    conclusion = ["...\n\n", "Time", " to", " give", " the", " final", " answer", ".\n"]
    list(parser.feed("a", expected - 13))
    assert (parser.constraint, parser.warning) == (None, None)
    list(parser.feed("a", 1))
    constraint = parser.constraint
    assert constraint.literals == ("".join(conclusion) + "</think>",)
    for token in conclusion:
        parser.feed_token(token)
        assert parser.constraint is constraint
    assert bool(parser.warning) == (expected != budget)


def test_template_variables_are_passed_through(load):
    tokenizer = load(
        "{{ raise_exception('no') if reasoning_effort == 'max' }}{{ reasoning_effort }}|{{ enable_thinking }}"
    )
    assert render(tokenizer, reasoning_effort="low") == "low|True"
    assert render(tokenizer, reasoning_effort="low", think=False) == "low|False"
    assert [render(tokenizer, reasoning_budget=budget) for budget in (0, 100)] == ["|", "|True"]
    assert render(tokenizer, reasoning_effort="max") == "high|True"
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
    assert inspect_model(tmp_path)["capabilities"] == ["completion"]


def test_infill_requires_its_tokens(load, tmp_path):
    with pytest.raises(EngineError, match="no fill-in-the-middle tokens"):
        render(load(), raw=True, suffix="end")
    assert inspect_model(tmp_path)["capabilities"] == ["completion", "tools"]
    tokenizer = load(tokens=[*FIM_TOKENS, "<think>"])
    assert render(tokenizer, raw=True, suffix="end") == "<|fim_prefix|>Text0Z<|fim_suffix|>end<|fim_middle|>"
    assert inspect_model(tmp_path)["capabilities"] == ["completion", "tools", "thinking", "insert"]


def test_system_prompt_becomes_user_text_if_the_template_rejects_it(load):
    source = "{% for m in messages %}{{ raise_exception('no') if m.role == 'system' else m.content }}{% endfor %}"
    assert load(source).template.render(make_conversation("su")) == f"{tag('Text0Z')}\n\nText1Z"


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
    assert all(text in prompts[-1] for text in ("Why3Z", "Why6Z", f"[tool]Text4Z;[user]{tag('Text5Z')};"))


def test_reused_call_id_does_not_rename_an_earlier_result():
    messages = [*make_conversation("u")]
    for name in ("read", "edit"):
        messages.append(ChatMessage(role="assistant", content="", calls=(ToolCall(id="0", name=name),)))
        messages.append(ChatMessage(role="tool", content="done", call_id="0"))
    prompt = ChatTemplate(make_source("m.name ~ m.content ~ m.tool_calls"), {}).render(messages)
    assert "[tool]readdone" in prompt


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


def make_default_source(default):
    """Return a template whose `default` prompt a system message replaces, and which cannot render calls."""
    head = "{% if messages[0].role != 'system' %}[system]" + default + ";{% endif %}"
    return "{# </think> #}" + head + make_source("m.content")


SWITCHED_SOURCE = make_default_source("Be kind.{{ ' Use <think></think>, then <response></response>.' if thinking }}")


def respond(tokenizer, text, shape="u", **fields):
    """Return the content and the warning of a response that is generated character by character."""
    _, parser = prepare_prompt("t", ChatParams(messages=make_conversation(shape), **fields), tokenizer)
    deltas = [*(delta for character in text for delta in parser.feed(character, 1)), *parser.close(is_complete=True)]
    return "".join(delta.text for delta in deltas if delta.kind == "text"), parser.warning


def test_tools_follow_the_default_system_prompt(load):
    tokenizer = load(SWITCHED_SOURCE)
    assert render(tokenizer, tools=(TOOL,)).startswith("[system]Be kind.\n\nYou have access")
    assert render(tokenizer, tools=(TOOL,), think=True).startswith("[system]Be kind. Use <think>")
    assert "Be kind" not in render(tokenizer, "su", tools=(TOOL,))
    assert render(load(make_source("m.content")), tools=(TOOL,)).startswith("[system]You have access")


def test_deferred_tool_does_not_change_the_prompt(load):
    tokenizer, deferred = load(), TOOL.model_copy(update={"name": "trains", "deferred": True})
    assert render(tokenizer, tools=(deferred, TOOL)) == render(tokenizer, tools=(TOOL,))
    assert "trains" in render(tokenizer, tools=(deferred, TOOL), tool_choice="trains")


@pytest.mark.parametrize(
    ("source", "think", "text", "expected"),
    [
        (SWITCHED_SOURCE, True, "<think>So</think><response>Paris</response>", "Paris"),
        (SWITCHED_SOURCE, True, "<response>a</response> b</response>", "a</response> b"),
        (SWITCHED_SOURCE, None, "<response>Paris</response>", "<response>Paris</response>"),
        (make_source("m.content.split('</think>')[-1].split('<answer>')[-1]"), None, "<answer>a</answer>", "a"),
        ("{# </think> <response> #}" + make_source(), True, "<response>a</response>", "<response>a</response>"),
        (make_source("('all: ' if m.role == 'assistant') ~ m.content"), None, "all: Paris", "Paris"),
    ],
)
def test_wrapper_is_not_content_if_the_template_uses_it(load, source, think, text, expected):
    assert respond(load(source), text, think=think)[0] == expected


@pytest.mark.parametrize(
    ("source", "shape", "fields", "cause"),
    [
        (make_source(), "u", {}, "does not reason"),
        (SWITCHED_SOURCE, "su", {}, "when there is a system message"),
        (make_default_source("Use <think></think>."), "su", {}, "when there is a system message"),
        (SWITCHED_SOURCE.replace("if thinking", "if thinking and not tools"), "u", {"tools": (TOOL,)}, "when tools"),
        (SWITCHED_SOURCE, "u", {"json_schema": "{}"}, "JSON schema"),
        (SWITCHED_SOURCE, "u", {"tools": (TOOL,), "tool_choice": "required"}, "forced tool call"),
        (SWITCHED_SOURCE, "ua", {}, "continues an assistant message"),
        (make_source() + "<think></think>", "u", {}, "turns it off for this request"),
    ],
)
def test_impossible_reasoning_gets_a_warning(load, source, shape, fields, cause):
    tokenizer = load(source)
    assert cause in respond(tokenizer, "", shape, think=True, **fields)[1]
    assert respond(tokenizer, "", shape, **fields)[1] is None


def test_possible_reasoning_gets_no_warning(load):
    tokenizer = load(SWITCHED_SOURCE)
    assert respond(tokenizer, "Paris", think=True) == ("Paris", None)
    assert respond(tokenizer, "<think>So</think>Paris", "su", think=True) == ("Paris", None)


@pytest.mark.parametrize(
    ("condition", "off"),
    [("preserve_thinking", {"preserve_thinking": False}), ("clear_thinking is false", {"clear_thinking": True})],
)
@pytest.mark.parametrize("kept", ["m.reasoning_content ~ m.content", "m.content"])
def test_new_user_turn_keeps_the_reasoning_of_an_agent(load, condition, off, kept):
    is_current = "'user' not in messages[loop.index:] | map(attribute='role')"
    call = "('<tool_call>' ~ m.tool_calls[0].function | tojson ~ '</tool_call>' if m.tool_calls)"
    tokenizer = load(
        make_source(f"({kept} if {condition} or {is_current} else m.content.split('</think>')[-1]) ~ {call}")
    )

    def render_reasoned(shape, **fields):
        return prepare_prompt("t", ChatParams(messages=make_reasoned(shape), **fields), tokenizer)[0].content

    earlier, later = (render_reasoned(shape, tools=(TOOL,)) for shape in ("uct", "uctau"))
    assert "Why1Z" in earlier
    assert later.startswith(earlier)
    assert "Why1Z" not in render_reasoned("uctau") + render_reasoned("uctau", tools=(TOOL,), template_kwargs=off)


@pytest.mark.parametrize("source", [make_source(), "{{ tools }}{{ preserve_thinking }}" + make_source()])
def test_withdrawn_tools_leave_the_prompt_unchanged(load, source):
    tokenizer = load(source, ["<|end|>"])
    tools = (TOOL, TOOL.model_copy(update={"name": "other", "description": "<|end|>"}))
    prompt = render(tokenizer, "uctau", tools=tools)
    assert "other" in prompt
    assert render(tokenizer, "uctau", kept_tools=tools, tools=tools[:1]) == prompt
    for fields in ({"kept_tools": tools}, {"tools": tools, "tool_choice": "none"}):
        note = "\n\nNo tool is available now. Answer in plain text."
        before, after = render(tokenizer, "uctau", **fields).split(note)
        assert before + after == prompt
        assert after == ";[assistant]"
        assert note not in render(tokenizer, "uct", **fields) + render(tokenizer, "u", json_schema="{}", **fields)


def test_template_gets_the_conversations_time_in_its_own_zone(load):
    tokenizer = load("{{ strftime_now('%Y-%m-%d %H:%M') }}" + make_source())
    assert render(tokenizer, prompt_time="2020-02-29T23:30:00-11:00").startswith("2020-02-29 23:30[user]")


def test_harmony_headers_cannot_name_a_withdrawn_tool(load):
    tokenizer = load(tokens=["<|channel|>"])
    _, parser = prepare_prompt("t", ChatParams(messages=make_conversation("u"), kept_tools=(TOOL,)), tokenizer)
    reasoning, content = "<|channel|>analysis<|message|>", "<|channel|>final<|message|>"
    for header, body in ((reasoning, "hm<|end|><|start|>assistant"), (content, "yes")):
        assert parser.constraint.literals == (reasoning, content)
        list(parser.feed(header))
        assert parser.constraint is None
        list(parser.feed(body))
