"""A real node on lavapipe drafts with a file's MTP head by default, and goes on without a head that fails it."""

import signal

import pytest

from tests.e2e.cluster import wait_until
from tests.e2e.test_gpu_offload import LOAD_SECONDS, find_server
from tests.engine.inference.llamacpp.random_gguf import write_hybrid_model, write_projector
from tests.engine.inference.llamacpp.test_backends import wrap_program
from tests.engine.inference.llamacpp_env import require_lavapipe_env

pytestmark = [pytest.mark.release_only, pytest.mark.timeout(1800)]
PROMPT = "Begin"
"""Its greedy response has no near tie, which rounding could flip."""


def place(home, model, script=None):
    env = require_lavapipe_env() | {"GGML_VK_VISIBLE_DEVICES": "0"}
    home.environment |= wrap_program(model.parent, env, script) if script else env
    home.start()
    return home.exo("place", model, seconds=LOAD_SECONDS).ok()


def chat(home, n_tokens=24):
    """Return a greedy response and its usage."""
    request = {"messages": [{"role": "user", "content": PROMPT}], "logit_bias": [[257, -100]]}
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


def assert_dropped(home, model, reason):
    assert not chat(home, 8)[1].get("draft_tokens")
    warning = home.exo("runners").ok().err
    assert "runs without its MTP head" in warning
    assert reason in warning
    assert len(home.events("RecoveryDecided")) == 1
    assert "without its MTP head" in home.exo("replay", "--why", model.stem).ok().out
    home.exo("replay", "--check").ok()


def test_head_drafts_within_its_reservation_until_a_crash(new_home, tmp_path, record_metric):
    home, model = new_home(), write_hybrid_model(tmp_path / "model.gguf", has_good_head=True)
    write_projector(tmp_path / "mmproj-model.gguf")
    place(home, model)
    server = find_server(home)
    assert {"draft-mtp", "--mmproj"} <= {*server.cmdline()}
    text, usage = chat(home)
    record_metric("accepted drafts", f"{usage['accepted_draft_tokens']} of {usage['draft_tokens']}")
    assert 0 < usage["accepted_draft_tokens"] < usage["draft_tokens"]

    [shard] = home.events("InstanceCreated")[-1]["instance"]["shards"]
    statuses = [event["runner_status"] for event in home.events("RunnerStatusUpdated")]
    [[device_bytes]] = [status["device_bytes"] for status in statuses if "device_bytes" in status]
    rss_bytes = sum(process.memory_info().rss for process in (server, *home.runner_processes()))
    record_metric("resident and reserved MB", f"{rss_bytes // 10**6}, {shard['memory_bytes'] // 10**6}")
    assert device_bytes <= shard["devices"][0]["memory_bytes"]
    assert rss_bytes <= shard["memory_bytes"]

    server.send_signal(signal.SIGABRT)
    wait_until(lambda: home.events("RecoveryDecided"), "the decision")
    # Compare each server's first response. On lavapipe, b9222's later ones can differ even without a head.
    assert chat(home)[0] == text
    assert_dropped(home, model, "signal 6")

    with home.client() as client:
        client.call("delete", instance_id=model.stem, unload=True)
    home.exo("chat", "-m", model.stem, "--max-tokens", 2, PROMPT, seconds=LOAD_SECONDS).ok()
    assert "draft-mtp" not in find_server(home).cmdline()


def test_head_whose_drafts_fail_is_dropped(new_home, tmp_path):
    home, model = new_home(), write_hybrid_model(tmp_path / "model.gguf", context=4096)
    place(home, model)
    assert chat(home, 1200)[1]["draft_tokens"]
    wait_until(lambda: home.events("RecoveryDecided"), "the decision")
    assert_dropped(home, model, "times the speed")


def test_build_without_mtp_serves_and_says_so(new_home, tmp_path):
    home, model = new_home(), write_hybrid_model(tmp_path / "model.gguf")
    script = 'case "$*" in --help) real --help | sed s/draft-mtp//g ;; *draft-mtp*) exit 1 ;; *) real "$@" ;; esac'
    assert "runs without its MTP head" in place(home, model, script).err
    assert_dropped(home, model, "has no draft-mtp")
