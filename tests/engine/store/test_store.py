"""ModelStore with local directories, files and a fake hub on loopback."""

import json
import os
from contextlib import contextmanager

import psutil
import pytest
import trio

from exo_cli.engine.core import errors
from exo_cli.engine.store import ModelStore
from exo_cli.engine.store.hub.client import monotonic_progress
from tests.support.builders import INVALID_MODEL_NAMES
from tests.support.fake_hub import (
    CARD,
    COMMIT,
    CONFIG,
    REQUIRED_FILES,
    WEIGHTS,
    WEIGHTS_FILE,
    FakeHub,
    make_safetensors,
    serve_hub,
    write_stub_model,
)


@pytest.fixture
def hub():
    with serve_hub(FakeHub()) as hub:
        yield hub


@pytest.fixture
def home(tmp_path):
    (tmp_path / "home").mkdir()
    return tmp_path / "home"


def make_store(home, hub=None, **environment):
    clean = {name: value for name, value in os.environ.items() if not name.startswith(("HF_", "EXO_"))}
    address = hub.url if hub else "http://127.0.0.1:1"
    return ModelStore(home / "models", clean | {"HOME": str(home), "HF_ENDPOINT": address} | environment)


def list_files(home):
    """Return the relative paths of all files under `home`."""
    return sorted(str(path.relative_to(home)) for path in home.rglob("*") if path.is_file())


@contextmanager
def expect_error(error_type, *, permanent, match):
    with pytest.raises(errors.ExoError, match=match) as raised:
        yield raised
    assert type(raised.value) is error_type
    assert raised.value.details["permanent"] is permanent


def fail_on_progress(_done, _total):
    raise AssertionError


# Names and paths


async def test_short_name_resolves_to_hub_repository(home):
    folder = write_stub_model(home / "models" / "HuggingFaceTB--SmolLM2-135M-Instruct")
    store = make_store(home, EXO_OFFLINE="1")
    card = await store.resolve("smollm2")
    assert (card.model_id, card.source) == ("HuggingFaceTB/SmolLM2-135M-Instruct", "hub")
    assert store.model_path(card) == folder


async def test_unknown_short_name_fails_without_hub_request(home):
    for name, hint in (("smolm2", "exo place smollm2"), ("zzz", "exo models search zzz")):
        with expect_error(errors.NotFoundError, permanent=True, match=f"unknown model '{name}'") as raised:
            await make_store(home).resolve(name)
        assert raised.value.hints[0] == hint


async def test_model_directory_resolves_by_path(home, monkeypatch):
    folder = write_stub_model(home / "My Model (v2)")
    store = make_store(home, EXO_OFFLINE="1")
    card = await store.resolve(str(folder))
    assert (card.model_id, card.source, card.path) == ("My-Model-v2", "folder", str(folder))
    assert card.storage_bytes == len(WEIGHTS)
    assert store.find(card) == folder
    monkeypatch.chdir(home)
    assert await store.resolve("./My Model (v2)") == card
    (folder / "model.safetensors").unlink()
    assert store.find(card) is None
    with expect_error(errors.NotFoundError, permanent=True, match=r"My Model \(v2\)/.*safetensors was not found"):
        await store.fetch(card, fail_on_progress)


@pytest.mark.parametrize(
    "name", [*(name for name in INVALID_MODEL_NAMES if not name.startswith("/")), "/a\x00b", "/a\nb", "/" + 5000 * "x"]
)
async def test_invalid_model_name_is_rejected(home, name):
    with expect_error(errors.UsageError, permanent=True, match="model name"):
        await make_store(home).resolve(name)
    assert list_files(home) == []


