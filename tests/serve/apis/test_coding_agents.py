"""Tool round trips with requests shaped like those of Claude Code 2.1 and Codex 0.177."""

import json

import pytest
import trio

from exo_cli.api import UsageError
from tests.serve.client import MESSAGES
from tests.support.fake_rpc_server import (
    CHAT_RESULT,
    STARTED,
    TOOL_CALL_EVENT,
    TOOL_USE_EVENTS,
    fail_with,
    reply_with_chat,
    reply_with_events,
)

SCHEMA = {"type": "object", "properties": {"city": {"type": "string"}}, "additionalProperties": False}
CACHED = {"cache_control": {"type": "ephemeral"}}
CALL = {"id": "c1", "name": "weather", "arguments": '{"city": "Rome"}'}
RESULT = {"role": "tool", "content": "sunny", "call_id": "c1"}
CLAUDE_CODE = {
    "model": "m",
    "system": [
        {"type": "text", "text": "x-anthropic-billing-header: cch=1f2e;"},
        {"type": "text", "text": "You plan trips.", **CACHED},
        {"type": "text", "text": "Be brief.", **CACHED},
    ],
    "messages": [
        {"role": "user", "content": [{"type": "text", "text": "I am in Rome."}, {"type": "text", "text": "Coat?"}]},
        {"role": "system", "content": "It is May."},
    ],
    "tools": [
        {"name": "weather", "input_schema": SCHEMA, "eager_input_streaming": True},
        {"name": "trains", "input_schema": SCHEMA, "defer_loading": True},
        {"type": "web_search_20250305", "name": "web_search"},
    ],
    "metadata": {"user_id": "u"},
    "max_tokens": 32000,
    "thinking": {"type": "adaptive", "display": "omitted"},
    "context_management": {"edits": [{"type": "clear_thinking_20251015", "keep": "all"}]},
    "output_config": {"effort": "high"},
    "stream": True,
}
CODEX_TURNS = [("developer", "You plan trips."), ("developer", "Be brief."), ("user", "In Rome."), ("user", "Coat?")]
CODEX = {
    "model": "m",
    "input": [
        {"type": "message", "id": "msg_1", "role": role, "content": [{"type": "input_text", "text": text}]}
        for role, text in CODEX_TURNS
    ],
    "tools": [
        {"type": "function", "name": "weather", "strict": False, "parameters": SCHEMA},
        {"type": "namespace", "name": "sea", "tools": [{"type": "function", "name": "weather", "parameters": SCHEMA}]},
        {"type": "custom", "name": "note", "format": {"type": "grammar", "syntax": "lark", "definition": "start: W"}},
        {"type": "web_search", "external_web_access": False},
    ],
    "tool_choice": "auto",
    "parallel_tool_calls": True,
    "reasoning": {"summary": "auto"},
    "store": False,
    "include": ["reasoning.encrypted_content"],
    "prompt_cache_key": "k",
    "client_metadata": {"session": "s"},
    "stream": True,
}


async def stream(api, path, body):
    response = await api.request("POST", path, body)
    assert response.status == 200, response
    return [json.loads(line[6:]) for line in response.data.splitlines() if line.startswith(b"data: ")]


async def test_claude_code_tool_round_trip(node, api):
    prompt = {"type": "prompt", "prompt_tokens": 9, "cached_tokens": 4}
    fake = node(chat=reply_with_events(STARTED, prompt, *TOOL_USE_EVENTS, outcome={"item": CHAT_RESULT}))
    events = await stream(api, "/v1/messages?beta=true", CLAUDE_CODE)
    counts = {name: count for name, count in events[0]["message"]["usage"].items() if count is not None}
    assert counts == {
        "input_tokens": 5,
        "cache_creation_input_tokens": 0,
        "cache_read_input_tokens": 4,
        "output_tokens": 0,
    }
    assert events[-2]["delta"]["stop_reason"] == "tool_use"
    blocks = [event["content_block"] for event in events if "content_block" in event]
    assert [block["type"] for block in blocks] == ["thinking", "text", "tool_use"]

    history = [
        *CLAUDE_CODE["messages"],
        {"role": "assistant", "content": [{**blocks[2], "input": {"city": "Rome"}}]},
        {"role": "user", "content": [{"type": "tool_result", "tool_use_id": "c1", "content": "sunny", **CACHED}]},
    ]
    await stream(api, "/v1/messages?beta=true", {**CLAUDE_CODE, "messages": history})
    params = fake.requests[-1]["params"]
    assert params["messages"] == [
        {"role": "system", "content": "You plan trips.\nBe brief."},
        {"role": "user", "content": "I am in Rome.\nCoat?"},
        {"role": "system", "content": "It is May."},
        {"role": "assistant", "content": "", "calls": [CALL]},
        RESULT,
    ]
    assert [tool["name"] for tool in params["tools"]] == ["weather", "trains"]
    assert (params["think"], params["reasoning_effort"], params["report_prompt"]) == (True, "high", True)


async def test_count_tokens_includes_cached_tokens(node, api):
    fake = node(chat=reply_with_chat())
    response = await api.request("POST", "/v1/messages/count_tokens?beta=true", {"model": "m", "messages": MESSAGES})
    assert (response.body, fake.requests[0]["params"]["count_only"]) == ({"input_tokens": 9}, True)


async def test_overflow_error_has_anthropic_wording_and_the_hint(node, api):
    node(chat=fail_with(UsageError("9000 tokens", "exo place m --context 16384", code="context_overflow")))
    response = await api.request("POST", "/v1/messages", CLAUDE_CODE)
    assert response.error["message"] == "prompt is too long: 9000 tokens\ntry: exo place m --context 16384"


