"""What a node says of the model files on its machine, and when it deletes them."""

from types import SimpleNamespace

import pytest

from exo_cli.engine.core.errors import ConflictError, NotFoundError
from exo_cli.engine.rpc.handlers.models import LocalModelHandlers
from exo_cli.engine.store import ModelStore
from exo_cli.engine.store.manifest import Manifest
from tests.engine.store.test_locations import a_model, manifest
from tests.support.builders import a_card, a_state, an_instance
from tests.support.fake_hub import COMMIT, LARGE, NEEDED

TOTAL = sum(map(len, NEEDED.values()))


@pytest.fixture
def folder(tmp_path):
    """A model as it was fetched."""
    folder = a_model(tmp_path / "models/org--tiny")
    manifest(folder)
    return folder


def shelves(tmp_path, *instances):
    store = ModelStore(tmp_path / "models", {"HOME": str(tmp_path)})
    return LocalModelHandlers(SimpleNamespace(node_id="a", state=a_state(instances=instances), store=store))


async def test_a_model_is_told_with_all_its_copies_and_who_runs_it(tmp_path, folder):
    other = a_model(tmp_path / ".lmstudio/models/org/tiny")
    (other / LARGE).unlink()
    a_model(tmp_path / "models/org--else")
    placed = [an_instance("i", card=a_card("org/tiny")), an_instance("j", ("b",), card=a_card("org/tiny"))]
    own, lm_studio = (await shelves(tmp_path, *placed).models({"model": "org/tiny"}, None))["items"]
    assert own == {
        "model": "org/tiny", "status": "whole", "layers": [], "here_bytes": TOTAL, "total_bytes": TOTAL,
        "keeper": "exo-cli", "commit": COMMIT, "missing": [], "instances": ["i"], "path": str(folder),
    }  # fmt: skip
    assert (lm_studio["status"], lm_studio["missing"], lm_studio["total_bytes"]) == ("partial", ["*.safetensors"], None)
    every = (await shelves(tmp_path).models({}, None))["items"]
    assert {item["model"] for item in every} - {"smollm2"} == {"org/tiny", "org/else"}
    assert (await shelves(tmp_path).models({"model": "org/gone"}, None))["items"] == []


async def test_a_model_of_which_a_shard_is_here_says_which_layers(tmp_path, folder):
    """A file of layers that are elsewhere is missing, and nothing is wrong."""
    more = {"model-2.safetensors": 10}
    files = {name: len(text) for name, text in NEEDED.items()} | more
    Manifest("org/tiny", COMMIT, files, {}, {LARGE: [0, 1, 2], "model-2.safetensors": [2, 3]}).write(folder)
    shelf = shelves(tmp_path)
    [item] = (await shelf.models({"model": "org/tiny"}, None))["items"]
    assert (item["status"], item["layers"], item["missing"]) == ("partial", [[0, 2]], [*more])
    assert (item["here_bytes"], item["total_bytes"]) == (TOTAL, TOTAL + 10)
    found = (await shelf.verify_model({"model": "org/tiny"}, no_news))["item"]
    assert (found["layers"], found["missing"]) == ([[0, 2]], [*more])


async def no_news(_event):
    pass


async def test_the_whole_copy_comes_first(tmp_path, folder):
    (folder / LARGE).unlink()
    other = a_model(tmp_path / ".lmstudio/models/org/tiny")
    items = (await shelves(tmp_path).models({"model": "org/tiny"}, None))["items"]
    assert [(item["path"], item["status"]) for item in items] == [(str(other), "whole"), (str(folder), "partial")]


async def test_files_are_read_with_progress(tmp_path, folder):
    (folder / "config.json").write_bytes(b"x" * len(NEEDED["config.json"]))
    told = []

    async def tell(event):
        told.append(event["item"]["progress"])

    item = (await shelves(tmp_path).verify_model({"model": "org/tiny"}, tell))["item"]
    assert (item["damaged"], item["right"], item["unknown"]) == (["config.json"], [LARGE, "tokenizer.json"], [])
    assert told[-1] == "100 %"
    assert len(told) == len(set(told))


async def test_what_is_placed_here_is_not_deleted(tmp_path, folder):
    with pytest.raises(ConflictError, match="org/tiny is placed on this node") as caught:
        await shelves(tmp_path, an_instance("i", card=a_card("org/tiny"))).remove_model({"model": "org/tiny"}, None)
    assert caught.value.hints == ("exo delete i",)
    elsewhere = an_instance("i", ("b",), card=a_card("org/tiny"))
    item = (await shelves(tmp_path, elsewhere).remove_model({"model": "org/tiny"}, None))["item"]
    assert item == {"model": "org/tiny", "deleted": [str(folder)]}
    assert not folder.exists()
    with pytest.raises(NotFoundError):
        await shelves(tmp_path).remove_model({"model": "org/tiny"}, None)
