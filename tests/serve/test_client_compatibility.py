"""Clients that others wrote: the official one of OpenAI, and one that asks all that our own description allows."""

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
from tests.serve.client import CHAT, HI, in_thread, text_in
from tests.support.fake_rpc_server import ANSWER, STARTED, answers, chunks, error, result, script

MODELS = {"items": [{"model": "org/m", "status": "ready", "context_tokens": 4096}]}


@pytest.fixture(scope="module")
def openai():
    """Its import takes seconds: only whoever runs these tests has it."""
    import openai

    return openai


@pytest.fixture
def client(desk, openai):
    """The official client, which tries nothing twice."""
    desk.access_policy = AccessPolicy(keys=("secret",))
    with in_thread(desk) as url, openai.OpenAI(base_url=url, api_key="secret", max_retries=0, timeout=10) as client:
        yield client


def test_a_chat_and_a_stream(node, client):
    node(chat=answers("Hel", "lo"))
    said = client.chat.completions.create(model="m", messages=HI, max_tokens=9, temperature=0.5, n=2, seed=3)
    assert [choice.message.content for choice in said.choices] == ["Hello"] * 2
    assert said.usage.completion_tokens == 6
    assert said._request_id == said.id
    stream = client.chat.completions.create(
        model="m", messages=HI, stream=True, stream_options={"include_usage": True}
    )  # fmt: skip
    *events, last = list(stream)
    assert "".join(event.choices[0].delta.content or "" for event in events) == "Hello"
    assert events[-1].choices[0].finish_reason == "stop"
    assert last.usage.total_tokens == 12
    with client.chat.completions.stream(model="m", messages=HI) as stream:
        assert stream.get_final_completion().choices[0].message.content == "Hello"


def test_models(node, client, openai):
    node(instances=result(MODELS))
    assert [model.id for model in client.models.list()] == ["org/m"]
    assert client.models.retrieve("org/m").owned_by == "exo"
    with pytest.raises(openai.NotFoundError) as caught:
        client.models.retrieve("none")
    assert caught.value.code == "model_not_found"


@pytest.mark.parametrize("stream", [False, True])
@pytest.mark.parametrize(
    ("reason", "kind"),
    [
        (UsageError("9000 tokens; 8192 fit", code="context_overflow"), "BadRequestError"),
        (NotFoundError("no instance", code="no_instance"), "NotFoundError"),
        (UnavailableError("64 tasks wait", code="busy"), "RateLimitError"),
        (BadStateError("runner r failed", code="runner_failed"), "InternalServerError"),
    ],
)
def test_errors_are_of_its_classes(node, client, openai, reason, kind, stream):
    node(chat=error(reason))
    with pytest.raises(getattr(openai, kind), match=reason.message):
        client.chat.completions.create(model="m", messages=HI, stream=stream)


def test_an_error_in_a_stream_is_raised(node, client, openai):
    node(chat=script(STARTED, *chunks("a"), ends=BadStateError("i was deleted", code="instance_deleted")))
    stream = client.chat.completions.create(model="m", messages=HI, stream=True)
    seen = [next(stream), next(stream)]
    assert seen[1].choices[0].delta.content == "a"
    with pytest.raises(openai.APIError, match="i was deleted"):
        next(stream)


def test_a_wrong_key(client, openai):
    with pytest.raises(openai.AuthenticationError, match="the API key is wrong"):
        client.with_options(api_key="other").models.list()


def test_a_foreign_page(client, openai):
    with pytest.raises(openai.PermissionDeniedError, match="may not ask here"):
        client.with_options(default_headers={"origin": "https://evil.example"}).models.list()


def test_who_waits_no_longer_has_cancelled(node, client, openai):
    fake = node(chat=script(STARTED, ends=None))
    with pytest.raises(openai.APITimeoutError):
        client.with_options(timeout=1).chat.completions.create(model="m", messages=HI)
    assert fake.connections == 1
    fake.wait_left()


def test_completions(node, client):
    fake = node(chat=answers(" upon", " a time"))
    assert client.completions.create(model="m", prompt="once").choices[0].text == " upon a time"
    stream = client.completions.create(model="m", prompt="once", stream=True, logprobs=2)
    assert "".join(part.choices[0].text for part in stream) == " upon a time"
    assert [each["params"]["raw"] for each in fake.asked] == [True, True]


