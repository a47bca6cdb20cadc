"""Models with subdirectories: selection, download, import, verification and transfer between peers."""

import json
from contextlib import closing
from dataclasses import asdict

import pytest

from exo_cli.engine.core.errors import BadDataError, InfeasibleError
from exo_cli.engine.core.models.diffusion import card_from_pipeline_config
from exo_cli.engine.core.placement.model_kind import check_capabilities
from exo_cli.engine.store import inventory
from exo_cli.engine.store.files import import_model_files, missing_files
from exo_cli.engine.store.integrity import list_model_files
from exo_cli.engine.store.manifest import Manifest, PartialFile, parse_manifest, prepare_download, read_manifest
from exo_cli.engine.store.peer_transfer import TransferSink, TransferSource
from tests.engine.store.hub.test_download import Downloader
from tests.support.builders import make_place_command, make_state
from tests.support.fake_hub import TOKENIZER, FakeHub, make_safetensors, serve_hub

SHARD, VAE = "text_encoder/model-00002-of-00002.safetensors", "vae/diffusion_pytorch_model.safetensors"
WEIGHTS = (SHARD.replace("2-of", "1-of"), SHARD, VAE.replace("vae", "transformer"), VAE)
NEEDED = {
    "model_index.json": b'{"_class_name": "Flux2KleinPipeline"}',
    "transformer/config.json": b'{"num_layers": 5, "num_single_layers": 20}',
    "vae/config.json": b"{}",
    "tokenizer/tokenizer.json": TOKENIZER,
    **{name: make_safetensors(100, seed) for seed, name in enumerate(WEIGHTS)},
}
UNUSED = ("flux-2-klein-4b.safetensors", "vae/diffusion_pytorch_model.fp16.safetensors", "tokenizer/a.py", "a/b.json")


def write(folder, files):
    for name, content in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_bytes(content)
    return folder


def read(folder):
    return {str(path.relative_to(folder)): path.read_bytes() for path in folder.rglob("[!.]*.*")}


@pytest.fixture
def fetch(tmp_path):
    with serve_hub(FakeHub(files=NEEDED | dict.fromkeys(UNUSED, b"x"))) as hub:
        yield Downloader(hub, tmp_path / "org--tiny")


def test_download_transfer_and_verification(fetch, tmp_path):
    fetch()
    card, manifest = inventory.card_from_path(fetch.folder), read_manifest(fetch.folder)
    assert (card.family, card.n_layers, card.storage_bytes) == ("flux2", 25, 4 * len(NEEDED[VAE]))
    with closing(TransferSink(tmp_path / "peer", manifest)) as sink:
        for name in manifest.files:
            sink.open(name)
            assert sink.append(name, TransferSource(fetch.folder, manifest).read(name, 0))
    assert read(fetch.folder) == read(tmp_path / "peer") == NEEDED
    write(fetch.folder, {VAE: NEEDED[SHARD]})
    assert inventory.verify_checksums(inventory.inspect_path(fetch.folder), lambda *_: None).damaged == (VAE,)


def test_missing_shard_is_detected(fetch, tmp_path):
    del fetch.hub.files[SHARD]
    with pytest.raises(BadDataError, match=SHARD):
        fetch()
    assert missing_files(write(tmp_path / "local", fetch.hub.files)) == [SHARD]


def test_local_folder_is_listed_and_imported(tmp_path):
    folder = write(tmp_path / "local", NEEDED | dict.fromkeys(UNUSED, b"x"))
    assert list_model_files(folder).keys() == NEEDED.keys()
    import_model_files(folder, tmp_path / "imported", lambda *_: None)
    assert read(tmp_path / "imported") == NEEDED


def test_mflux_conversion_is_identified_by_its_weights(tmp_path):
    names = ["double_stream_modulation_img.linear.weight", *(f"transformer_blocks.{i}.w" for i in range(8))]
    files = {f"{component}/0.safetensors": NEEDED[VAE] for component in ("transformer", "text_encoder", "vae")}
    index = json.dumps({"weight_map": dict.fromkeys(names, "0.safetensors")}).encode()
    write(tmp_path, files | {"transformer/model.safetensors.index.json": index, "tokenizer/tokenizer.json": TOKENIZER})
    card = inventory.card_from_path(tmp_path)
    assert (card.family, card.hidden_size) == ("flux2", 4096)


def test_unknown_pipeline_is_rejected_by_its_card():
    card = card_from_pipeline_config("org/m", {"_class_name": "FluxPipeline"}, 1)
    with pytest.raises(InfeasibleError, match="diffusion pipeline 'FluxPipeline'"):
        check_capabilities(make_state(), make_place_command(card, engine="mlx-diffusion"), None)


@pytest.mark.parametrize("name", ["vae/../a", "../vae/a", "/vae/a", "vae/", "vae/.a", "vae/vae/a", "other/a", "/a"])
def test_manifest_rejects_other_paths(name):
    assert parse_manifest(asdict(Manifest("m", "c", {name: 1}, {}))) is None


def test_linked_subfolder_is_not_followed(tmp_path):
    outside, store = write(tmp_path / "outside", {"a.json": b"x"}), tmp_path / "store"
    store.mkdir()
    (store / "vae").symlink_to(outside)
    manifest = Manifest("m", "c", {"vae/a.json": 1}, {})
    assert TransferSource(store, manifest).read("vae/a.json", 0) == b""
    with pytest.raises(OSError, match="symlink"):
        PartialFile(manifest, "vae/a.json", store)
    with pytest.raises(FileExistsError):
        prepare_download(manifest, store)
    assert read(outside) == {"a.json": b"x"}
