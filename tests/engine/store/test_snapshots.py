"""Another program's partial download in the Hugging Face cache is completed or refused."""

import json
from types import SimpleNamespace

import pytest

from exo_cli.engine.core.errors import BadDataError, UnavailableError
from exo_cli.engine.rpc.catalog_names import require_stored
from exo_cli.engine.store.integrity import list_model_files
from tests.engine.store.test_locations import make_store, snapshot_mtimes, write_hub_snapshot
from tests.support.fake_hub import COMMIT, CONFIG, REQUIRED_FILES, FakeHub, serve_hub, write_stub_model

UNUSED_FILES = {"README.md": b"text", "train_results.json": b"{}", "onnx/config.json": b"{}"}
SETTINGS_FILES = [
    "modules.json", "sentence_bert_config.json", "1_Pooling/config.json", "chat_template.jinja",
    "generation_config.json", "preprocessor_config.json",
]  # fmt: skip


@pytest.fixture
def snapshot(tmp_path):
    return write_hub_snapshot(tmp_path, is_whole=False)


def write_tree(snapshot, names):
    tree = snapshot.parent.with_name("trees") / f"{COMMIT}.json"
    tree.parent.mkdir()
    tree.write_text(json.dumps({"format_version": 1, "files": {name: {} for name in names}}))


def connect(home, hub):
    return make_store(home, EXO_OFFLINE="", HF_ENDPOINT=hub.url)


@pytest.mark.parametrize("name", SETTINGS_FILES)
async def test_snapshot_without_a_listed_file_is_refused_offline(tmp_path, snapshot, name):
    write_tree(snapshot, [*REQUIRED_FILES, *UNUSED_FILES, name])
    store = make_store(tmp_path)
    assert [model.missing for model in store.models()] == [(name,)]
    with pytest.raises(UnavailableError, match=f"offline, and .* is missing {name}"):
        await store.resolve("org/tiny")
    with pytest.raises(BadDataError, match=f"missing {name}") as error:
        await store.resolve(str(snapshot))
    assert error.value.hints == ("exo place org/tiny  # downloads what is missing",)


@pytest.mark.parametrize("evidence", ["tree", ".gitattributes", ".no_exist"])
async def test_complete_snapshot_is_usable_offline_once_the_cache_shows_that(tmp_path, snapshot, evidence):
    (snapshot / "config.json").write_text(json.dumps(CONFIG | {"architectures": ["LlamaForCausalLM"]}))
    store = make_store(tmp_path)
    with pytest.raises(UnavailableError, match="only the hub can tell"):
        await store.resolve("org/tiny")
    if evidence == "tree":
        write_tree(snapshot, [*REQUIRED_FILES, *UNUSED_FILES])
    elif evidence == ".no_exist":
        (absent := snapshot.parent.with_name(".no_exist") / COMMIT).mkdir(parents=True)
        for name in ("chat_template.jinja", "generation_config.json", "tokenizer_config.json"):
            (absent / name).touch()
    else:
        (snapshot / evidence).touch()
    assert store.model_path(await store.resolve("org/tiny")) == snapshot


@pytest.mark.long
@pytest.mark.parametrize("is_on_demand", [False, True])
async def test_listing_is_fetched_once(tmp_path, snapshot, is_on_demand):
    with serve_hub(FakeHub(files=REQUIRED_FILES | UNUSED_FILES)) as hub:
        store = connect(tmp_path, hub)
        await (require_stored(SimpleNamespace(store=store), "org/tiny") if is_on_demand else store.resolve("org/tiny"))
    offline = make_store(tmp_path)
    assert offline.model_path(await offline.resolve("org/tiny")) == snapshot


@pytest.mark.long
async def test_partial_snapshot_is_completed_in_the_store(tmp_path, snapshot):
    before = snapshot_mtimes(tmp_path / ".cache")
    with serve_hub(FakeHub(files=REQUIRED_FILES | {"chat_template.jinja": b"text"})) as hub:
        store = connect(tmp_path, hub)
        folder = await store.fetch(await store.resolve("org/tiny"), lambda *_: None)
        assert not [request for request in hub.requests if request.path.endswith(".safetensors")]
    assert (folder, (folder / "chat_template.jinja").read_bytes()) == (tmp_path / "models/org--tiny", b"text")
    assert snapshot_mtimes(tmp_path / ".cache") == before


def test_peers_get_the_pooling_settings_of_a_local_model(tmp_path):
    names = {"modules.json", "sentence_bert_config.json", "config_sentence_transformers.json"}
    assert names <= list_model_files(write_stub_model(tmp_path / "m", **dict.fromkeys(names, b"{}"))).keys()
