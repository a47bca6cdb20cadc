"""Catalog entries match mlx-lm's weight sizes and resolve by unique short names."""

import json
import re
from collections import Counter
from importlib.resources import files

import pytest

from exo_cli.engine.core.ids import validate_model_name
from exo_cli.engine.core.models.gguf_layout import with_gguf_layout
from exo_cli.engine.core.models.hub_names import gguf_variants, match_gguf_tag, parse_hub_name
from exo_cli.engine.inference.mlx_lm_imports import build_model
from exo_cli.engine.store import ModelStore
from exo_cli.engine.store.catalogue import load_catalog, resolve_short_name
from tests.support.fake_hub import write_imported_model, write_stub_model
from tests.support.real_width_ggufs import RECENT_RECIPES, read_real_width_model
from tests.support.tiers import sample

# Fields that mlx-lm requires but that do not affect size.
_CONFIG_DEFAULTS = {
    "rms_norm_eps": 1e-5,
    "rope_theta": 10000.0,
    "rope_scaling": None,
    "partial_rotary_factor": 1.0,
    "norm_topk_prob": True,
    "n_group": 1,
    "topk_group": 1,
}
_UNIFORM_LAYERS = {"gemma2", "gemma3_text", "llama", "mistral", "phi3", "qwen2", "qwen3", "qwen3_moe"}
ROWS = json.loads((files("exo_cli.engine.store") / "catalogue.json").read_bytes())


def tensor_bytes(config):
    """Return the weight size in mlx-lm, extrapolated from one- and two-layer models if all layers are alike."""
    if config["model_type"] not in _UNIFORM_LAYERS:
        return _parameter_bytes(config)
    one_layer, two_layers = (_parameter_bytes(config | {"num_hidden_layers": count}) for count in (1, 2))
    return one_layer + (config["num_hidden_layers"] - 1) * (two_layers - one_layer)


def _parameter_bytes(config):
    """Sum the parameter sizes without evaluating the lazy arrays."""
    from mlx import core, nn
    from mlx.utils import tree_flatten

    model = build_model(_CONFIG_DEFAULTS | config)
    model.set_dtype(core.bfloat16)
    if "quantization" in config:
        nn.quantize(model, **{"group_size": 64} | config["quantization"])
    return sum(array.nbytes for _, array in tree_flatten(model.parameters()))


@pytest.mark.long
@pytest.mark.parametrize(
    "row", [row for row in ROWS if "bytes" in row and "embedding" not in row["purposes"]], ids=lambda row: row["name"]
)
def test_catalog_entry_is_consistent_with_mlx_lm(row):
    name = row["name"]
    card = load_catalog()[name].card
    assert load_catalog()[name].storage_bytes == tensor_bytes(row["config"]) + row.get("extra_bytes", 0)
    assert row.get("extra_bytes", 0) < max(0.1 * row["bytes"], 1 << 30), "an encoder, or a few wider layers"
    assert card.n_heads % card.n_kv_heads == 0
    assert (card.hidden_size % 64, row["config"].get("head_dim", 0) % 32) == (0, 0)
    assert 0 < card.embedding_bytes < card.storage_bytes
    assert not validate_model_name(name)
    assert not validate_model_name(card.model_id)
    precision = re.search(r"(\d)bit|(?:mxfp|:q)(\d)", card.model_id.lower())
    # Kimi K2.5 was released with 4-bit experts, so its name has no suffix.
    assert card.bits == (int(precision[1] or precision[2]) if precision else 4 if name == "kimi-k2.5" else None)


@pytest.mark.long
def test_purposes_match_capabilities():
    for entry in load_catalog().values():
        assert re.fullmatch(r"20\d\d-(0[1-9]|1[0-2])", entry.released)
        assert set() < set(entry.purposes) <= {"chat", "code", "agent", "vision", "embedding"}
        for capability in ("vision", "embedding"):
            is_supported = any(card.supports(capability) for card in filter(None, (entry.card, entry.gguf_card)))
            assert (capability in entry.purposes) == is_supported, entry.name


def test_names_are_unique():
    repositories = Counter(entry.repository.lower() for entry in load_catalog().values())
    assert set(repositories.values()) == {1}
    assert all(name == name.lower() and "/" not in name for name in load_catalog())


@pytest.mark.parametrize(
    ("name", "repository"),
    [
        ("llama3.2-1b", "mlx-community/Llama-3.2-1B-Instruct-4bit"),
        ("llama3.2-1b-8bit", "mlx-community/Llama-3.2-1B-Instruct-8bit"),
        ("qwen3-4b@main", "mlx-community/Qwen3-4B-4bit@main"),
        ("smollm2", "HuggingFaceTB/SmolLM2-135M-Instruct"),
        ("org/name@main", "org/name@main"),
    ],
)
def test_short_name_resolves_to_repository(name, repository):
    assert resolve_short_name(name) == repository


async def test_model_imported_before_its_name_entered_the_catalog_keeps_it(tmp_path):
    folder = write_imported_model(tmp_path / "models/gpt-oss-20b")
    store = ModelStore(tmp_path / "models", {"HOME": str(tmp_path), "EXO_OFFLINE": "1"})
    assert store.find(await store.resolve("gpt-oss-20b")) == folder
    assert store.remove("gpt-oss-20b") == [folder]


