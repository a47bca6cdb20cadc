"""Stamps change when a name or path stands for other files, and only then."""

import os
import shutil

import pytest
import trio

from exo_cli.engine.store.stamps import read_version, stamp_card
from tests.engine.core.test_gguf import make_gguf
from tests.engine.store.test_external_gguf import write_file
from tests.engine.store.test_locations import OTHER_COMMIT, make_store, write_hub_snapshot
from tests.engine.store.test_ollama_settings import create_model
from tests.support.fake_hub import WEIGHTS_FILE, make_safetensors, write_stub_model


async def watch(home, name):
    """Resolve a model, and return a function that tells whether it has changed since."""
    store = make_store(home)
    card = stamp_card(store.locations, await store.resolve(str(name)), "a")
    await trio.sleep(0.02)  # File times advance once per timer tick.
    return lambda: read_version(store.locations, card) not in {None, card.stamp.value}


@pytest.mark.parametrize("is_stored", [False, True])
@pytest.mark.parametrize("name", [WEIGHTS_FILE, "config.json", "tokenizer.json", "chat_template.jinja"])
async def test_folder_changes_with_each_file_that_a_runner_reads(tmp_path, name, is_stored):
    folder = write_stub_model(tmp_path / "models/tuned")
    has_changed = await watch(tmp_path, "tuned" if is_stored else folder)
    write_file(folder / "checkpoint-1" / WEIGHTS_FILE)
    write_file(folder / "train_results.json")
    assert not has_changed()
    (folder / name).write_bytes(b"half written")
    assert has_changed()


async def test_weights_of_equal_size_and_mtime_have_changed_but_deleted_ones_have_not(tmp_path):
    file = write_stub_model(tmp_path / "tuned") / WEIGHTS_FILE
    has_changed, stat = await watch(tmp_path, file.parent), file.stat()
    file.write_bytes(make_safetensors(1 << 20, seed=1))
    os.utime(file, ns=(stat.st_atime_ns, stat.st_mtime_ns))
    assert has_changed()
    file.unlink()
    assert not has_changed()


async def test_name_changes_when_it_is_imported_from_another_file(tmp_path):
    file = write_file(tmp_path / "models/v1/v1.gguf")
    has_changed = await watch(tmp_path, "v1")
    shutil.rmtree(file.parent)
    assert not has_changed()
    write_file(file.with_name("other.gguf"))
    assert has_changed()


async def test_hub_name_changes_once_a_newer_commit_is_complete(tmp_path):
    write_hub_snapshot(tmp_path)
    has_changed = await watch(tmp_path, "org/tiny")
    weights = write_hub_snapshot(tmp_path, OTHER_COMMIT) / WEIGHTS_FILE
    assert has_changed()
    weights.unlink()
    assert not has_changed()


@pytest.mark.parametrize("layers", [{"system": "New."}, {"weights": make_gguf()}])
async def test_ollama_tag_changes_when_it_is_created_again(tmp_path, layers):
    create_model(tmp_path, "mine")
    has_changed = await watch(tmp_path, "ollama/mine")
    create_model(tmp_path, "sibling", system="This touches the shared blob.")
    assert not has_changed()
    create_model(tmp_path, "mine", **layers)
    assert has_changed()
