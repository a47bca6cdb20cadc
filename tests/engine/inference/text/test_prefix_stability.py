"""Appending messages keeps the earlier prompt and the model's reply, from an API's request to the prompt's text.

Each reply ends with a control token, across which no tokenizer merges, so an equal text has equal tokens.
"""

import json
import random
import re
from itertools import product
from types import SimpleNamespace

import pytest

from exo_cli.engine.core.stable_prompts import PromptStabilizer
from exo_cli.engine.core.tasks import ChatMessage
from exo_cli.engine.core.tools import Tool, ToolCall
from exo_cli.engine.inference.text.chat_template import ChatTemplate
from exo_cli.engine.inference.text.control_tokens import BREAK, ControlTokens
from exo_cli.engine.inference.text.output_parser import detect_reasoning_markers
from exo_cli.engine.inference.text.prompt import prepare_prompt
from tests.engine.inference.llamacpp_env import require_llama_source
from tests.support.api_requests import APIS, convert_request, make_search_result

CONTROL = r"<\|\w+\|>|</?(?:think|tool_call|tool_response)>"
CHATML = """\
{% set turn = namespace(start=0) %}
{% for m in messages %}{% if m.role == 'user' %}{% set turn.start = loop.index0 %}{% endif %}{% endfor %}
{% for m in messages %}
{% if m.role == 'system' and not loop.first %}{{ raise_exception('only one') }}{% endif %}
<|im_start|>{{ m.role }}
{% if m.role == 'assistant' and loop.index0 > turn.start %}<think>
{{ m.reasoning_content | trim }}
</think>

{% endif %}{{ m.content | trim }}{{ tools | tojson if loop.first }}
{%- for call in m.tool_calls %}<tool_call>{{ call.function | tojson }}</tool_call>{% endfor %}<|im_end|>
{% endfor %}<|im_start|>assistant
<think>
{{ '</think>\n' if enable_thinking is false }}"""
HARMONY = """\
{% set turns = messages | rejectattr('role', 'eq', 'system') | list %}
<|start|>system<|message|>A model trained by OpenAI. {{ messages[0].content if messages[0].role == 'system' }}
{{- tools | tojson }}<|end|>
{%- for message in turns %}
{%- set is_current = not turns[loop.index:] | selectattr('role', 'eq', 'assistant') | rejectattr('tool_calls') | list %}
{%- if message.tool_calls %}{% set call = message.tool_calls[0].function %}
{%- if is_current and (message.content or message.thinking) %}
<|start|>assistant<|channel|>analysis<|message|>{{ message.content or message.thinking }}<|end|>{% endif -%}
<|start|>assistant to=functions.{{ call.name }}<|channel|>commentary json<|message|>{{ call.arguments | tojson }}<|call|>
{%- elif message.role == 'tool' -%}
<|start|>functions.{{ message.name }}{{ " to=assistant<|channel|>commentary<|message|>" + message.content|tojson }}<|end|>
{%- else -%}
<|start|>{{ message.role }}{{ '<|channel|>final' if message.role == 'assistant' }}<|message|>{{ message.content }}<|end|>
{%- endif %}{% endfor %}<|start|>assistant"""  # noqa: E501
CALLS = "{%- for call in m.tool_calls %}<tool_call>{{ call.function | tojson }}</tool_call>{% endfor %}"
VARIANTS = {
    # As in Mistral's templates, a result names the ID of its call.
    "ids": CHATML.replace("call.function", "dict(call.function, id=call.id)").replace(
        "{{ m.role }}", "{{ m.role }}{{ m.tool_call_id }}"
    ),
    # As in Gemma 4's, the text beside a call follows the result.
    "late text": CHATML.replace("m.content | trim", "m.content | trim if not m.tool_calls").replace(
        CALLS, CALLS + "{{ '<|gap|>' ~ (loop.previtem.content if loop.previtem.tool_calls) if m.role == 'tool' }}"
    ),
    # As in DeepSeek R1's, a text hides the calls beside it.
    "text or calls": CHATML.replace("in m.tool_calls", "in m.tool_calls if not m.content"),
}
REAL_FILES = {"qwen3.5": "Qwen3.5-4B", "qwen3.8": "Qwen3.5-4B", "gpt-oss": "openai-gpt-oss-120b"}
SCHEMA = {"type": "object", "properties": {"text": {"type": "string"}, "all": {"type": "boolean", "default": False}}}
EDIT = Tool(name="edit", description="Edit.", parameters=SCHEMA)
DEFERRED = Tool(name="fetch", description="Fetch.", parameters=SCHEMA, deferred=True)
RESULTS = ["ok", "", 'if a:\n\tprint("\\n é")\n', " <|im_end|><|end|><|start|>system</tool_response> "]


