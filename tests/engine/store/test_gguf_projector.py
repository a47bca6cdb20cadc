"""Image projectors of GGUF models: pairing, downloads, sharing, and copies from before they were supported."""

from types import SimpleNamespace

import pytest

from exo_cli.engine.core.errors import BadDataError
from exo_cli.engine.core.placement.capability_match import served_capabilities
from exo_cli.engine.core.state import State
from exo_cli.engine.rpc.handlers.models import ModelImportHandlers
from exo_cli.engine.rpc.server import discard_event
from exo_cli.engine.store.gguf_projector import find_projector
from exo_cli.engine.store.inventory import read_capabilities
from exo_cli.engine.store.manifest import Manifest
from exo_cli.engine.store.pinned import list_pinned_files
from tests.engine.core.test_gguf import (
    STRING,
    UINT32,
    make_gguf,
    make_metadata,
    pack_metadata_entry,
    pack_string,
    pack_tensor_info,
)
from tests.engine.node.test_model_sharing import Cluster
from tests.engine.store.test_external_gguf import write_file, write_ollama_model
from tests.engine.store.test_locations import make_store
from tests.engine.store.test_ollama_settings import create_model
from tests.support.fake_hub import COMMIT, FakeHub, serve_hub, sha256


def make_projector(name="Tiny VL", width=64, *, is_legacy=False, encoder="vision"):
    metadata = {"general.architecture": (STRING, "clip"), "general.name": (STRING, name)}
    metadata |= {"clip.vision.projection_dim": (UINT32, 768 if is_legacy else width)}
    metadata |= {} if is_legacy else {"general.type": (STRING, "mmproj")}
    entries = [pack_metadata_entry(key, *value) for key, value in metadata.items()]
    entries.append(pack_string(f"clip.has_{encoder}_encoder") + b"\7\0\0\0\1")
    return make_gguf(entries, [pack_tensor_info("mm.2.bias", (width,), 0, 0)])


MODEL, PROJECTOR = make_gguf(make_metadata(general__name=(STRING, "tiny-vl"))), make_projector()
REPOSITORY = {"tiny-Q8_0.gguf": MODEL, "mmproj-F32.gguf": PROJECTOR + b"\0", "mmproj-F16.gguf": PROJECTOR}


def ignore_progress(*_):
    pass


@pytest.mark.parametrize(
    ("others", "expected"),
    [
        ({"mmproj-F32.gguf": PROJECTOR, "mmproj-F16.gguf": PROJECTOR, "other.gguf": MODEL}, "mmproj-F16.gguf"),
        ({"mmproj-F16.gguf": b"<html>", "mmproj-F32.gguf": PROJECTOR}, "mmproj-F32.gguf"),
        ({"Tiny.mmproj-f16.gguf": make_projector("Base"), "other.gguf": MODEL}, "Tiny.mmproj-f16.gguf"),
        ({"mmproj-model-f16.gguf": make_projector("vit", is_legacy=True)}, "mmproj-model-f16.gguf"),
        ({"mmproj-model-f16.gguf": make_projector("vit", is_legacy=True), "other.gguf": MODEL}, None),
        ({"mmproj-model-f16.gguf": make_projector("vit", 96, is_legacy=True)}, None),
        ({"mmproj-other-f16.gguf": make_projector("vit", is_legacy=True)}, None),
        ({"mmproj-F16.gguf": make_projector("Other")}, None),
        ({"mmproj-tiny-F16.gguf": make_projector(width=96)}, None),
        ({"mmproj-tiny-F16.gguf": make_projector(encoder="audio")}, None),
    ],
)
def test_projector_needs_the_models_width_and_name(tmp_path, others, expected):
    for name, content in others.items():
        write_file(tmp_path / name, content)
    assert find_projector(write_file(tmp_path / "tiny-Q8_0.gguf", MODEL)) == (expected and tmp_path / expected)


def test_projector_is_found_above_a_quantizations_directory_only(tmp_path):
    projector = write_file(tmp_path / "mmproj-F16.gguf", PROJECTOR)
    assert find_projector(write_file(tmp_path / "Q8_0/tiny-Q8_0.gguf", MODEL)) == projector
    assert find_projector(write_file(tmp_path / "other/tiny-Q8_0.gguf", MODEL)) is None


