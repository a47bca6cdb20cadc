"""The adopted engine against a fake server. The suite `adopted` runs real ones."""

from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import ExitStack
from itertools import repeat

import pytest

from exo_cli.cmdutil.adoption import _explain_failure, parse_url
from exo_cli.engine.core.sampling import Sampling
from exo_cli.engine.core.tasks import ChatMessage, ChatParams
from exo_cli.engine.core.tools import Tool, ToolCall
from exo_cli.engine.inference import EngineConfig, EngineError, GenerationResult, GroupLostError, TextDelta
from exo_cli.engine.inference.health_check import is_suspect
from exo_cli.engine.inference.hosted import engine as engine_module
from exo_cli.engine.inference.hosted.request import build_request
from exo_cli.engine.system.home.paths import find_paths
from exo_cli.engine.system.remote_server import RemoteServer
from exo_cli.engine.system.server_probe import identify_server, poll_model, run_model, take_turn
from tests.support.builders import make_instance
from tests.support.fake_chat_server import HANG, make_event, serve_chat
from tests.support.fake_servers import serve_fake
from tests.support.ports import free_port
from tests.support.tool_calls import render_call

HELLO = (ChatMessage(role="user", content="Hello"),)


@pytest.fixture
def server():
    with serve_chat() as server:
        yield server


@pytest.fixture
def create_engine(tmp_path, monkeypatch):
    monkeypatch.setenv("EXO_HOME", str(tmp_path))
    monkeypatch.setattr(engine_module, "RETRY_SECONDS", 0)
    monkeypatch.setattr(engine_module, "POLL_SECONDS", 0.01)

    def create(record):
        record.save(find_paths())
        instance = make_instance().model_copy(update={"engine": record.engine, "context_tokens": record.context_tokens})
        engine = engine_module.HostedEngine(EngineConfig(instance, instance.shards[0], 1, "auto", tmp_path), "")
        stack.callback(engine.close)
        return engine

    with ExitStack() as stack:
        yield create


@pytest.fixture
def engine(server, create_engine):
    return create_engine(RemoteServer(url=server.url, key="sesame", kind="vllm", model="m", context_tokens=4096))


def inspect(server):
    return run_model(identify_server(RemoteServer(url=server.url, model="m", has_fixed_slots=False)))


def generate(engine, cancels_after=1000, messages=HELLO, **params):
    outputs = []
    engine.add_request("t", ChatParams(messages=messages, **params), lambda: len(outputs) >= cancels_after)
    while not outputs or not isinstance(outputs[-1], GenerationResult | Exception):
        outputs += (output for _, output in engine.step())
    return outputs


def test_text_reasoning_usage_and_ignored_options_after_a_busy_moment(engine, server):
    server.statuses = iter((429, 503))
    server.events.insert(0, make_event(reasoning="hm\ud800"))
    *deltas, result = generate(engine, sampling=Sampling(top_k=3, repetition_context=9), think=False)
    assert deltas == [TextDelta("hm?", 1, "reasoning"), TextDelta("from ", 1), TextDelta("afar", 1)]
    assert (result.reason, result.usage.prompt_tokens, result.usage.tokens) == ("stop", 7, 3)
    assert result.usage.warning == "a model served by vllm ignores repetition_context"
    sent = {"top_k": 3, "seed": result.seed, "chat_template_kwargs": {"enable_thinking": False, "thinking": False}}
    assert server.body | sent == server.body


@pytest.mark.parametrize(
    ("kind", "sent", "cached_tokens"),
    [("vllm", {"cache_salt": "guest"}, 5), ("llama-server", {"cache_prompt": False}, 0), ("openai", {}, 0)],
)
def test_guest_learns_nothing_from_a_cache_without_salts(create_engine, server, kind, sent, cached_tokens):
    engine = create_engine(RemoteServer(url=server.url, kind=kind, model="m", context_tokens=4096))
    server.events.append({"choices": [], "usage": {"prompt_tokens_details": {"cached_tokens": 5}}})
    for salt, fields, expected_tokens in (("", {}, 5), ("guest", sent, cached_tokens)):
        assert generate(engine, cache_salt=salt)[-1].usage.cached_tokens == expected_tokens
        assert {name: value for name, value in server.body.items() if name.startswith("cache_")} == fields


def test_only_complete_calls_to_offered_tools_reach_the_client(engine, server):
    pieces = [(0, "f", '{"a"'), (1, "excluded", "{}"), (0, None, ": 1}"), (2, "f", '{"a')]
    calls = [{"index": index, "function": {"name": name, "arguments": text}} for index, name, text in pieces]
    server.events = [*(make_event(tool_calls=[call]) for call in calls), make_event("length")]
    *outputs, result = generate(engine, tools=(Tool(name="f"),), only_offered_tools=True)
    assert [(each.name, each.arguments) for each in outputs if isinstance(each, ToolCall)] == [("f", '{"a": 1}')]
    assert result.usage.call_issues == {"unknown_tool": 1, "truncated": 1}


