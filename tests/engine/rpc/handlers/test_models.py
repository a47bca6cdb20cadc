"""Listing, verifying and removing a node's local models."""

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
    """The directory of a fully downloaded model."""
    folder = a_model(tmp_path / "models/org--tiny")
    manifest(folder)
    return folder


def shelves(tmp_path, *instances):
    store = ModelStore(tmp_path / "models", {"HOME": str(tmp_path)})
    return LocalModelHandlers(SimpleNamespace(node_id="a", state=a_state(instances=instances), store=store))


async def test_model_listing_includes_all_copies_and_local_instances(tmp_path, folder):
    other = a_model(tmp_path / ".lmstudio/models/org/tiny")
    (other / LARGE).unlink()
    a_model(tmp_path / "models/org--else")
    instances = [an_instance("i", card=a_card("org/tiny")), an_instance("j", ("b",), card=a_card("org/tiny"))]
    managed, lm_studio = (await shelves(tmp_path, *instances).models({"model": "org/tiny"}, None))["items"]
    assert managed == {
        "model": "org/tiny", "status": "whole", "layers": [], "here_bytes": TOTAL, "total_bytes": TOTAL,
        "keeper": "exo-cli", "commit": COMMIT, "missing": [], "instances": ["i"], "path": str(folder),
    }  # fmt: skip
    assert (lm_studio["status"], lm_studio["missing"], lm_studio["total_bytes"]) == ("partial", ["*.safetensors"], None)
    all_items = (await shelves(tmp_path).models({}, None))["items"]
    assert {item["model"] for item in all_items} - {"smollm2"} == {"org/tiny", "org/else"}
    assert (await shelves(tmp_path).models({"model": "org/gone"}, None))["items"] == []


async def test_partial_model_reports_local_layers(tmp_path, folder):
    """A missing file is not an error if its layers belong to another shard."""
    missing_files = {"model-2.safetensors": 10}
    files = {name: len(text) for name, text in NEEDED.items()} | missing_files
    Manifest("org/tiny", COMMIT, files, {}, {LARGE: [0, 1, 2], "model-2.safetensors": [2, 3]}).write(folder)
    handlers = shelves(tmp_path)
    [item] = (await handlers.models({"model": "org/tiny"}, None))["items"]
    assert (item["status"], item["layers"], item["missing"]) == ("partial", [[0, 2]], [*missing_files])
    assert (item["here_bytes"], item["total_bytes"]) == (TOTAL, TOTAL + 10)
    result = (await handlers.verify_model({"model": "org/tiny"}, no_news))["item"]
    assert (result["layers"], result["missing"]) == ([[0, 2]], [*missing_files])


async def no_news(_event):
    pass


async def test_complete_copy_is_listed_first(tmp_path, folder):
    (folder / LARGE).unlink()
    other = a_model(tmp_path / ".lmstudio/models/org/tiny")
    items = (await shelves(tmp_path).models({"model": "org/tiny"}, None))["items"]
    assert [(item["path"], item["status"]) for item in items] == [(str(other), "whole"), (str(folder), "partial")]


async def test_verify_reports_progress_and_corrupt_files(tmp_path, folder):
    (folder / "config.json").write_bytes(b"x" * len(NEEDED["config.json"]))
    progress = []

    async def tell(event):
        progress.append(event["item"]["progress"])

    item = (await shelves(tmp_path).verify_model({"model": "org/tiny"}, tell))["item"]
    assert (item["damaged"], item["right"], item["unknown"]) == (["config.json"], [LARGE, "tokenizer.json"], [])
    assert progress[-1] == "100 %"
    assert len(progress) == len(set(progress))


async def test_remove_rejects_model_placed_on_this_node(tmp_path, folder):
    with pytest.raises(ConflictError, match="org/tiny is placed on this node") as caught:
        await shelves(tmp_path, an_instance("i", card=a_card("org/tiny"))).remove_model({"model": "org/tiny"}, None)
    assert caught.value.hints == ("exo delete i",)
    remote_instance = an_instance("i", ("b",), card=a_card("org/tiny"))
    item = (await shelves(tmp_path, remote_instance).remove_model({"model": "org/tiny"}, None))["item"]
    assert item == {"model": "org/tiny", "deleted": [str(folder)]}
    assert not folder.exists()
    with pytest.raises(NotFoundError):
        await shelves(tmp_path).remove_model({"model": "org/tiny"}, None)