async def test_local_copy_takes_precedence_over_catalog_card(tmp_path):
    """The card uses the repository name because other nodes may have a different catalog."""
    folder = write_stub_model(tmp_path / "models/mlx-community--Qwen3-4B-4bit")
    store = ModelStore(tmp_path / "models", {"HOME": str(tmp_path), "EXO_OFFLINE": "1"})
    card = await store.resolve("qwen3-4b")
    assert (card.model_id, card.n_layers) == ("mlx-community/Qwen3-4B-4bit", 2)
    assert store.find(card) == folder == store.models("qwen3-4b")[0].folder
    assert await store.resolve("mlx-community/Qwen3-4B-4bit") == card
    assert "qwen3-4b" in store.names()


USER_ROW = {
    "repository": "acme/Coder-4bit",
    "gguf": "acme/Coder-GGUF:Q4_K_M",
    "bytes": 10**9,
    "config": ROWS[0]["config"],
}


@pytest.fixture
def user_catalog(tmp_path, monkeypatch):
    monkeypatch.setenv("EXO_HOME", str(tmp_path))
    load_catalog.cache_clear()
    yield tmp_path / "catalog.json"
    load_catalog.cache_clear()


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_user_adds_and_replaces_entries(user_catalog, encoding):
    user_catalog.write_text(json.dumps({"coder": USER_ROW, "qwen3-4b": USER_ROW}), encoding=encoding)
    assert resolve_short_name("coder") == resolve_short_name("qwen3-4b") == "acme/Coder-4bit"
    assert load_catalog()["coder"].gguf_card.model_id == USER_ROW["gguf"]
    assert len(load_catalog()) == len(ROWS) + 1


@pytest.mark.parametrize(
    "change",
    [{"bytes": "1"}, {"bytes": -1}, {"size": 1}, {"config": {"model_type": "x"}}, {"purposes": [1]}, {"gguf": "../x"}],
)
def test_invalid_user_catalog_is_ignored_with_a_warning(user_catalog, change, capsys):
    user_catalog.write_text(json.dumps({"coder": USER_ROW | change}))
    assert len(load_catalog()) == len(ROWS)
    [line] = capsys.readouterr().err.splitlines()
    assert "catalog.json: 'coder': " in line


@pytest.mark.parametrize("encoding", ["utf-8", "utf-16", "utf-16-le"])
def test_name_in_a_broken_user_catalog_does_not_mean_the_builtin_model(user_catalog, encoding):
    user_catalog.write_text(json.dumps({"qwen3-4b": USER_ROW}) + ",", encoding=encoding)
    assert resolve_short_name("qwen3-4b") == "qwen3-4b"
    assert len(load_catalog()) == len(ROWS) - 1


def summarize_layout(layout):
    layers = layout.layers
    return {
        "weights for a card": sum(layer.dense_bytes for layer in layers) + layout.output_bytes,
        "experts": sum(layer.expert_bytes for layer in layers),
        "table": layout.lazy_bytes,
        "full caches": sum(layer.kv_size for layer in layers if not layer.window),
        "sliding caches": sum(layer.kv_size * layer.window for layer in layers if layer.window),
        "states": sum(layer.state_size for layer in layers),
        "cache of the MTP head": layout.draft_head.kv_size if layout.draft_head else 0,
    }


@pytest.mark.parametrize("name", sample(list(RECENT_RECIPES), "qwen4-35b-a3b"))
def test_gguf_estimate_agrees_with_the_header(name):
    entry = load_catalog()[name]
    estimated = (entry.gguf_card or entry.card).gguf_layout
    read = with_gguf_layout(*read_real_width_model(name)).gguf_layout
    assert summarize_layout(estimated) == pytest.approx(summarize_layout(read), rel=0.1)
    assert estimated.activation_size < 2.5 * read.activation_size, "llama.cpp has no logits for a prompt"


@pytest.mark.parametrize(
    ("name", "file"),
    [
        ("qwen4-35b-a3b", "UD-Q4_K_XL/Qwen4-35B-A3B-UD-Q4_K_XL-00001-of-00002.gguf"),
        ("qwen3.8-flash-next-2bit", "Q2_0/Qwen3.8-Flash-Next-GSQ-RCO-Q2_0-00001-of-00002.gguf"),
        ("qwen3.8-flash-next-3bit", "IQ3_XXS/Qwen3.8-Flash-Next-GSQ-RCO-IQ3_XXS-00001-of-00002.gguf"),
        ("glimmer1.5-30b", "Muse-Glimmer-1.5-30B-UD-Q4_K_XL.gguf"),
    ],
)
def test_tag_selects_the_published_file(name, file):
    others = ["MTP/mtp-Qwen4-35B-A3B-Q8_0.gguf", "dflash-Muse-Glimmer-1.5-30B-Q4_K_M.gguf", "mmproj-BF16.gguf"]
    repository, tag, _ = parse_hub_name(load_catalog()[name].model_ids[-1])
    variants = gguf_variants([file, file.replace("00001-of", "00002-of"), *others])
    assert [variants[variant] for variant in match_gguf_tag(list(variants), tag, repository)] == [file]
