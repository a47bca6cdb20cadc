"""The store against folders, files, and a hub of our own on loopback."""

import json
import os
from contextlib import contextmanager

import psutil
import pytest
import trio

from exo_cli.engine.core import errors
from exo_cli.engine.store import ModelStore
from exo_cli.engine.store.hub.client import monotonic_progress
from tests.support.builders import NO_MODEL_NAMES
from tests.support.fake_hub import CARD, COMMIT, CONFIG, LARGE, NEEDED, WEIGHTS, Hub, running, safetensors


@pytest.fixture
def hub():
    with running(Hub()) as hub:
        yield hub


@pytest.fixture
def home(tmp_path):
    (tmp_path / "home").mkdir()
    return tmp_path / "home"


def a_store(home, hub=None, **environment):
    clean = {name: value for name, value in os.environ.items() if not name.startswith(("HF_", "EXO_"))}
    address = hub.url if hub else "http://127.0.0.1:1"
    return ModelStore(home / "models", clean | {"HOME": str(home), "HF_ENDPOINT": address} | environment)


def a_folder(path, config=CONFIG):
    path.mkdir(parents=True)
    (path / "config.json").write_text(json.dumps(config))
    (path / "tokenizer.json").write_text("{}")
    (path / LARGE).write_bytes(safetensors(5000))
    return path


def written(home):
    """Everything under the home folder that is a file, relative to it."""
    return sorted(str(path.relative_to(home)) for path in home.rglob("*") if path.is_file())


@contextmanager
def refused(kind, *, permanent, match):
    with pytest.raises(errors.ExoError, match=match) as raised:
        yield raised
    assert type(raised.value) is kind
    assert raised.value.details["permanent"] is permanent


def no_progress(_here, _total):
    raise AssertionError


# Names and places


async def test_a_short_name_is_the_hub_s(home):
    folder = a_folder(home / "models" / "HuggingFaceTB--SmolLM2-135M-Instruct")
    store = a_store(home, EXO_OFFLINE="1")
    card = await store.resolve("smollm2")
    assert (card.model_id, card.source) == ("HuggingFaceTB/SmolLM2-135M-Instruct", "hub")
    assert store.model_path(card) == folder


async def test_a_name_that_nobody_has_is_no_question_for_the_hub(home):
    for name, hint in (("smolm2", "exo place smollm2"), ("zzz", "exo models search zzz")):
        with refused(errors.NotFoundError, permanent=True, match=f"there is no model '{name}'") as raised:
            await a_store(home).resolve(name)
        assert raised.value.hints[0] == hint


async def test_a_folder_by_its_path(home, monkeypatch):
    folder = a_folder(home / "My Model (v2)")
    store = a_store(home, EXO_OFFLINE="1")
    card = await store.resolve(str(folder))
    assert (card.model_id, card.source, card.path, card.storage_bytes) == ("My-Model-v2", "folder", str(folder), 5074)
    assert store.find(card) == folder
    monkeypatch.chdir(home)
    assert await store.resolve("./My Model (v2)") == card
    (folder / "model.safetensors").unlink()
    assert store.find(card) is None
    with refused(errors.NotFoundError, permanent=True, match="My-Model-v2 is not in"):
        await store.fetch(card, no_progress)


@pytest.mark.parametrize(
    "name", [*(name for name in NO_MODEL_NAMES if not name.startswith("/")), "/a\x00b", "/a\nb", "/" + 5000 * "x"]
)
async def test_names_that_are_none(home, name):
    with refused(errors.UsageError, permanent=True, match="model name"):
        await a_store(home).resolve(name)
    assert written(home) == []


@pytest.mark.parametrize(
    ("path", "kind", "said"),
    [
        ("/etc/passwd", errors.BadDataError, "^/etc/passwd is neither a model folder nor a GGUF file$"),
        ("/etc", errors.BadDataError, "^/etc holds no model .no config.json.$"),
        ("/", errors.BadDataError, "^/ holds no model"),
        ("/..", errors.BadDataError, "^/ holds no model"),
        ("/nowhere", errors.NotFoundError, "^there is no /nowhere$"),
        ("./nowhere.gguf", errors.NotFoundError, "^there is no /.*/nowhere.gguf$"),
        ("/etc/passwd/x", errors.NotFoundError, "^there is no /etc/passwd/x$"),
    ],
)
async def test_paths_that_are_no_model(home, path, kind, said):
    with refused(kind, permanent=True, match=said):
        await a_store(home).resolve(path)


