"""A reply's generated text travels from a real runner to the node, and back into the next prompt."""

import json

import pytest

from tests.engine.inference.tiny_models import TOOL_RESPONSE_TOKENS, write_gguf_model

pytestmark = pytest.mark.long
TEMPLATE = (
    "{{ tools | tojson }}{% for m in messages %}[{{ m.role }}]"
    "{% if m.role == 'assistant' %}<look><think>{{ m.reasoning_content }}</think>{% endif %}{{ m.content }}"
    "{% for call in m.tool_calls %}<tool_call>{{ call.function | tojson }}</tool_call>{% endfor %}<end>"
    "{% endfor %}[assistant]<look>"
)
TOOL = {"name": "look", "parameters": {"type": "object", "properties": {"days": {"type": "string"}}}}


def test_returned_reply_is_rendered_as_generated(new_home, tmp_path):
    home = new_home()
    home.start()
    model = write_gguf_model(tmp_path / "tiny.gguf", template=TEMPLATE)
    instance_id = home.exo("place", model, "--engine", "mlx", "-o", "json").ok().item["instance_id"]

    def chat(messages, **params):
        with home.client() as client:
            return list(client.stream("chat", model=instance_id, messages=messages, tools=[TOOL], **params))

    def render(messages, **params):
        events = chat(messages, count_only=True, tokenizer_query={"form": "text"}, **params)
        return json.loads("".join(event["text"] for event in events if event["type"] == "chunk"))["text"]

    question = {"role": "user", "content": "Hi"}
    [event] = [event for event in chat([question]) if event["type"] == "call"]
    call = {key: event[key] for key in ("id", "name", "arguments")}
    reply = {"role": "assistant", "content": "Yes.", "reasoning": "hm", "calls": [call]}
    messages = [question, reply, {"role": "tool", "content": "Sunny", "call_id": call["id"]}]
    generated = "".join(TOOL_RESPONSE_TOKENS)
    assert render(messages).startswith(render([question]) + generated)
    assert generated not in render(messages, account_id="another")
