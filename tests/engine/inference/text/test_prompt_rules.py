"""A prompt has each text once, in order and under its author, pairs results with calls, and ends in an open turn."""

import json
import random
import re
from itertools import count, pairwise
from types import SimpleNamespace

import pytest

from exo_cli.engine.core.image_input import replace_images
from exo_cli.engine.core.tasks import ChatMessage, ChatParams
from exo_cli.engine.core.tools import ToolCall
from exo_cli.engine.inference import EngineError
from exo_cli.engine.inference.hosted.request import build_request, find_refused_option
from exo_cli.engine.inference.llamacpp import images as llamacpp_images
from exo_cli.engine.inference.text import image_markers as mlx_images
from exo_cli.engine.inference.text.chat_template import ChatTemplate
from exo_cli.engine.inference.text.control_tokens import ControlTokens, encode_escaped
from exo_cli.engine.inference.text.output_parser import detect_reasoning_markers
from exo_cli.engine.inference.text.prompt import prepare_prompt
from exo_cli.engine.system.remote_server import RemoteServer
from tests.engine.inference import tiny_models
from tests.engine.inference.llamacpp_env import require_llama_source
from tests.engine.inference.text import test_control_tokens, test_native_tools, test_prefix_stability, test_prompt
from tests.engine.inference.text.test_turn_boundaries import DROPS_REASONING_AT_AN_ANSWER, KEEPS_REASONING
from tests.support import agent_traffic, tiers
from tests.support.api_requests import APIS, convert_request
from tests.support.conversations import TOOL, make_conversation
from tests.support.prompt_rules import SPECIAL_TOKENS, Conversation, PromptChecker

CALLS = "{% for call in m.tool_calls %}<tool_call>{{ call.function | tojson }}</tool_call>{% endfor %}"
# As in Gemma 4's, results are inside the model's turn, and a text beside the calls follows them and ends that turn.
RESULTS_INSIDE = (
    "{{ tools | tojson }}{% for m in messages %}{% if m.role != 'tool' %}"
    "{% if m.role != 'assistant' or loop.first or loop.previtem.role != 'tool' %}<|turn>{{ m.role }}:{% endif %}"
    + CALLS
    + "{% for result in messages[loop.index:][:m.tool_calls | length] %}<result>{{ result.content }}</result>"
    "{% endfor %}{{ m.content }}{{ '<turn|>' if m.content or not m.tool_calls }}{% endif %}{% endfor %}"
    "{{ '<|turn>assistant:' if add_generation_prompt and messages[-1].role != 'tool' }}"
)
# As in Mistral's, questions and answers alternate, and only the end of a question or a result opens a reply.
ALTERNATING = (
    "{{ tools | tojson }}{% for m in messages if m.role in ('user', 'assistant') and not m.tool_calls %}"
    "{{ raise_exception('roles must alternate') if m.role != loop.cycle('user', 'assistant') }}{% endfor %}"
    "{% for m in messages %}{% if m.role == 'user' %}[INST]{{ m.content }}[/INST]"
    "{% elif m.role == 'assistant' %}{{ m.content if not m.tool_calls }}" + CALLS + "</s>"
    "{% else %}[{{ m.role }}]{{ m.content }}[/{{ m.role }}]{% endif %}{% endfor %}"
)
# As in Mistral Nemo's, the tools also precede the last question, and a result ends with its call's ID.
MOVES_TOOLS = (
    ALTERNATING.removeprefix("{{ tools | tojson }}")
    .replace(
        "[INST]", "{{ tools | tojson if tools and 'user' not in messages[loop.index:] | map(attribute='role') }}[INST]"
    )
    .replace("[/{{ m.role }}]", "[/{{ m.role }}]{{ m.tool_call_id }}")
)
SOURCES = {
    "results inside": RESULTS_INSIDE,
    "strict": ALTERNATING,
    "moves tools": MOVES_TOOLS,
    "chatml": test_prefix_stability.CHATML,
    "harmony": test_prefix_stability.HARMONY,
    **test_prefix_stability.VARIANTS,
    **test_prompt.SOURCES,
    **test_prompt.AGENT_SOURCES,
    "kimi": test_native_tools.KIMI_TEMPLATE,
    "v31": test_native_tools.V31_TEMPLATE,
    "control tokens": test_control_tokens.TEMPLATE,
    "keeps reasoning": KEEPS_REASONING,
    "drops reasoning": DROPS_REASONING_AT_AN_ANSWER,
    "agent traffic": agent_traffic.TEMPLATE,
    "tiny": tiny_models.CHAT_TEMPLATE,
}
UNSTABLE = {"agent traffic", "mistralai-Mistral-Nemo-Instruct-2407"}
"""The first has no tool role, so it drops reasoning. The second's system prompt gets tags at the first call."""


def create_formats(source):
    return SimpleNamespace(
        template=ChatTemplate(source, SPECIAL_TOKENS),
        control_tokens=ControlTokens(),
        reasoning_markers=detect_reasoning_markers(source.__contains__, source),
        supports_grammar=False,
    )


