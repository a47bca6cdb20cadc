"""Listing, verifying and removing a node's local models."""

import json
from types import SimpleNamespace

import pytest

from exo_cli.engine.core.errors import ConflictError, NotFoundError, UsageError
from exo_cli.engine.rpc.handlers.models import LocalModelHandlers
from exo_cli.engine.store import ModelStore
from exo_cli.engine.store.manifest import Manifest
from tests.engine.store.test_locations import write_manifest
from tests.support.builders import make_card, make_instance, make_state
from tests.support.fake_hub import COMMIT, REQUIRED_FILES, WEIGHTS_FILE, write_stub_model

TOTAL_BYTES = sum(map(len, REQUIRED_FILES.values()))


@pytest.fixture
def folder(tmp_path):
    """The directory of a fully downloaded model."""
    folder = write_stub_model(tmp_path / "models/org--tiny")
    write_manifest(folder)
    return folder


def make_handlers(tmp_path, *instances):
    store = ModelStore(tmp_path / "models", {"HOME": str(tmp_path)})
    return LocalModelHandlers(SimpleNamespace(node_id="a", state=make_state(instances=instances), store=store))


async def test_model_listing_includes_all_copies_and_local_instances(tmp_path, folder):
    other = write_stub_model(tmp_path / ".lmstudio/models/org/tiny")
    (other / WEIGHTS_FILE).unlink()
    write_stub_model(tmp_path / "models/org--else")
    instances = [make_instance("i", card=make_card("org/tiny")), make_instance("j", ("b",), card=make_card("org/tiny"))]
    managed, lm_studio = (await make_handlers(tmp_path, *instances).models({"model": "org/tiny"}, None))["items"]
    assert managed.pop("modified_at")
    assert managed == {
        "model": "org/tiny",
        "state": "complete",
        "layers": [],
        "on_disk_bytes": TOTAL_BYTES,
        "total_bytes": TOTAL_BYTES,
        "source": "exo-cli",
        "commit": COMMIT,
        "missing": [],
        "instances": ["i"],
        "path": str(folder),
        "capabilities": ["completion"],
    }
    assert (lm_studio["state"], lm_studio["missing"], lm_studio["total_bytes"]) == ("partial", ["*.safetensors"], None)
    all_items = (await make_handlers(tmp_path).models({}, None))["items"]
    assert {item["model"] for item in all_items} - {"smollm2"} == {"org/tiny", "org/else"}
    assert (await make_handlers(tmp_path).models({"model": "org/gone"}, None))["items"] == []


async def test_partial_model_reports_local_layers(tmp_path, folder):
    """A missing file is not an error if its layers belong to another shard."""
    missing_files = {"model-2.safetensors": 10}
    files = {name: len(text) for name, text in REQUIRED_FILES.items()} | missing_files
    Manifest("org/tiny", COMMIT, files, {}, {WEIGHTS_FILE: [0, 1, 2], "model-2.safetensors": [2, 3]}).write(folder)
    handlers = make_handlers(tmp_path)
    [item] = (await handlers.models({"model": "org/tiny"}, None))["items"]
    assert (item["state"], item["layers"], item["missing"]) == ("partial", [[0, 2]], [*missing_files])
    assert (item["on_disk_bytes"], item["total_bytes"]) == (TOTAL_BYTES, TOTAL_BYTES + 10)
    result = (await handlers.verify_model({"model": "org/tiny"}, ignore_event))["item"]
    assert (result["layers"], result["missing"]) == ([[0, 2]], [*missing_files])


async def ignore_event(_event):
    pass


async def test_complete_copy_is_listed_first(tmp_path, folder):
    (folder / WEIGHTS_FILE).unlink()
    other = write_stub_model(tmp_path / ".lmstudio/models/org/tiny")
    items = (await make_handlers(tmp_path).models({"model": "org/tiny"}, None))["items"]
    assert [(item["path"], item["state"]) for item in items] == [(str(other), "complete"), (str(folder), "partial")]


async def test_verify_reports_progress_and_corrupt_files(tmp_path, folder):
    (folder / "config.json").write_bytes(b"x" * len(REQUIRED_FILES["config.json"]))
    progress = []

    async def emit(event):
        progress.append(event["item"]["progress"])

    item = (await make_handlers(tmp_path).verify_model({"model": "org/tiny"}, emit))["item"]
    assert (item["damaged"], item["verified"], item["unknown"]) == (
        ["config.json"],
        [WEIGHTS_FILE, "tokenizer.json"],
        [],
    )
    assert progress[-1] == "100 %"
    assert len(progress) == len(set(progress))


async def test_remove_rejects_model_placed_on_this_node(tmp_path, folder):
    with pytest.raises(ConflictError, match="org/tiny is placed on this node") as caught:
        await make_handlers(tmp_path, make_instance("i", card=make_card("org/tiny"))).remove_model(
            {"model": "org/tiny"}, None
        )
    assert caught.value.hints == ("exo delete i",)
    remote_instance = make_instance("i", ("b",), card=make_card("org/tiny"))
    item = (await make_handlers(tmp_path, remote_instance).remove_model({"model": "org/tiny"}, None))["item"]
    assert item == {"model": "org/tiny", "deleted": [str(folder)]}
    assert not folder.exists()
    with pytest.raises(NotFoundError):
        await make_handlers(tmp_path).remove_model({"model": "org/tiny"}, None)


