"""A real model through `exo serve` and the official client libraries."""

import json

import anthropic
import ollama
import openai
import pytest

from tests.e2e.http_server import start_server

pytestmark = [pytest.mark.slow, pytest.mark.model]
MODEL = "smollm2"
FRANCE = [{"role": "user", "content": "What is the capital of France? Answer in one sentence."}]
PERSON = {
    "type": "object",
    "properties": {"name": {"type": "string", "maxLength": 20}, "age": {"type": "integer", "maximum": 150}},
    "required": ["name", "age"],
    "additionalProperties": False,
}


def test_official_clients_get_same_reply_from_real_model(new_home):
    """The first request also places the model."""
    home = new_home()
    home.start()
    url = start_server(home, "--auto-place")
    with openai.OpenAI(base_url=f"{url}/v1", api_key="any", max_retries=0) as openai_client:
        reply = (
            openai_client.chat.completions.create(model=MODEL, messages=FRANCE, temperature=0)
            .choices[0]
            .message.content
        )
        assert "Paris" in reply
        stream = openai_client.chat.completions.create(model=MODEL, messages=FRANCE, temperature=0, stream=True)
        assert "".join(part.choices[0].delta.content or "" for part in stream) == reply
        response_format = {"type": "json_schema", "json_schema": {"name": "person", "schema": PERSON, "strict": True}}
        messages = [{"role": "user", "content": "Ann is 30."}]
        person = openai_client.chat.completions.create(
            model=MODEL, messages=messages, response_format=response_format, temperature=0
        )
        assert json.loads(person.choices[0].message.content).keys() == {"name", "age"}
        text = openai_client.completions.create(
            model=MODEL, prompt="The capital of France is", max_tokens=4, temperature=0
        )
        assert "Paris" in text.choices[0].text
        with pytest.raises(openai.BadRequestError, match="context length is"):
            openai_client.chat.completions.create(model=MODEL, messages=[{"role": "user", "content": "word " * 9000}])
    with anthropic.Anthropic(base_url=url, api_key="any", max_retries=0) as anthropic_client:
        greedy = {"temperature": 0}
        response = anthropic_client.messages.create(model=MODEL, max_tokens=99, messages=FRANCE, extra_body=greedy)
        assert response.content[0].text == reply
    with ollama.Client(host=url) as ollama_client:
        assert ollama_client.chat(MODEL, FRANCE, options={"temperature": 0}).message.content == reply
