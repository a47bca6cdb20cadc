"""Requests that the `ollama` CLI sends before a chat, with its exact bodies."""

import json

import pytest

from exo_cli.api import UsageError
from exo_serve.apis.ollama_context import encode_context
from tests.serve.client import MESSAGES, MODEL_INFO, MODELS
from tests.support.fake_rpc_server import (
    CHAT_RESULT,
    TOOL_CALL_EVENT,
    fail_with,
    make_chunk_events,
    reply_with,
    reply_with_chat,
    reply_with_events,
)

# As `ollama run` sends it.
SHOW_REQUEST = {"model": "", "system": "", "template": "", "verbose": False, "options": None, "name": "m:latest"}


@pytest.fixture(autouse=True)
def fake(node):
    return node(instances=reply_with(MODELS), model_info=reply_with(MODEL_INFO))


async def test_a_model_is_shown_and_listed(api):
    model_info = (await api.request("POST", "/api/show", SHOW_REQUEST)).body["model_info"]
    assert model_info[f"{model_info['general.architecture']}.context_length"] == 4096
    for path, names in (("/api/tags", ["org/m", "m"]), ("/api/ps", ["org/m"])):
        models = (await api.request("GET", path)).body["models"]
        assert [model["name"] for model in models] == names
        assert all(len(model["digest"]) >= 12 for model in models), "the ollama CLI slices 12 characters unchecked"
    assert (await api.request("GET", "/")).data == b"exo is running\n"


async def test_load_and_pull_succeed_for_placed_model(api):
    assert (await api.request("POST", "/api/generate", {"model": "m", "prompt": ""})).body["done_reason"] == "load"
    assert (await api.request("POST", "/api/pull", {"name": "m", "username": "", "password": ""})).status == 200


@pytest.mark.parametrize(
    ("path", "body", "status", "message"),
    [
        ("/api/show", {**SHOW_REQUEST, "name": "n"}, 404, "model 'n' is not placed"),
        ("/api/pull", {"name": "n"}, 404, "model 'n' is not placed"),
        (
            "/api/generate",
            {"model": "m", "keep_alive": "0s"},
            400,
            "cannot unload m: the server runs without --auto-place",
        ),
        ("/api/embed", {}, 400, "model: field required"),
        ("/api/push", {}, 404, "unknown path '/api/push'"),
    ],
)
async def test_ollama_errors_are_plain_strings(api, path, body, status, message):
    response = await api.request("POST", path, body)
    assert (response.status, response.body["error"].splitlines()[0]) == (status, message)


async def test_empty_chat_loads_the_model(api):
    body = (await api.request("POST", "/api/chat", {"model": "m", "messages": []})).body
    assert (body["done_reason"], body["message"]["content"]) == ("load", "")


async def test_size_and_capabilities_come_from_the_node(api):
    assert (await api.request("POST", "/api/show", SHOW_REQUEST)).body["capabilities"] == ["completion", "insert"]
    tag = (await api.request("GET", "/api/tags")).body["models"][0]
    assert (tag["size"], tag["details"]["parameter_size"], tag["details"]["quantization_level"]) == (900, "1.7B", "Q4")


async def test_model_that_cannot_be_described_is_listed(fake, api):
    fake.methods["model_info"] = fail_with(UsageError("no such model"))
    assert [tag["name"] for tag in (await api.request("GET", "/api/tags")).body["models"]] == ["org/m", "m"]


async def test_version_meets_the_minimum_of_copilot(api):
    version = (await api.request("GET", "/api/version")).body["version"]
    assert tuple(map(int, version.split("."))) >= (0, 6, 4)


async def test_show_has_what_the_files_say(fake, api):
    files = {"format": "gguf", "template": "{{ messages }}", "license": "mit", "sampling": {"top_k": 20}}
    fake.methods["model_info"] = reply_with({"item": MODEL_INFO["item"] | files})
    body = (await api.request("POST", "/api/show", SHOW_REQUEST)).body
    assert (body["details"]["format"], body["template"], body["license"]) == ("gguf", "{{ messages }}", "mit")
    assert body["parameters"].split() == ["top_k", "20"]


async def test_context_continues_a_generation(fake, api):
    fake.methods["chat"], last = reply_with_chat("\xe9", "!"), {}
    for prompt, stream in (("one", True), ("two", False), ("three", True)):
        body = {"model": "m", "prompt": prompt, "stream": stream, "context": last.get("context")}
        last = json.loads((await api.request("POST", "/api/generate", body)).data.splitlines()[-1])
        assert 0 < last["load_duration"] < last["total_duration"]
    turns = [(message["role"], message["content"]) for message in fake.requests[-1]["params"]["messages"]]
    assert turns == [
        ("user", "one"),
        ("assistant", "\xe9!"),
        ("user", "two"),
        ("assistant", "\xe9!"),
        ("user", "three"),
    ]


NOTICE = "Note from exo: the context is full, so the model did not see the oldest 2 messages of this conversation."
CUT = {"item": CHAT_RESULT | {"dropped_messages": 2}}
DIALOGUE = [*MESSAGES, {"role": "assistant", "content": "Hello."}, *MESSAGES]


@pytest.mark.parametrize("stream", [False, True])
async def test_dropped_turns_get_a_notice_that_the_model_never_sees(fake, api, stream):
    async def post(path, **body):
        response = await api.request("POST", path, {"model": "m", "stream": stream, **body})
        return [json.loads(line) for line in response.data.splitlines()]

    def get_prompt():
        return [message["content"] for message in fake.requests[-1]["params"]["messages"]]

    fake.methods["chat"] = reply_with_events(*make_chunk_events("Monthly."), outcome=CUT)
    answer = "".join(line["message"]["content"] for line in await post("/api/chat", messages=DIALOGUE))
    assert answer == f"Monthly.\n\n{NOTICE}"
    await post("/api/chat", messages=[*MESSAGES, {"role": "assistant", "content": answer}, *MESSAGES])
    assert get_prompt() == ["hi", "Monthly.", "hi"]
    lines = await post("/api/generate", prompt="b", context=encode_context(["a", "A"]))
    assert "".join(line["response"] for line in lines) == answer
    await post("/api/generate", prompt="c", context=lines[-1]["context"])
    assert get_prompt() == ["b", "Monthly.", "c"]

    fake.methods["chat"] = reply_with_events(TOOL_CALL_EVENT, outcome=CUT)
    lines = await post("/api/chat", messages=DIALOGUE)  # An empty keep-alive line may come first.
    assert "prompt is too long" in lines[-1]["error"]
    assert "tool_calls" not in json.dumps(lines)


@pytest.mark.parametrize(
    ("fields", "truncate"), [({}, True), ({"truncate": False}, False), ({"format": "json"}, False)]
)
async def test_turns_are_dropped_only_if_the_answer_can_carry_a_notice(fake, api, fields, truncate):
    fake.methods["chat"] = reply_with_chat("{}")
    await api.request("POST", "/api/chat", {"model": "m", "messages": DIALOGUE, **fields})
    assert fake.requests[-1]["params"]["truncate"] is truncate


async def test_error_in_a_stream_is_also_content(fake, api):
    fake.methods["chat"] = reply_with_events(*make_chunk_events("a"), outcome=UsageError("lost"))
    response = await api.request("POST", "/api/chat", {"model": "m", "messages": MESSAGES})
    last = json.loads(response.data.splitlines()[-1])
    assert (last["error"], last["message"]["content"]) == ("lost", "\n\nError: lost")
