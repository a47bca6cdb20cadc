"""Translation of tools, tool calls and reasoning for each API."""

import json

import pytest

from tests.serve.client import MESSAGES, serve_in_thread
from tests.support.fake_rpc_server import (
    CHAT_RESULT,
    STARTED,
    TOOL_CALL_EVENT,
    TOOL_USE_EVENTS,
    make_chunk_events,
    reply_with_events,
)

SCHEMA = {"type": "object", "properties": {"city": {"type": "string"}}}
TOOL = {"name": "weather", "description": "Get the weather", "parameters": SCHEMA}
FUNCTION = {"type": "function", "function": TOOL}
TRUNCATED = {"item": {**CHAT_RESULT, "finish_reason": "length"}}
TOOL_CALL_SCRIPT = reply_with_events(STARTED, *TOOL_USE_EVENTS, outcome={"item": CHAT_RESULT})
FOLLOW_UP_MESSAGES = [
    *MESSAGES,
    {
        "role": "assistant",
        "content": "Let me see",
        "reasoning": "so",
        "calls": [{"id": "c1", "name": "weather", "arguments": '{"city": "Rome"}'}],
    },
    {"role": "tool", "content": "sunny", "call_id": "c1"},
]
"""The messages the node should receive after a tool call."""


async def test_chat_tool_call_round_trips(node, api):
    fake = node(chat=TOOL_CALL_SCRIPT)
    choice = (await api.chat(tools=[FUNCTION], tool_choice="required", parallel_tool_calls=False)).body["choices"][0]
    assert choice["finish_reason"] == "tool_calls"
    tool_call = {"id": "c1", "type": "function", "function": {"name": "weather", "arguments": '{"city": "Rome"}'}}
    assert choice["message"] == {
        "role": "assistant",
        "content": "Let me see",
        "refusal": None,
        "reasoning_content": "so",
        "reasoning": "so",
        "tool_calls": [tool_call],
    }
    request = fake.requests[0]["params"]
    assert (request["tools"], request["tool_choice"], request["several_calls"]) == ([TOOL], "required", False)
    await api.chat(
        messages=[*MESSAGES, choice["message"], {"role": "tool", "tool_call_id": "c1", "content": "sunny"}],
        tools=[FUNCTION],
        tool_choice={"type": "function", "function": {"name": "weather"}},
        reasoning_effort="none",
    )
    follow_up = fake.requests[-1]["params"]
    assert (follow_up["messages"], follow_up["tool_choice"], follow_up["think"]) == (
        FOLLOW_UP_MESSAGES,
        "weather",
        False,
    )


async def test_chat_custom_tool_call_round_trips(node, api):
    arguments = '{"input": "Rome"}'
    fake = node(chat=reply_with_events(TOOL_CALL_EVENT | {"arguments": arguments}, outcome={"item": CHAT_RESULT}))
    message = (await api.chat(tools=[{"type": "custom", "custom": {"name": "weather"}}])).body["choices"][0]["message"]
    assert message["tool_calls"] == [{"id": "c1", "type": "custom", "custom": {"name": "weather", "input": "Rome"}}]
    await api.chat(messages=[message])
    assert fake.requests[-1]["params"]["messages"][0]["calls"][0]["arguments"] == arguments


async def test_streamed_tool_calls_are_indexed(node, api):
    node(
        chat=reply_with_events(
            STARTED, *TOOL_USE_EVENTS, {**TOOL_CALL_EVENT, "id": "c2"}, outcome={"item": CHAT_RESULT}
        )
    )
    choices = [event["choices"][0] for event in (await api.chat(stream=True, tools=[FUNCTION])).events]
    for field in ("reasoning_content", "reasoning"):
        assert [choice["delta"].get(field) for choice in choices[:2]] == [None, "so"]
    calls = [call for choice in choices for call in choice["delta"].get("tool_calls", ())]
    assert [(call["index"], call["id"]) for call in calls] == [(0, "c1"), (1, "c2")]
    assert choices[-1]["finish_reason"] == "tool_calls"


@pytest.mark.parametrize("stream", [False, True])
async def test_truncated_tool_call_response_finishes_with_length(node, api, stream):
    node(chat=reply_with_events(STARTED, *TOOL_USE_EVENTS, outcome=TRUNCATED))
    response = await api.chat(stream=stream, tools=[FUNCTION])
    last = response.events[-1] if stream else response.body
    assert last["choices"][0]["finish_reason"] == "length"


@pytest.fixture
def url(context):
    with serve_in_thread(context) as url:
        yield url.removesuffix("/v1")


@pytest.mark.long
def test_tool_call_round_trips_through_openai_sdk(node, url):
    import openai

    fake = node(chat=TOOL_CALL_SCRIPT)
    with openai.OpenAI(base_url=f"{url}/v1", api_key="any", max_retries=0, timeout=60) as client:
        with client.chat.completions.stream(model="m", messages=MESSAGES, tools=[FUNCTION]) as stream:
            response = stream.get_final_completion().choices[0].message
        assert json.loads(response.tool_calls[0].function.arguments) == {"city": "Rome"}
        message = client.chat.completions.create(model="m", messages=MESSAGES, tools=[FUNCTION]).choices[0].message
        result = {"role": "tool", "tool_call_id": "c1", "content": "sunny"}
        for replayed in (message, response, response.model_dump()):
            client.chat.completions.create(model="m", messages=[*MESSAGES, replayed, result], tools=[FUNCTION])
            assert fake.requests[-1]["params"]["messages"] == FOLLOW_UP_MESSAGES


