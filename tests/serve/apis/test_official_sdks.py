"""The Anthropic, Ollama, Responses and Images APIs, tested with their official SDKs.

The SDKs take seconds to import, so they are imported lazily.
"""

import base64
import json

import pytest
from pydantic import BaseModel

from exo_cli.api import BadStateError, NotFoundError, UnavailableError, UsageError
from exo_cli.engine.core.images import MAX_IMAGE_CHARS
from exo_serve.apis.openai import MAX_EDIT_IMAGE_BYTES
from tests.serve.client import MESSAGES, MODEL_INFO, MODELS, SERVER_IDENTITY, serve_in_thread
from tests.support.fake_rpc_server import (
    CHAT_RESULT,
    STARTED,
    fail_with,
    make_chunk_events,
    reply_with,
    reply_with_chat,
    reply_with_events,
)

pytestmark = pytest.mark.long
DELETED = BadStateError("instance deleted", code="instance_deleted")
STRICT = {"api_key": "any", "max_retries": 0, "timeout": 60, "_strict_response_validation": True}
TRUNCATED = {"item": {**CHAT_RESULT, "finish_reason": "length"}}


@pytest.fixture
def url(context):
    """Start a server and yield its base URL."""
    with serve_in_thread(context) as url:
        yield url.removesuffix("/v1")


@pytest.fixture
def anthropic_client(url):
    import anthropic

    with anthropic.Anthropic(base_url=url, **STRICT) as client:
        yield client


@pytest.fixture
def openai_client(url):
    import openai

    with openai.OpenAI(base_url=f"{url}/v1", **STRICT) as client:
        yield client


@pytest.fixture
def ollama_client(url):
    import ollama

    with ollama.Client(host=url, timeout=60) as client:
        yield client


def test_anthropic_message_returns_text_and_usage(node, anthropic_client):
    fake = node(chat=reply_with_chat("Hel", "lo"))
    text = [{"type": "text", "text": "be brief", "cache_control": {"type": "ephemeral"}}]
    response = anthropic_client.messages.create(
        model="m", max_tokens=9, messages=MESSAGES, system=text, stop_sequences=["x"]
    )
    assert ([block.text for block in response.content], response.stop_reason) == (["Hello"], "end_turn")
    usage = response.usage
    assert (usage.input_tokens, usage.cache_read_input_tokens, usage.output_tokens) == (5, 4, 3)
    assert fake.requests[0]["params"] == {
        **SERVER_IDENTITY,
        "model": "m",
        "messages": [{"role": "system", "content": "be brief"}, *MESSAGES],
        "sampling": {"max_tokens": 9},
        "stop": ["x"],
    }


def test_anthropic_message_streams_text(node, anthropic_client):
    node(chat=reply_with_events(STARTED, *make_chunk_events("Hel", "lo"), outcome=TRUNCATED))
    with anthropic_client.messages.stream(model="m", max_tokens=9, messages=MESSAGES) as stream:
        assert "".join(stream.text_stream) == "Hello"
        response = stream.get_final_message()
    assert (response.content[0].text, response.stop_reason, response.usage.output_tokens) == ("Hello", "max_tokens", 3)


@pytest.mark.parametrize(
    ("node_error", "error_type"),
    [
        (UsageError("prompt is too long", code="context_overflow"), "BadRequestError"),
        (NotFoundError("no instance", code="no_instance"), "NotFoundError"),
        (UnavailableError("queue is full", code="busy"), "RateLimitError"),
        (DELETED, "InternalServerError"),
    ],
)
def test_node_errors_map_to_anthropic_exceptions(node, anthropic_client, node_error, error_type):
    import anthropic

    node(chat=fail_with(node_error))
    with pytest.raises(getattr(anthropic, error_type), match=node_error.message):
        anthropic_client.messages.create(model="m", max_tokens=9, messages=MESSAGES)


def test_anthropic_client_lists_models(node, anthropic_client):
    node(instances=reply_with(MODELS))
    assert [model.id for model in anthropic_client.models.list()] == ["org/m", "m"]


