"""Guests of a shared server load its models again, and models that do not fit together take turns."""

import shutil

import httpx
import pytest

from tests.e2e.cluster import wait_until
from tests.e2e.http_server import start_server
from tests.support.batch_jobs import ENDLESS_ROWS, read_jsonl, wait_for_answers, write_prompts
from tests.support.tiers import sample

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1200)]


def connect_as_guest(home, tmp_path):
    """Start a server, and return a client with a guest key."""
    keys = tmp_path / "keys"
    keys.touch(0o600)
    keys.write_text("owner\nguest:visitor\n")
    url = start_server(home, "--auto-place", "--api-key-file", keys)
    return httpx.Client(base_url=url, timeout=600, trust_env=False, headers={"x-api-key": "visitor"})


def complete(client, model):
    return client.post("/v1/completions", json={"model": model, "prompt": "One, two,", "max_tokens": 8})


@pytest.mark.parametrize("engine", sample(("mlx", "llamacpp"), "llamacpp", rest=pytest.mark.explore))
def test_path_returns_through_another_node_after_a_restart(new_home, tmp_path, model_cache, engine):
    file = shutil.copyfile(model_cache.gguf("135m", "Q4_K_M"), tmp_path / "one.gguf")
    first, second = new_home(), new_home()
    first.start("--llama-server", model_cache.program("llama-server"), name="first")
    second.start(name="second", peer=first)
    options = ("--engine", engine, "--context", 512, "--kv-bits", 8, "--nodes", "first", "--keep-alive", "2s")
    first.exo("place", file, *options, seconds=600).ok()
    wait_until(lambda: not first.call("instances")["items"], "the idle timeout")
    first.exo("node", "restart").ok()
    with connect_as_guest(second, tmp_path) as client:
        assert "one" in [model["id"] for model in client.get("/v1/models").json()["data"]]
        response = complete(client, "one")
        assert response.is_success, response.text
        instances = [event["instance"] for event in first.events("InstanceCreated")]
        options = [(each["engine"], each["context_tokens"], each["kv_bits"]) for each in instances]
        assert options == [(engine, 512, 8)] * 2
        assert complete(client, "qwen3-0.6b").status_code == 404
        wait_until(lambda: not first.call("instances")["items"], "the idle timeout")
        file.unlink()
        assert "hint: exo delete one" in first.exo("chat", "-m", "one", "hi").err
        second.exo("delete", "one").ok()
        assert complete(client, "one").status_code == 404


def test_batch_yields_to_a_chat_and_then_continues(new_home, script, tmp_path):
    home, rows, answers = new_home(), tmp_path / "rows.txt", tmp_path / "answers.jsonl"
    home.start(engine=script("sleep 0.1", "echo"))
    [shard] = home.exo("place", "one", "--context", 512, "--dry-run", "-o", "json").ok().item["shards"]
    home.exo("node", "restart", "--max-memory", f"{1.4 * shard['memory_bytes'] / 1e6:.0f}MB").ok()
    prompts = write_prompts(rows, ENDLESS_ROWS)
    batch = home.spawn("batch", rows, "-m", "one", "--out", answers)
    wait_until(lambda: home.events("TaskDeleted"), "the first row")
    assert home.exo("chat", "-m", "two", "hello", seconds=300).ok().out == "hello\n"
    wait_for_answers(batch, answers, prompts[: home.record_counts()["TaskCreated"] + 1])
    batch.process.terminate()
    batch.wait()
    assert all(record["output"] == record["input"]["line"] for record in read_jsonl(answers))
    models = [event["instance"]["model_card"]["model_id"] for event in home.events("InstanceCreated")]
    assert models == ["one", "two", "one"]