async def test_remove_rejects_model_placed_by_its_path(tmp_path, folder):
    instance = make_instance("i", card=make_card("other").model_copy(update={"path": str(folder)}))
    for name in ("org/tiny", str(folder)):
        with pytest.raises(ConflictError, match="org/tiny is placed on this node"):
            await make_handlers(tmp_path, instance).remove_model({"model": name}, None)
    assert (folder / WEIGHTS_FILE).exists()


async def test_remove_by_path_deletes_no_other_copy(tmp_path, folder):
    second, foreign = write_stub_model(tmp_path / "disk/org--tiny"), write_stub_model(tmp_path / ".lmstudio/models/a/b")
    store = ModelStore(tmp_path / "models", {"HOME": str(tmp_path), "EXO_MODELS_DIRS": str(second.parent)})
    handlers = LocalModelHandlers(SimpleNamespace(node_id="a", state=make_state(), store=store))
    with pytest.raises(UsageError, match=f"also stored in {folder}"):
        await handlers.remove_model({"model": str(second)}, None)
    with pytest.raises(NotFoundError, match="does not delete it"):
        await handlers.remove_model({"model": str(foreign)}, None)
    await make_handlers(tmp_path).remove_model({"model": str(folder)}, None)
    assert (folder.exists(), second.exists(), foreign.exists()) == (False, True, True)


@pytest.mark.parametrize("kind", ["import", "copy", "replica", "added", "edited", "link", "lm studio"])
async def test_remove_download_keeps_what_the_hub_cannot_restore(tmp_path, folder, kind):
    name = "org/tiny"
    match kind:
        case "import":
            (folder / ".exo-files.json").unlink()
        case "copy":
            name, folder = "mine", folder.rename(folder.with_name("mine"))
        case "replica":
            write_manifest(folder, commit="a" * 64)
        case "added":
            (folder / "data").mkdir()
            (folder / "data/train.jsonl").touch()
        case "edited":
            (folder / "config.json").write_bytes(REQUIRED_FILES["config.json"] + b" ")
        case "link":
            folder.symlink_to(folder.rename(tmp_path / "elsewhere"))
        case _:
            (parent := tmp_path / ".lmstudio/models/org").mkdir(parents=True)
            folder = folder.rename(parent / "tiny")
    with pytest.raises(UsageError, match="not an unmodified download"):
        await make_handlers(tmp_path).remove_download({"model": name}, None)
    assert (folder / WEIGHTS_FILE).is_file()


async def test_remove_download_deletes_a_download_but_not_its_preset(tmp_path, folder):
    handlers = make_handlers(tmp_path)
    (presets := tmp_path / "models/.presets").mkdir()
    (presets / "brief.json").write_text('{"name": "brief", "model": "org/tiny"}')
    with pytest.raises(UsageError, match="not an unmodified download"):
        await handlers.remove_download({"model": "brief"}, None)
    kept = await handlers.remove_download({"model": "org/tiny"}, None)
    assert kept["item"] == {"model": "org/tiny", "deleted": [], "needed_by": ["brief"]}
    (presets / "brief.json").unlink()
    assert (await handlers.remove_download({"model": "org/tiny"}, None))["item"]["deleted"] == [str(folder)]
    with pytest.raises(NotFoundError):
        await handlers.remove_download({"model": "org/tiny"}, None)


async def test_remove_names_everything_that_needs_the_last_copy(tmp_path, folder):
    (adapter := tmp_path / "models/org--lora").mkdir()
    config = {"peft_type": "LORA", "r": 8, "lora_alpha": 8, "base_model_name_or_path": "org/tiny"}
    (adapter / "adapter_config.json").write_text(json.dumps(config))
    (adapter / "adapter_model.safetensors").write_bytes((folder / WEIGHTS_FILE).read_bytes())
    (presets := tmp_path / "models/.presets").mkdir()
    for name, fields in {
        "drafts": {"model": "org/big", "draft": "org/tiny"},
        "path": {"model": str(folder)},
        "tuned": {"model": "org/lora"},
        "rebased": {"model": "org/big", "adapter": "org/lora"},
        "gone": {"model": "/no/such/model"},
    }.items():
        (presets / f"{name}.json").write_text(json.dumps({"name": name, **fields}))

    async def find_dependents(name):
        return (await make_handlers(tmp_path).remove_model({"model": name}, None))["item"]["needed_by"]

    assert await find_dependents("org/tiny") == ["drafts", "org/lora", "path", "tuned"]
    assert await find_dependents("org/lora") == ["rebased", "tuned"]
    write_stub_model(tmp_path / ".lmstudio/models/org/tiny")
    assert await find_dependents("org/tiny") == ["path"]


async def test_remove_does_not_ask_to_unload_a_model_without_files(tmp_path):
    handlers = make_handlers(tmp_path, make_instance("i", card=make_card("org/tiny")))
    with pytest.raises(NotFoundError):
        await handlers.remove_model({"model": "org/tiny"}, None)
