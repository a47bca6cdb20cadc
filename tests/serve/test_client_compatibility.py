"""Third-party clients: the OpenAI SDK, the llm CLI and Schemathesis."""

import json
import subprocess
import sys
from pathlib import Path

import pytest
from hypothesis import HealthCheck, Phase, given, settings
from hypothesis.strategies import one_of

from exo_cli.api import BadStateError, NotFoundError, UnavailableError, UsageError
from exo_serve.auth import AccessPolicy
from exo_serve.routes import ROUTES
from tests.serve.client import CHAT_PATH, MESSAGES, MODEL_INFO, join_deltas, serve_in_thread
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

MODELS = {"items": [{"model": "org/m", "status": "ready", "context_tokens": 4096}]}


@pytest.fixture(scope="module")
def openai():
    """Import the SDK lazily, because the import takes seconds."""
    import openai

    return openai


@pytest.fixture
def client(context, openai):
    """An OpenAI client with retries disabled."""
    context.access_policy = AccessPolicy(keys=("secret",))
    with (
        serve_in_thread(context) as url,
        openai.DefaultHttpxClient(verify=False) as http_client,  # The server has no TLS, and loading CAs takes 0.1 s.
        openai.OpenAI(base_url=url, api_key="secret", max_retries=0, timeout=60, http_client=http_client) as client,
    ):
        yield client


def test_openai_sdk_chats_with_and_without_streaming(node, client):
    node(chat=reply_with_chat("Hel", "lo"))
    response = client.chat.completions.create(model="m", messages=MESSAGES, max_tokens=9, temperature=0.5, n=2, seed=3)
    assert [choice.message.content for choice in response.choices] == ["Hello"] * 2
    assert response.usage.completion_tokens == 6
    assert response._request_id == response.id
    stream = client.chat.completions.create(
        model="m", messages=MESSAGES, stream=True, stream_options={"include_usage": True}
    )  # fmt: skip
    *events, last = list(stream)
    assert "".join(event.choices[0].delta.content or "" for event in events) == "Hello"
    assert events[-1].choices[0].finish_reason == "stop"
    assert last.usage.total_tokens == 12
    with client.chat.completions.stream(model="m", messages=MESSAGES) as stream:
        assert stream.get_final_completion().choices[0].message.content == "Hello"


def test_openai_sdk_lists_and_retrieves_models(node, client, openai):
    node(instances=reply_with(MODELS))
    assert [model.id for model in client.models.list()] == ["org/m"]
    assert client.models.retrieve("org/m").owned_by == "exo"
    with pytest.raises(openai.NotFoundError) as caught:
        client.models.retrieve("none")
    assert caught.value.code == "model_not_found"


@pytest.mark.parametrize("stream", [False, True])
@pytest.mark.parametrize(
    ("node_error", "error_type"),
    [
        (UsageError("prompt is too long", code="context_overflow"), "BadRequestError"),
        (NotFoundError("no instance", code="no_instance"), "NotFoundError"),
        (UnavailableError("queue is full", code="busy"), "RateLimitError"),
        (BadStateError("runner r failed", code="runner_failed"), "InternalServerError"),
    ],
)
def test_node_errors_map_to_openai_exceptions(node, client, openai, node_error, error_type, stream):
    node(chat=fail_with(node_error))
    with pytest.raises(getattr(openai, error_type), match=node_error.message):
        client.chat.completions.create(model="m", messages=MESSAGES, stream=stream)


def test_an_error_in_a_stream_is_raised(node, client, openai):
    node(
        chat=reply_with_events(
            STARTED, *make_chunk_events("a"), outcome=BadStateError("instance deleted", code="instance_deleted")
        )
    )
    stream = client.chat.completions.create(model="m", messages=MESSAGES, stream=True)
    events = [next(stream), next(stream)]
    assert events[1].choices[0].delta.content == "a"
    with pytest.raises(openai.APIError, match="instance deleted"):
        next(stream)


def test_wrong_key_raises_authentication_error(client, openai):
    with pytest.raises(openai.AuthenticationError, match="invalid API key"):
        client.with_options(api_key="other").models.list()


def test_disallowed_origin_raises_permission_denied(client, openai):
    with pytest.raises(openai.PermissionDeniedError, match="is not allowed"):
        client.with_options(default_headers={"origin": "https://evil.example"}).models.list()


def test_client_timeout_cancels_request(node, client, openai):
    fake = node(chat=reply_with_events(STARTED, outcome=None))
    for timeout in (0.5, 2, 8, 32):  # On a slow machine, a short one expires before the request reaches the node.
        with pytest.raises(openai.APITimeoutError):
            client.with_options(timeout=timeout).chat.completions.create(model="m", messages=MESSAGES)
        if fake.requests:
            break
    assert fake.requests
    fake.wait_for_disconnect()


def test_openai_sdk_completes_raw_prompts(node, client):
    fake = node(chat=reply_with_chat(" upon", " a time"))
    assert client.completions.create(model="m", prompt="once").choices[0].text == " upon a time"
    stream = client.completions.create(model="m", prompt="once", stream=True, logprobs=2)
    assert "".join(part.choices[0].text for part in stream) == " upon a time"
    assert [request["params"]["raw"] for request in fake.requests] == [True, True]


