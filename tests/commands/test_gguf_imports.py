"""Imported GGUF files, imports made by exo 0.1.0, and cached conversions."""

import filecmp
import json
import re

import numpy as np
import pytest
import trio
from safetensors.numpy import save_file

from exo_cli.engine.store import ModelStore
from exo_cli.engine.store.files import import_model_files
from exo_cli.engine.store.gguf_cache import cache_names
from exo_cli.engine.system.home.paths import find_paths
from tests.engine.inference.smollm import gguf_file
from tests.support.fake_hub import write_stub_model

LEGACY_CONFIG = {
    "model_type": "llama", "hidden_size": 64, "num_hidden_layers": 1, "intermediate_size": 64, "num_attention_heads": 2,
    "num_key_value_heads": 2, "rms_norm_eps": 1e-5, "vocab_size": 64, "rope_theta": 1e4, "rope_traditional": True,
    "tie_word_embeddings": True, "attention_bias": False, "max_position_embeddings": 64, "eos_token_id": 2,
    "bos_token_id": 1,
}  # fmt: skip


def show_model(exo, name):
    return json.loads(exo("models", "show", name, "-o", "json").out)["item"]


@pytest.mark.long
def test_import_keeps_the_gguf(exo, home):
    imported_file = home / "models/me--mine" / gguf_file().name
    assert exo("models", "import", str(gguf_file()), "me/mine").out == f"{imported_file}\n"
    assert filecmp.cmp(imported_file, gguf_file(), shallow=False)
    store = ModelStore(home / "models")
    card = trio.run(store.resolve, "me/mine")
    assert (card.model_id, card.source) == ("me/mine", "gguf")
    assert store.find(card.model_copy(update={"path": "/on/another/node.gguf"})) == imported_file
    assert exo("models", "import", str(gguf_file()), "me/mine").code == 11
    cached = write_stub_model(find_paths().converted / cache_names([imported_file])[-1])
    assert exo("models", "rm", "me/mine").code == 0
    assert not cached.exists()
    assert (imported_file.parent.exists(), gguf_file().exists()) == (False, True)


def test_all_parts_of_a_split_gguf_are_kept_and_counted(exo, home, tmp_path):
    parts = [tmp_path / f"x-0000{i}-of-00003.gguf" for i in (1, 2, 3)]
    for file in (*parts, tmp_path / "unrelated.gguf"):
        file.write_bytes(bytes(10))
    import_model_files(parts[0], home / "models/split", lambda *_: None)
    assert show_model(exo, "split")["total_bytes"] == 30
    (home / "models/split" / parts[1].name).unlink()
    assert show_model(exo, "split")["missing"] == [parts[1].name]


@pytest.mark.parametrize(
    ("config", "dtype", "n_weights", "flagged"),
    [
        pytest.param({}, "float16", 11, True, id="K-quants"),
        pytest.param({}, "uint32", 11, False, id="Q8_0"),
        pytest.param({}, "uint32", 5, True, id="first part only"),
        pytest.param({"quantization_config": {}}, "uint32", 11, True, id="quantized afterwards"),
        pytest.param({"architectures": []}, "float16", 11, False, id="not from GGUF"),
    ],
)
def test_legacy_imports_are_flagged(exo, home, config, dtype, n_weights, flagged):
    folder = write_stub_model(home / "models/old", **{"config.json": json.dumps(LEGACY_CONFIG | config).encode()})
    save_file({f"{i}.weight": np.zeros((2, 2), dtype) for i in range(n_weights)}, folder / "model.safetensors")
    assert ("warning: old may be corrupt" in exo("models").err) is flagged
    item = show_model(exo, "old")
    assert (item["state"], "warning" in item) == ("complete", flagged)


def test_disk_use_counts_each_of_exos_files_once(exo, home, tmp_path):
    mebibytes = {"models/org--x/big.txt": 2, "cache/prefixes/a": 4, "models/lost/b": 8, "data/log/c": 16}
    write_stub_model(home / "models/org--x")
    for name, size in {**mebibytes, tmp_path / "elsewhere/d": 32}.items():
        (home / name).parent.mkdir(parents=True, exist_ok=True)
        with (home / name).open("wb") as file:
            file.truncate(size << 20)
    (home / "models/hard").hardlink_to(home / "models/org--x/big.txt")
    (home / "models/soft").symlink_to(tmp_path / "elsewhere")
    sizes = re.search(r"take (.*): models (.*), caches (.*), other data (.*), stray files (.*)", exo("ls").err).groups()
    assert [int(float(size.removesuffix(" MiB"))) for size in sizes] == [31, 3, 4, 16, 8]  # The stub model has 1 MiB.
    assert f"8.0 MiB  stray  {home}/models/lost\n" in exo("ls", "--cache").err
    assert exo("ls", "--no-headers").err == exo("ls", "-o", "name").err == exo("ls", "org").err == ""


@pytest.mark.usefixtures("home")
def test_cached_conversions_are_listed_and_removable(exo):
    folder = write_stub_model(find_paths().converted / "org--x-0123456789abcdef")
    assert folder.name not in exo("models").out
    assert folder.name in exo("models", "list", "--cache").out
    assert folder.name in exo("models", "-o", "json").out
    assert folder.name in exo("ls", "-o", "jsonl").out
    item = show_model(exo, folder.name)
    assert (item["source"], item["on_disk_bytes"]) == ("cache", sum(file.stat().st_size for file in folder.iterdir()))
    assert exo("models", "rm", folder.name).code == 0
    assert not folder.exists()
