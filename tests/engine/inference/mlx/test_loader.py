"""Model loading: shard selection, validation and weight precision."""

import json

import mlx.core as mx
import pytest
from mlx import nn
from mlx.utils import tree_flatten

from exo_cli.engine.core.cards import card_from_config
from exo_cli.engine.core.models.architectures import BASELINE_ARCHITECTURES
from exo_cli.engine.core.placement.memory import estimate_memory
from exo_cli.engine.core.sampling import Sampling
from exo_cli.engine.inference import EngineConfig, EngineError, OperationCancelledError, RunnerOptions
from exo_cli.engine.inference.mlx.loading.loader import (
    Precision,
    compute_in_weight_dtype,
    load_model,
    model_bytes,
    open_model_directory,
    select_precision,
)
from exo_cli.engine.inference.mlx.loading.shard_loader import negotiate_precision, reserved_cache_budget
from exo_cli.engine.inference.mlx.model_runner import StageSpec
from exo_cli.engine.inference.text.tokenizer import load_tokenizer
from tests.engine.inference.tiny_models import CONFIGS, LAYERS, split_weights
from tests.engine.runner.child_harness import make_instance
from tests.support.tiers import sample, sample_first
from tests.support.tiny_architectures import write_tiny_model

STORED, FLOAT32 = Precision(False, ""), Precision(True, "")


def load_shard(folder, layers=range(LAYERS), precision=STORED, progress=None, cancelled=lambda: False):
    return load_model(
        open_model_directory(folder, folder.parent),
        StageSpec(layers, is_first_rank=layers.start == 0),
        precision,
        progress or (lambda _loaded, _total: None),
        cancelled,
    )


def flatten_weights(model):
    return dict(tree_flatten(model.parameters()))


def test_only_shard_layers_are_loaded(tmp_path):
    folder = write_tiny_model(tmp_path / "m", "llama", narrow=True)
    first, last = load_shard(folder, range(2)), load_shard(folder, range(4, LAYERS))
    assert {name.split(".")[2] for name in flatten_weights(first) if ".layers." in name} == {"0", "1"}
    assert {name.split(".")[2] for name in flatten_weights(last)} == {"4", "5"}
    assert {name for name in flatten_weights(first) if ".layers." not in name} == {
        "model.embed_tokens.weight",
        "model.norm.weight",
        "lm_head.weight",
    }


def test_load_reports_layer_progress_and_can_be_cancelled(tmp_path):
    folder, updates = write_tiny_model(tmp_path / "m", "llama", narrow=True), []
    load_shard(folder, range(1, 4), progress=lambda loaded, total: updates.append((loaded, total)))
    assert list(dict.fromkeys(updates)) == [(1, 3), (2, 3), (3, 3)]
    with pytest.raises(OperationCancelledError):
        load_shard(folder, progress=lambda loaded, _total: updates.append(loaded), cancelled=lambda: 2 in updates)


@pytest.mark.parametrize(
    "architecture",
    sample(
        BASELINE_ARCHITECTURES,
        "llama",
        long=("cohere2", "gemma3", "gpt_oss", "mistral3", "mixtral", "phi3", "qwen3_moe"),
        rest=pytest.mark.numerics,
    ),
)
def test_shard_needs_only_its_own_files(tmp_path, architecture):
    folder = split_weights(write_tiny_model(tmp_path / "m", architecture, narrow=True), 2)
    all_weights = flatten_weights(load_shard(folder))
    files = dict(enumerate(sorted(folder.glob("*.safetensors")), 1))
    for layers, needed in ((range(2), {1, 4}), (range(2, 5), {2, 3}), (range(5, 6), {3})):
        for number, file in files.items():
            file.rename(file.with_suffix(".safetensors" if number in needed else ".elsewhere"))
        files = dict(enumerate(sorted(folder.glob("model-*")), 1))
        shard_weights = flatten_weights(load_shard(folder, layers))
        assert shard_weights
        assert all(mx.array_equal(all_weights[name], value) for name, value in shard_weights.items())
    with pytest.raises(EngineError, match=r"is missing model-00001-of-00004\.safetensors, model-00002-of"):
        load_shard(folder)


@pytest.mark.parametrize(
    ("config", "expected"),
    [
        (
            {"temperature": 0.6, "top_p": 0.95, "top_k": 20, "eos_token_id": [1, 2]},
            Sampling(temperature=0.6, top_p=0.95, top_k=20),
        ),
        ({"temperature": "hot", "top_p": 0, "top_k": None, "min_p": 0.1}, Sampling(min_p=0.1)),
        ({}, Sampling()),
        ({"do_sample": False, "temperature": 0.6, "top_k": 20}, Sampling(temperature=0, top_k=20)),
        ({"do_sample": True, "repetition_penalty": 1.05, "max_new_tokens": 20}, Sampling(repetition_penalty=1.05)),
    ],
)
def test_only_valid_generation_config_values_become_defaults(tmp_path, config, expected):
    folder = write_tiny_model(tmp_path / "m", "llama", narrow=True)
    (folder / "generation_config.json").write_text(json.dumps(config))
    assert open_model_directory(folder, tmp_path).sampling == expected