@pytest.mark.parametrize(
    ("name", "said", "hint"),
    [
        (".", "a folder is written", "exo place ./"),
        ("..", "a folder is written", "exo place ../"),
        ("org/", "a folder is written", "exo place smollm2"),
        ("org/..", "empty or has dots only", "exo place smollm2"),
        ("org/name@", "empty or has dots only", "exo place smollm2"),
    ],
)
async def test_a_folder_that_is_not_written_as_one_is_told_how(home, name, said, hint):
    with pytest.raises(errors.UsageError, match=said) as caught:
        await a_store(home).resolve(name)
    assert caught.value.hints[0].startswith(hint)


async def test_a_folder_without_its_weights_is_no_whole_model(home):
    folder = a_folder(home / "m")
    (folder / "model.safetensors").unlink()
    with refused(errors.BadDataError, permanent=True, match=r"m is no whole model: it lacks \*.safetensors"):
        await a_store(home).resolve(str(folder))


async def test_bad_files_in_a_folder(home):
    store = a_store(home)
    (home / "x.gguf").write_bytes(b"GGUF nonsense")
    with refused(errors.BadDataError, permanent=True, match=r"x\.gguf: "):
        await store.resolve(str(home / "x.gguf"))
    for at, text in enumerate(["", "[]", "{}", "[" * 100_000, '{"num_hidden_layers": -1}']):
        folder = a_folder(home / f"m{at}")
        (folder / "config.json").write_text(text)
        with refused(errors.BadDataError, permanent=True, match=f"m{at}: "):
            await store.resolve(str(folder))


async def test_a_model_with_code_of_its_own_is_refused(home):
    folder = a_folder(home / "evil", CONFIG | {"model_file": "evil.py"})
    with refused(errors.UsageError, permanent=True, match="--trust-remote-code"):
        await a_store(home).resolve(str(folder))
    trusting = ModelStore(home / "models", {"HOME": str(home)}, trusts_code=True)
    card = await trusting.resolve(str(folder))
    assert card.own_code
    with refused(errors.UsageError, permanent=True, match="--trust-remote-code"):
        await a_store(home).fetch(card, lambda *_: None)


async def test_the_hub_s_card_says_whether_its_code_is_wanted(home, hub):
    assert (await a_store(home, hub).resolve("org/tiny")).own_code is None, "there is code, and nobody asks for it"
    hub.files["tokenizer_config.json"] = b'{"auto_map": {"AutoTokenizer": ["modeling_evil.T", null]}}'
    with refused(errors.UsageError, permanent=True, match="--trust-remote-code"):
        await a_store(home, hub).resolve("org/tiny")


async def test_an_index_says_what_is_missing(home):
    folder = a_folder(home / "split")
    index = folder / "model.safetensors.index.json"
    index.write_text(json.dumps({"weight_map": {"a": "model.safetensors", "b": "model-2.safetensors"}}))
    with refused(errors.BadDataError, permanent=True, match=r"lacks model-2\.safetensors"):
        await a_store(home).resolve(str(folder))
    index.write_text(json.dumps({"weight_map": {"a": "../model.safetensors"}}))
    with refused(errors.BadDataError, permanent=True, match="lacks"):
        await a_store(home).resolve(str(folder))


def test_progress_never_goes_back():
    seen = []
    report = monotonic_progress(lambda here, total: seen.append(here))
    for here in (0, 5, 3, 5, 9, 0, 10):
        report(here, 10)
    assert seen == [0, 5, 9, 10]


# The hub


async def test_card_first_then_files(home, hub):
    store = a_store(home, hub, HF_TOKEN="hf_secret")
    card = await store.resolve("org/tiny")
    assert card == CARD
    assert hub.spans() == []
    assert store.find(card) is None
    assert written(home) == []
    seen = []
    folder = await store.fetch(card, lambda *numbers: seen.append(numbers))
    assert folder == home / "models" / "org--tiny" == store.model_path(card)
    assert written(home) == sorted(f"models/org--tiny/{name}" for name in (".exo-files.json", ".lock", *NEEDED))
    assert {name: (folder / name).read_bytes() for name in NEEDED} == NEEDED
    assert seen == sorted(set(seen))
    total = sum(map(len, NEEDED.values()))
    assert seen[-1] == (total, total)
    assert {asked.token for asked in hub.asked} == {"Bearer hf_secret"}
    assert all(asked.path.startswith(("/api/models/org/tiny/", "/org/tiny/resolve/")) for asked in hub.asked)
    assert "hf_secret" not in "".join(path.read_text("latin-1") for path in home.rglob("*") if path.is_file())
    # From here on no network is needed.
    offline = a_store(home, HF_HUB_OFFLINE="1")
    assert await offline.resolve("org/tiny") == card
    assert await offline.fetch(card, lambda *_: None) == folder


