"""Real servers, hosted by a real node. LLAMACPP_PREFIX may name a build of ik_llama.cpp."""

import pytest

from tests.e2e.cluster import filter_alive, filter_by_argument, wait_until
from tests.e2e.test_hosted import kill_once, list_engines
from tests.support.hosting import build_real_entry, declare
from tests.support.server_contract import chat, say

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1200)]
COUNTING = [say("user", "Count to 5."), say("assistant", "1, 2, 3, 4, 5")] * 2 + [say("user", "Count to 30.")]


@pytest.fixture
def host(new_home, model_cache):
    def start(kind, **table):
        home = new_home()
        home.start()
        entry = build_real_entry(kind, home, model_cache.gguf("135m", "Q4_K_M"), model_cache.checkpoint("135m"))
        declare(home, small=entry | table)
        return home

    return start


@pytest.mark.parametrize("kind", ["llama-server", pytest.param("ollama", marks=pytest.mark.needs("ollama")), "mlx-lm"])
def test_server_answers_is_timed_and_leaves_nothing(host, kind):
    home = host(kind)
    question = ("--temperature", 0, "--max-tokens", 12, "What is the capital of France?")
    assert "Paris" in home.exo("chat", "-m", "small", *question, seconds=600).ok().out
    assert home.call("instances")["items"][0]["context_tokens"] == 1024
    sizes = ("--runs", 1, "--prompt-tokens", 48, "--output-tokens", 4, "--concurrency", 1)
    rows = home.exo("bench", "small", *sizes, "-o", "json", seconds=600).ok().items
    assert [row["test"] for row in rows if row["tokens_per_second"]] == ["prefill", "decode"]
    [keeper] = filter_by_argument(home.children(), "exo_cli.engine.system.server_keeper")
    processes = keeper.children(recursive=True)
    assert processes
    home.exo("stop", "small").ok()
    assert filter_alive([keeper, *processes]) == []


def test_killed_llama_server_continues_its_answer(host):
    home = host("llama-server")
    request = {"messages": COUNTING, "sampling": {"temperature": 0, "max_tokens": 60}, "place": True}
    expected = chat(home, "small", request).text
    [keeper] = filter_by_argument(home.children(), "exo_cli.engine.system.server_keeper")
    text, on_text = "", kill_once(keeper.children)
    with home.client() as client:
        for event in client.stream("chat", model="small", **request):
            text += event["text"] if event["type"] == "chunk" else ""
            on_text(text)
    assert text == expected
    assert wait_until(lambda: home.events("RecoveryDecided"), "a restart")


def test_race_with_mlx_keeps_its_winner(host, model_cache):
    home = host("llama-server")
    home.exo("models", "import", model_cache.gguf("135m", "Q4_K_M"), "small").ok()
    home.exo("place", "small", seconds=600).ok()
    sizes = ("--prompt-tokens", 48, "--output-tokens", 8)
    rows = home.exo("bench", "small", "--tune", *sizes, "-o", "json", seconds=1100).ok().items
    assert {row["options"].split()[1] for row in rows if row["speedup"]} == {"hosted:small", "mlx"}
    [winner] = (row["options"].split()[1] for row in rows if row["is_chosen"])
    home.exo("stop", "small").ok()
    home.exo("chat", "-m", "small", "--max-tokens", 1, "Hi", seconds=600).ok()
    assert list_engines(home) == [winner]