def test_interrupted_anthropic_stream_raises(node, anthropic_client):
    import anthropic

    node(chat=reply_with_events(STARTED, *make_chunk_events("a"), outcome=DELETED))
    with pytest.raises(anthropic.APIStatusError, match="instance deleted"):
        list(anthropic_client.messages.create(model="m", max_tokens=9, messages=MESSAGES, stream=True))


def test_ollama_chat_and_generate_return_text(node, ollama_client):
    fake = node(chat=reply_with_chat("Hel", "lo"), instances=reply_with(MODELS))
    response = ollama_client.chat("m", MESSAGES, options={"num_predict": 9, "num_ctx": 4096, "seed": 3})
    assert (response.message.content, response.done_reason, response.eval_count) == ("Hello", "stop", 3)
    assert (response.total_duration - response.load_duration, response.prompt_eval_duration) == (
        1_500_000_000,
        500_000_000,
    )
    assert fake.requests[0]["params"]["sampling"] == {"seed": 3, "max_tokens": 9}
    parts = list(ollama_client.chat("m", MESSAGES, stream=True))
    assert [part.message.content for part in parts] == ["Hel", "lo", ""]
    assert [part.done for part in parts] == [False, False, True]
    assert ollama_client.generate("m", "hi", system="be brief").response == "Hello"
    assert fake.requests[-1]["params"]["messages"] == [{"role": "system", "content": "be brief"}, *MESSAGES]


def test_ollama_client_lists_and_shows_models(node, ollama_client):
    import ollama

    node(instances=reply_with(MODELS), model_info=reply_with(MODEL_INFO))
    assert [model.model for model in ollama_client.list().models] == ["org/m", "m"]
    assert [(model.model, model.context_length) for model in ollama_client.ps().models] == [("org/m", 4096)]
    model_info = ollama_client.show("m:latest").modelinfo
    assert model_info[f"{model_info['general.architecture']}.context_length"] == 4096
    with pytest.raises(ollama.ResponseError, match="model 'n' is not placed"):
        ollama_client.show("n")


def test_ollama_format_and_penalties_are_forwarded(node, ollama_client):
    fake = node(chat=reply_with_chat("x"))
    ollama_client.chat(
        "m", MESSAGES, format="json", options={"repeat_penalty": 1.1, "repeat_last_n": -1, "presence_penalty": 1}
    )
    ollama_client.generate("m", "hi", format={"type": "integer"}, options={"repeat_penalty": 1.1, "repeat_last_n": 0})
    first, second = (request["params"] for request in fake.requests)
    assert first["sampling"].pop("repetition_context") > 1 << 20
    assert first["sampling"] == {"repetition_penalty": 1.1, "presence_penalty": 1}
    assert second["sampling"] == {"repetition_penalty": 1}, "0 disables a preset's or the model's penalty too"
    assert [json.loads(request["json_schema"]) for request in (first, second)] == [
        {"type": "object"},
        {"type": "integer"},
    ]


def test_missing_instance_raises_ollama_404(node, ollama_client):
    import ollama

    node(chat=fail_with(NotFoundError("no instance", code="no_instance")))
    with pytest.raises(ollama.ResponseError, match="no instance") as caught:
        ollama_client.chat("m", MESSAGES)
    assert caught.value.status_code == 404


def test_interrupted_ollama_stream_raises(node, ollama_client):
    import ollama

    node(chat=reply_with_events(STARTED, *make_chunk_events("a"), outcome=DELETED))
    with pytest.raises(ollama.ResponseError, match="instance deleted"):
        list(ollama_client.chat("m", MESSAGES, stream=True))


