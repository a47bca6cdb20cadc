"""The context that `exo launch` chooses, against the real planner."""

import pytest

from exo_cli.api import ExoError
from exo_serve.launch import _NodeReport
from exo_serve.launch.agents import AGENTS
from exo_serve.launch.placement import ModelRequest, prepare_instance
from tests.engine.core.placement.test_context_limits import CARD, make_cluster
from tests.support.builders import make_state
from tests.support.launch_host import make_launch_host
from tests.support.stand_in_node import StandInNode


def launch(agent, fitting_tokens, *, placed_tokens=None, max_tokens=131_072, **options):
    """Return the context and the cache bits of the chosen instance, and the warnings."""
    node = StandInNode(make_cluster(fitting_tokens))

    async def resolve(_name):
        return CARD.model_copy(update={"model_id": "llama", "context_length": max_tokens, "commit": "0" * 40})

    node.store.resolve, node.has_cluster_secret = resolve, False
    instances = [node.place("llama", context_tokens=placed_tokens)["item"]] if placed_tokens else []
    for item in instances:
        node.state.runners |= make_state(runners=dict.fromkeys(item["runners"], "Ready")).runners
    host = make_launch_host(node)
    item = prepare_instance(host, None, ModelRequest(AGENTS[agent], "llama", **options), instances)
    return item["context_tokens"], item.get("kv_bits"), "\n".join(host.warnings)


@pytest.mark.long
@pytest.mark.parametrize(
    ("fitting_tokens", "options", "expected", "warning"),
    [
        (65_536, {}, (65_536, None), ""),
        (61_440, {}, (61_440, None), "65536 tokens of context do not fit in memory; using 61440 tokens"),
        (44_032, {}, (65_536, 8), "using 65536 tokens with the KV cache quantized to 8 bits"),
        (65_536, {"max_tokens": 49_152}, (49_152, None), "supports only 49152"),
        (32_768, {"max_tokens": 49_152}, (49_152, 8), "49152 tokens of context do not fit"),
        (61_440, {"placed_tokens": 60_416}, (60_416, None), "using 60416 tokens"),
        (44_032, {"placed_tokens": 44_032, "max_tokens": 48_128}, (44_032, None), "using 44032 tokens"),
        (65_536, {"placed_tokens": 32_768}, (65_536, None), ""),
        (65_536, {"placed_tokens": 65_536, "kv_bits": 4}, (65_536, 4), ""),
    ],
)
def test_takes_the_best_context_and_says_so(fitting_tokens, options, expected, warning):
    *choice, warnings = launch("claude", fitting_tokens, **options)
    assert tuple(choice) == expected
    assert warning in warnings if warning else not warnings


@pytest.mark.parametrize(
    ("fitting_tokens", "options", "message", "hint"),
    [
        (65_536, {"context_tokens": 8192}, "at least 40960", "claude -m llama --context 40960"),
        (44_032, {"context_tokens": 65_536}, "it fits with 44032", "claude -m llama --context 44032"),
        (12_288, {}, "at least 40960", "--kv-bits 4"),
        (8192, {"placed_tokens": 8192}, "at least 40960", "aider -m llama --context 8192"),
        (65_536, {"max_tokens": 32_768}, "too small for claude: it supports at most 32768", "recommends a model"),
        (44_032, {"context_tokens": 65_536, "arguments": ("-p", "a b")}, "it fits", "--context 44032 -- -p 'a b'"),
    ],
)
def test_refuses_with_a_launch_that_would_work(monkeypatch, fitting_tokens, options, message, hint):
    monkeypatch.setattr("exo_serve.launch.placement.find_context_length", lambda _host, _model: 131_072)
    with pytest.raises(ExoError, match=message) as raised:
        launch("claude", fitting_tokens, **options)
    assert raised.value.hints[0].endswith(hint)


@pytest.mark.parametrize("options", [[], ["--context", "4096"], ["--context", "65536"]])
def test_print_knows_that_a_catalog_model_is_too_small_before_its_download(exo, options):
    outcome = exo("launch", "claude", "-m", "smollm2:360m", "--print", *options, "--", "-p", "hi")
    assert (outcome.code, outcome.out) == (2, "")
    assert outcome.err.startswith("error: smollm2:360m is too small for claude: it supports at most 8192 tokens")
    assert "hint: exo models fit agent\n" in outcome.err
    assert "hint: exo launch aider -m smollm2:360m --context 8192 --print\n" in outcome.err


def test_hint_keeps_print_and_the_agents_arguments(exo):
    outcome = exo("launch", "claude", "-m", "qwen3.5-4b", "--print", "--context", "4096", "--", "-p", "a b")
    assert "hint: exo launch claude -m qwen3.5-4b --context 40960 --print -- -p 'a b'\n" in outcome.err


@pytest.mark.parametrize(("host", "url"), [("0.0.0.0", "http://127.0.0.1:8000"), ("desk", "https://desk:8000")])
def test_print_says_how_to_trust_an_https_server(exo, monkeypatch, host, url):
    server = {"state": "running", "url": f"https://{host}:8000", "hints": ["export NODE_EXTRA_CA_CERTS=/a.pem"]}
    monkeypatch.setattr("exo_serve.launch._query_node", lambda *_: _NodeReport("qwen3.5-4b", None, {}, server))
    outcome = exo("launch", "claude", "-m", "qwen3.5-4b", "--print")
    assert f"ANTHROPIC_BASE_URL={url}\n" in outcome.out
    assert ("hint: export NODE_EXTRA_CA_CERTS=/a.pem\n" in outcome.err) == url.startswith("https")
