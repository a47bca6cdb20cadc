"""Tools, calls and reasoning: what the node is asked, and what its answer becomes, in the words of each API."""

import json

import pytest

from tests.serve.client import HI, in_thread
from tests.support.fake_rpc_server import ACTING, ANSWER, CALL, STARTED, chunks, script

SCHEMA = {"type": "object", "properties": {"city": {"type": "string"}}}
TOOL = {"name": "weather", "description": "Tells it", "parameters": SCHEMA}
FUNCTION = {"type": "function", "function": TOOL}
CUT = {"item": {**ANSWER, "finish_reason": "length"}}
ACTS = script(STARTED, *ACTING, ends={"item": ANSWER})
TALK = [
    *HI,
    {
        "role": "assistant",
        "content": "Let me see",
        "reasoning": "so",
        "calls": [{"id": "c1", "name": "weather", "arguments": '{"city": "Rome"}'}],
    },
    {"role": "tool", "content": "sunny", "call_id": "c1"},
]
"""The conversation that follows, as the node is told of it."""


async def test_a_chat_with_tools(node, served):
    fake = node(chat=ACTS)
    choice = (await served.chat(tools=[FUNCTION], tool_choice="required", parallel_tool_calls=False)).body["choices"][0]
    assert choice["finish_reason"] == "tool_calls"
    written = {"id": "c1", "type": "function", "function": {"name": "weather", "arguments": '{"city": "Rome"}'}}
    assert choice["message"] == {
        "role": "assistant",
        "content": "Let me see",
        "refusal": None,
        "reasoning_content": "so",
        "tool_calls": [written],
    }
    asked = fake.asked[0]["params"]
    assert (asked["tools"], asked["tool_choice"], asked["several_calls"]) == ([TOOL], "required", False)
    await served.chat(
        messages=[*HI, choice["message"], {"role": "tool", "tool_call_id": "c1", "content": "sunny"}],
        tools=[FUNCTION],
        tool_choice={"type": "function", "function": {"name": "weather"}},
        reasoning_effort="none",
    )
    again = fake.asked[-1]["params"]
    assert (again["messages"], again["tool_choice"], again["think"]) == (TALK, "weather", False)


async def test_a_stream_with_tools(node, served):
    node(chat=script(STARTED, *ACTING, {**CALL, "id": "c2"}, ends={"item": ANSWER}))
    choices = [event["choices"][0] for event in (await served.chat(stream=True, tools=[FUNCTION])).events]
    assert [choice["delta"].get("reasoning_content") for choice in choices[:2]] == [None, "so"]
    calls = [call for choice in choices for call in choice["delta"].get("tool_calls", ())]
    assert [(call["index"], call["id"]) for call in calls] == [(0, "c1"), (1, "c2")]
    assert choices[-1]["finish_reason"] == "tool_calls"


@pytest.mark.parametrize("stream", [False, True])
async def test_an_answer_that_was_cut_off_is_not_one_to_go_on_with(node, served, stream):
    node(chat=script(STARTED, *ACTING, ends=CUT))
    answer = await served.chat(stream=stream, tools=[FUNCTION])
    last = answer.events[-1] if stream else answer.body
    assert last["choices"][0]["finish_reason"] == "length"


@pytest.fixture
def url(desk):
    with in_thread(desk) as url:
        yield url.removesuffix("/v1")


@pytest.mark.long
def test_with_the_client_of_openai(node, url):
    import openai

    fake = node(chat=ACTS)
    with openai.OpenAI(base_url=f"{url}/v1", api_key="any", max_retries=0, timeout=10) as client:
        with client.chat.completions.stream(model="m", messages=HI, tools=[FUNCTION]) as stream:
            said = stream.get_final_completion().choices[0].message
        assert json.loads(said.tool_calls[0].function.arguments) == {"city": "Rome"}
        whole = client.chat.completions.create(model="m", messages=HI, tools=[FUNCTION]).choices[0].message
        result = {"role": "tool", "tool_call_id": "c1", "content": "sunny"}
        client.chat.completions.create(model="m", messages=[*HI, whole, result], tools=[FUNCTION])
        assert fake.asked[-1]["params"]["messages"] == TALK