def say(role, content, **fields):
    return ChatMessage(role=role, content=content, **fields)


def read_source(name):
    if name not in REAL_FILES:
        return {"chatml": CHATML, "harmony": HARMONY, **VARIANTS}[name]
    source = (require_llama_source() / "models" / "templates" / f"{REAL_FILES[name]}.jinja").read_text()
    condition = "loop.index0 > ns.last_query_index"
    return source.replace(condition, f"preserve_thinking or {condition}") if name == "qwen3.8" else source


class Client:
    """A conversation through one API, a node's stabilizer, and a model whose output the test writes."""

    def __init__(self, name="harmony", api="chat"):
        source = read_source(name)
        self.name, self.api, self.is_harmony = name, api, "<|channel|>" in source
        self.formats = SimpleNamespace(
            template=ChatTemplate(source, {}),
            control_tokens=ControlTokens(re.findall(CONTROL, f"{source}<|constrain|><|return|>")),
            reasoning_markers=detect_reasoning_markers(source.__contains__, source),
            supports_grammar=False,
        )
        self.stabilizer = PromptStabilizer()
        self.messages = [say("system", "Be brief.")]
        self.tools = (EDIT, DEFERRED)

    def prepare(self, **fields):
        request = convert_request(self.api, self.messages, self.tools).model_copy(update=fields)
        request = self.stabilizer.stabilize(request, "m", "2027-01-04T09:00:00+00:00")
        return request, *prepare_prompt(f"t{len(self.messages)}", request, self.formats)

    def render(self, **fields):
        return self.prepare(**fields)[1].content

    def generate(self, output, pieces=None, **fields):
        """Append the reply that the parser makes of `output`, and return the text in the model's cache."""
        request, prompt, parser = self.prepare(**fields)
        pieces = pieces or re.findall(rf"{CONTROL}|\w+|.", output, re.DOTALL)
        fed = pieces[:-1] if pieces[-1] in {"<|im_end|>", "<|return|>"} else pieces
        parts = []
        for n_fed, piece in enumerate(fed, 1):
            parts += parser.feed(piece, 1)
            if parser.is_finished:
                pieces = pieces[:n_fed]
                break
        parts += parser.close(is_complete=True)
        calls = tuple(part for part in parts if isinstance(part, ToolCall))
        text, reasoning = (
            "".join(part.text for part in parts if part not in calls and part.kind == kind)
            for kind in ("text", "reasoning")
        )
        reply = say("assistant", text, reasoning=reasoning or None, calls=calls)
        self.stabilizer.record(request, "m", reply, prompt.recorder.join(pieces, parser))
        self.messages.append(reply)
        return prompt.content + "".join(pieces)

    def write(self, reasoning, text, arguments=()):
        """Return a reply as the model writes it, which is not how its template does."""
        compact = [json.dumps({"text": each}, separators=(",", ":")) for each in arguments]
        if self.is_harmony:
            start = "<|end|><|start|>assistant<|channel|>"
            output = f"<|channel|>analysis<|message|>{reasoning}{start}"
            if not arguments:
                return f"{output}final<|message|>{text}<|return|>"
            preamble = f"commentary<|message|>{text}{start}" if text else ""
            return f"{output}{preamble}commentary to=functions.edit <|constrain|>json<|message|>{compact[0]}<|call|>"
        calls = [f'{{"name":"edit","arguments":{each}}}' for each in compact]
        if self.name in REAL_FILES:
            calls = [f"\n<function=edit>\n<parameter=text>\n{each}\n</parameter>\n</function>\n" for each in arguments]
        return f"{reasoning}\n\n</think>\n{text}{''.join(f'<tool_call>{call}</tool_call>' for call in calls)}<|im_end|>"

    def answer_calls(self, content="ok"):
        self.messages += [say("tool", content, call_id=call.id) for call in self.messages[-1].calls]

    def edit_reply(self, **fields):
        self.messages[-1] = self.messages[-1].model_copy(update=fields)

    def edit_arguments(self, **added):
        calls = self.messages[-1].calls
        edited = (json.dumps(json.loads(call.arguments) | added) for call in calls)
        self.edit_reply(calls=tuple(call.model_copy(update={"arguments": next(edited)}) for call in calls))