@pytest.mark.parametrize(
    ("path", "error_type", "message"),
    [
        ("/etc/passwd", errors.BadDataError, "^/etc/passwd is neither a model directory nor a GGUF file$"),
        ("/etc", errors.BadDataError, "^/etc is not a model directory .no config.json.$"),
        ("/", errors.BadDataError, "^/ is not a model directory"),
        ("/..", errors.BadDataError, "^/ is not a model directory"),
        ("/nowhere", errors.NotFoundError, "^/nowhere not found$"),
        ("./nowhere.gguf", errors.NotFoundError, "^/.*/nowhere.gguf not found$"),
        ("/etc/passwd/x", errors.NotFoundError, "^/etc/passwd/x not found$"),
    ],
)
async def test_non_model_path_is_rejected(home, path, error_type, message):
    with expect_error(error_type, permanent=True, match=message):
        await make_store(home).resolve(path)


async def test_missing_path_does_not_suggest_another_model(home):
    with pytest.raises(errors.NotFoundError) as caught:
        await make_store(home).resolve("/nowhere/x.gguf")
    assert caught.value.hints == ("ls -l /nowhere",)


@pytest.mark.parametrize(
    ("name", "message", "hint"),
    [
        (".", "for a directory, use", "exo place ./"),
        ("..", "for a directory, use", "exo place ../"),
        ("org/", "for a directory, use", "exo place smollm2"),
        ("org/..", "a component is empty", "exo place smollm2"),
        ("org/name@", "a component is empty", "exo place smollm2"),
    ],
)
async def test_path_like_name_error_suggests_correct_syntax(home, name, message, hint):
    with pytest.raises(errors.UsageError, match=message) as caught:
        await make_store(home).resolve(name)
    assert caught.value.hints[0].startswith(hint)


async def test_directory_without_weights_is_incomplete(home):
    folder = write_stub_model(home / "m")
    (folder / "model.safetensors").unlink()
    with expect_error(errors.BadDataError, permanent=True, match=r"m is incomplete: missing \*.safetensors"):
        await make_store(home).resolve(str(folder))


async def test_corrupt_gguf_or_config_is_rejected(home):
    store = make_store(home)
    (home / "x.gguf").write_bytes(b"GGUF nonsense")
    with expect_error(errors.BadDataError, permanent=True, match=r"x\.gguf: "):
        await store.resolve(str(home / "x.gguf"))
    for index, text in enumerate(["", "[]", "{}", "[" * 100_000, '{"num_hidden_layers": -1}']):
        folder = write_stub_model(home / f"m{index}")
        (folder / "config.json").write_text(text)
        with expect_error(errors.BadDataError, permanent=True, match=f"m{index}(: |/config.json)"):
            await store.resolve(str(folder))


async def test_remote_code_requires_trust(home):
    folder = write_stub_model(home / "evil", **{"config.json": json.dumps(CONFIG | {"model_file": "evil.py"}).encode()})
    with expect_error(errors.UsageError, permanent=True, match="--trust-remote-code"):
        await make_store(home).resolve(str(folder))
    trusting = ModelStore(home / "models", {"HOME": str(home)}, trusts_code=True)
    card = await trusting.resolve(str(folder))
    assert card.own_code
    with expect_error(errors.UsageError, permanent=True, match="--trust-remote-code"):
        await make_store(home).fetch(card, lambda *_: None)


@pytest.mark.long
async def test_hub_model_requires_trust_only_if_config_references_code(home, hub):
    assert (await make_store(home, hub).resolve("org/tiny")).own_code is None, "no config references the code"
    hub.files["tokenizer_config.json"] = b'{"auto_map": {"AutoTokenizer": ["modeling_evil.T", null]}}'
    with expect_error(errors.UsageError, permanent=True, match="--trust-remote-code"):
        await make_store(home, hub).resolve("org/tiny")


