"""The APIs beside OpenAI's chats, each asked by the client that its makers wrote.

Those take seconds to import: it is done where they are used, so that the quick tests do without.
"""

import base64
import json

import pytest
from pydantic import BaseModel

from exo_cli.api import BadStateError, NotFoundError, UnavailableError, UsageError
from tests.serve.client import HI, MODELS, in_thread
from tests.support.fake_rpc_server import ANSWER, STARTED, answers, chunks, error, result, script

pytestmark = pytest.mark.long
DELETED = BadStateError("i was deleted", code="instance_deleted")
CUT = {"item": {**ANSWER, "finish_reason": "length"}}


@pytest.fixture
def url(desk):
    """A server's."""
    with in_thread(desk) as url:
        yield url.removesuffix("/v1")


@pytest.fixture
def claude(url):
    """Anthropic's client, which tries nothing twice."""
    import anthropic

    with anthropic.Anthropic(base_url=url, api_key="any", max_retries=0, timeout=10) as client:
        yield client


@pytest.fixture
def gpt(url):
    """OpenAI's."""
    import openai

    with openai.OpenAI(base_url=f"{url}/v1", api_key="any", max_retries=0, timeout=10) as client:
        yield client


@pytest.fixture
def llama(url):
    """Ollama's."""
    import ollama

    with ollama.Client(host=url, timeout=10) as client:
        yield client


def test_messages(node, claude):
    fake = node(chat=answers("Hel", "lo"))
    text = [{"type": "text", "text": "be brief", "cache_control": {"type": "ephemeral"}}]
    said = claude.messages.create(model="m", max_tokens=9, messages=HI, system=text, stop_sequences=["x"])
    assert ([block.text for block in said.content], said.stop_reason) == (["Hello"], "end_turn")
    counts = said.usage
    assert (counts.input_tokens, counts.cache_read_input_tokens, counts.output_tokens) == (5, 4, 3)
    assert fake.asked[0]["params"] == {
        "client": "exo serve",
        "model": "m",
        "messages": [{"role": "system", "content": "be brief"}, *HI],
        "sampling": {"max_tokens": 9},
        "stop": ["x"],
    }


def test_a_stream_of_a_message(node, claude):
    node(chat=script(STARTED, *chunks("Hel", "lo"), ends=CUT))
    with claude.messages.stream(model="m", max_tokens=9, messages=HI) as stream:
        assert "".join(stream.text_stream) == "Hello"
        said = stream.get_final_message()
    assert (said.content[0].text, said.stop_reason, said.usage.output_tokens) == ("Hello", "max_tokens", 3)


@pytest.mark.parametrize(
    ("reason", "kind"),
    [
        (UsageError("9000 tokens; 8192 fit", code="context_overflow"), "BadRequestError"),
        (NotFoundError("no instance", code="no_instance"), "NotFoundError"),
        (UnavailableError("64 tasks wait", code="busy"), "RateLimitError"),
        (DELETED, "InternalServerError"),
    ],
)
def test_errors_of_messages(node, claude, reason, kind):
    import anthropic

    node(chat=error(reason))
    with pytest.raises(getattr(anthropic, kind), match=reason.message):
        claude.messages.create(model="m", max_tokens=9, messages=HI)


def test_models_for_who_asks_for_messages(node, claude):
    node(instances=result(MODELS))
    assert [model.id for model in claude.models.list()] == ["org/m", "m"]


def test_a_message_that_breaks_off(node, claude):
    import anthropic

    node(chat=script(STARTED, *chunks("a"), ends=DELETED))
    with pytest.raises(anthropic.APIStatusError, match="i was deleted"):
        list(claude.messages.create(model="m", max_tokens=9, messages=HI, stream=True))


def test_chats_of_ollama(node, llama):
    fake = node(chat=answers("Hel", "lo"), instances=result(MODELS))
    said = llama.chat("m", HI, options={"num_predict": 9, "num_ctx": 4096, "seed": 3})
    assert (said.message.content, said.done_reason, said.eval_count) == ("Hello", "stop", 3)
    assert (said.total_duration, said.prompt_eval_duration) == (1_500_000_000, 500_000_000)
    assert fake.asked[0]["params"]["sampling"] == {"seed": 3, "max_tokens": 9}
    parts = list(llama.chat("m", HI, stream=True))
    assert [part.message.content for part in parts] == ["Hel", "lo", ""]
    assert [part.done for part in parts] == [False, False, True]
    assert llama.generate("m", "hi", system="be brief").response == "Hello"
    assert fake.asked[-1]["params"]["messages"] == [{"role": "system", "content": "be brief"}, *HI]


def test_what_ollama_lists_and_shows(node, llama):
    import ollama

    node(instances=result(MODELS))
    assert [model.model for model in llama.list().models] == ["org/m", "m"]
    assert [(model.model, model.context_length) for model in llama.ps().models] == [("org/m", 4096), ("m", 4096)]
    about = llama.show("m:latest").modelinfo
    assert about[f"{about['general.architecture']}.context_length"] == 4096
    with pytest.raises(ollama.ResponseError, match="no model 'n' is placed"):
        llama.show("n")