@pytest.mark.parametrize("text", ["[]", "{", "[" * 100_000])
def test_invalid_generation_config_error_names_file(tmp_path, text):
    folder = write_tiny_model(tmp_path / "m", "llama", narrow=True)
    (folder / "generation_config.json").write_text(text)
    with pytest.raises(EngineError, match=r"generation_config\.json(:\d+)*: (invalid JSON|expected a JSON object)"):
        open_model_directory(folder, tmp_path)


def test_missing_weight_error_names_tensor(tmp_path):
    folder = write_tiny_model(tmp_path / "m", "llama", narrow=True)
    tensors = mx.load(str(folder / "model.safetensors"))
    tensors.pop("model.layers.3.mlp.up_proj.weight")
    mx.save_safetensors(str(folder / "model.safetensors"), tensors)
    with pytest.raises(EngineError, match=r"layers\.3\.mlp\.up_proj"):
        load_shard(folder)
    load_shard(folder, range(3))


@pytest.mark.parametrize("architecture", sample_first(["llama", "qwen3_moe", "gemma3"]))
def test_quantized_weights_dequantize_to_float32(tmp_path, architecture):
    folder = write_tiny_model(tmp_path / "m", architecture, narrow=True, quantized=True)
    quantized, dequantized = load_shard(folder), load_shard(folder, precision=FLOAT32)
    assert {str(value.dtype) for value in flatten_weights(dequantized).values()} == {"mlx.core.float32"}
    assert 2 * model_bytes(quantized) < model_bytes(dequantized)
    prompt = mx.array([[1, 2, 3, 4]])
    assert mx.allclose(quantized(prompt), dequantized(prompt), atol=1e-5).item()


@pytest.mark.parametrize("architecture", sample_first(["llama", "qwen3_moe", "gemma3"]))
def test_quantized_model_uses_float32_activations(tmp_path, architecture):
    """Most quantized models have 16-bit scales, and 16-bit CPU prefill is up to 35 times slower."""
    folder = write_tiny_model(tmp_path / "m", architecture, narrow=True, quantized=True)
    bfloat16_weights = {
        name: value.astype(mx.bfloat16) if mx.issubdtype(value.dtype, mx.floating) else value
        for name, value in mx.load(str(folder / "model.safetensors")).items()
    }
    mx.save_safetensors(str(folder / "model.safetensors"), bfloat16_weights)
    model = load_shard(folder)
    assert {str(value.dtype) for name, value in flatten_weights(model).items() if name.endswith("scales")} == {
        "mlx.core.bfloat16"
    }
    assert model(mx.array([[1, 2, 3, 4]])).dtype == mx.float32


def test_float16_weights_upcast_to_float32(tmp_path):
    folder = write_tiny_model(tmp_path / "m", "qwen3", narrow=True)
    half = {name: value.astype(mx.float16) for name, value in mx.load(str(folder / "model.safetensors")).items()}
    mx.save_safetensors(str(folder / "model.safetensors"), half)
    model = load_shard(folder, precision=FLOAT32)
    assert model_bytes(model) == 2 * sum(value.nbytes for value in half.values())


@pytest.mark.long
def test_unlisted_architecture_loads_through_mlx_lm(tmp_path):
    folder = write_tiny_model(tmp_path / "m", "qwen2")
    config = json.loads((folder / "config.json").read_text())
    native = load_shard(folder)
    config["model_type"] = "iquestcoder"  # mlx-lm maps this type to llama.
    (folder / "config.json").write_text(json.dumps(config))
    tensors = mx.load(str(folder / "model.safetensors"))
    mx.save_safetensors(str(folder / "model.safetensors"), {n: v for n, v in tensors.items() if ".bias" not in n})
    model = load_shard(folder)
    assert len(flatten_weights(model)) < len(flatten_weights(native))


@pytest.mark.long
@pytest.mark.parametrize(
    ("overrides", "message"),
    [
        ({"model_file": "evil.py"}, "requires remote code"),
        ({"model_type": "no_such"}, "not supported"),
        ({"intermediate_size": 64}, "do not match its config"),
    ],
)
def test_unloadable_model_is_rejected_with_reason(tmp_path, overrides, message):
    folder = write_tiny_model(tmp_path / "m", "llama", narrow=True)
    config = {**json.loads((folder / "config.json").read_text()), **overrides}
    (folder / "config.json").write_text(json.dumps(config))
    with pytest.raises(EngineError, match=message):
        load_shard(folder)