async def test_missing_weight_files_are_detected_from_index(home):
    folder = write_stub_model(home / "split")
    index = folder / "model.safetensors.index.json"
    index.write_text(json.dumps({"weight_map": {"a": "model.safetensors", "b": "model-2.safetensors"}}))
    with expect_error(errors.BadDataError, permanent=True, match=r"missing model-2\.safetensors"):
        await make_store(home).resolve(str(folder))
    index.write_text(json.dumps({"weight_map": {"a": "../model.safetensors"}}))
    with expect_error(errors.BadDataError, permanent=True, match="invalid weight file paths"):
        await make_store(home).resolve(str(folder))


def test_progress_is_monotonic():
    progress = []
    report = monotonic_progress(lambda done, total: progress.append(done))
    for done in (0, 5, 3, 5, 9, 0, 10):
        report(done, 10)
    assert progress == [0, 5, 9, 10]


# The hub


@pytest.mark.long
async def test_resolve_fetches_metadata_and_fetch_downloads_files(home, hub):
    store = make_store(home, hub, HF_TOKEN="hf_secret")
    card = await store.resolve("org/tiny")
    assert card == CARD
    assert hub.requested_ranges() == []
    assert store.find(card) is None
    assert list_files(home) == []
    progress = []
    folder = await store.fetch(card, lambda *update: progress.append(update))
    assert folder == home / "models" / "org--tiny" == store.model_path(card)
    records = [f".{name}.sha256" for name in REQUIRED_FILES]
    names = (".exo-files.json", ".lock", *REQUIRED_FILES, *records)
    assert list_files(home) == sorted(f"models/org--tiny/{name}" for name in names)
    assert {name: (folder / name).read_bytes() for name in REQUIRED_FILES} == REQUIRED_FILES
    assert progress == sorted(set(progress))
    total = sum(map(len, REQUIRED_FILES.values()))
    assert progress[-1] == (total, total)
    assert {request.token for request in hub.requests} == {"Bearer hf_secret"}
    assert all(request.path.startswith(("/api/models/org/tiny/", "/org/tiny/resolve/")) for request in hub.requests)
    assert "hf_secret" not in "".join(path.read_text("latin-1") for path in home.rglob("*") if path.is_file())
    # From here on no network is needed.
    offline = make_store(home, HF_HUB_OFFLINE="1")
    assert await offline.resolve("org/tiny") == card
    assert await offline.fetch(card, lambda *_: None) == folder


@pytest.mark.long
async def test_saved_token_is_used_unless_disabled(home, hub):
    saved = home / ".cache/huggingface/token"
    saved.parent.mkdir(parents=True)
    saved.write_text("hf_saved\n")
    await make_store(home, hub).resolve("org/tiny")
    await make_store(home, hub, HF_HUB_DISABLE_IMPLICIT_TOKEN="1").resolve("org/tiny")
    assert [request.token for request in hub.requests if "/api/" in request.path] == ["Bearer hf_saved", None]


@pytest.mark.long
async def test_fetch_uses_commit_pinned_in_card(home, hub):
    store = make_store(home, hub)
    card = await store.resolve("org/tiny")
    await store.fetch(card, lambda *_: None)
    assert {request.path.split("/")[-1].partition("?")[0] for request in hub.requests if "/api/" in request.path} == {
        "main",
        COMMIT,
    }
    other = card.model_copy(update={"commit": "d" * 40})
    assert store.find(other) is None
    hub.commit = other.commit
    assert store.find(card) == await store.fetch(other, lambda *_: None)
    assert store.find(card) is None


@pytest.mark.long
async def test_fetch_explains_that_a_converted_model_is_local_to_another_node(home, hub):
    card = CARD.model_copy(update={"commit": None, "model_id": "org/tiny-4bit"})
    with pytest.raises(errors.ExoError, match="org/tiny-4bit is a local model of another machine") as raised:
        await make_store(home, hub).fetch(card, lambda *_: None)
    assert raised.value.hints[0].startswith("exo models import PATH org/tiny-4bit")
    assert raised.value.details["permanent"]


