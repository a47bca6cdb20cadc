"""Model folders: what is read, what is refused, and in which numbers it is held."""

import json

import mlx.core as mx
import pytest
from mlx.utils import tree_flatten

from exo_cli.engine.core.models.architectures import ARCHITECTURES
from exo_cli.engine.core.tasks import Sampling
from exo_cli.engine.inference import EngineConfig, EngineError, OperationCancelledError, RunnerOptions
from exo_cli.engine.inference.mlx.engine import MlxEngine
from exo_cli.engine.inference.mlx.loader import (
    Precision,
    load_model,
    model_bytes,
    open_model_directory,
    select_precision,
)
from exo_cli.engine.inference.mlx.model_runner import StageSpec
from exo_cli.engine.inference.text.tokenizer import load_tokenizer
from tests.engine.inference.tiny_models import CONFIGS, LAYERS, cut_weights, write_model
from tests.engine.runner.child_harness import an_instance

QUICK = ("gemma3", "llama", "qwen3_moe")
STORED, WIDE = Precision(False, ""), Precision(True, "")


def load(folder, layers=range(LAYERS), precision=STORED, progress=None, cancelled=lambda: False):
    return load_model(
        open_model_directory(folder, folder.parent),
        StageSpec(layers, is_first_rank=layers.start == 0),
        precision,
        progress or (lambda _loaded, _total: None),
        cancelled,
    )


def weights(model):
    return dict(tree_flatten(model.parameters()))


def test_each_known_family_has_a_tiny_model():
    assert set(CONFIGS) == set(ARCHITECTURES)


def test_only_the_layers_of_the_shard_are_held(tmp_path):
    folder = write_model(tmp_path / "m", "llama")
    first, last = load(folder, range(2)), load(folder, range(4, LAYERS))
    assert {name.split(".")[2] for name in weights(first) if ".layers." in name} == {"0", "1"}
    assert {name.split(".")[2] for name in weights(last)} == {"4", "5"}
    assert {name for name in weights(first) if ".layers." not in name} == {
        "model.embed_tokens.weight",
        "model.norm.weight",
        "lm_head.weight",
    }


def test_progress_counts_layers_and_a_load_can_be_called_off(tmp_path):
    folder, seen = write_model(tmp_path / "m", "llama"), []
    load(folder, range(1, 4), progress=lambda loaded, total: seen.append((loaded, total)))
    assert list(dict.fromkeys(seen)) == [(1, 3), (2, 3), (3, 3)]
    with pytest.raises(OperationCancelledError):
        load(folder, progress=lambda loaded, _total: seen.append(loaded), cancelled=lambda: 2 in seen)


@pytest.mark.parametrize(
    "family", [pytest.param(name, marks=[] if name in QUICK else pytest.mark.long) for name in ARCHITECTURES]
)
def test_a_shard_needs_only_its_own_files(tmp_path, family):
    folder = cut_weights(write_model(tmp_path / "m", family), 2)
    whole = weights(load(folder))
    files = dict(enumerate(sorted(folder.glob("*.safetensors")), 1))
    for layers, needed in ((range(2), {1, 4}), (range(2, 5), {2, 3}), (range(5, 6), {3})):
        for number, file in files.items():
            file.rename(file.with_suffix(".safetensors" if number in needed else ".elsewhere"))
        files = dict(enumerate(sorted(folder.glob("model-*")), 1))
        mine = weights(load(folder, layers))
        assert mine
        assert all(mx.array_equal(whole[name], value) for name, value in mine.items())
    with pytest.raises(EngineError, match=r"lacks model-00001-of-00004\.safetensors, model-00002-of"):
        load(folder)


@pytest.mark.parametrize(
    ("advice", "taken"),
    [
        (
            {"temperature": 0.6, "top_p": 0.95, "top_k": 20, "eos_token_id": [1, 2]},
            Sampling(temperature=0.6, top_p=0.95, top_k=20),
        ),
        ({"temperature": "hot", "top_p": 0, "top_k": None, "min_p": 0.1}, Sampling(min_p=0.1)),
        ({}, Sampling()),
    ],
)
def test_what_the_makers_advise_is_taken_as_far_as_it_makes_sense(tmp_path, advice, taken):
    folder = write_model(tmp_path / "m", "llama")
    (folder / "generation_config.json").write_text(json.dumps(advice))
    assert open_model_directory(folder, tmp_path).sampling == taken


@pytest.mark.parametrize("text", ["[]", "{", "[" * 100_000])
def test_advice_that_cannot_be_read_is_named(tmp_path, text):
    folder = write_model(tmp_path / "m", "llama")
    (folder / "generation_config.json").write_text(text)
    with pytest.raises(EngineError, match=r"generation_config\.json is no JSON"):
        open_model_directory(folder, tmp_path)


def test_a_weight_that_is_missing_is_named(tmp_path):
    folder = write_model(tmp_path / "m", "llama")
    everything = mx.load(str(folder / "model.safetensors"))
    everything.pop("model.layers.3.mlp.up_proj.weight")
    mx.save_safetensors(str(folder / "model.safetensors"), everything)
    with pytest.raises(EngineError, match=r"layers\.3\.mlp\.up_proj"):
        load(folder)
    load(folder, range(3))


