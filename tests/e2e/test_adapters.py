"""Adapters through the CLI: naming, sharing between nodes, rescheduling and refusals."""

import json
import shutil

import numpy as np
import pytest
from safetensors.numpy import save

from tests.e2e.cluster import wait_until
from tests.engine.inference.tiny_models import LAYERS, write_gguf_model
from tests.support.fake_hub import FakeHub, serve_hub
from tests.support.tiny_architectures import write_tiny_model

pytestmark = pytest.mark.long
CONFIG = {"peft_type": "LORA", "r": 4, "lora_alpha": 8, "base_model_name_or_path": "base"}


def create_files(seed, **config):
    random = np.random.RandomState(seed)
    weights = {
        f"base_model.model.model.layers.{layer}.mlp.up_proj.lora_{factor}.weight": random.normal(0, 0.3, shape)
        for layer in range(LAYERS)
        for factor, shape in (("A", (4, 32)), ("B", (48, 4)))
    }
    return {
        "adapter_config.json": json.dumps(CONFIG | config).encode(),
        "adapter_model.safetensors": save({name: value.astype(np.float32) for name, value in weights.items()}),
    }


def write_adapter(folder, **config):
    folder.mkdir(exist_ok=True)
    for name, content in create_files(0, **config).items():
        (folder / name).write_bytes(content)
    return folder


@pytest.fixture(scope="module")
def base(tmp_path_factory):
    return write_tiny_model(tmp_path_factory.mktemp("adapters") / "base", "llama", narrow=True)


@pytest.fixture(scope="module")
def hub():
    with serve_hub(FakeHub(files=create_files(0, base_model_name_or_path="/etc"))) as hub:
        yield hub


@pytest.fixture(scope="module")
def desktop(new_home, hub):
    home = new_home()
    home.environment["HF_ENDPOINT"] = hub.url
    home.start(name="desktop")
    return home


def first_logprob(home, model):
    messages = [{"role": "user", "content": "hello"}]
    with home.client() as client:
        events = client.stream(
            "chat", model=model, messages=messages, top_logprobs=1, sampling={"max_tokens": 1, "temperature": 0}
        )
        return next(event["logprobs"][0]["logprob"] for event in list(events) if event.get("logprobs"))


def test_adapter_is_a_model_of_its_own_and_survives_a_lost_node(desktop, new_home, base):
    tuned = write_adapter(base.with_name("tuned"))
    laptop = new_home()
    laptop.start(name="laptop", peer=desktop)
    plain = desktop.exo("place", base, "--nodes", "desktop", "-o", "json", seconds=120).ok().item
    plain_logprob = first_logprob(desktop, "base")

    # The adapter alone finds its base.
    item = desktop.exo("place", tuned, "--layers", "desktop=3,laptop=3", "--dry-run", "-o", "json").ok().item
    assert (item["model"], item["base_model"], item["adapter"]) == ("tuned", "base", "tuned")
    # The laptop cannot find an imported adapter by its path, so it needs a transfer.
    desktop.exo("models", "import", tuned, "tuned").ok()
    options = "--adapter", "tuned", "--nodes", "laptop,desktop"
    item = desktop.exo("place", base, *options, "-o", "json", seconds=120).ok().item
    assert list(laptop.paths.models.glob("tuned@local-*/adapter_model.safetensors"))
    assert item["nodes"] == [laptop.show()["node_id"]]
    assert desktop.exo("place", base).ok().out.strip() == plain["instance_id"]
    assert desktop.exo("place", "tuned").ok().out.strip() == item["instance_id"]
    desktop.exo("diff", "-f", "-", stdin=f'[models."{base}"]\nadapter = "tuned"\nnodes = "laptop,desktop"').ok()
    tuned_logprob = first_logprob(desktop, "tuned")
    assert abs(tuned_logprob - plain_logprob) > 0.01
    assert first_logprob(laptop, "base") == pytest.approx(plain_logprob, abs=5e-4)

    laptop.stop()
    wait_until(lambda: len([each for each in desktop.runners() if each["status"] == "RunnerReady"]) == 2, "both", 120)
    desktop.exo("wait", "tuned", seconds=120).ok()
    assert first_logprob(desktop, "tuned") == pytest.approx(tuned_logprob, abs=5e-4)
    desktop.clear()


def test_hub_adapter_is_shared_with_a_split_model(desktop, new_home, base):
    laptop = new_home()
    laptop.environment["EXO_OFFLINE"] = "1"
    laptop.start(name="offline", peer=desktop)
    desktop.exo("place", "org/tiny").failed(3, "names no available base model", "--adapter org/tiny")
    desktop.exo("models", "add", "mine", "--from", base, "--adapter", "org/tiny").ok()
    desktop.exo("place", "mine", "--layers", "desktop=3,offline=3", seconds=120).ok()
    assert (laptop.paths.models / "org--tiny" / "adapter_model.safetensors").is_file()
    assert first_logprob(desktop, "mine") == pytest.approx(first_logprob(laptop, "org/tiny"), abs=5e-4)
    desktop.exo("chat", "--no-place", "-m", "base", "hi").failed(3)
    desktop.clear()
    laptop.stop()


def test_refusals_name_their_cause(desktop, base, tmp_path):
    adapter = write_adapter(tmp_path / "lora")
    desktop.exo("place", base, "--adapter", base).failed(2, "is a model, not a LoRA adapter")
    desktop.exo("place", write_gguf_model(tmp_path / "tiny.gguf"), "--adapter", adapter).failed(9, "GGUF")
    desktop.exo("place", base, "--adapter", write_adapter(tmp_path / "dora", use_dora=True)).failed(12, "use_dora")
    desktop.exo("place", write_adapter(tmp_path / "orphan")).failed(3, "base model of orphan", "BASE_MODEL --adapter")
    both = write_adapter(shutil.copytree(base, tmp_path / "both"))
    assert "adapter beside its weights" in desktop.exo("place", both, "--dry-run").ok().err
    desktop.exo("place", both, "--adapter", both).failed(2, "a directory of its own")
    (adapter / "adapter_model.safetensors").rename(adapter / "adapter_model.bin")
    desktop.exo("place", base, "--adapter", adapter).failed(12, "adapter_model.bin has PyTorch weights")
