"""One server with room for one real model, and guests who keep asking for two."""

import shutil
from concurrent.futures import ThreadPoolExecutor
from datetime import datetime

import httpx
import pytest

from tests.e2e.cluster import wait_until

pytestmark = [pytest.mark.release_only, pytest.mark.timeout(1200)]
DOCUMENTED_SECONDS = 35


def start_server(home, tmp_path):
    """Return a client with a guest key."""
    keys = tmp_path / "keys"
    keys.touch(0o600)
    keys.write_text("owner\nguest:visitor\n")
    server = home.spawn("serve", "--listen", "127.0.0.1:0", "--auto-place", "--api-key-file", keys)
    url = wait_until(lambda: server.err.partition("serving ")[2].partition("/v1\n")[0], "the server address", 60)
    return httpx.Client(base_url=url, timeout=600, trust_env=False, headers={"x-api-key": "visitor"})


def complete(client, model):
    return client.post("/v1/completions", json={"model": model, "prompt": "One, two,", "max_tokens": 8})


def measure_load_seconds(home):
    """Return the time from each instance's creation until it was first ready."""
    seconds, created_at = [], None
    for record in home.records():
        at, event = datetime.fromisoformat(record["at"]), record["event"]
        if event["type"] == "InstanceCreated":
            created_at = at
        elif created_at and event.get("runner_status", {}).get("type") == "RunnerReady":
            seconds.append((at - created_at).total_seconds())
            created_at = None
    return seconds


@pytest.fixture
def files(tmp_path, model_cache):
    paths = [shutil.copyfile(model_cache.gguf("135m", "Q4_K_M"), tmp_path / f"{name}.gguf") for name in ("one", "two")]
    yield paths
    for path in paths:
        path.unlink(missing_ok=True)


@pytest.mark.parametrize("engine", ["mlx", "llamacpp"])
def test_every_request_is_answered_within_the_bound(new_home, tmp_path, model_cache, files, engine, record_metric):
    home, options = new_home(), ("--engine", engine, "--context", 1024, "--kv-bits", 8, "--cpu-threads", 1)
    home.start("--llama-server", model_cache.program("llama-server"))
    [shard] = home.exo("place", files[0], *options, "--dry-run", "-o", "json").ok().item["shards"]
    home.exo("node", "restart", "--max-memory", f"{1.4 * shard['memory_bytes'] / 1e6:.0f}MB").ok()
    for file in reversed(files):
        home.exo("place", file, *options, "--evict", seconds=600).ok()
    assert len(home.runners()) == 1

    def ask_steadily(model):
        """Ask until the first model is back, and return each request's time."""
        seconds = []
        while not seconds or home.record_counts()["InstanceCreated"] < 4:
            response = complete(client, model)
            assert response.is_success, response.text
            seconds.append(response.elapsed.total_seconds())
            assert sum(seconds) < 600
        return seconds

    with start_server(home, tmp_path) as client, ThreadPoolExecutor(4) as pool:
        assert complete(client, "one").is_success
        seconds = sorted(each for result in pool.map(ask_steadily, ["one", "one", "two", "two"]) for each in result)
    assert sum(bool(event["instance_ids"]) for event in home.events("InstancesYielding")) >= 2
    instances = [event["instance"] for event in home.events("InstanceCreated")]
    assert len(instances) <= 5 < len(seconds) / 2
    assert {(each["engine"], each["context_tokens"], each["kv_bits"]) for each in instances} == {(engine, 1024, 8)}
    run_seconds = max(event.get("seconds") or 0 for event in home.events("TaskStatusUpdated"))
    bound = DOCUMENTED_SECONDS + 2 * max(measure_load_seconds(home)[2:]) + 3 * run_seconds
    record_metric(f"slowest of {len(seconds)} requests on {engine}", f"{seconds[-1]:.1f} s", f"{bound:.1f} s")
    assert seconds[-1] <= bound


@pytest.mark.parametrize("engine", ["mlx", "llamacpp"])
def test_path_returns_through_another_node_after_a_restart(new_home, tmp_path, model_cache, files, engine):
    first, second = new_home(), new_home()
    first.start("--llama-server", model_cache.program("llama-server"), name="first")
    second.start(name="second", peer=first)
    options = ("--engine", engine, "--context", 512, "--nodes", "first", "--keep-alive", "2s")
    first.exo("place", files[0], *options, seconds=600).ok()
    wait_until(lambda: not first.call("instances")["items"], "the idle timeout")
    first.exo("node", "restart").ok()
    with start_server(second, tmp_path) as client:
        assert "one" in [model["id"] for model in client.get("/v1/models").json()["data"]]
        response = complete(client, "one")
        assert response.is_success, response.text
        assert [event["instance"]["context_tokens"] for event in first.events("InstanceCreated")] == [512, 512]
        assert complete(client, "qwen3-0.6b").status_code == 404
        wait_until(lambda: not first.call("instances")["items"], "the idle timeout")
        files[0].unlink()
        assert "hint: exo delete one" in first.exo("chat", "-m", "one", "hi").err
        second.exo("delete", "one").ok()
        assert complete(client, "one").status_code == 404


def test_batch_yields_to_a_chat_and_then_finishes(new_home, script, tmp_path):
    home, rows, answers = new_home(), tmp_path / "rows.txt", tmp_path / "answers.jsonl"
    home.start(engine=script("sleep 0.5", "echo"))
    [shard] = home.exo("place", "one", "--context", 512, "--dry-run", "-o", "json").ok().item["shards"]
    home.exo("node", "restart", "--max-memory", f"{1.4 * shard['memory_bytes'] / 1e6:.0f}MB").ok()
    rows.write_text("".join(f"row {number}\n" for number in range(130)))
    batch = home.spawn("batch", rows, "-m", "one", "--out", answers)
    wait_until(lambda: home.events("TaskDeleted"), "the first row")
    assert home.exo("chat", "-m", "two", "hello", seconds=300).ok().out == "hello\n"
    batch.wait(300).ok()
    assert len(answers.read_text().splitlines()) == 130
    models = [event["instance"]["model_card"]["model_id"] for event in home.events("InstanceCreated")]
    assert models == ["one", "two", "one"]
