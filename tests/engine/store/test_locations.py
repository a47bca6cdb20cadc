"""Model search paths, listing and removal. Other programs' files are never modified."""

import fcntl
import json
from pathlib import Path
from types import SimpleNamespace

import pytest

from exo_cli.engine.core import errors
from exo_cli.engine.store import ModelStore
from exo_cli.engine.store import locations as store_places
from tests.engine.inference import smollm
from tests.support.builders import INVALID_MODEL_NAMES
from tests.support.fake_hub import (
    COMMIT,
    REQUIRED_FILES,
    SKIP_MODEL_CHECK,
    WEIGHTS,
    WEIGHTS_FILE,
    git_blob_id,
    sha256,
    write_imported_model,
    write_stub_model,
)

OTHER_COMMIT = "d" * 40


def write_hub_snapshot(home, commit=COMMIT, ref="main", *, is_whole=True):
    repo = home / ".cache/huggingface/hub/models--org--tiny"
    (repo / "blobs").mkdir(parents=True, exist_ok=True)
    (repo / "refs").mkdir(exist_ok=True)
    (repo / "refs" / ref).write_text(commit)
    snapshot = repo / "snapshots" / commit
    snapshot.mkdir(parents=True)
    for name, text in REQUIRED_FILES.items():
        blob = sha256(text) if name == WEIGHTS_FILE else git_blob_id(text)
        (repo / "blobs" / blob).write_bytes(text)
        (snapshot / name).symlink_to(f"../../blobs/{blob}")
    if is_whole:
        (snapshot / ".gitattributes").touch()
    return snapshot


@pytest.fixture
def home(tmp_path):
    return tmp_path


def make_store(home, **environment):
    return ModelStore(
        home / "models",
        {"HOME": str(home), "OLLAMA_MODELS": f"{home}/.ollama/models", "EXO_OFFLINE": "1"}
        | SKIP_MODEL_CHECK
        | environment,
    )


def snapshot_mtimes(home):
    return {path: path.stat().st_mtime_ns for path in home.rglob("*")}


LOCATIONS = {
    "default": (lambda home: write_stub_model(home / "models/org--tiny"), None),
    "extra": (lambda home: write_stub_model(home / "b/org--tiny"), None),
    "read-only": (lambda home: write_stub_model(home / "r/org--tiny"), None),
    "hub cache": (write_hub_snapshot, COMMIT),
    "upstream exo": (lambda home: write_stub_model(home / "public/org--tiny"), None),
    "LM Studio": (lambda home: write_stub_model(home / ".lmstudio/models/org/tiny"), None),
}


@pytest.mark.parametrize("location", LOCATIONS)
async def test_model_resolves_to_same_card_in_every_location(home, location):
    make, commit = LOCATIONS[location]
    folder = make(home)
    store = make_store(
        home,
        EXO_MODELS_DIRS=f"{home}/a:{home}/b",
        EXO_MODELS_READ_ONLY_DIRS=f"{home}/r",
        EXO_DEFAULT_MODELS_DIR=f"{home}/public",
    )
    before = snapshot_mtimes(home)
    card = await store.resolve("org/tiny")
    assert (card.model_id, card.source, card.path, card.commit) == ("org/tiny", "hub", None, commit)
    assert card.storage_bytes == len(WEIGHTS)
    assert store.find(card) == store.model_path(card) == folder
    assert await store.fetch(card, lambda *_: None) == folder
    [model] = store.models()
    assert (model.name, model.folder, model.is_complete, model.commit) == ("org/tiny", folder, True, commit)
    assert model.present_bytes == model.total_bytes == sum(map(len, REQUIRED_FILES.values()))
    assert snapshot_mtimes(home) == before
    if not model.location.is_writable:
        with pytest.raises(errors.NotFoundError, match="which another program manages"):
            store.remove("org/tiny")
        assert snapshot_mtimes(home) == before


async def test_gguf_in_search_path_resolves_by_file_stem(home):
    file = home / "r/smollm2.gguf"
    file.parent.mkdir()
    for name in ("smollm2", "mine"):
        file.with_stem(name).symlink_to(smollm.gguf_file())
    write_stub_model(home / "models/HuggingFaceTB--SmolLM2-135M-Instruct")
    store = make_store(home, EXO_MODELS_READ_ONLY_DIRS=f"{home}/r")
    before = snapshot_mtimes(home)
    card = await store.resolve("smollm2")
    assert (card.model_id, card.source, card.path, card.n_layers, card.bits) == ("smollm2", "gguf", str(file), 30, 4)
    assert store.model_path(card) == file
    # Another machine has the same file at a different path.
    assert store.find(card.model_copy(update={"path": "/elsewhere/model.gguf"})) == file
    assert store.find(card.model_copy(update={"path": "/elsewhere/m.gguf", "storage_bytes": 1})) is None
    assert [model.folder.name for model in store.models("smollm2")] == [
        "smollm2.gguf",
        "HuggingFaceTB--SmolLM2-135M-Instruct",
    ]
    assert [model.name for model in store.models()][-2:] == ["mine", "smollm2"]
    with pytest.raises(errors.ConflictError, match="mine already exists"):
        store.check_name_available("mine")
    assert snapshot_mtimes(home) == before