def test_responses_api_supports_streaming_and_history(node, openai_client):
    fake = node(chat=reply_with_chat("Hel", "lo"))
    response = openai_client.responses.create(model="m", input="hi", instructions="be brief", max_output_tokens=9)
    assert (response.output_text, response.status, response.usage.total_tokens) == ("Hello", "completed", 12)
    assert response.usage.input_tokens_details.cached_tokens == 4
    assert fake.requests[0]["params"]["messages"] == [{"role": "system", "content": "be brief"}, *MESSAGES]
    history = [*MESSAGES, *(item.to_dict() for item in response.output), {"role": "user", "content": "and?"}]
    with openai_client.responses.stream(model="m", input=history) as stream:
        assert "".join(event.delta for event in stream if event.type == "response.output_text.delta") == "Hello"
        assert stream.get_final_response().output_text == "Hello"
    assert [turn["content"] for turn in fake.requests[-1]["params"]["messages"]] == ["hi", "Hello", "and?"]


class Person(BaseModel):
    """Schema for structured output."""

    name: str


def test_structured_output_parses_into_pydantic_model(node, openai_client):
    fake = node(chat=reply_with_chat('{"name": ', '"Ann"}'))
    assert openai_client.responses.parse(model="m", input="who?", text_format=Person).output_parsed == Person(
        name="Ann"
    )
    response = openai_client.chat.completions.parse(model="m", messages=MESSAGES, response_format=Person)
    assert response.choices[0].message.parsed == Person(name="Ann")
    for request in fake.requests:
        schema = json.loads(request["params"]["json_schema"])
        assert (schema["required"], schema["additionalProperties"]) == (["name"], False)


def test_truncated_response_has_incomplete_status(node, openai_client):
    node(chat=reply_with_events(STARTED, *make_chunk_events("a"), outcome=TRUNCATED))
    response = openai_client.responses.create(model="m", input="hi")
    assert (response.status, response.incomplete_details.reason) == ("incomplete", "max_output_tokens")


def test_interrupted_responses_stream_raises(node, openai_client):
    import openai

    node(chat=reply_with_events(STARTED, *make_chunk_events("a"), outcome=DELETED))
    events = []
    with pytest.raises(openai.APIError, match="instance deleted") as raised:
        events.extend(openai_client.responses.create(model="m", input="hi", stream=True))
    assert (raised.value.code, events[-1].response.error.code) == ("instance_deleted", "server_error")
    with (
        pytest.raises(openai.APIError, match="instance deleted"),
        openai_client.responses.stream(model="m", input="hi") as stream,
    ):
        stream.get_final_response()


REASONING_AND_CALL = (
    STARTED,
    *({"type": "reasoning", "text": text} for text in ("Ea", "sy.")),
    *make_chunk_events("Four."),
    {"type": "call", "id": "c", "name": "add", "arguments": "{}"},
)


@pytest.mark.parametrize(("summary", "expected"), [("auto", "Easy."), (None, "")])
def test_requested_summary_carries_the_reasoning(node, openai_client, summary, expected):
    node(chat=reply_with_events(*REASONING_AND_CALL, outcome={"item": CHAT_RESULT}))
    tools = [{"type": "function", "name": "add"}]
    request = {"model": "m", "input": "hi", "reasoning": {"summary": summary}, "tools": tools}
    events = list(openai_client.responses.create(**request, stream=True))
    assert "".join(event.delta for event in events if event.type.endswith("summary_text.delta")) == expected
    assert [event.sequence_number for event in events] == list(range(len(events)))
    for response in (events[-1].response, openai_client.responses.create(**request)):
        assert "".join(part.text for part in response.output[0].summary) == expected


def test_reasoning_and_calls_pass_strict_validation(node, openai_client, anthropic_client):
    node(chat=reply_with_events(*REASONING_AND_CALL, outcome={"item": CHAT_RESULT}))
    request = {"model": "m", "messages": MESSAGES, "max_tokens": 9}
    with anthropic_client.messages.stream(**request, thinking={"type": "adaptive"}) as stream:
        for message in (stream.get_final_message(), anthropic_client.messages.create(**request)):
            assert message.content[-1].caller.type == "direct"
    *_, last = openai_client.chat.completions.create(**request, stream=True)
    for completion in (last, openai_client.chat.completions.create(**request)):
        assert completion.choices[0].finish_reason == "tool_calls"