@pytest.mark.parametrize("args", [[], pytest.param(["--no-stream"], marks=pytest.mark.slow)])
def test_llm_cli_chats_with_server(node, context, tmp_path, args):
    """Configure `llm` as its documentation describes, with plugins disabled."""
    fake = node(chat=reply_with_chat("Hel", "lo"))
    program = Path(sys.executable).with_name("llm")
    with serve_in_thread(context) as url:
        model = f"- {{model_id: mine, model_name: m, api_base: '{url}'}}\n"
        (tmp_path / "extra-openai-models.yaml").write_text(model)
        environment = {"LLM_USER_PATH": str(tmp_path), "LLM_LOAD_PLUGINS": "", "OPENAI_API_KEY": "any"}
        process = subprocess.run(
            [program, "-m", "mine", "-s", "be brief", *args, "hi"],
            env=environment, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False, timeout=200,
        )  # fmt: skip
    assert (process.returncode, process.stdout) == (0, "Hello\n"), process.stderr
    assert fake.requests[0]["params"]["messages"] == [{"role": "system", "content": "be brief"}, *MESSAGES]


async def test_stream_parses_identically_at_any_chunk_boundary(node, api, openai):
    """The content includes multibyte characters and SSE delimiters."""
    node(chat=reply_with_chat("Grüße 😀", "\n\ndata: [DONE]\n\n", "\r"))
    async with api.connect() as client:
        client.chunk_bytes = 1
        await client.request("POST", CHAT_PATH, {"model": "m", "messages": MESSAGES, "stream": True})
        response = await client.read_response()
    assert join_deltas(response.events) == "Grüße 😀\n\ndata: [DONE]\n\n\r"

    def parse(*parts):
        return [event.data for event in openai._streaming.SSEDecoder().iter_bytes(iter(parts))]

    expected = [json.dumps(event, separators=(",", ":")) for event in response.events]
    for offset in range(len(response.data)):
        assert parse(response.data[:offset], response.data[offset:]) == [*expected, "[DONE]"]


# Fuzzing against the OpenAPI schema

# JSON Schema calls 5.0 an integer, we do not.
EXCLUDED_CHECK = "positive_data_acceptance"
# Form fields are text, so an invalid value may become valid once serialized.
SCHEMATHESIS_CONFIG = """
[[operations]]
include-path = "/v1/images/edits"
checks.negative_data_rejection.enabled = false
"""


@pytest.fixture
def openapi_url(node, context):
    """Start a server backed by a fake node and yield the URL of its OpenAPI schema."""
    image = {"type": "image", "sequence": 0, "number": 0, "data": "YQ==", "partial": False}
    images = reply_with_events(STARTED, image, outcome={"item": CHAT_RESULT})
    record = {"type": "record", "record": {"index": 7}}
    events = reply_with_events({"type": "begun", "after": 6}, record, outcome={"item": {}})
    queries = {"instances": reply_with(MODELS), "status": reply_with({"item": {}}), "state": reply_with({"item": {}})}
    queries |= dict.fromkeys(("runners", "tasks", "models"), reply_with({"items": []}))
    queries["embed"] = reply_with({"item": CHAT_RESULT | {"vectors": ["AACAPw=="], "truncated": []}})
    node(chat=reply_with_chat("a"), image=images, events=events, model_info=reply_with(MODEL_INFO), **queries)
    with serve_in_thread(context) as url:
        yield url.replace("/v1", "/openapi.json")


def test_sampled_requests_conform_to_openapi_schema(openapi_url):
    import schemathesis

    operations = [operation.ok() for operation in schemathesis.openapi.from_url(openapi_url).get_all_operations()]
    assert len(operations) == len(ROUTES) - 1, "all but /openapi.json"
    cases = [operation.as_strategy() for operation in operations]
    json_operations = [
        operation for operation in operations if any(body.media_type == "application/json" for body in operation.body)
    ]
    cases += [
        operation.as_strategy(generation_mode=schemathesis.GenerationMode.NEGATIVE) for operation in json_operations
    ]

    # Skip shrinking, which takes minutes.
    @settings(
        max_examples=30, deadline=None, database=None, phases=[Phase.generate], suppress_health_check=list(HealthCheck)
    )
    @given(one_of(cases))
    def check_case(case):
        case.call_and_validate(excluded_checks=[getattr(schemathesis.checks, EXCLUDED_CHECK)])

    check_case()


@pytest.mark.explore
@pytest.mark.timeout(1200)
def test_full_schemathesis_run_passes(openapi_url, tmp_path):
    program = Path(sys.executable).with_name("schemathesis")
    (tmp_path / "schemathesis.toml").write_text(SCHEMATHESIS_CONFIG)
    args = ["--max-examples", "60", "--exclude-checks", EXCLUDED_CHECK, "--generation-database", "none", "--no-color"]
    args += ["--seed", "0"] if settings().derandomize else []
    process = subprocess.run(
        [program, "run", openapi_url, *args], cwd=tmp_path, capture_output=True, text=True, check=False
    )
    assert process.returncode == 0, process.stdout + process.stderr