def encode_prompt(params, formats, checker, engine):
    """Return the token IDs of a prompt with an engine's image markers. An image's data is its word."""
    indexes = count()
    params = params.model_copy(update={"template_kwargs": {"add_generation_prompt": True}})  # No prefill.
    marked = replace_images(params, lambda _: engine.format_marker(next(indexes)))
    prompt = prepare_prompt("t", marked, formats)[0].content
    text = engine.IMAGE_MARKER.sub(lambda marker: params.images[int(marker[1])].data, prompt)
    return encode_escaped(text, lambda piece: checker.tokenizer.encode(piece).ids)


def check_template(name, source, checker, seeds):
    formats = create_formats(source)
    for seed in seeds:
        rng = random.Random(f"{name}{seed}")
        conversation, api, engine = Conversation(rng), APIS[seed % 3], (mlx_images, llamacpp_images)[seed % 2]
        tools = (TOOL,) if rng.random() < 0.85 else ()

        def encode(messages, api=api, engine=engine, tools=tools):
            return encode_prompt(convert_request(api, messages, tools), formats, checker, engine)

        token_ids = []
        try:
            token_ids = encode(conversation.messages)
            checker.check(token_ids, conversation.texts)
            assert token_ids == encode(conversation.tidy), "a result is not in the place of its call"
            if name not in UNSTABLE:
                for earlier, later in pairwise(encode(conversation.messages[:n]) for n in conversation.requests):
                    checker.check_prefix(earlier, later)
        except (AssertionError, EngineError) as error:
            prompt = checker.tokenizer.decode(token_ids)
            error.add_note(f"{name}, seed {seed}, {api}: {prompt}")
            raise


@pytest.mark.parametrize("name", tiers.sample(SOURCES, "results inside", "strict"))
def test_prompts_follow_the_rules(name):
    check_template(name, SOURCES[name], PromptChecker(SOURCES[name]), range(6))


@pytest.mark.slow
@pytest.mark.needs("llama-source")
def test_prompts_of_real_templates_follow_the_rules(subtests):
    files = sorted(require_llama_source().glob("models/templates/*.jinja"))
    n_usable = 0
    for file in files:
        source = file.read_text()
        try:
            checker = PromptChecker(source)
        except ValueError:
            print(f"{file.stem} is no template for chats")
            continue
        n_usable += 1
        with subtests.test(file.stem):
            check_template(file.stem, source, checker, range(12))
    assert n_usable > 0.85 * len(files)


def render_as_server(body):
    """Render a request's messages as they are, in order and without IDs."""
    turns = (
        f"<|start|>{turn['role']}:{turn['content']}{json.dumps(turn.get('tool_calls'))}" for turn in body["messages"]
    )
    return "".join(turns) + "<|start|>assistant:"


@pytest.mark.parametrize(("kind", "lacks"), [("vllm", ()), ("ollama", ()), ("openai", ("tools",))])
def test_adopted_servers_get_messages_that_follow_the_rules(kind, lacks):
    server = RemoteServer(url="http://127.0.0.1:1", kind=kind, model="m", lacks=lacks)
    source = "{% for m in messages %}<|start|>{{ m.role }}:{{ m.content }}{% endfor %}<|start|>assistant:"
    checker = PromptChecker(source)
    for seed in range(9):
        conversation = Conversation(random.Random(f"{kind}{seed}"), has_images=False)
        if conversation.messages[-1].role == "assistant":  # Few servers can continue one.
            conversation.say("user")
        api = APIS[seed % 3]
        sent, tidy = (
            convert_request(api, messages, (TOOL,)) for messages in (conversation.messages, conversation.tidy)
        )
        body = build_request(server, sent, 0)[1]
        checker.check(checker.tokenizer.encode(render_as_server(body)).ids, conversation.texts)
        assert body == build_request(server, tidy, 0)[1]
        call_ids = [call["id"] for turn in body["messages"] for call in turn.get("tool_calls", ())]
        assert [turn["tool_call_id"] for turn in body["messages"] if turn["role"] == "tool"] == call_ids
        assert len(set(call_ids)) == len(call_ids)


def render(source, messages):
    params = ChatParams(messages=tuple(messages), tools=(TOOL,))
    return prepare_prompt("t", params, create_formats(source))[0].content


def test_text_precedes_its_call_inside_the_turn():
    prompt = render(RESULTS_INSIDE, make_conversation("uxt"))
    assert re.search(r"<\|turn>assistant:Text1Z<tool_call>[^<]*</tool_call><result>Text2Z</result>\Z", prompt)


def test_bridge_lets_a_user_follow_a_result():
    assert render(ALTERNATING, make_conversation("uctu")).endswith("Text2Z[/tool]OK.</s>[INST]Text3Z[/INST]")


def test_user_after_a_result_does_not_move_the_tools():
    earlier, later = (render(MOVES_TOOLS, make_conversation(shape)) for shape in ("uct", "uctu"))
    assert later == earlier + "OK.</s>[INST]Text3Z[/INST]"