@pytest.mark.parametrize("text", [None, "{", "[]"])
def test_missing_or_invalid_config_is_rejected(tmp_path, text):
    folder = write_tiny_model(tmp_path / "m", "llama", narrow=True)
    (folder / "config.json").unlink()
    if text is not None:
        (folder / "config.json").write_text(text)
    with pytest.raises(EngineError, match=r"config\.json"):
        load_shard(folder)


def test_tokenizer_with_remote_code_is_rejected(tmp_path):
    folder = write_tiny_model(tmp_path / "m", "llama", narrow=True)
    (folder / "tokenizer_config.json").write_text(json.dumps({"auto_map": {"AutoTokenizer": ["evil.Tokenizer", None]}}))
    with pytest.raises(EngineError, match="--trust-remote-code"):
        load_tokenizer(folder, CONFIGS["llama"])


def test_truncated_weight_file_is_rejected(tmp_path):
    folder = write_tiny_model(tmp_path / "m", "llama", narrow=True)
    file = folder / "model.safetensors"
    file.write_bytes(file.read_bytes()[:100])
    with pytest.raises(EngineError, match="cannot be read"):
        load_shard(folder)


@pytest.mark.cpu_path
def test_precision_selection_includes_reason():
    assert select_precision("stored").note == "weights as stored: requested"
    assert select_precision("float32").float32
    automatic = select_precision("auto")
    assert not automatic.float32
    assert automatic.note.startswith("weights as stored, computed ")


@pytest.mark.cpu_path
@pytest.mark.parametrize(
    ("assigned", "cpu_dtype", "is_float32"),
    [("auto", "stored", False), ("auto", "float32", True), ("stored", "float32", False)],
)
def test_cpu_dtype_option_selects_precision(tmp_path, assigned, cpu_dtype, is_float32):
    """A placement that reserved memory only for the stored weights overrides the option."""
    instance = make_instance("mlx")
    options = RunnerOptions(tmp_path, cpu_dtype=cpu_dtype)
    config = EngineConfig(instance, instance.shards[0], 1, assigned, *options)
    assert negotiate_precision(config, None).float32 == is_float32


@pytest.mark.parametrize(
    ("dtype", "quantized"), sample_first([("float16", True), ("bfloat16", False), ("float32", False)])
)
def test_float32_norms_are_cast_to_the_weight_dtype(tmp_path, dtype, quantized):
    model, prompt = (
        load_shard(write_tiny_model(tmp_path / "m", "llama", narrow=True, dtype=dtype, quantized=quantized)),
        mx.array([[1, 2]]),
    )
    model.apply(lambda value: value.astype(mx.float32) if value.ndim == 1 else value)
    expected = model(prompt)
    compute_in_weight_dtype(model)
    logits = model(prompt)
    assert (expected.dtype, logits.dtype) == (mx.float32, getattr(mx, dtype))
    assert mx.allclose(logits, expected, atol={"float16": 0.02, "bfloat16": 0.1, "float32": 1e-5}[dtype]).item()


@pytest.mark.parametrize("name", ["A_log", "e_score_correction_bias", "expert_bias"])
def test_sensitive_parameter_stays_float32_in_a_model_without_a_cast_predicate(name):
    model = nn.Linear(4, 4)
    model.weight = model.weight.astype(mx.float16)
    model[name] = mx.ones(4)
    compute_in_weight_dtype(model)
    assert (model.bias.dtype, model[name].dtype) == (mx.float16, mx.float32)


@pytest.mark.parametrize("on_gpu", [False, True])
def test_kv_cache_budget_equals_the_reservation(on_gpu):
    card = card_from_config("m", CONFIGS["gpt_oss"], 0)
    instance = make_instance("mlx", layers=card.n_layers).model_copy(update={"model_card": card})
    cost = estimate_memory(card, "mlx", instance.context_tokens, on_cpu=not on_gpu)
    assert reserved_cache_budget(instance, on_cpu=not on_gpu).reserved_bytes == [cost.cumulative_bytes[-1]]


def test_stale_index_loads_the_same_weights(tmp_path):
    folder = write_tiny_model(tmp_path / "m", "llama", narrow=True)
    expected = flatten_weights(load_shard(folder))
    stale = dict.fromkeys(expected, "model-00001-of-00005.safetensors")
    (folder / "model.safetensors.index.json").write_text(json.dumps({"weight_map": stale}))
    actual = flatten_weights(load_shard(folder))
    assert all(mx.array_equal(actual[name], value) for name, value in expected.items())