@pytest.mark.parametrize("family", ["llama", "qwen3_moe", "gemma3"])
def test_packed_weights_become_float32(tmp_path, family):
    folder = write_model(tmp_path / "m", family, packed=True)
    packed, wide = load(folder), load(folder, precision=WIDE)
    assert {str(value.dtype) for value in weights(wide).values()} == {"mlx.core.float32"}
    assert 2 * model_bytes(packed) < model_bytes(wide)
    prompt = mx.array([[1, 2, 3, 4]])
    assert mx.allclose(packed(prompt), wide(prompt), atol=1e-3).item()


@pytest.mark.parametrize("family", ["llama", "qwen3_moe", "gemma3"])
def test_what_goes_through_packed_weights_is_float32(tmp_path, family):
    """On a CPU a prompt took up to 35 times as long in 16 bits, in which the scales of most packed models are."""
    folder = write_model(tmp_path / "m", family, packed=True)
    narrow = {
        name: value.astype(mx.bfloat16) if mx.issubdtype(value.dtype, mx.floating) else value
        for name, value in mx.load(str(folder / "model.safetensors")).items()
    }
    mx.save_safetensors(str(folder / "model.safetensors"), narrow)
    model = load(folder)
    assert {str(value.dtype) for name, value in weights(model).items() if name.endswith("scales")} == {
        "mlx.core.bfloat16"
    }
    assert model(mx.array([[1, 2, 3, 4]])).dtype == mx.float32


def test_half_weights_are_widened_too(tmp_path):
    folder = write_model(tmp_path / "m", "qwen3")
    half = {name: value.astype(mx.float16) for name, value in mx.load(str(folder / "model.safetensors")).items()}
    mx.save_safetensors(str(folder / "model.safetensors"), half)
    model = load(folder, precision=WIDE)
    assert model_bytes(model) == 2 * sum(value.nbytes for value in half.values())


@pytest.mark.long
def test_a_family_that_is_not_in_the_table_is_loaded_whole(tmp_path):
    folder = write_model(tmp_path / "m", "qwen2")
    config = json.loads((folder / "config.json").read_text())
    known = load(folder)
    config["model_type"] = "iquestcoder"  # mlx_lm says that these are llama models
    (folder / "config.json").write_text(json.dumps(config))
    everything = mx.load(str(folder / "model.safetensors"))
    mx.save_safetensors(str(folder / "model.safetensors"), {n: v for n, v in everything.items() if ".bias" not in n})
    model = load(folder)
    assert len(weights(model)) < len(weights(known))


@pytest.mark.long
@pytest.mark.parametrize(
    ("change", "words"),
    [
        ({"model_file": "evil.py"}, "brings program code of its own"),
        ({"model_type": "no_such"}, "not supported"),
        ({"intermediate_size": 64}, "do not fit"),
    ],
)
def test_what_cannot_be_loaded_is_refused_in_one_sentence(tmp_path, change, words):
    folder = write_model(tmp_path / "m", "llama")
    config = {**json.loads((folder / "config.json").read_text()), **change}
    (folder / "config.json").write_text(json.dumps(config))
    with pytest.raises(EngineError, match=words):
        load(folder)


@pytest.mark.parametrize("text", [None, "{", "[]"])
def test_a_config_that_cannot_be_read_is_refused(tmp_path, text):
    folder = write_model(tmp_path / "m", "llama")
    (folder / "config.json").unlink()
    if text is not None:
        (folder / "config.json").write_text(text)
    with pytest.raises(EngineError, match=r"config\.json"):
        load(folder)


def test_a_tokenizer_with_code_of_its_own_is_refused(tmp_path):
    folder = write_model(tmp_path / "m", "llama")
    (folder / "tokenizer_config.json").write_text(json.dumps({"auto_map": {"AutoTokenizer": ["evil.Tokenizer", None]}}))
    with pytest.raises(EngineError, match="--trust-remote-code"):
        load_tokenizer(folder, CONFIGS["llama"])


def test_a_truncated_weight_file_is_refused(tmp_path):
    folder = write_model(tmp_path / "m", "llama")
    file = folder / "model.safetensors"
    file.write_bytes(file.read_bytes()[:100])
    with pytest.raises(EngineError, match="cannot be read"):
        load(folder)


def test_the_choice_of_numbers_says_why():
    assert select_precision("stored").note == "weights as stored: asked for"
    assert select_precision("float32").float32
    automatic = select_precision("auto")
    assert not automatic.float32
    assert automatic.note.startswith("weights as stored, computed ")


@pytest.mark.parametrize(
    ("order", "asked", "is_wide"), [("auto", "stored", False), ("auto", "float32", True), ("stored", "float32", False)]
)
def test_a_node_can_say_how_weights_are_held(tmp_path, order, asked, is_wide):
    """But where a model was placed without room for more, it has no more."""
    instance = an_instance("mlx")
    own = RunnerOptions(tmp_path, cpu_dtype=asked)
    engine = MlxEngine(EngineConfig(instance, instance.shards[0], 1, order, *own), "")
    assert engine._negotiate_precision().float32 == is_wide


def test_stale_index_loads_the_same_weights(tmp_path):
    folder = write_model(tmp_path / "m", "llama")
    expected = weights(load(folder))
    stale = dict.fromkeys(expected, "model-00001-of-00005.safetensors")
    (folder / "model.safetensors.index.json").write_text(json.dumps({"weight_map": stale}))
    actual = weights(load(folder))
    assert all(mx.array_equal(actual[name], value) for name, value in expected.items())