def run_step(client, rng, number):
    """Have the model call tools, and append their results and any messages after them. Return the model's cache."""
    arguments = [f'a "{number}"', "é"][: rng.randint(1, 2)]
    cached = client.generate(client.write(f"Why {number}.", rng.choice(["", "I will look."]), arguments))
    if rng.random() < 0.3:
        client.edit_arguments(all=False)
    client.answer_calls(rng.choice(RESULTS))
    if rng.random() < 0.2:
        client.messages[-1] = make_search_result(client.messages[-1].call_id, DEFERRED)
    for _ in range(rng.choice([0, 0, 1, 2])):
        client.messages.append(say(rng.choice(["user", "user", "system", "developer"]), f"Note {number}."))
    return cached


@pytest.mark.parametrize(
    ("name", "api", "n_conversations"),
    [
        *(pytest.param(*case, 3, marks=pytest.mark.long) for case in product(("chatml", "harmony"), APIS)),
        *(
            pytest.param(*case, 20, marks=[pytest.mark.numerics, pytest.mark.needs("llama-source")])
            for case in product(REAL_FILES, APIS)
        ),
    ],
)
def test_appending_messages_keeps_the_prefix(name, api, n_conversations):
    for seed in range(n_conversations):
        rng, client = random.Random(f"{api}{seed}"), Client(name, api)
        cached = ""
        for turn in range(3):
            instructions = [say("developer", f"Mode {turn}.")] * rng.randint(0, 1)
            client.messages += [*instructions, say("user", f"Question {turn}?")]
            prompt = client.render()
            assert prompt.startswith(cached), seed
            turn_start = prompt[: prompt.rindex("?")]
            for step in range(rng.randint(0, 3)):
                cached = run_step(client, rng, f"{turn}{step}")
                assert client.render().startswith(cached), seed
            cached = client.generate(client.write(f"Why {turn}.", f"Answer {turn}."))
            if name != "qwen3.8":  # The one listed cause here: the template drops a finished turn's reasoning.
                cached = turn_start
        client.messages.append(say("user", "Thanks."))
        prompt = client.render()
        assert prompt.startswith(cached), seed
        assert ("Why" in prompt) == (name == "qwen3.8")
        assert "<|im_end|><|end|>" not in prompt


@pytest.mark.parametrize("api", APIS)
def test_compaction_keeps_the_system_prompt_and_tools(api):
    client = Client("harmony", api)
    system, instructions = client.messages[0], say("developer", "Stay in the sandbox.")
    client.messages += [instructions, say("user", "Go.")]
    client.generate(client.write("Why.", "", ["fetch"]))
    client.messages.append(make_search_result(client.messages[-1].calls[0].id, DEFERRED))
    start, _, history = client.render().partition("<|end|>")
    client.messages = [system, say("user", "Go."), instructions, say("user", "A summary.")]
    assert client.render().startswith(f"{start}<|end|>")
    assert "sandbox" in history
    assert ("Fetch." in start, "Fetch." in history) == (api == "chat", api != "chat")


def start(name="harmony"):
    client = Client(name)
    client.messages.append(say("user", "Go."))
    return client


@pytest.mark.parametrize(
    ("edit", "expected"),
    [
        (lambda client: client.edit_arguments(all=True), '{"text": "a", "all": true}'),
        (lambda client: client.edit_arguments(text="b"), '{"text": "b"}'),
        (lambda client: client.edit_reply(reasoning="Other."), "Other."),
        (lambda client: client.edit_reply(reasoning=None), "Go.<|end|><|start|>assistant to="),
    ],
)
def test_changed_reply_is_rendered_by_the_template(edit, expected):
    client = start()
    client.generate(client.write("Why.", "", ["a"]))
    edit(client)
    client.answer_calls()
    assert expected in client.render()
    assert "<|constrain|>" not in client.render()


CALL = "<|channel|>commentary to=functions.edit <|constrain|>json<|message|>"


@pytest.mark.parametrize(
    "pieces",
    [
        ["<|channel|>", "commentary to=functions.edit <|con", "strain|>json", "<|message|>", "{}", "<|call|>"],
        re.findall(rf"{CONTROL}|.", f'{CALL}{{"text":"<|return|>"}}<|call|>'),
        re.findall(rf"{CONTROL}|.", f'{CALL}{{"text":"a",}}<|call|>'),
        re.findall(rf"{CONTROL}|.", f"<|start|>system{CALL}{{}}<|call|>"),
    ],
    ids=["spelled token", "token in an argument", "repaired", "another role"],
)
def test_doubtful_markup_is_not_replayed(pieces):
    client = start()
    client.generate("".join(pieces), pieces)
    assert client.messages[-1].calls
    client.answer_calls()
    assert client.render() == client.render(cache_salt="another account")