def test_what_is_asked_of_an_answer_of_ollama(node, llama):
    fake = node(chat=answers("x"))
    llama.chat("m", HI, format="json", options={"repeat_penalty": 1.1, "repeat_last_n": -1, "presence_penalty": 1})
    llama.generate("m", "hi", format={"type": "integer"}, options={"repeat_penalty": 1.1, "repeat_last_n": 0})
    first, second = (each["params"] for each in fake.asked)
    assert first["sampling"].pop("repetition_context") > 1 << 20
    assert first["sampling"] == {"repetition_penalty": 1.1, "presence_penalty": 1}
    assert second["sampling"] == {}
    assert [json.loads(each["json_schema"]) for each in (first, second)] == [{"type": "object"}, {"type": "integer"}]


def test_errors_of_ollama(node, llama):
    import ollama

    node(chat=error(NotFoundError("no instance", code="no_instance")))
    with pytest.raises(ollama.ResponseError, match="no instance") as caught:
        llama.chat("m", HI)
    assert caught.value.status_code == 404


def test_a_chat_of_ollama_that_breaks_off(node, llama):
    import ollama

    node(chat=script(STARTED, *chunks("a"), ends=DELETED))
    with pytest.raises(ollama.ResponseError, match="i was deleted"):
        list(llama.chat("m", HI, stream=True))


def test_responses(node, gpt):
    fake = node(chat=answers("Hel", "lo"))
    said = gpt.responses.create(model="m", input="hi", instructions="be brief", max_output_tokens=9)
    assert (said.output_text, said.status, said.usage.total_tokens) == ("Hello", "completed", 12)
    assert said.usage.input_tokens_details.cached_tokens == 4
    assert fake.asked[0]["params"]["messages"] == [{"role": "system", "content": "be brief"}, *HI]
    again = [*HI, *(item.to_dict() for item in said.output), {"role": "user", "content": "and?"}]
    with gpt.responses.stream(model="m", input=again) as stream:
        assert "".join(event.delta for event in stream if event.type == "response.output_text.delta") == "Hello"
        assert stream.get_final_response().output_text == "Hello"
    assert [turn["content"] for turn in fake.asked[-1]["params"]["messages"]] == ["hi", "Hello", "and?"]


class Person(BaseModel):
    """What an answer is to be."""

    name: str


def test_answers_that_are_objects(node, gpt):
    fake = node(chat=answers('{"name": ', '"Ann"}'))
    assert gpt.responses.parse(model="m", input="who?", text_format=Person).output_parsed == Person(name="Ann")
    said = gpt.chat.completions.parse(model="m", messages=HI, response_format=Person)
    assert said.choices[0].message.parsed == Person(name="Ann")
    for each in fake.asked:
        schema = json.loads(each["params"]["json_schema"])
        assert (schema["required"], schema["additionalProperties"]) == (["name"], False)


def test_a_response_that_is_cut(node, gpt):
    node(chat=script(STARTED, *chunks("a"), ends=CUT))
    said = gpt.responses.create(model="m", input="hi")
    assert (said.status, said.incomplete_details.reason) == ("incomplete", "max_output_tokens")


def test_a_response_that_breaks_off(node, gpt):
    node(chat=script(STARTED, *chunks("a"), ends=DELETED))
    *_, last = gpt.responses.create(model="m", input="hi", stream=True)
    assert (last.type, last.message, last.code) == ("error", "i was deleted", "instance_deleted")


def picture(number: int, data: bytes, *, partial: bool = False) -> dict:
    """An image as a node tells it."""
    text = base64.b64encode(data).decode()
    return {"type": "image", "sequence": number, "number": number, "data": text, "partial": partial}


PICTURES = (picture(0, b"half", partial=True), picture(1, b"second"), picture(0, b"first"))


def test_images(node, gpt):
    fake = node(image=script(STARTED, *PICTURES, ends={"item": ANSWER}))
    made = gpt.images.generate(model="m", prompt="a cat", n=2, size="256x256")
    assert [base64.b64decode(image.b64_json) for image in made.data] == [b"first", b"second"]
    assert fake.asked[0]["params"] == {
        "client": "exo serve",
        "model": "m",
        "prompt": "a cat",
        "n": 2,
        "size": "256x256",
    }
    types = [each.type for each in gpt.images.generate(model="m", prompt="a cat", stream=True)]
    assert types == ["image_generation.partial_image", "image_generation.completed", "image_generation.completed"]


def test_a_change_of_an_image(node, gpt):
    """Whatever bytes a file has, they arrive."""
    fake = node(image=script(STARTED, *PICTURES, ends={"item": ANSWER}))
    data = b"\x89PNG\r\n\x1a\n\r\r\n--\r\n" + bytes(range(256)) + b"\r\n"
    gpt.images.edit(model="m", image=data, prompt="more hats", n=1)
    params = fake.asked[0]["params"]
    assert (base64.b64decode(params["image"]), params["prompt"], params["n"]) == (data, "more hats", 1)


@pytest.mark.parametrize("stream", [False, True])
def test_images_without_an_engine(node, gpt, stream):
    import openai

    node(image=error(NotFoundError("no image engine on this cluster", code="no_image_engine")))
    with pytest.raises(openai.NotFoundError, match="no image engine on this cluster"):
        gpt.images.generate(model="m", prompt="a cat", stream=stream)


def test_an_image_whose_instance_is_deleted(node, gpt):
    import openai

    node(image=script(STARTED, PICTURES[0], ends=DELETED))
    stream = gpt.images.generate(model="m", prompt="a cat", stream=True)
    assert next(stream).type == "image_generation.partial_image"
    with pytest.raises(openai.APIError, match="i was deleted"):
        next(stream)