@pytest.mark.long
def test_tool_call_round_trips_through_responses_api(node, url):
    import openai

    fake = node(chat=TOOL_CALL_SCRIPT)
    tools = [{"type": "function", "strict": True, **TOOL}]
    with openai.OpenAI(base_url=f"{url}/v1", api_key="any", max_retries=0, timeout=60) as client:
        response = client.responses.create(model="m", input=MESSAGES, tools=tools, tool_choice="required")
        assert [item.type for item in response.output] == ["reasoning", "message", "function_call"]
        assert (response.output_text, response.output[2].arguments) == ("Let me see", '{"city": "Rome"}')
        params = fake.requests[0]["params"]
        assert (params["tools"], params["tool_choice"]) == ([{**TOOL, "strict": True}], "required")
        with client.responses.stream(model="m", input=MESSAGES, tools=tools) as stream:
            event_types = {event.type for event in stream}
            streamed = stream.get_final_response()
        assert {"response.reasoning_text.delta", "response.function_call_arguments.done"} <= event_types
        assert [item.type for item in streamed.output] == [item.type for item in response.output]
        result = {"type": "function_call_output", "call_id": "c1", "output": "sunny"}
        client.responses.create(
            model="m", input=[*MESSAGES, *(item.to_dict() for item in response.output), result], tools=tools
        )
        assert fake.requests[-1]["params"]["messages"] == FOLLOW_UP_MESSAGES


@pytest.mark.long
def test_tool_call_round_trips_through_anthropic_sdk(node, url):
    import anthropic

    fake = node(chat=TOOL_CALL_SCRIPT)
    tools = [{"name": "weather", "description": "Get the weather", "input_schema": SCHEMA}]
    thinking = {"type": "enabled", "budget_tokens": 1024}
    request = {"model": "m", "max_tokens": 2048, "tools": tools, "thinking": thinking}
    with anthropic.Anthropic(base_url=url, api_key="any", max_retries=0, timeout=60) as client:
        response = client.messages.create(messages=MESSAGES, tool_choice={"type": "tool", "name": "weather"}, **request)
        assert [block.type for block in response.content] == ["thinking", "text", "tool_use"]
        assert (response.content[2].input, response.stop_reason) == ({"city": "Rome"}, "tool_use")
        params = fake.requests[0]["params"]
        assert (params["tools"], params["tool_choice"], params["think"]) == ([TOOL], "weather", True)
        with client.messages.stream(messages=MESSAGES, **request) as stream:
            assert [block.to_dict() for block in stream.get_final_message().content] == [
                block.to_dict() for block in response.content
            ]
        results = [{"type": "tool_result", "tool_use_id": "c1", "content": "sunny"}]
        messages = [*MESSAGES, {"role": "assistant", "content": response.content}, {"role": "user", "content": results}]
        client.messages.create(messages=messages, **request)
        assert fake.requests[-1]["params"]["messages"] == FOLLOW_UP_MESSAGES
        without_thinking = client.messages.create(messages=MESSAGES, model="m", max_tokens=9)
        assert [block.type for block in without_thinking.content] == ["text", "tool_use"]


@pytest.mark.long
def test_tool_call_round_trips_through_ollama_sdk(node, url):
    import ollama

    fake = node(chat=TOOL_CALL_SCRIPT)
    with ollama.Client(host=url, timeout=60) as client:
        response = client.chat("m", MESSAGES, tools=[FUNCTION], think=True).message
        assert (response.content, response.thinking) == ("Let me see", "so")
        assert response.tool_calls[0].function.arguments == {"city": "Rome"}
        params = fake.requests[0]["params"]
        assert (params["tools"][0]["name"], params["think"]) == ("weather", True)
        parts = [part.message for part in client.chat("m", MESSAGES, tools=[FUNCTION], stream=True)]
        assert [part.thinking for part in parts if part.thinking] == ["so"]
        assert [call.function.name for part in parts for call in part.tool_calls or ()] == ["weather"]
        client.chat("m", [*MESSAGES, response, {"role": "tool", "tool_name": "weather", "content": "sunny"}])
        _, assistant_message, result = fake.requests[-1]["params"]["messages"]
        assert result == {"role": "tool", "content": "sunny", "call_id": assistant_message["calls"][0]["id"]}
        assert client.generate("m", "hi").thinking == "so"


@pytest.mark.parametrize("stream", [False, True])
async def test_anthropic_message_reports_matched_stop_sequence(node, api, stream):
    node(
        chat=reply_with_events(STARTED, *make_chunk_events("a"), outcome={"item": {**CHAT_RESULT, "stopped_by": "END"}})
    )
    request = {"model": "m", "max_tokens": 9, "messages": MESSAGES, "stop_sequences": ["END", "x"], "stream": stream}
    response = await api.request("POST", "/v1/messages", request)
    if stream:
        assert b'"delta":{"stop_reason":"stop_sequence","stop_sequence":"END",' in response.data
    else:
        assert (response.body["stop_reason"], response.body["stop_sequence"]) == ("stop_sequence", "END")


async def test_empty_output_returns_empty_text_block(node, api):
    node(chat=reply_with_events(STARTED, *make_chunk_events(), outcome={"item": CHAT_RESULT}))
    response = (await api.request("POST", "/v1/messages", {"model": "m", "max_tokens": 9, "messages": MESSAGES})).body
    assert response["content"] == [{"type": "text", "text": ""}]
    response = (await api.request("POST", "/v1/responses", {"model": "m", "input": "hi"})).body
    assert response["output"][0]["content"][0]["text"] == ""
