"""Placing on a real node: memory that two wishes want at once, plans that are kept, and what is said either way."""

import json

import pytest

pytestmark = pytest.mark.long
CONFIG = {
    "model_type": "llama",
    "num_hidden_layers": 40,
    "hidden_size": 64,
    "num_attention_heads": 4,
    "vocab_size": 100,
    "max_position_embeddings": 512,
}


@pytest.fixture(scope="module")
def home(new_home):
    home = new_home()
    home.start(name="only")
    return home


@pytest.fixture(scope="module")
def model(home, tmp_path_factory):
    """A function that makes a model as large as a part of the free memory; its weights are a hole in a file."""
    [node] = home.nodes()

    def make(name, part):
        folder = tmp_path_factory.mktemp("models") / name
        folder.mkdir()
        (folder / "config.json").write_text(json.dumps(CONFIG))
        (folder / "tokenizer.json").write_text("{}")
        size = int(part * node["memory_available_bytes"])
        header = json.dumps({"w": {"dtype": "U8", "shape": [size], "data_offsets": [0, size]}}).encode()
        with (folder / "model.safetensors").open("wb") as file:
            file.write(len(header).to_bytes(8, "little") + header)
            file.truncate(8 + len(header) + size)
        return folder

    return make


@pytest.fixture
def one(home, model):
    yield model("one", 0.6)
    home.clear()


def test_of_two_at_once_that_fit_alone_one_is_refused(home, model, one):
    other = model("other", 0.6)
    for each in (one, other):
        home.exo("place", each, "--dry-run").ok()
    both = [home.begin("place", each, "--no-wait", "-o", "json") for each in (one, other)]
    placed, refused = sorted((each.wait() for each in both), key=lambda ended: ended.code)
    error = json.loads(refused.failed(9).err)["error"]
    details = error["details"]
    [memory] = details["memory"]
    [usable] = details["usable_bytes"].values()
    assert memory["reserved_bytes"] > 0.5 * memory["free_bytes"]
    assert usable == memory["free_bytes"] - memory["margin_bytes"] - memory["reserved_bytes"]
    assert details["missing_bytes"] == details["needed_bytes"] - usable > 0
    assert error["hints"] == [f"exo delete {placed.ok().item['instance_id']}"]
    home.shell(error["hints"][0]).ok()
    home.exo("place", refused.words[2], "--dry-run").ok()


@pytest.mark.timeout(400)
def test_what_fails_for_good_gives_its_memory_back(home, model, one):
    """Its weights are none, so every load of it fails."""
    other = model("next", 0.6)
    home.exo("place", one, "--no-wait").ok()
    home.exo("place", other, "--dry-run").failed(9, "promised")
    home.exo("place", one, seconds=300).failed(7)
    home.exo("place", other, "--dry-run").ok()


def test_a_plan_holds_until_something_takes_its_place(home, model, one, tmp_path):
    file = tmp_path / "plan.json"
    file.write_text(home.exo("place", one, "--dry-run", "-o", "json").ok().out)
    assert home.call("instances")["items"] == []
    instance_id = home.exo("place", "--plan", file, "--no-wait").ok().out
    assert home.exo("place", "--plan", file, "--no-wait").ok().out == instance_id, "placed as planned"
    home.clear()
    forced = home.exo("place", model("greedy", 0.7), "--force", "--no-wait").ok()
    assert "warning" not in forced.err
    refused = home.exo("place", "--plan", file, "--no-wait").failed(11, "no longer holds", "GiB more than there is")
    assert "hint: exo place" in refused.err


def test_force_says_what_it_overrides(home, model):
    large = model("large", 1.5)
    home.exo("place", large, "--no-wait").failed(9, "GiB more than there is", "kept back")
    home.exo("place", large, "--force", "--dry-run").ok()
    home.exo("place", large, "--force", "--no-wait").ok().err.startswith("warning: large takes")
    home.clear()


@pytest.mark.parametrize(
    ("words", "code", "says"),
    [
        (["--layers", "only=39"], 2, "--layers: 39 layers, one has 40"),
        (["--layers", "only=2,other=38"], 2, "--layers: no node 'other'"),
        (["--nodes", "other"], 2, "--nodes: no node 'other'"),
        (["--context", "513"], 2, "--context: one takes 512 tokens at most"),
        (["--min-nodes", "2"], 9, "2 nodes are asked for, 1 can run one"),
        (["--strategy", "tensor"], 9, "tensor splits a model over two nodes or more"),
    ],
)
def test_what_only_the_node_can_judge(home, one, words, code, says):
    home.exo("place", one, "--dry-run", *words).failed(code, says)