@pytest.mark.parametrize(
    ("question", "content", "runs"),
    [
        ("Hello", "A stray ` here.\n", True),
        ('Call f with {"a": "b"}', "", True),
        (render_call("hermes", "f", {"a": "c"}), "", True),
        ("Hello", "For example:\n```xml\n", False),
        ("Hello", "<think>Maybe ", False),
        *((f"It says {render_call(name, 'f', {'a': 'b'})}.", "", False) for name in ("hermes", "glm", "mistral")),
    ],
)
def test_call_that_the_server_found_in_a_quotation_is_text(engine, server, question, content, runs):
    call = {"function": {"name": "f", "arguments": '{"a": "b"}'}}
    server.events = [make_event(content=content), make_event("tool_calls", tool_calls=[call])]
    *_, last, _ = generate(engine, messages=(ChatMessage(role="user", content=question),), tools=(Tool(name="f"),))
    assert isinstance(last, ToolCall) if runs else last.text == 'f({"a": "b"})'


def test_retry_runs_although_the_error_quotes_the_call(engine, server):
    server.events = [make_event("tool_calls", tool_calls=[{"function": {"name": "f", "arguments": '{"a": "b"}'}}])]
    own = ChatMessage(role="assistant", content="", calls=(ToolCall(id="1", name="f", arguments='{"a":"b"}'),))
    error = ChatMessage(role="tool", content=f"{render_call('hermes', 'f', {'a': 'b'})} timed out", call_id="1")
    assert isinstance(generate(engine, messages=(*HELLO, own, error), tools=(Tool(name="f"),))[-2], ToolCall)


@pytest.mark.parametrize("kind", ["lm-studio", "openai"])
def test_prompt_that_the_server_might_cut_is_refused(create_engine, kind):
    with serve_fake(kind) as server:
        engine = create_engine(inspect(server))
        prose, numbers = "The tenant keeps the garden tidy.\n" * 110, "31.4,15.9\n" * 150  # 770 and 1,500 tokens.
        assert generate(engine, messages=(ChatMessage(role="user", content=prose),))[-1].reason == "stop"
        error = generate(engine, messages=(ChatMessage(role="user", content=numbers),))[-1]
    assert (error.code, "the context length is 1024" in str(error)) == ("context_overflow", True)


def test_silent_request_shows_signs_of_life_and_cancelling_it_hangs_up(engine, server):
    server.events = [make_event(content="a"), HANG]
    engine.warmup(lambda: False)
    outputs = []
    engine.add_request("t", ChatParams(messages=HELLO), lambda: {TextDelta("a", 1), TextDelta("", 0)} <= {*outputs})
    while GenerationResult("cancelled") not in outputs:
        outputs += (output for _, output in engine.step())
    assert server.has_hung_up.wait(60)


def test_no_proxy_gets_the_key(engine, server, monkeypatch):
    monkeypatch.setenv("http_proxy", f"http://127.0.0.1:{free_port()}")
    monkeypatch.setenv("no_proxy", "")
    assert generate(engine)[-1].reason == "stop"


@pytest.mark.parametrize("status", [307, 401, 404, 429])
def test_outage_quotes_nothing_and_follows_no_redirect(engine, server, monkeypatch, status):
    monkeypatch.setattr(engine_module, "BUSY_SECONDS", 0)
    server.statuses = repeat(status)
    assert is_suspect(generate(engine)[-1])
    with pytest.raises(EngineError, match=f"unavailable.*{status}") as raised:
        engine.check_health(lambda: False)
    assert "Bearer" not in str(raised.value)
    assert server.keys == dict.fromkeys(("/v1/chat/completions", "/v1/models"), "Bearer sesame")


@pytest.mark.parametrize("ending", [None, "error", "abort", "repetition", "content_filter"])
def test_abnormal_ending_fails_its_request_and_is_an_outage_only_if_a_poll_fails(engine, server, ending):
    server.events = [make_event(ending, content="half")]
    result = generate(engine)[-1]
    assert (result.reason, result.code) == ("error", "generation_failed")
    assert (ending or "incomplete") in result.error
    server.routes = {}
    with pytest.raises(GroupLostError, match="unavailable"):
        generate(engine)


def test_schema_leaves_the_model_free_to_call_a_tool(engine, server):
    server.events = [make_event("tool_calls", content="Sure.", tool_calls=[{"function": {"name": "f"}}])]
    *deltas, call, result = generate(engine, tools=(Tool(name="f"),), json_schema="{}")
    assert ({delta.text for delta in deltas}, call.name, result.reason) == ({""}, "f", "stop")
    assert "response_format" not in server.body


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
def test_server_that_returns_changed_stays_unavailable(create_engine, server, change, text):
    engine = create_engine(RemoteServer(url=server.url, model="m", context_tokens=4096))
    engine.check_health(lambda: False)
    server.routes["/v1/models"]["data"][0] |= change
    with pytest.raises(EngineError, match=text):
        engine.check_health(lambda: False)