async def test_codex_tool_round_trip(node, api):
    calls = [
        CALL,
        {**CALL, "id": "c2", "name": "sea__weather"},
        {"id": "c3", "name": "note", "arguments": '{"input": "go"}'},
    ]
    outputs = [TOOL_USE_EVENTS[0], *(TOOL_CALL_EVENT | call for call in calls)]
    fake = node(chat=reply_with_events(STARTED, *outputs, outcome={"item": CHAT_RESULT}))
    events = await stream(api, "/v1/responses", CODEX)
    items = [event["item"] for event in events if event["type"] == "response.output_item.done"]
    assert [(item["type"], item.get("namespace"), item["name"], item.get("input")) for item in items[1:]] == [
        ("function_call", None, "weather", None),
        ("function_call", "sea", "weather", None),
        ("custom_tool_call", None, "note", "go"),
    ]

    results = [{"type": f"{item['type']}_output", "call_id": item["call_id"], "output": "sunny"} for item in items[1:]]
    await stream(api, "/v1/responses", {**CODEX, "input": [*CODEX["input"], *items, *results]})
    params = fake.requests[-1]["params"]
    assert params["messages"] == [
        *({"role": role, "content": text} for role, text in CODEX_TURNS),
        {"role": "assistant", "content": "", "reasoning": "so", "calls": calls},
        *({**RESULT, "call_id": call["id"]} for call in calls),
    ]
    assert [tool["name"] for tool in params["tools"]] == ["weather", "sea__weather", "note"]
    assert "start: W" in params["tools"][2]["description"]


@pytest.mark.long
@pytest.mark.parametrize("streams", [False, True])
@pytest.mark.parametrize(
    ("thinking", "expected"),
    [
        ({"type": "adaptive"}, ["so", "text", "tool_use"]),
        ({"type": "adaptive", "display": "omitted"}, ["", "text", "tool_use"]),
    ],
)
async def test_anthropic_reasoning_survives_a_tool_call(node, api, thinking, expected, streams):
    import anthropic

    fake = node(chat=reply_with_events(STARTED, *TOOL_USE_EVENTS, outcome={"item": CHAT_RESULT}))

    def create(messages):
        request = {"model": "m", "max_tokens": 9, "messages": messages, "thinking": thinking}
        with anthropic.Anthropic(base_url=api.url.removesuffix("/v1"), api_key="x") as client:
            if not streams:
                return client.messages.create(**request).content
            with client.messages.stream(**request) as events:
                return events.get_final_message().content

    blocks = await trio.to_thread.run_sync(create, MESSAGES)
    assert [getattr(block, "thinking", block.type) for block in blocks] == expected
    assert all(block.signature for block in blocks if block.type == "thinking")
    history = [*MESSAGES, {"role": "assistant", "content": [block.model_dump() for block in blocks]}]
    await api.request("POST", "/v1/messages", {"model": "m", "messages": history})
    assert fake.requests[-1]["params"]["messages"][1]["reasoning"] == "so"


async def test_anthropic_call_is_the_first_block_unless_thinking_is_enabled(node, api):
    reasoning = {"type": "reasoning", "sequence": 0, "text": "so"}
    node(chat=reply_with_events(STARTED, reasoning, TOOL_CALL_EVENT, outcome={"item": CHAT_RESULT}))
    body = {"model": "m", "max_tokens": 9, "messages": MESSAGES}
    blocks = (await api.request("POST", "/v1/messages", body)).body["content"]
    events = await stream(api, "/v1/messages", body | {"stream": True})
    blocks += [event["content_block"] for event in events if "content_block" in event]
    assert [block["type"] for block in blocks] == ["tool_use"] * 2


async def test_responses_reasoning_survives_as_encrypted_content_alone(node, api):
    fake = node(chat=reply_with_events(STARTED, *TOOL_USE_EVENTS, outcome={"item": CHAT_RESULT}))
    events = await stream(api, "/v1/responses", CODEX)
    reasoning, *others = (event["item"] for event in events if event["type"] == "response.output_item.done")
    kept = {"type": "reasoning", "encrypted_content": reasoning["encrypted_content"]}
    await stream(api, "/v1/responses", {**CODEX, "input": [*MESSAGES, kept, *others]})
    assert fake.requests[-1]["params"]["messages"][1]["reasoning"] == "so"


async def test_loaded_tool_is_defined_in_the_search_result(node, api):
    fake = node(chat=reply_with_events(STARTED, outcome={"item": CHAT_RESULT}))
    found = {"type": "tool_result", "tool_use_id": "c1", "content": [{"type": "tool_reference", "tool_name": "trains"}]}
    await stream(api, "/v1/messages", CLAUDE_CODE | {"messages": [{"role": "user", "content": [found]}]})
    params = fake.requests[-1]["params"]
    assert [tool.get("deferred") for tool in params["tools"]] == [None, True]
    assert json.dumps(SCHEMA) in params["messages"][-1]["content"]


@pytest.mark.parametrize("is_streamed", [False, True])
@pytest.mark.parametrize("path", ["/v1/chat/completions", "/v1/messages", "/v1/responses", "/api/chat"])
async def test_warning_reaches_the_client_and_is_logged_once(node, api, caplog, path, is_streamed):
    result = CHAT_RESULT | {"usage": CHAT_RESULT["usage"] | {"warning": "no reasoning"}}
    node(chat=reply_with_events(STARTED, outcome={"item": result}))
    key = "input" if path == "/v1/responses" else "messages"
    body = {"model": "m", key: [{"role": "user", "content": "Hi"}], "stream": is_streamed}
    for _ in range(2):
        response = await api.request("POST", path, body)
        assert b'"exo_warning":"no reasoning"' in response.data.replace(b'": "', b'":"')
    assert caplog.text.count("no reasoning") == 1
