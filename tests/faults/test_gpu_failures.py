"""Real nodes on lavapipe: a model goes on without an MTP head that fails it, and without its server or its node."""

import signal
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.e2e.cluster import wait_until
from tests.e2e.llama_nodes import (
    LOAD_SECONDS,
    find_server,
    place_across_devices,
    start_gpu_node,
    watch_cleanup,
    write_moe_model,
)
from tests.engine.inference.llamacpp.random_gguf import write_hybrid_model, write_projector
from tests.engine.inference.llamacpp_env import require_lavapipe_env, wrap_program

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1800)]

PROMPT = "Begin"
"""Its greedy response has no near tie, which rounding could flip."""
MOE_CAPS = (16_000_000, 20_000_000)
STORY_TOKENS = 200


def place(home, model, script=None):
    env = require_lavapipe_env() | {"GGML_VK_VISIBLE_DEVICES": "0"}
    home.environment |= wrap_program(model.parent, env, script) if script else env
    home.start()
    return home.exo("place", model, seconds=LOAD_SECONDS).ok()


def chat(home, n_tokens=24, prompt=PROMPT, on_start=lambda: None):
    """Return a greedy response and its usage, and call `on_start` after its first tokens."""
    request = {"messages": [{"role": "user", "content": prompt}], "logit_bias": [[257, -100]]}
    texts = []
    with home.client() as client:
        stream = client.stream("chat", **request, sampling={"temperature": 0, "max_tokens": n_tokens})
        while True:
            try:
                event = next(stream)
            except StopIteration as end:
                return "".join(texts), end.value["item"]["usage"]
            if event["type"] == "chunk" and event["text"]:
                texts.append(event["text"])
                if len(texts) == 3:
                    on_start()


def assert_dropped(home, model, reason):
    assert not chat(home, 8)[1].get("draft_tokens")
    warning = home.exo("runners").ok().err
    assert "runs without its MTP head" in warning
    assert reason in warning
    assert len(home.events("RecoveryDecided")) == 1
    assert "without its MTP head" in home.exo("replay", "--why", model.stem).ok().out
    home.exo("replay", "--check").ok()


def test_head_drafts_within_its_reservation_until_a_crash(new_home, tmp_path):
    home, model = new_home(), write_hybrid_model(tmp_path / "model.gguf", has_good_head=True)
    write_projector(tmp_path / "mmproj-model.gguf")
    place(home, model)
    server = find_server(home)
    assert "--mmproj" in server.cmdline()
    assert "draft-mtp" in " ".join(server.cmdline())
    text, usage = chat(home)
    assert 0 < usage["accepted_draft_tokens"] < usage["draft_tokens"]

    [shard] = home.events("InstanceCreated")[-1]["instance"]["shards"]
    statuses = [event["runner_status"] for event in home.events("RunnerStatusUpdated")]
    [[device_bytes]] = [status["device_bytes"] for status in statuses if "device_bytes" in status]
    rss_bytes = sum(process.memory_info().rss for process in (server, *home.runner_processes()))
    assert device_bytes <= shard["devices"][0]["memory_bytes"]
    assert rss_bytes <= shard["memory_bytes"]

    server.send_signal(signal.SIGABRT)
    wait_until(lambda: home.events("RecoveryDecided"), "the decision")
    # Compare each server's first response.
    assert chat(home)[0] == text
    assert_dropped(home, model, "signal 6")

    with home.client() as client:
        client.call("delete", instance_id=model.stem, unload=True)
    home.exo("chat", "-m", model.stem, "--max-tokens", 2, PROMPT, seconds=LOAD_SECONDS).ok()
    assert "draft-mtp" not in " ".join(find_server(home).cmdline())