def test_upstream_exo_default_directories_are_searched(home, monkeypatch):
    monkeypatch.setattr("sys.platform", "linux")
    write_stub_model(home / ".local/share/exo/models/org--tiny")
    (home / ".local/share/exo/models/caches").mkdir()
    assert [model.name for model in make_store(home).models()] == ["org/tiny"]
    monkeypatch.setattr("sys.platform", "darwin")
    assert not make_store(home).models()
    write_stub_model(home / ".exo/models/org--tiny")
    assert [model.location.kind for model in make_store(home).models()] == ["exo"]


async def test_offline_node_names_the_file_whose_blob_was_pruned(home):
    weights, store = write_hub_snapshot(home) / WEIGHTS_FILE, make_store(home)
    card = await store.resolve("org/tiny")
    weights.resolve().unlink()
    with pytest.raises(errors.UnavailableError, match="was not found, and this node is offline") as raised:
        await store.fetch(card, lambda _done, _total: None)
    assert raised.value.details == {"permanent": True, "cause": "file_missing", "path": str(weights)}


async def test_truncated_import_is_to_be_removed(home):
    (home / "models" / "org--cut").mkdir(parents=True)
    (home / "models" / "org--cut" / "cut.gguf").write_bytes(b"GGUF\3\0\0\0\1")
    with pytest.raises(errors.BadDataError, match=r"cut\.gguf") as raised:
        await make_store(home).resolve("org/cut")
    assert raised.value.hints[0].startswith("exo models rm org/cut ")


def test_hub_cache_revisions_resolve_to_snapshots(home):
    write_hub_snapshot(home)
    write_hub_snapshot(home, OTHER_COMMIT, "v2")
    store = make_store(home)
    assert [model.name for model in store.models()] == ["org/tiny", f"org/tiny@{OTHER_COMMIT}"]
    folders = {name: next(store.find_folders(name), None) for name in ("org/tiny", "org/tiny@v2", "org/tiny@v3")}
    assert [folder and folder.name for folder in folders.values()] == [COMMIT, OTHER_COMMIT, None]


@pytest.mark.parametrize(
    "damage",
    [
        lambda folder: (folder / WEIGHTS_FILE).write_bytes(WEIGHTS[:-1]),
        lambda folder: (folder / WEIGHTS_FILE).write_bytes(WEIGHTS + b"x"),
        lambda folder: (folder / WEIGHTS_FILE).write_bytes(b""),
        lambda folder: (folder / WEIGHTS_FILE).write_bytes(b"\xff" * 100),
        lambda folder: (folder / WEIGHTS_FILE).write_bytes((20).to_bytes(8, "little") + b'{"w":{"data_offsets":[]}}'),
        lambda folder: (folder / WEIGHTS_FILE).unlink(),
        lambda folder: (folder / "config.json").unlink(),
        lambda folder: (folder / "tokenizer.json").unlink(),
        lambda folder: (folder / "model.safetensors.index.json").write_text(
            '{"weight_map": {"a": "model.safetensors", "b": "model-2.safetensors"}}'
        ),
        lambda folder: (folder / "model.safetensors.index.json").write_text("{"),
    ],
)
async def test_incomplete_model_does_not_resolve(home, damage):
    folder = write_stub_model(home / ".lmstudio/models/org/tiny")
    store = make_store(home)
    card = await store.resolve("org/tiny")
    damage(folder)
    assert store.find(card) is None
    with pytest.raises(errors.UnavailableError, match="offline, and org/tiny is not in"):
        await store.resolve("org/tiny")
    assert [model.is_complete for model in store.models()] in ([False], [])


async def test_weights_of_different_size_do_not_match_card(home):
    write_stub_model(home / ".lmstudio/models/org/tiny")
    store = make_store(home)
    card = await store.resolve("org/tiny")
    assert store.find(card.model_copy(update={"commit": COMMIT})) is not None
    assert store.find(card.model_copy(update={"storage_bytes": 1})) is None


@pytest.mark.parametrize(
    ("full", "partial", "expected"),
    [("", "", "b"), ("b", "", "models"), ("models b", "", "b"), ("", "models", "models")],
)
def test_download_directory_prefers_partial_download_then_free_space(home, monkeypatch, full, partial, expected):
    def disk_usage(path):
        return SimpleNamespace(free=0 if path.name in full.split() else 100)

    monkeypatch.setattr(store_places, "disk_usage", disk_usage)
    (home / "b").mkdir()
    for root in [*full.split(), *partial.split()]:
        (home / root).mkdir(exist_ok=True)
    if partial:
        (home / partial / "org--tiny").mkdir()
    locations = store_places.model_locations(home / "models", {"HOME": str(home), "EXO_MODELS_DIRS": str(home / "b")})
    assert store_places.choose_download_folder(locations, "org/tiny", 50) == home / expected / "org--tiny"


