"""Placement on a real node: memory reservations, saved plans and validation errors."""

import json

import pytest

from tests.support.fake_hub import SKIP_MODEL_CHECK, write_stub_model

pytestmark = pytest.mark.long
CONFIG = {
    "model_type": "llama",
    "num_hidden_layers": 40,
    "hidden_size": 64,
    "num_attention_heads": 4,
    "vocab_size": 100,
    "max_position_embeddings": 512,
}
SITE_CUSTOMIZE = """
import os, pathlib, time

while "EXO_RUNNER_ID" in os.environ and pathlib.Path(__file__).with_name("hold").exists():
    time.sleep(0.05)
"""


@pytest.fixture(scope="module")
def hold_file(tmp_path_factory):
    """While this file exists, runners wait at startup. Otherwise their load fails at once and frees the reservation."""
    folder = tmp_path_factory.mktemp("site")
    (folder / "sitecustomize.py").write_text(SITE_CUSTOMIZE)
    return folder / "hold"


@pytest.fixture(scope="module")
def home(new_home, hold_file):
    home = new_home()
    home.environment |= SKIP_MODEL_CHECK  # the models have a size, but no weights
    with pytest.MonkeyPatch.context() as patch:
        patch.setitem(home.environment, "PYTHONPATH", str(hold_file.parent))
        home.start(name="only")
    return home


@pytest.fixture(scope="module")
def make_model(home, tmp_path_factory):
    """Factory for sparse-file models sized as a fraction of free memory."""
    [node] = home.nodes()

    def make(name, fraction):
        model_dir = write_stub_model(
            tmp_path_factory.mktemp("models") / name, **{"config.json": json.dumps(CONFIG).encode()}
        )
        size = int(fraction * node["memory_available_bytes"])
        header = json.dumps({"w": {"dtype": "U8", "shape": [size], "data_offsets": [0, size]}}).encode()
        with (model_dir / "model.safetensors").open("wb") as file:
            file.write(len(header).to_bytes(8, "little") + header)
            file.truncate(8 + len(header) + size)
        return model_dir

    return make


@pytest.fixture
def base_model(home, make_model, hold_file):
    hold_file.touch()
    yield make_model("base", 0.6)
    hold_file.unlink(missing_ok=True)
    home.clear()


def test_concurrent_placements_cannot_overcommit_memory(home, make_model, base_model):
    other = make_model("other", 0.6)
    for path in (base_model, other):
        home.exo("place", path, "--dry-run").ok()
    commands = [home.spawn("place", path, "--no-wait", "-o", "json") for path in (base_model, other)]
    accepted, rejected = sorted((command.wait() for command in commands), key=lambda result: result.code)
    error = json.loads(rejected.failed(9).err)["error"]
    details = error["details"]
    [memory] = details["memory"]
    [usable] = details["usable_bytes"].values()
    assert memory["reserved_bytes"] > 0.5 * memory["free_bytes"]
    assert usable == memory["free_bytes"] - memory["margin_bytes"] - memory["reserved_bytes"]
    assert details["missing_bytes"] == details["needed_bytes"] - usable > 0
    assert error["hints"] == [f"exo delete {accepted.ok().item['instance_id']}"]
    home.shell(error["hints"][0]).ok()
    home.exo("place", rejected.argv[2], "--dry-run").ok()


@pytest.mark.timeout(400)
def test_permanently_failed_instance_releases_reservation(home, make_model, base_model, hold_file):
    """The model has no valid weights, so every load fails."""
    other = make_model("next", 0.6)
    home.exo("place", base_model, "--no-wait").ok()
    home.exo("place", other, "--dry-run").failed(9, "reserved")
    hold_file.unlink()
    home.exo("place", base_model, seconds=300).failed(7)
    assert [item["status"] for item in home.call("instances")["items"]] == ["failed"]
    home.exo("place", other, "--dry-run").ok()


def test_saved_plan_is_valid_until_memory_is_taken(home, make_model, base_model, tmp_path):
    file = tmp_path / "plan.json"
    file.write_text(home.exo("place", base_model, "--dry-run", "-o", "json").ok().out)
    assert home.call("instances")["items"] == []
    instance_id = home.exo("place", "--plan", file, "--no-wait").ok().out
    assert home.exo("place", "--plan", file, "--no-wait").ok().out == instance_id, "placed as planned"
    home.clear()
    forced = home.exo("place", make_model("greedy", 0.7), "--force", "--no-wait").ok()
    assert "warning" not in forced.err
    rejected = home.exo("place", "--plan", file, "--no-wait").failed(
        11, "is no longer valid", "GiB more than available"
    )
    assert "hint: exo place" in rejected.err


def test_force_warns_about_exceeding_memory(home, make_model):
    large = make_model("large", 1.5)
    home.exo("place", large, "--no-wait").failed(9, "GiB more than available", "headroom")
    home.exo("place", large, "--force", "--dry-run").ok()
    result = home.exo("place", large, "--force", "--no-wait").ok()
    assert result.err.startswith("warning: large exceeds available memory")
    home.clear()


@pytest.mark.parametrize(
    ("argv", "code", "message"),
    [
        (["--layers", "only=39"], 2, "--layers: 39 layers, but base has 40"),
        (["--layers", "only=2,other=38"], 2, "--layers: node 'other' not found"),
        (["--nodes", "other"], 2, "--nodes: node 'other' not found"),
        (["--context", "513"], 2, "--context: base supports at most 512 tokens"),
        (["--min-nodes", "2"], 9, "2 nodes requested, but 1 can run base"),
        (["--strategy", "tensor"], 9, "tensor parallelism requires at least two nodes"),
    ],
)
@pytest.mark.sweep(2)
def test_node_validates_placement_options(home, base_model, argv, code, message):
    home.exo("place", base_model, "--dry-run", *argv).failed(code, message)