@pytest.mark.needs("llama-rpc")
def test_concurrent_requests_with_a_head_get_their_own_text(new_home, tmp_path):
    home, model = new_home(), write_hybrid_model(tmp_path / "model.gguf", has_good_head=True)
    # Vulkan's top-k aborts on a second row of logits unless that is aligned, which it is not with 258 tokens.
    place(home, model, 'real "$@" --no-spec-draft-backend-sampling')
    assert home.events("InstanceCreated")[-1]["instance"]["shards"][0]["offload"]["n_slots"] > 1
    prompts = ["Tell me a story.", "What time is it?", "Count to ten, slowly."]
    with ThreadPoolExecutor(len(prompts)) as pool:
        together = list(pool.map(lambda prompt: chat(home, 12, prompt), prompts))
    assert all(usage["draft_tokens"] for _, usage in together)
    assert [text for text, _ in together] == [chat(home, 12, prompt)[0] for prompt in prompts]
    assert len({text for text, _ in together}) > 1


@pytest.mark.explore
def test_head_whose_drafts_fail_is_dropped(new_home, tmp_path):
    home, model = new_home(), write_hybrid_model(tmp_path / "model.gguf", context=4096)
    place(home, model)
    assert chat(home, 1200)[1]["draft_tokens"]
    wait_until(lambda: home.events("RecoveryDecided"), "the decision")
    assert_dropped(home, model, "times the speed")


@pytest.mark.explore
def test_build_without_mtp_serves_and_says_so(new_home, tmp_path):
    home, model = new_home(), write_hybrid_model(tmp_path / "model.gguf")
    script = 'case "$*" in --help) real --help | sed s/draft-mtp//g ;; *draft-mtp*) exit 1 ;; *) real "$@" ;; esac'
    assert "runs without its MTP head" in place(home, model, script).err
    assert_dropped(home, model, "has no draft-mtp")


@pytest.fixture(scope="module")
def moe(tmp_path_factory):
    return write_moe_model(tmp_path_factory.mktemp("moe"))


def stream_story(home, on_start=lambda: None):
    text, _ = chat(home, STORY_TOKENS, "Go.", on_start)
    return text


def count_migrations(home):
    return sum(bool(record["event"].get("task", {}).get("migration")) for record in home.records())


def assert_continues(text, expected):
    """A resumed response prefills what it had decoded, which rounds differently, so a later near-tie may flip."""
    assert (len(text) >= STORY_TOKENS, text[:8]) == (True, expected[:8])


@pytest.mark.explore
@pytest.mark.needs("llama-rpc")
def test_mixture_of_experts_survives_failures(new_home, moe):
    home = start_gpu_node(new_home(), MOE_CAPS)
    place_across_devices(home, moe, MOE_CAPS)
    expected = stream_story(home)

    with pytest.raises(ZeroDivisionError):
        stream_story(home, lambda: 1 / 0)
    wait_until(
        lambda: any(record["event"].get("task_status") == "Cancelled" for record in home.records()), "the cancellation"
    )

    for count, find_victim in enumerate((find_server, lambda home: home.runner_processes()[0]), 1):
        wait_for_cleanup = watch_cleanup(home)
        assert_continues(stream_story(home, find_victim(home).kill), expected)
        wait_for_cleanup()
        wait_until(lambda count=count: count_migrations(home) == count, "the migration in the log")
    statuses = [event["runner_status"] for event in home.events("RunnerStatusUpdated")]
    assert any("llama-server was killed by signal 9" in (status.get("error_message") or "") for status in statuses)

    wait_for_cleanup = watch_cleanup(home)
    home.stop()
    wait_for_cleanup()


@pytest.mark.explore
@pytest.mark.needs("llama-rpc")
def test_response_migrates_from_a_killed_node(new_home, moe):
    first = start_gpu_node(new_home(), MOE_CAPS)
    second = start_gpu_node(new_home(), MOE_CAPS, peer=first)
    first.exo("place", moe, "--context", 256, seconds=LOAD_SECONDS).ok()
    victim, survivor = (first, second) if first.runner_processes() else (second, first)
    expected, wait_for_cleanup = stream_story(survivor), watch_cleanup(victim)
    assert_continues(stream_story(survivor, victim.kill), expected)
    wait_for_cleanup()
    wait_until(lambda: count_migrations(survivor), "the migration in the log")
    assert "Vulkan0,Vulkan1" in find_server(survivor).cmdline()