def test_directory_on_a_disk_that_is_not_mounted_gets_no_downloads(home):
    environment = {"HOME": str(home), "EXO_MODELS_DIRS": str(home / "disk/models")}
    locations = store_places.model_locations(home / "models", environment)
    assert store_places.choose_download_folder(locations, "org/tiny", 50) == home / "models/org--tiny"
    (home / "disk").mkdir()  # the empty mount point
    assert store_places.choose_download_folder(locations, "org/tiny", 50) == home / "models/org--tiny"
    (home / "disk/models").mkdir()
    assert store_places.choose_download_folder(locations, "org/tiny", 50) == home / "disk/models/org--tiny"


@pytest.mark.parametrize("variable", ["EXO_MODELS_DIRS", "EXO_MODELS_READ_ONLY_DIRS"])
def test_search_paths_must_be_absolute(home, variable):
    with pytest.raises(errors.UsageError, match=f"{variable} must contain absolute paths, got 'models'") as caught:
        make_store(home, **{variable: "/a::models"})
    assert caught.value.hints[0].startswith(f"export {variable}=/")


def write_manifest(folder, commit=COMMIT):
    """Write the manifest that a download would leave."""
    hashes = {
        name: sha256(text) if name == WEIGHTS_FILE else git_blob_id(text) for name, text in REQUIRED_FILES.items()
    }
    files = {name: len(text) for name, text in REQUIRED_FILES.items()}
    document = {"repository": "org/tiny", "commit": commit, "files": files, "hashes": hashes}
    (folder / ".exo-files.json").write_text(json.dumps(document))


def test_listing_reports_partial_download_progress(home):
    folder = write_stub_model(home / "models/org--tiny")
    write_manifest(folder)
    (folder / WEIGHTS_FILE).unlink()
    (folder / f".{WEIGHTS_FILE}.partial").write_bytes(b"x" * 1000)
    [model] = make_store(home).models()
    assert (model.missing, model.commit) == ((WEIGHTS_FILE,), COMMIT)
    total = sum(map(len, REQUIRED_FILES.values()))
    assert (model.present_bytes, model.total_bytes) == (total - len(WEIGHTS) + 1000, total)


@pytest.mark.parametrize("location", ["default", "hub cache", "LM Studio"])
def test_verify_checks_file_hashes(home, location):
    folder = LOCATIONS[location][0](home)
    if location == "default":
        write_manifest(folder)
    progress = []
    store = make_store(home)
    result = store.verify("org/tiny", lambda *update: progress.append(update))
    assert progress[-1] == (sum(map(len, REQUIRED_FILES.values())),) * 2
    if location == "LM Studio":
        assert (result.intact, result.unknown) == ((), tuple(sorted(REQUIRED_FILES)))
        return
    assert (result.intact, result.damaged, result.unknown) == (tuple(sorted(REQUIRED_FILES)), (), ())
    (folder / WEIGHTS_FILE).write_bytes(WEIGHTS[:-1] + b"x")
    assert store.verify("org/tiny", lambda *_: None).damaged == (WEIGHTS_FILE,)


def test_remove_deletes_all_copies_unless_downloading(home):
    store = make_store(home, EXO_MODELS_DIRS=str(home / "b"))
    folders = [write_imported_model(home / "models/org--tiny"), write_imported_model(home / "b/org--tiny")]
    unrelated = write_stub_model(home / "models/org--other")
    with (folders[0] / ".lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        with pytest.raises(errors.ConflictError, match="org/tiny is being downloaded"):
            store.remove("org/tiny")
    assert store.remove("org/tiny") == folders
    assert [folder.exists() for folder in (*folders, unrelated)] == [False, False, True]
    with pytest.raises(errors.NotFoundError, match="org/tiny is not on this machine"):
        store.remove("org/tiny")
    with pytest.raises(errors.NotFoundError, match="org/tiny is not on this machine"):
        store.verify("org/tiny", lambda *_: None)


@pytest.mark.parametrize("name", INVALID_MODEL_NAMES)
def test_invalid_model_name_removes_nothing(home, name):
    write_stub_model(home / "models/org--tiny")
    before = snapshot_mtimes(home)
    for operation in (make_store(home).remove, lambda name: make_store(home).verify(name, print)):
        with pytest.raises(errors.UsageError, match="model name"):
            operation(name)
    assert snapshot_mtimes(home) == before
    assert Path("/etc").is_dir()


def test_falling_back_to_the_default_directory_is_explained(home):
    def explain(needed_bytes, **environment):
        locations = store_places.model_locations(home / "models", {"HOME": str(home), **environment})
        return store_places.describe_download_fallback(locations, home / "models/org--tiny", needed_bytes)

    disk = home / "disk"
    assert explain(1) is None
    assert explain(1, EXO_MODELS_DIRS=str(disk)).endswith(f"{disk} is missing or read-only")
    disk.mkdir()
    assert explain(1, EXO_MODELS_DIRS=str(disk)) is None
    assert explain(1 << 60, EXO_MODELS_DIRS=str(disk)).endswith(f"{disk} is full")