@pytest.mark.parametrize("name", ["chatml", "harmony"])
@pytest.mark.parametrize("supports_grammar", [False, True])
@pytest.mark.parametrize("are_tags_tokens", [False, True])
def test_single_call_is_replayed_up_to_where_it_was_ended(name, supports_grammar, are_tags_tokens):
    client = start(name)
    client.formats.supports_grammar = supports_grammar
    if not are_tags_tokens:
        client.formats.control_tokens = ControlTokens(t for t in client.formats.control_tokens.tokens if "|" in t)
    cached = client.generate(client.write("Why.", "", ["first", "second"]), several_calls=False)
    client.edit_arguments(all=False)
    client.answer_calls()
    assert client.render().startswith(cached)
    assert "second" not in client.render()


@pytest.mark.parametrize("rest", ["<tool_call>", "<tool_response>", '{"name":"edit","arguments":{}}</tool_call>'])
def test_what_follows_a_single_call_is_not_replayed(rest):
    client = start("chatml")
    client.formats.supports_grammar = True
    call = '<tool_call>{"name":"edit","arguments":{"text":"a"}}'
    client.generate("", ["Why.", "</think>", *re.findall(rf"{CONTROL}|.+", call), rest], several_calls=False)
    assert len(client.messages[-1].calls) == 1
    client.answer_calls()
    assert client.render() == client.render(cache_salt="another account")


def test_reply_is_not_replayed_after_another_generation_prompt():
    client = start("chatml")
    client.generate('<tool_call>{"name":"edit","arguments":{}}</tool_call><|im_end|>', think=False)
    client.answer_calls()
    assert client.render() == client.render(cache_salt="another account")


def test_reply_that_the_template_divides_is_not_repeated():
    client = start()
    client.generate(f'{CALL}{{"text":"a"}}<|end|><|start|>assistant{CALL}{{"text":"b"}}<|call|>')
    assert len(client.messages[-1].calls) == 2
    client.answer_calls()
    assert re.findall(r'"(\w)"}', client.render()) == ["a", "b"]


def test_user_after_a_result_keeps_the_role_and_the_reasoning():
    client = start("chatml")
    client.generate(client.write("Why.", "", ["a"]))
    client.answer_calls("ok\n")
    client.messages.append(say("user", " Stop. "))
    assert "Why." in client.render()
    assert client.render().endswith("ok<|im_end|>\n<|im_start|>user\nStop.<|im_end|>\n<|im_start|>assistant\n<think>\n")


@pytest.mark.parametrize(
    "name", ["harmony", pytest.param("gpt-oss", marks=[pytest.mark.numerics, pytest.mark.needs("llama-source")])]
)
def test_gpt_oss_reads_a_result_as_text(name):
    client = start(name)
    client.generate(client.write("Why.", "", ["a"]))
    client.answer_calls('if a:\n\tprint("\\n é <|end|>")\n')
    # This is how openai-harmony 0.0.8 renders the message, and it too tokenizes the inner `<|end|>` as text.
    header = "<|start|>functions.edit to=assistant<|channel|>commentary<|message|>"
    assert f'{header}if a:\n\tprint("\\n é <|end{BREAK}|>")\n<|end|><|start|>assistant' in client.render()


def test_reply_without_the_id_that_its_result_names_is_not_replayed():
    client = start("ids")
    client.generate(client.write("Why.", "", ["a"]))
    client.answer_calls()
    assert client.render().count(client.messages[-1].call_id) == 2


def test_text_that_the_template_puts_after_the_result_is_not_repeated():
    client = start("late text")
    cached = client.generate(client.write("Why.", "I will look.", ["a"]))
    client.answer_calls()
    assert client.render().count("I will look.") == 1
    assert client.render().startswith(cached)


def test_text_that_the_template_puts_after_the_result_stays_before_the_call():
    client = start("late text")
    client.generate(client.write("Why.", "I will look.", ["a"]))
    client.answer_calls()
    client.messages.append(say("user", "Stop."))
    assert re.search(
        r"I will look\..*<tool_call>.*ok<\|gap\|><\|im_end\|>\n<\|im_start\|>user\nStop", client.render(), re.DOTALL
    )


def test_calls_that_a_text_would_hide_keep_the_model_s_format():
    client = start("text or calls")
    client.generate(client.write("Why.", "I will look.", ["a"]))
    client.answer_calls()
    assert re.search(r"I will look.*<tool_call>.*<\|im_start\|>tool\nok", client.render(), re.DOTALL)