@pytest.mark.parametrize("fields", [{}, {"input": []}, {"input": ""}])
def test_response_continues_without_input_and_takes_penalties(node, openai_client, fields):
    import openai

    fake, penalties = node(chat=reply_with_chat("a")), {"presence_penalty": 1.5, "frequency_penalty": 0.5}
    first = openai_client.responses.create(model="m", input="hi")
    openai_client.responses.create(model="m", previous_response_id=first.id, extra_body=penalties, **fields)
    params = fake.requests[-1]["params"]
    assert ([turn["content"] for turn in params["messages"]], params["sampling"]) == (["hi", "a"], penalties)
    with pytest.raises(openai.BadRequestError, match="input: contains no messages"):
        openai_client.responses.create(model="m", **fields)


def make_image_event(number: int, data: bytes, *, partial: bool = False) -> dict:
    text = base64.b64encode(data).decode()
    return {"type": "image", "sequence": number, "number": number, "data": text, "partial": partial}


IMAGE_EVENTS = (
    make_image_event(0, b"half", partial=True),
    make_image_event(1, b"second"),
    make_image_event(0, b"first"),
)


def test_image_generation_returns_ordered_images_and_streams_partials(node, openai_client):
    fake = node(image=reply_with_events(STARTED, *IMAGE_EVENTS, outcome={"item": CHAT_RESULT}))
    response = openai_client.images.generate(model="m", prompt="a cat", n=2, size="256x256")
    assert [base64.b64decode(image.b64_json) for image in response.data] == [b"first", b"second"]
    assert fake.requests[0]["params"] == {
        **SERVER_IDENTITY,
        "model": "m",
        "prompt": "a cat",
        "n": 2,
        "size": "256x256",
    }
    types = [event.type for event in openai_client.images.generate(model="m", prompt="a cat", stream=True)]
    assert types == ["image_generation.partial_image", "image_generation.completed", "image_generation.completed"]


@pytest.mark.parametrize("is_list", [False, True])
def test_image_edit_preserves_binary_upload(node, openai_client, is_list):
    fake = node(image=reply_with_events(STARTED, *IMAGE_EVENTS, outcome={"item": CHAT_RESULT}))
    data = b"\x89PNG\r\n\x1a\n\r\r\n--\r\n" + bytes(range(256)) + b"\r\n"
    openai_client.images.edit(model="m", image=[data] if is_list else data, prompt="more hats", n=1)
    params = fake.requests[0]["params"]
    assert (base64.b64decode(params["image"]), params["prompt"], params["n"]) == (data, "more hats", 1)


def test_image_edit_states_its_limits(node, openai_client):
    import openai

    fake = node(image=reply_with_events(STARTED, *IMAGE_EVENTS, outcome={"item": CHAT_RESULT}))
    largest = bytes(MAX_IMAGE_CHARS // 4 * 3)
    for image, reason in (([b"a", b"b"], "only one file"), (largest + b"a", "the file is larger than 6 MiB")):
        with pytest.raises(openai.BadRequestError, match=f"image: {reason}"):
            openai_client.images.edit(model="m", image=image, prompt="more hats")
    assert fake.requests == []
    assert len(largest) == MAX_EDIT_IMAGE_BYTES


@pytest.mark.parametrize("stream", [False, True])
def test_missing_image_engine_raises_not_found(node, openai_client, stream):
    import openai

    node(image=fail_with(NotFoundError("no image engine on this cluster", code="no_image_engine")))
    with pytest.raises(openai.NotFoundError, match="no image engine on this cluster"):
        openai_client.images.generate(model="m", prompt="a cat", stream=stream)


def test_image_stream_raises_when_instance_is_deleted(node, openai_client):
    import openai

    node(image=reply_with_events(STARTED, IMAGE_EVENTS[0], outcome=DELETED))
    stream = openai_client.images.generate(model="m", prompt="a cat", stream=True)
    assert next(stream).type == "image_generation.partial_image"
    with pytest.raises(openai.APIError, match="instance deleted"):
        next(stream)