@pytest.mark.long
async def test_fetch_fails_if_hub_weights_differ_from_placed_copy(home, hub):
    card = CARD.model_copy(update={"commit": None, "storage_bytes": 1})
    with expect_error(errors.BadDataError, permanent=True, match="the hub's weights for org/tiny differ from the copy"):
        await make_store(home, hub).fetch(card, lambda *_: None)


@pytest.mark.long
async def test_unreachable_hub_is_transient_error(home):
    with expect_error(
        errors.UnavailableError, permanent=False, match=r"org/tiny: 127.0.0.1:1 cannot be reached .Connection"
    ):
        await make_store(home).resolve("org/tiny")


@pytest.mark.parametrize("variable", ["EXO_OFFLINE", "HF_HUB_OFFLINE"])
async def test_offline_mode_makes_no_requests(home, hub, variable):
    (home / ".cache/huggingface/hub").mkdir(parents=True)
    store = make_store(home, hub, **{variable: "1"})
    with expect_error(
        errors.UnavailableError,
        permanent=True,
        match=r"offline, and org/tiny is not in /.*/models, /.*/huggingface/hub$",
    ):
        await store.resolve("org/tiny")
    (home / "models" / "org--tiny").mkdir(parents=True)
    with expect_error(errors.UnavailableError, permanent=True, match=r"org--tiny is missing config\.json"):
        await store.resolve("org/tiny")
    with expect_error(errors.UnavailableError, permanent=True, match=r"offline"):
        await store.fetch(CARD, fail_on_progress)
    assert hub.requests == []


@pytest.mark.long
async def test_cancelled_fetch_kills_subprocess_and_can_resume(home, hub):
    hub.stall_at = 1000
    store = make_store(home, hub)
    others = set(psutil.Process().children())
    async with trio.open_nursery() as nursery:
        nursery.start_soon(store.fetch, CARD, lambda *_: None)
        while hub.served_bytes < 1000:  # noqa: ASYNC110 - updated by another thread
            await trio.sleep(0.01)
        assert set(psutil.Process().children()) - others
        nursery.cancel_scope.cancel()
    assert set(psutil.Process().children()) <= others
    hub.requests.clear()
    # The killed process's lock does not block the next fetch.
    await store.fetch(CARD, lambda *_: None)
    assert hub.requested_ranges() in (["bytes=1000-"], [None])


@pytest.mark.long
async def test_concurrent_fetches_download_model_once(home, hub):
    store, progress = make_store(home, hub), ([], [])
    hub.chunk_delay_seconds = 0.02
    async with trio.open_nursery() as nursery:
        for updates in progress:
            nursery.start_soon(store.fetch, CARD, lambda *update, updates=updates: updates.append(update))
    assert hub.served_bytes == len(WEIGHTS)
    assert progress[0][-1] == progress[1][-1]


SHARDS = {f"model-0000{i}-of-00002.safetensors": make_safetensors(100, i) for i in (1, 2)}


@pytest.mark.long
@pytest.mark.parametrize("weights", [{WEIGHTS_FILE: WEIGHTS}, SHARDS], ids=["single", "sharded"])
async def test_stale_index_is_ignored(home, hub, weights):
    stale = {f"model.layers.{i}.w": f"model-0000{i + 1}-of-00005.safetensors" for i in range(2)}
    del hub.files[WEIGHTS_FILE]
    hub.files |= weights | {"model.safetensors.index.json": json.dumps({"weight_map": stale}).encode()}
    store = make_store(home, hub)
    card = await store.resolve("org/tiny")
    folder = await store.fetch(card, lambda *_: None, range(1, 2))
    assert {file.name for file in folder.glob("*.safetensors")} == set(weights)
    assert await store.resolve("org/tiny") == card
    (folder / ".exo-files.json").unlink()
    assert (await store.resolve(str(folder))).storage_bytes == sum(map(len, weights.values()))
    (folder / max(weights)).unlink()
    with expect_error(errors.BadDataError, permanent=True, match="missing"):
        await store.resolve(str(folder))
