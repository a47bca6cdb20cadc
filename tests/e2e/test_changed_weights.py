"""A model whose files change while it is loaded is reloaded before its next answer."""

import shutil
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from safetensors.numpy import load_file, save_file

from tests.e2e.cluster import is_alive, wait_until
from tests.e2e.test_adapters import create_files, first_logprob, write_adapter
from tests.engine.inference.tiny_models import write_gguf_model
from tests.engine.store.test_ollama_settings import EXAMPLES, create_model
from tests.support.tiny_architectures import write_tiny_model

pytestmark = pytest.mark.long


@pytest.fixture(scope="module")
def homes(new_home):
    desktop, laptop = new_home(), new_home()
    desktop.start(name="desktop")
    laptop.start(name="laptop", peer=desktop)
    return desktop, laptop


@pytest.fixture
def desktop(homes):
    yield homes[0]
    homes[0].clear()


@pytest.fixture
def laptop(homes):
    return homes[1]


def retrain(folder):
    file = folder / "model.safetensors"
    save_file({name: 1.5 * value for name, value in load_file(file).items()}, folder / "new")
    (folder / "new").replace(file)


def list_instances(home):
    return home.call("instances")["items"]


def test_any_node_answers_from_the_new_weights_with_the_same_placement(desktop, laptop, tmp_path):
    folder = write_tiny_model(tmp_path / "tuned", "llama", narrow=True)
    options = ("--nodes", "desktop", "--context", 128, "--pin", "--cpu-threads", 1)
    old = laptop.exo("place", folder, *options, "-o", "json").ok().item
    old_logprob = first_logprob(desktop, "tuned")
    retrain(folder)
    with ThreadPoolExecutor() as pool:
        logprobs = list(pool.map(first_logprob, [desktop, laptop, desktop], ["tuned"] * 3))

    [new] = list_instances(desktop)
    kept = ("placement_id", "nodes", "context_tokens", "pin", "threads")
    assert [new[key] for key in kept] == [old[key] for key in kept]
    assert len(laptop.events("InstanceCreated")) == 2
    laptop.exo("place", shutil.copytree(folder, tmp_path / "fresh"), *options).ok()
    assert logprobs == [pytest.approx(first_logprob(desktop, "fresh"), abs=1e-4)] * 3
    assert logprobs[0] != pytest.approx(old_logprob, abs=1e-3)


def test_apply_rolls_changed_weights_out_to_every_replica(desktop, laptop, tmp_path):
    folder = write_tiny_model(tmp_path / "applied", "llama", narrow=True)
    text = f"[models.'{folder}']\nreplicas = 2\ncontext = 128"
    desktop.exo("apply", "-f", "-", stdin=text, seconds=120).ok()
    desktop.exo("diff", "-f", "-", stdin=text).ok()
    old_weights = desktop.call("instances", model="applied", details=True)["weights"]
    retrain(folder)
    for node in (desktop, laptop):
        assert "weights " in node.exo("diff", "-f", "-", stdin=text).failed(10).out
    desktop.exo("apply", "-f", "-", stdin=text, seconds=120).ok()
    desktop.exo("diff", "-f", "-", stdin=text).ok()
    [new_weights] = desktop.call("instances", model="applied", details=True)["weights"]
    assert ([new_weights] != old_weights, len(list_instances(laptop))) == (True, 2)


