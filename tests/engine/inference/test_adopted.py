"""The adopted engine against a fake server. The suite `adopted` runs real ones."""

from itertools import repeat

import pytest

from exo_cli.engine.core.sampling import Sampling
from exo_cli.engine.core.tasks import ChatMessage, ChatParams
from exo_cli.engine.core.tools import Tool, ToolCall
from exo_cli.engine.inference import EngineConfig, EngineError, GenerationResult, GroupLostError, TextDelta
from exo_cli.engine.inference.adopted import engine as engine_module
from exo_cli.engine.inference.adopted.request import build_request
from exo_cli.engine.system.home.paths import find_paths
from exo_cli.engine.system.remote_server import RemoteServer
from exo_cli.engine.system.server_probe import detect_kind, read_limits
from tests.support.builders import make_instance
from tests.support.fake_chat_server import HANG, make_event, serve_chat

HELLO = (ChatMessage(role="user", content="Hello"),)


@pytest.fixture
def server():
    with serve_chat() as server:
        yield server


@pytest.fixture
def engine(server, tmp_path, monkeypatch):
    monkeypatch.setenv("EXO_HOME", str(tmp_path))
    monkeypatch.setattr(engine_module, "RETRY_SECONDS", 0)
    monkeypatch.setattr(engine_module, "POLL_SECONDS", 0.01)
    record = RemoteServer(url=server.url, key="sesame", kind="vllm", model="m")
    record.save(find_paths())
    instance = make_instance().model_copy(update={"engine": record.engine, "context_tokens": 4096})
    engine = engine_module.AdoptedEngine(EngineConfig(instance, instance.shards[0], 1, "auto", tmp_path), "")
    yield engine
    engine.close()


def generate(engine, cancels_after=1000, **params):
    outputs = []
    engine.add_request("t", ChatParams(messages=HELLO, **params), lambda: len(outputs) >= cancels_after)
    while not outputs or not isinstance(outputs[-1], GenerationResult | Exception):
        outputs += (output for _, output in engine.step())
    return outputs


def test_text_reasoning_usage_and_ignored_options_after_a_busy_moment(engine, server):
    server.statuses = iter((429, 503))
    server.events.insert(0, make_event(reasoning="hm\ud800"))
    *deltas, result = generate(engine, sampling=Sampling(top_k=3, repetition_context=9), think=False)
    assert deltas == [TextDelta("hm?", 1, "reasoning"), TextDelta("from ", 1), TextDelta("afar", 1)]
    assert (result.reason, result.usage.prompt_tokens, result.usage.tokens) == ("stop", 7, 3)
    assert result.usage.warning == "a model adopted from vllm ignores repetition_context"
    sent = {"top_k": 3, "seed": result.seed, "chat_template_kwargs": {"enable_thinking": False}}
    assert server.body | sent == server.body


def test_only_complete_calls_to_offered_tools_reach_the_client(engine, server):
    pieces = [(0, "f", '{"a"'), (1, "excluded", "{}"), (0, None, ": 1}"), (2, "f", '{"a')]
    calls = [{"index": index, "function": {"name": name, "arguments": text}} for index, name, text in pieces]
    server.events = [*(make_event(tool_calls=[call]) for call in calls), make_event("length")]
    *outputs, result = generate(engine, tools=(Tool(name="f"),), only_offered_tools=True)
    assert [(each.name, each.arguments) for each in outputs if isinstance(each, ToolCall)] == [("f", '{"a": 1}')]
    assert result.usage.call_issues == {"unknown_tool": 1, "truncated": 1}


def test_silent_request_shows_signs_of_life_and_cancelling_it_hangs_up(engine, server):
    server.events = [make_event(content="a"), HANG]
    engine.warmup(lambda: False)
    outputs = []
    engine.add_request("t", ChatParams(messages=HELLO), lambda: {TextDelta("a", 1), TextDelta("", 0)} <= {*outputs})
    while GenerationResult("cancelled") not in outputs:
        outputs += (output for _, output in engine.step())
    assert server.has_hung_up.wait(60)


@pytest.mark.parametrize("status", [None, 307, 401, 404, 429])
def test_outage_quotes_nothing_and_follows_no_redirect(engine, server, monkeypatch, status):
    monkeypatch.setattr(engine_module, "BUSY_SECONDS", 0)
    server.statuses, server.events = repeat(status), [make_event(content="cut off")]
    with pytest.raises(GroupLostError, match=str(status or "incomplete")) as raised:
        generate(engine)
    assert "Bearer" not in str(raised.value)
    assert server.keys == {"/v1/chat/completions": "Bearer sesame"}


@pytest.mark.parametrize(("text", "code"), [("no", "bad_request"), ("maximum context length is 9", "context_overflow")])
def test_refusal_fails_only_its_request_and_hides_the_key(engine, server, text, code):
    server.statuses, server.error = iter([400]), text
    [error] = generate(engine)
    assert (error.code, str(error)) == (code, f"vllm: {text} Bearer KEY")


@pytest.mark.parametrize(
    "event", [{"choices": 3}, make_event(content=[1]), {"usage": {"prompt_tokens": "x"}}, {"error": 1}]
)
def test_malformed_event_is_an_error(engine, server, event):
    server.events.append(event)
    assert generate(engine)[-1].code == "generation_failed"


@pytest.mark.parametrize(("change", "text"), [({"id": "other"}, "no longer has"), ({"max_model_len": 512}, "shrunk")])
def test_server_that_returns_changed_stays_unavailable(engine, server, change, text):
    engine.check_health(lambda: False)
    server.routes["/v1/models"]["data"][0] |= change
    with pytest.raises(EngineError, match=text):
        engine.check_health(lambda: False)


@pytest.mark.parametrize(
    "params",
    [{"raw": True}, {"top_logprobs": 0}, {"tools": (Tool(name="f"),), "tool_choice": "f"}, {"benchmark": True}],
)
def test_what_ollama_cannot_do_is_refused(params):
    with pytest.raises(EngineError, match="does not support"):
        build_request(RemoteServer(url="", kind="ollama"), ChatParams(messages=HELLO, **params), 0)


def test_lm_studio_has_its_loaded_context_and_an_old_ollama_is_refused(server):
    record, models = RemoteServer(url=server.url, model="m"), {"/v1/models": {"data": [{"id": "m"}]}}
    entry = {"id": "m", "max_context_length": 131072, "loaded_context_length": 2048}
    server.routes = models | {"/api/v0/models": {"data": [entry]}}
    assert read_limits(record.model_copy(update={"kind": detect_kind(record)})).context_tokens == 2048
    server.routes = models | {"/api/ps": {"models": []}, "/api/version": {"version": "0.9.6"}}
    with pytest.raises(ConnectionError, match="upgrade"):
        read_limits(record.model_copy(update={"kind": detect_kind(record)}))
