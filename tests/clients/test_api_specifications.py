"""Real responses and stream events against the published OpenAPI documents, which are not ours to distribute.

`EXO_TEST_API_SPECS` names a folder with `openai.json` (`openapi.json` of github.com/openai/openai-openapi),
`openresponses.json` and `anthropic.json` (`docs/static/*-spec.json` of github.com/llamastack/llama-stack).
"""

import json
import os
from functools import cache
from pathlib import Path

import httpx
import jsonschema_rs
import pytest

from tests.e2e.http_server import start_server

pytestmark = [pytest.mark.slow, pytest.mark.needs("api-specifications")]
SCHEMA = {"type": "object", "properties": {"ok": {"type": "boolean"}}, "required": ["ok"]}
TOOL = {"name": "check", "parameters": SCHEMA}
PROMPT = "<think> Easy. </think> Four."
CHAT = {"messages": [{"role": "user", "content": PROMPT}], "max_tokens": 30}
RESPONSE = {"input": PROMPT, "max_output_tokens": 30}
TEXT_REQUESTS = [
    ("chat/completions", CHAT),
    ("completions", {"prompt": PROMPT, "max_tokens": 3}),
    ("responses", RESPONSE),
    ("responses", RESPONSE | {"reasoning": {"summary": "auto", "effort": "low"}, "store": False}),
    ("responses", RESPONSE | {"max_output_tokens": 2}),
    ("messages", CHAT | {"thinking": {"type": "adaptive"}}),
    ("messages", CHAT | {"max_tokens": 2}),
]
MODEL_REQUESTS = [
    ("chat/completions", CHAT | {"tools": [{"type": "function", "function": TOOL}], "tool_choice": "required"}),
    ("chat/completions", CHAT | {"logprobs": True, "top_logprobs": 2, "max_tokens": 2}),
    ("responses", RESPONSE | {"tools": [{"type": "function", **TOOL}], "tool_choice": "required"}),
    ("responses", RESPONSE | {"text": {"format": {"type": "json_schema", "name": "check", "schema": SCHEMA}}}),
    ("responses", RESPONSE | {"top_logprobs": 2, "max_output_tokens": 2}),
    ("messages", CHAT | {"tools": [{"name": "check", "input_schema": SCHEMA}], "tool_choice": {"type": "any"}}),
]
# For each route: the specification, and its schemas of a whole response and of an event.
SCHEMAS = {
    "chat/completions": [("openai", "CreateChatCompletionResponse", "CreateChatCompletionStreamResponse")],
    "completions": [("openai", "CreateCompletionResponse", "CreateCompletionResponse")],
    "responses": [("openai", "Response", "ResponseStreamEvent"), ("openresponses", "ResponseResource", "Event")],
    "messages": [("anthropic", "Message", "MessageStreamEvent")],
}


def allow_nullable(schema):
    """Translate OpenAPI 3.0's `nullable`, which OpenAI's document still uses."""
    return {"anyOf": [schema, {"type": "null"}]} if schema.get("nullable") is True else schema


@cache
def load_validator(specification, name):
    file = Path(os.environ["EXO_TEST_API_SPECS"], f"{specification}.json")
    document = json.loads(file.read_text(), object_hook=allow_nullable)
    schemas = document["components"]["schemas"]
    schemas["Event"] = {"anyOf": [schema for key, schema in schemas.items() if key.endswith("StreamingEvent")]}
    root = {"$ref": f"#/components/schemas/{name}", "components": {"schemas": schemas}}
    return jsonschema_rs.Draft202012Validator(root)


def add_citations(value):
    return {"citations": None, **value} if value.get("type") == "text" else value


def validate(specification, name, text):
    """Validate a document, apart from the exceptions in docs/reference/http-api.md."""
    document = json.loads(text, object_hook=add_citations if specification == "anthropic" else None)
    response = document.get("response", document)
    if specification == "openresponses":
        document["type"] = document.get("type", "").replace("reasoning_text", "reasoning")
        if response.get("object") == "response":
            response["text"]["format"]["schema"] = None
    elif response.get("status") in {"in_progress", "failed"}:
        assert response.pop("usage") is None
    elif document.get("object") == "text_completion":
        document["choices"][0]["finish_reason"] = document["choices"][0]["finish_reason"] or "stop"
    elif document.get("error") and "sequence_number" not in document:
        name = "ErrorResponse"
    load_validator(specification, name).validate(document)


@pytest.mark.parametrize(
    ("lines", "expected"),
    [
        pytest.param((), ["response.function_call_arguments.done", "tool_use", "tool_calls"], marks=pytest.mark.model),
        (("echo",), ["response.reasoning_summary_text.delta", "thinking_delta", "response.incomplete"]),
        (("token a", "sleep 0.3", "raise broken"), ["response.failed", "overloaded_error"]),
    ],
    ids=["model", "reasoning", "failure"],
)
def test_responses_match_the_specifications(new_home, script, lines, expected):
    home = new_home()
    home.start(**({"engine": script(*lines)} if lines else {}))
    url = start_server(home, "--auto-place")
    received = ""
    with httpx.Client(base_url=f"{url}/v1", timeout=300, trust_env=False) as client:
        for route, fields in TEXT_REQUESTS + ([] if lines else MODEL_REQUESTS):
            body = {"model": "smollm2", "temperature": 0, **fields}
            whole, stream = client.post(route, json=body), client.post(route, json=body | {"stream": True})
            assert stream.is_success, stream.text
            received += stream.text
            for specification, whole_name, event_name in SCHEMAS[route]:
                if whole.is_success or specification != "openresponses":  # It has no schema of an error's body.
                    validate(specification, whole_name, whole.text)
                for line in stream.text.splitlines():
                    if line.startswith("data: {") and json.loads(line[6:]).get("type") != "ping":
                        validate(specification, event_name, line[6:])
        validate("openai", "ListModelsResponse", client.get("models").text)
        validate("anthropic", "ListResponse_ModelInfo_", client.get("models").text)
    assert [name for name in expected if f'"{name}"' not in received] == []