@pytest.mark.long
def test_with_responses(node, url):
    import openai

    fake = node(chat=ACTS)
    tools = [{"type": "function", "strict": True, **TOOL}]
    with openai.OpenAI(base_url=f"{url}/v1", api_key="any", max_retries=0, timeout=10) as client:
        said = client.responses.create(model="m", input=HI, tools=tools, tool_choice="required")
        assert [item.type for item in said.output] == ["reasoning", "message", "function_call"]
        assert (said.output_text, said.output[2].arguments) == ("Let me see", '{"city": "Rome"}')
        assert (fake.asked[0]["params"]["tools"], fake.asked[0]["params"]["tool_choice"]) == ([TOOL], "required")
        with client.responses.stream(model="m", input=HI, tools=tools) as stream:
            kinds = {event.type for event in stream}
            streamed = stream.get_final_response()
        assert {"response.reasoning_text.delta", "response.function_call_arguments.done"} <= kinds
        assert [item.type for item in streamed.output] == [item.type for item in said.output]
        result = {"type": "function_call_output", "call_id": "c1", "output": "sunny"}
        client.responses.create(model="m", input=[*HI, *(item.to_dict() for item in said.output), result], tools=tools)
        assert fake.asked[-1]["params"]["messages"] == TALK


@pytest.mark.long
def test_with_the_client_of_anthropic(node, url):
    import anthropic

    fake = node(chat=ACTS)
    tools = [{"name": "weather", "description": "Tells it", "input_schema": SCHEMA}]
    thinking = {"type": "enabled", "budget_tokens": 1024}
    asked = {"model": "m", "max_tokens": 2048, "tools": tools, "thinking": thinking}
    with anthropic.Anthropic(base_url=url, api_key="any", max_retries=0, timeout=10) as client:
        said = client.messages.create(messages=HI, tool_choice={"type": "tool", "name": "weather"}, **asked)
        assert [block.type for block in said.content] == ["thinking", "text", "tool_use"]
        assert (said.content[2].input, said.stop_reason) == ({"city": "Rome"}, "tool_use")
        params = fake.asked[0]["params"]
        assert (params["tools"], params["tool_choice"], params["think"]) == ([TOOL], "weather", True)
        with client.messages.stream(messages=HI, **asked) as stream:
            assert [block.to_dict() for block in stream.get_final_message().content] == [
                block.to_dict() for block in said.content
            ]
        results = [{"type": "tool_result", "tool_use_id": "c1", "content": "sunny"}]
        talk = [*HI, {"role": "assistant", "content": said.content}, {"role": "user", "content": results}]
        client.messages.create(messages=talk, **asked)
        assert fake.asked[-1]["params"]["messages"] == TALK
        quiet = client.messages.create(messages=HI, model="m", max_tokens=9)
        assert [block.type for block in quiet.content] == ["text", "tool_use"]


@pytest.mark.long
def test_with_the_client_of_ollama(node, url):
    import ollama

    fake = node(chat=ACTS)
    with ollama.Client(host=url, timeout=10) as client:
        said = client.chat("m", HI, tools=[FUNCTION], think=True).message
        assert (said.content, said.thinking) == ("Let me see", "so")
        assert said.tool_calls[0].function.arguments == {"city": "Rome"}
        params = fake.asked[0]["params"]
        assert (params["tools"][0]["name"], params["think"]) == ("weather", True)
        parts = [part.message for part in client.chat("m", HI, tools=[FUNCTION], stream=True)]
        assert [part.thinking for part in parts if part.thinking] == ["so"]
        assert [call.function.name for part in parts for call in part.tool_calls or ()] == ["weather"]
        client.chat("m", [*HI, said, {"role": "tool", "tool_name": "weather", "content": "sunny"}])
        _, acted, result = fake.asked[-1]["params"]["messages"]
        assert result == {"role": "tool", "content": "sunny", "call_id": acted["calls"][0]["id"]}
        assert client.generate("m", "hi").thinking == "so"


@pytest.mark.parametrize("stream", [False, True])
async def test_which_stop_string_ended_a_message(node, served, stream):
    node(chat=script(STARTED, *chunks("a"), ends={"item": {**ANSWER, "stopped_by": "END"}}))
    asked = {"model": "m", "max_tokens": 9, "messages": HI, "stop_sequences": ["END", "x"], "stream": stream}
    answer = await served.ask("POST", "/v1/messages", asked)
    if stream:
        assert b'"delta":{"stop_reason":"stop_sequence","stop_sequence":"END"}' in answer.data
    else:
        assert (answer.body["stop_reason"], answer.body["stop_sequence"]) == ("stop_sequence", "END")


async def test_nothing_said_is_a_text_all_the_same(node, served):
    node(chat=script(STARTED, *chunks(), ends={"item": ANSWER}))
    said = (await served.ask("POST", "/v1/messages", {"model": "m", "max_tokens": 9, "messages": HI})).body
    assert said["content"] == [{"type": "text", "text": ""}]
    said = (await served.ask("POST", "/v1/responses", {"model": "m", "input": "hi"})).body
    assert said["output"][0]["content"][0]["text"] == ""