def test_status_and_place_notice_the_change_and_a_half_written_file_is_refused(desktop, laptop, tmp_path):
    folder = write_tiny_model(tmp_path / "tuned", "llama", narrow=True)
    first_id = desktop.exo("place", folder, "--nodes", "desktop", "-o", "name").ok().out
    weights = (file := folder / "model.safetensors").read_bytes()
    file.write_bytes(weights[: len(weights) // 2])
    assert "changed on desktop" in laptop.exo("status", "--check").err
    desktop.exo("chat", "-m", "tuned", "hi").failed(7, "cannot reload it", "model.safetensors")
    ids = [item["instance_id"] for item in list_instances(desktop)]
    wait_until(lambda: not desktop.call("check_weights", instance_ids=ids)["items"][0]["fatal"], "a retry")
    assert laptop.call("status")["item"]["health"] == "failed"

    file.write_bytes(weights)
    result = desktop.exo("place", folder, "--nodes", "desktop", "-o", "name").ok()
    assert result.out != first_id
    laptop.exo("status", "--wait", "100s").ok()


def test_running_answer_finishes_before_the_reload(desktop, tmp_path):
    folder = write_tiny_model(tmp_path / "tuned", "llama", narrow=True)
    old_id = desktop.exo("place", folder, "--nodes", "desktop", "-o", "json").ok().item["instance_id"]
    [runner] = desktop.runner_processes()
    runner.suspend()
    try:
        running = desktop.spawn("chat", "-m", "tuned", "--max-tokens", 8, "--logit-bias", "97=100", "-o", "json", "hi")
        wait_until(lambda: desktop.call("tasks")["items"], "the running request")
        retrain(folder)
        wait_until(lambda: "once its running requests" in desktop.exo("status").out, "the drain")
    finally:
        runner.resume()
    assert running.wait().ok().item["instance_id"] == old_id
    wait_until(lambda: not is_alive(runner), "the reload")


def test_batch_stops_instead_of_mixing_weights(desktop, tmp_path):
    folder = write_tiny_model(tmp_path / "tuned", "llama", narrow=True)
    desktop.exo("place", folder, "--nodes", "desktop").ok()
    [runner] = desktop.runner_processes()
    runner.suspend()
    try:
        rows = "".join(f"row {number}\n" for number in range(200))
        job = desktop.spawn("batch", "-", "--out", tmp_path / "out", "-m", "tuned", "--max-tokens", 1, stdin=rows)
        wait_until(lambda: desktop.call("tasks")["items"], "the first rows")
        retrain(folder)
    finally:
        runner.resume()
    job.wait().failed(11, "of tuned changed")


def test_changed_adapter_is_reloaded(desktop, tmp_path):
    base, adapter = write_tiny_model(tmp_path / "base", "llama", narrow=True), write_adapter(tmp_path / "lora")
    desktop.exo("place", base, "--adapter", adapter, "--nodes", "desktop").ok()
    old_logprob = first_logprob(desktop, "lora")
    (adapter / "adapter_model.safetensors").write_bytes(create_files(1)["adapter_model.safetensors"])
    assert first_logprob(desktop, "lora") != pytest.approx(old_logprob, abs=1e-3)


def test_ollama_model_has_its_settings_on_every_node_and_follows_its_tag(desktop, laptop, tmp_path):
    def count_tokens(home, *messages, **params):
        conversation = [*messages, {"role": "user", "content": "hi"}]
        usage = home.call("chat", messages=conversation, deadline_seconds=100, **params)["item"]["usage"]
        return usage["prompt_tokens"], usage["tokens"]

    home = Path(laptop.environment["HOME"])
    weights = write_gguf_model(tmp_path / "a.gguf").read_bytes()
    create_model(home, "pirate", weights, system="Arr", messages=EXAMPLES, params={"num_predict": 3, "num_ctx": 200})
    assert laptop.exo("place", "pirate", "--engine", "mlx", "-o", "json").ok().item["context_tokens"] == 200
    with_settings = count_tokens(desktop, logit_bias=[[100, 100]])

    create_model(home, "pirate", write_gguf_model(tmp_path / "b.gguf", layers=3).read_bytes())
    spelled_out = ({"role": "system", "content": "Arr"}, *EXAMPLES)
    options = {"sampling": {"max_tokens": 3}, "logit_bias": [[100, 100]]}
    assert count_tokens(desktop, *spelled_out, **options) == with_settings
    assert count_tokens(desktop, **options) < with_settings