@pytest.mark.parametrize(
    "params",
    [{"raw": True, "suffix": "x"}, {"top_logprobs": 0}, {"tools": (Tool(name="f"),), "tool_choice": "f"}],
)
def test_what_ollama_cannot_do_is_refused(params):
    with pytest.raises(EngineError, match="does not support"):
        build_request(RemoteServer(url="", kind="ollama"), ChatParams(messages=HELLO, **params), 0)


def test_old_lm_studio_has_its_loaded_context_and_an_old_ollama_is_refused(server):
    entry = {"id": "m", "max_context_length": 131072, "loaded_context_length": 2048}
    server.routes = {"/v1/models": {"data": [{"id": "m"}]}, "/api/v0/models": {"data": [entry]}}
    assert inspect(server).context_tokens == 2048
    with serve_fake("ollama", version="0.9.6") as old, pytest.raises(ConnectionError, match="upgrade"):
        inspect(old)


@pytest.mark.parametrize(("name", "n_slots"), [("ollama", 1), ("llama-swap", 4), ("vllm", 16), ("sglang", 4)])
def test_server_is_asked_what_it_can_do(name, n_slots):
    with serve_fake(name, parses_tools=False) as server:
        record = inspect(server)
    assert (record.name, record.context_tokens, record.n_slots) == (name, 1024, n_slots)
    assert set(record.lacks) == {"tools", "reasoning"}


@pytest.mark.parametrize("name", ["ollama", "llama-swap", "lm-studio"])
def test_start_and_poll_load_no_model(create_engine, tmp_path, name):
    with serve_fake(name) as server:
        record = inspect(server)
        server.fake.is_loaded = False
        create_engine(record).load(tmp_path, print, lambda: False)
        assert not poll_model(record, is_in_use=True).is_loaded
        assert not server.fake.is_loaded


@pytest.mark.parametrize(("template", "lacks"), [("</think>", ()), ("You may give your reasoning.", ("reasoning",))])
def test_llama_server_reasons_if_its_template_has_the_markup(template, lacks):
    with serve_fake("llama-swap", template=template) as server:
        assert inspect(server).lacks == lacks


def test_changed_tag_is_noticed_and_gpt_oss_gets_levels(create_engine):
    with serve_fake("ollama") as server:
        engine = create_engine(inspect(server))
        vars(server.fake).update(digest="b2", can_think=True, family="gptoss")
        engine.check_health(lambda: False)
        warning = generate(engine, think=True, reasoning_effort="xhigh")[-1].usage.warning
        assert (server.body["think"], warning) == ("high", "the server's model has changed since it was adopted")
        assert "ignores think" in generate(engine, think=False)[-1].usage.warning
        assert server.body["think"] == "low"


@pytest.mark.parametrize(("version", "think"), [("0.17.7", "low"), ("0.17.6", True)])
def test_ollama_gets_the_effort_for_any_model_that_reasons(create_engine, version, think):
    with serve_fake("ollama", can_think=True, version=version) as server:
        engine = create_engine(inspect(server))
        warning = generate(engine, reasoning_effort="minimal")[-1].usage.warning
        assert (server.body["think"], "ignores reasoning_effort" in (warning or "")) == (think, think is True)
        generate(engine, think=False, reasoning_effort="low")
        assert server.body["think"] is False


def test_lm_studio_gets_no_prompt_after_reloading_with_less_context(create_engine):
    with serve_fake("lm-studio") as server:
        engine = create_engine(inspect(server))
        server.fake.n_slots = 2
        assert (generate(engine)[-1].reason, engine.max_concurrent_requests) == ("stop", 2)
        server.fake.is_loaded, server.fake.context = False, 512
        with pytest.raises(GroupLostError, match="shrunk to 512"):
            generate(engine)
        assert not server.body["stream"]


def test_lm_studio_loads_nothing_during_another_answer(create_engine):
    with serve_fake("lm-studio") as server, ThreadPoolExecutor() as pool:
        engine = create_engine(record := inspect(server))
        with take_turn(find_paths(), record):
            assert generate(engine)[-1].reason == "stop"
            server.fake.is_loaded = False
            answer = pool.submit(generate, engine)
            wait([answer], timeout=0.2)
            assert not server.fake.is_loaded
        assert answer.result(60)[-1].reason == "stop"


@pytest.mark.parametrize(
    ("path", "base"),
    [
        ("/v1/chat/completions", ""),
        ("/#/chat/1 ", ""),
        ("/api/tags", "/api"),
        ("/api/v0/models", "/api"),
        ("/a/v1/", "/a"),
    ],
)
def test_pasted_url(path, base):
    assert parse_url(f"pc:1{path}") == f"http://pc:1{base}"


def test_missing_port_is_suggested():
    assert "exo adopt http://pc:11434" in _explain_failure(RemoteServer(url="https://pc"), TimeoutError()).hints[0]