def test_bridges_open_the_turns_of_a_greeting_and_of_a_second_answer():
    params = ChatParams(messages=make_conversation("aua"), template_kwargs={"add_generation_prompt": True})
    prompt = prepare_prompt("t", params, create_formats(ALTERNATING))[0].content
    assert prompt.endswith("[INST]...[/INST]Text0Z</s>[INST]Text1Z[/INST]Text2Z</s>[INST]...[/INST]")


@pytest.mark.parametrize("body", ["m.content", "m.content if m.content is string"])
def test_template_for_strings_keeps_a_message_with_an_image(body):
    content = f"Look: {mlx_images.format_marker(0)}"
    prompt = ChatTemplate(test_prompt.make_source(body), {}).render([ChatMessage(role="user", content=content)])
    assert prompt == f"[user]{content};[assistant]"


def test_result_without_an_id_answers_the_latest_reply():
    messages = [*make_conversation("u"), call("a"), STOP, call("b"), answer(None, "R1")]
    assert convert_request("chat", messages).messages[-1].call_id == "b"


def call(*ids):
    return ChatMessage(role="assistant", content="", calls=tuple(ToolCall(id=each, name=f"f_{each}") for each in ids))


def answer(call_id, content):
    return ChatMessage(role="tool", content=content, call_id=call_id)


STOP = ChatMessage(role="user", content="Stop")


@pytest.mark.parametrize(
    ("messages", "expected"),
    [
        ([call("a"), STOP], "f_a No result. Stop"),
        ([call("a"), STOP, answer("a", "R1")], "f_a R1 Stop"),
        ([call("a", "b"), answer("a", "R1"), answer("b", "R2"), answer("a", "R3")], "f_a f_b R1 R3 R2"),
        ([call("a", "b"), answer("other", "R1"), answer("a", "R2")], "f_a f_b R2 R1"),
        ([call("a"), STOP, call("b"), answer("a", "R1"), answer("b", "R2")], "f_a No result. Stop f_b R2 f_a R1"),
        ([answer("a", "R1")], "unknown R1"),
    ],
    ids=["missing", "after a user", "two results", "unknown ID", "late", "no call"],
)
def test_irregular_results_are_paired(messages, expected):
    prompt = render(test_prefix_stability.CHATML, [*make_conversation("u"), *messages])
    assert " ".join(re.findall(r"f_\w|R\d|No result\.|Stop|unknown", prompt)) == expected


def test_template_that_loses_messages_in_every_form_fails():
    with pytest.raises(EngineError, match="would drop or reorder") as raised:
        render(test_prompt.make_source(messages="messages[-2:]"), make_conversation("uauau"))
    assert raised.value.code == "bad_request"


def test_adopted_server_gets_a_bridge_only_once_it_refuses_a_user_after_a_result():
    server, params = RemoteServer(url="http://127.0.0.1:1", model="m"), ChatParams(messages=make_conversation("uctu"))
    body = build_request(server, params, 0)[1]
    assert [turn["content"] for turn in body["messages"][2:]] == ["Text2Z", "Text3Z"]
    refused = find_refused_option(body, "Unexpected role 'user' after role 'tool'")
    body = build_request(server, params, 0, [refused])[1]
    turns = [(turn["role"], turn["content"]) for turn in body["messages"][2:]]
    assert turns == [("tool", "Text2Z"), ("assistant", "OK."), ("user", "Text3Z")]
    assert find_refused_option(body, "Conversation roles must alternate") is None


def test_adopted_server_gets_an_empty_reply_until_it_refuses_one():
    server = RemoteServer(url="http://127.0.0.1:1", model="m")
    params = ChatParams(messages=(STOP, ChatMessage(role="assistant", content=""), STOP))
    body = build_request(server, params, 0)[1]
    assert [turn["content"] for turn in body["messages"]] == ["Stop", "", "Stop"]
    assert find_refused_option(body, "the server is busy") is None
    refused = find_refused_option(body, "Assistant message must have either content or tool_calls, but not none.")
    body = build_request(server, params, 0, [refused])[1]
    assert [turn["content"] for turn in body["messages"]] == ["Stop", "...", "Stop"]


def test_adopted_server_is_asked_to_keep_an_agents_reasoning_until_it_refuses():
    server = RemoteServer(url="http://127.0.0.1:1", kind="vllm", model="m")
    params = ChatParams(messages=(STOP,), tools=(TOOL,))
    body = build_request(server, params.model_copy(update={"template_kwargs": {"clear_thinking": True}}), 0)[1]
    assert body["chat_template_kwargs"].items() >= {"preserve_thinking": True, "clear_thinking": True}.items()
    refused = find_refused_option(body, "chat_template is not supported for Mistral tokenizers.")
    other_server = RemoteServer(url="http://127.0.0.1:1", kind="openai", model="m")
    for _, body in (
        build_request(server, params, 0, [refused]),
        build_request(server, ChatParams(messages=(STOP,)), 0),
        build_request(other_server, params, 0),
    ):
        assert "chat_template_kwargs" not in body