@pytest.mark.long
@pytest.mark.parametrize("words", [[], ["--no-stream"]])
def test_a_program_for_any_endpoint(node, desk, tmp_path, words):
    """`llm`, told of us as its documents say. The plugins that our small model came with stay out of it."""
    fake = node(chat=answers("Hel", "lo"))
    program = Path(sys.executable).with_name("llm")
    with in_thread(desk) as url:
        model = f"- {{model_id: mine, model_name: m, api_base: '{url}'}}\n"
        (tmp_path / "extra-openai-models.yaml").write_text(model)
        environment = {"LLM_USER_PATH": str(tmp_path), "LLM_LOAD_PLUGINS": "", "OPENAI_API_KEY": "any"}
        done = subprocess.run(
            [program, "-m", "mine", "-s", "be brief", *words, "hi"],
            env=environment, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False, timeout=60,
        )  # fmt: skip
    assert (done.returncode, done.stdout) == (0, "Hello\n"), done.stderr
    assert fake.asked[0]["params"]["messages"] == [{"role": "system", "content": "be brief"}, *HI]


async def test_a_stream_is_the_same_wherever_it_is_cut(node, served, openai):
    """Read byte by byte, and by the official parser in two parts; also when it says what stands between events."""
    node(chat=answers("Grüße 😀", "\n\ndata: [DONE]\n\n", "\r"))
    async with served.connected() as client:
        client.chunk_bytes = 1
        await client.ask("POST", CHAT, {"model": "m", "messages": HI, "stream": True})
        answer = await client.answer()
    assert text_in(answer.events) == "Grüße 😀\n\ndata: [DONE]\n\n\r"

    def parsed(*parts):
        return [event.data for event in openai._streaming.SSEDecoder().iter_bytes(iter(parts))]

    whole = [json.dumps(event, separators=(",", ":")) for event in answer.events]
    for at in range(len(answer.data)):
        assert parsed(answer.data[:at], answer.data[at:]) == [*whole, "[DONE]"]


# -- whatever the description allows, and what it does not ------------------------------------------------------------

# JSON Schema calls 5.0 an integer, we do not.
NOT_CHECKED = "positive_data_acceptance"
# In a form all is text: what is wrong there may be right once it is written.
FORMS = """
[[operations]]
include-path = "/v1/images/edits"
checks.negative_data_rejection.enabled = false
"""


@pytest.fixture
def description(node, desk):
    """Where a server whose node answers describes itself."""
    image = {"type": "image", "sequence": 0, "number": 0, "data": "YQ==", "partial": False}
    images = script(STARTED, image, ends={"item": ANSWER})
    record = {"type": "record", "record": {"index": 7}}
    events = script({"type": "begun", "after": 6}, record, ends={"item": {}})
    looks = {"instances": result(MODELS), "status": result({"item": {}}), "state": result({"item": {}})}
    node(chat=answers("a"), image=images, events=events, **looks)
    with in_thread(desk) as url:
        yield url.replace("/v1", "/openapi.json")


@pytest.mark.long
def test_a_few_requests_of_all_kinds(description):
    import schemathesis

    operations = [each.ok() for each in schemathesis.openapi.from_url(description).get_all_operations()]
    assert len(operations) == len(ROUTES) - 1, "all but the description itself"
    cases = [each.as_strategy() for each in operations]
    in_json = [each for each in operations if any(body.media_type == "application/json" for body in each.body)]
    cases += [each.as_strategy(generation_mode=schemathesis.GenerationMode.NEGATIVE) for each in in_json]

    # Without its search for the simplest case, which takes minutes.
    @settings(
        max_examples=30, deadline=None, database=None, phases=[Phase.generate], suppress_health_check=list(HealthCheck)
    )
    @given(one_of(cases))
    def ask(case):
        case.call_and_validate(excluded_checks=[getattr(schemathesis.checks, NOT_CHECKED)])

    ask()


@pytest.mark.long
@pytest.mark.timeout(600)
def test_many_requests_of_all_kinds(description, tmp_path):
    program = Path(sys.executable).with_name("schemathesis")
    (tmp_path / "schemathesis.toml").write_text(FORMS)
    words = ["--max-examples", "60", "--exclude-checks", NOT_CHECKED, "--generation-database", "none", "--no-color"]
    done = subprocess.run(
        [program, "run", description, *words], cwd=tmp_path, capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stdout + done.stderr