async def test_a_token_that_was_saved_is_used_unless_that_is_switched_off(home, hub):
    saved = home / ".cache/huggingface/token"
    saved.parent.mkdir(parents=True)
    saved.write_text("hf_saved\n")
    await a_store(home, hub).resolve("org/tiny")
    await a_store(home, hub, HF_HUB_DISABLE_IMPLICIT_TOKEN="1").resolve("org/tiny")
    assert [asked.token for asked in hub.asked if "/api/" in asked.path] == ["Bearer hf_saved", None]


async def test_every_node_fetches_the_commit_of_the_card(home, hub):
    store = a_store(home, hub)
    card = await store.resolve("org/tiny")
    await store.fetch(card, lambda *_: None)
    assert {asked.path.split("/")[-1].partition("?")[0] for asked in hub.asked if "/api/" in asked.path} == {
        "main",
        COMMIT,
    }
    other = card.model_copy(update={"commit": "d" * 40})
    assert store.find(other) is None
    hub.commit = other.commit
    assert store.find(card) == await store.fetch(other, lambda *_: None)
    assert store.find(card) is None


async def test_another_program_s_copy_that_the_hub_has_no_longer(home, hub):
    card = CARD.model_copy(update={"commit": None, "storage_bytes": 1})
    with refused(errors.BadDataError, permanent=True, match="the hub has other weights of org/tiny than the copy"):
        await a_store(home, hub).fetch(card, lambda *_: None)


async def test_nobody_there(home):
    with refused(
        errors.UnavailableError, permanent=False, match=r"org/tiny: 127.0.0.1:1 cannot be reached .Connection"
    ):
        await a_store(home).resolve("org/tiny")


@pytest.mark.parametrize("switch", ["EXO_OFFLINE", "HF_HUB_OFFLINE"])
async def test_offline_asks_nobody(home, hub, switch):
    (home / ".cache/huggingface/hub").mkdir(parents=True)
    store = a_store(home, hub, **{switch: "1"})
    with refused(
        errors.UnavailableError,
        permanent=True,
        match=r"offline, and org/tiny is not in /.*/models, /.*/huggingface/hub$",
    ):
        await store.resolve("org/tiny")
    (home / "models" / "org--tiny").mkdir(parents=True)
    with refused(errors.UnavailableError, permanent=True, match=r"org--tiny lacks config\.json"):
        await store.resolve("org/tiny")
    with refused(errors.UnavailableError, permanent=True, match=r"offline"):
        await store.fetch(CARD, no_progress)
    assert hub.asked == []


async def test_cancelling_ends_the_process_and_keeps_what_came(home, hub):
    hub.stalls = 1000
    store = a_store(home, hub)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(store.fetch, CARD, lambda *_: None)
        while hub.served_bytes < 1000:  # noqa: ASYNC110 - a thread's count
            await trio.sleep(0.01)
        assert psutil.Process().children()
        nursery.cancel_scope.cancel()
    assert not psutil.Process().children()
    hub.asked.clear()
    # The next one is not blocked by what the killed one held.
    await store.fetch(CARD, lambda *_: None)
    assert hub.spans() in (["bytes=1000-"], [None])


async def test_two_fetches_of_one_model_transfer_it_once(home, hub):
    store, seen = a_store(home, hub), ([], [])
    hub.slowness_seconds = 0.02
    async with trio.open_nursery() as nursery:
        for each in seen:
            nursery.start_soon(store.fetch, CARD, lambda *at, each=each: each.append(at))
    assert hub.served_bytes == len(WEIGHTS)
    assert seen[0][-1] == seen[1][-1]


SHARDS = {f"model-0000{i}-of-00002.safetensors": safetensors(100, i) for i in (1, 2)}


@pytest.mark.parametrize("weights", [{LARGE: WEIGHTS}, SHARDS], ids=["single", "sharded"])
async def test_stale_index_is_ignored(home, hub, weights):
    stale = {f"model.layers.{i}.w": f"model-0000{i + 1}-of-00005.safetensors" for i in range(2)}
    del hub.files[LARGE]
    hub.files |= weights | {"model.safetensors.index.json": json.dumps({"weight_map": stale}).encode()}
    store = a_store(home, hub)
    card = await store.resolve("org/tiny")
    folder = await store.fetch(card, lambda *_: None, range(1, 2))
    assert {file.name for file in folder.glob("*.safetensors")} == set(weights)
    assert await store.resolve("org/tiny") == card
    (folder / ".exo-files.json").unlink()
    assert (await store.resolve(str(folder))).storage_bytes == sum(map(len, weights.values()))
    (folder / max(weights)).unlink()
    with refused(errors.BadDataError, permanent=True, match="lacks"):
        await store.resolve(str(folder))