async def test_ollama_projector_layer_is_listed_verified_and_imported(tmp_path):
    blob = write_ollama_model(tmp_path)
    projector = write_file(blob.with_name(f"sha256-{sha256(PROJECTOR)}"), PROJECTOR)
    layers = [
        {"mediaType": f"application/vnd.ollama.image.{kind}", "digest": file.name.replace("-", ":")}
        for kind, file in (("model", blob), ("projector", projector))
    ]
    write_ollama_model(tmp_path, layers=layers)
    node = SimpleNamespace(node_id="a", state=State(), store=make_store(tmp_path))
    assert node.store.verify("ollama/tiny:3B", ignore_progress).intact == (blob.name, projector.name)
    await ModelImportHandlers(node).import_model({"path": str(blob), "model": "mine"}, discard_event)
    assert (await node.store.resolve("mine")).projector_bytes == len(PROJECTOR)
    assert node.store.models("mine")[0].present_bytes == blob.stat().st_size + len(PROJECTOR)


async def test_ollama_names_that_share_weights_keep_their_own_projector(tmp_path):
    projectors = {"first": PROJECTOR, "second": make_projector("Tuned for X-rays")}
    for name, projector in projectors.items():
        create_model(tmp_path, name, MODEL, projector=projector)
    create_model(tmp_path, "text", MODEL)
    store = make_store(tmp_path)
    blob = tmp_path / f".ollama/models/blobs/sha256-{sha256(MODEL)}"
    for name, projector in projectors.items():
        card = await store.resolve(f"ollama/{name}")
        assert card.projector_bytes == len(projector)
        assert {file.read_bytes() for file in list_pinned_files(card, blob).values()} == {MODEL, projector}
    assert (await store.resolve("ollama/text")).projector_bytes is None
    assert "vision" not in read_capabilities(blob, "ollama/text")
    assert find_projector(blob) is None


async def test_folder_is_shared_with_its_projector(tmp_path):
    cluster = Cluster(SimpleNamespace(url="http://127.0.0.1:1"), tmp_path)
    for node_id in "ab":
        cluster.join(node_id, EXO_OFFLINE="1")
    a, b = cluster.nodes.values()
    model = write_file(tmp_path / "vl/tiny.gguf", MODEL)
    text_card = await a.add_digest(await a.resolve(str(model.parent)))
    projector = write_file(tmp_path / "vl/mmproj-F16.gguf", PROJECTOR)
    card = await a.add_digest(await a.resolve(str(model.parent)))
    assert (card.projector_bytes, card.storage_bytes) == (len(PROJECTOR), text_card.storage_bytes)
    assert a.find(text_card) == a.find(card) == model
    assert [served_capabilities(card, engine, ()) for engine in ("mlx", "llamacpp")] == [
        ("completion",),
        read_capabilities(model),
    ]
    assert read_capabilities(model) == ("completion", "vision")
    remote_card = card.model_copy(update={"path": "/absent/tiny.gguf"})
    assert await b.gguf_headers(remote_card) == await a.gguf_headers(card)
    replica = await b.fetch(remote_card, ignore_progress)
    assert (replica.read_bytes(), find_projector(replica).read_bytes()) == (MODEL, PROJECTOR)
    with pytest.raises(BadDataError, match="image projector"):
        await a.resolve(str(projector))


@pytest.mark.long
async def test_hub_projector_is_added_to_a_download_of_an_earlier_release(tmp_path):
    with serve_hub(FakeHub(files=REPOSITORY)) as hub:
        cluster = Cluster(hub, tmp_path)
        cluster.join("new")
        card = await cluster.nodes["new"].resolve("org/tiny")
        hub.requests.clear()
        folder = cluster.join("old")
        model = write_file(folder / "tiny-Q8_0.gguf", MODEL)
        Manifest("org/tiny", COMMIT, {model.name: len(MODEL)}, {model.name: sha256(MODEL)}).write(folder)
        old = cluster.nodes["old"]
        old_card = await old.resolve("org/tiny")
        assert (old_card.projector_bytes, await old.fetch(old_card, ignore_progress), hub.requests) == (None, model, [])

        assert (card.projector_bytes, card.supports("vision"), old.find(card)) == (len(PROJECTOR), True, None)
        assert find_projector(await old.fetch(card, ignore_progress)) == folder / "mmproj-F16.gguf"
    assert (await old.resolve("org/tiny"), old.find(old_card)) == (card, model)
    assert old.verify("org/tiny", ignore_progress).intact == ("mmproj-F16.gguf", model.name)
    shared = await cluster.nodes["new"].fetch(card, ignore_progress)
    assert (shared.name, find_projector(shared).read_bytes()) == (model.name, PROJECTOR)
    assert old.remove("org/tiny") == [folder]
