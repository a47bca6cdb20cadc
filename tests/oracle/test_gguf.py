"""Files from llama.cpp's converter against transformers' logits and llama.cpp's tokens. See generate_gguf.py."""

import json
import re
from dataclasses import replace
from pathlib import Path

import gguf
import mlx.core as mx
import numpy as np
import pytest
from gguf import GGMLQuantizationType as Type
from mlx.utils import tree_flatten

from exo_cli.engine.core.models import gguf_names
from exo_cli.engine.core.models.architectures import ARCHITECTURES
from exo_cli.engine.core.models.gguf_mlx import GGUF_ARCHITECTURES, converted_card, plan_conversion, unsupported_feature
from exo_cli.engine.inference import EngineConfig, RunnerOptions
from exo_cli.engine.inference.mlx.disk_cache.keys import fingerprint_model, identify_conversion
from exo_cli.engine.inference.mlx.gguf_import.conversion import convert_gguf, convert_gguf_cached
from exo_cli.engine.inference.mlx.gguf_import.tokenizer import VOCABULARY_KEYS, Vocabulary
from exo_cli.engine.inference.mlx.loading import loader
from exo_cli.engine.inference.mlx.loading.shard_loader import ShardLoader
from exo_cli.engine.inference.mlx.model_runner import GenericModel, Stage, StageSpec
from exo_cli.engine.inference.mlx.stages.split_check import find_cuts
from exo_cli.engine.inference.mlx_lm_imports import import_model_module, is_listed
from exo_cli.engine.inference.text.tokenizer import load_tokenizer
from exo_cli.engine.store.gguf_reader import read_header
from exo_cli.engine.store.inventory import read_gguf
from tests.oracle import cases, derive_gguf, gguf_cases, gguf_sweep, runner
from tests.oracle.gguf_rewriter import rewrite
from tests.oracle.test_logits import disable_compile
from tests.support.builders import make_instance
from tests.support.tiers import sample, sample_first

__all__ = ["disable_compile"]

TOLERANCE = 5e-5
CASES = gguf_cases.list_cases()
# CI samples these families, whose cases would take half a minute together.
SLOW_PREFIXES = ("gemma2", "gemma4", "glm_moe_dsa", "granite", "minimax", "mistral4", "nemotron", "phi", "qwen3_next")
SLOW_PREFIXES += tuple(
    entry.case for entry in gguf_names.DERIVED_ARCHITECTURES if not entry.case.startswith(("gemma", "glm", "qwen"))
)


def sample_cases(*quick, long=()):
    """Put `quick` in the quick tier. Of the other cases with `SLOW_PREFIXES`, only `long` run in CI."""
    is_swept = [name.startswith(SLOW_PREFIXES) and name not in long for name in CASES]
    params = zip(sample(CASES, *quick), is_swept, strict=True)
    return [pytest.param(*each.values, marks=pytest.mark.numerics) if flag else each for each, flag in params]


def load_stage(file, layers):
    """Load a stage as a node with its own cache does. Return its model and spec."""
    spec = StageSpec(layers, is_first_rank=layers.start == 0)
    folder = loader.open_model_directory(file, file.with_name(f"{file.stem}-{layers.start}"), layers=layers)
    model = loader.load_model(folder, spec, loader.Precision(False, ""), lambda *_: None, lambda: False)
    return model, spec


def divide_layers(card):
    return (range(3), range(3, card.n_layers)) if card.splittable else (range(card.n_layers),)


def create_stage(model, spec):
    return (
        Stage(model, spec) if is_listed(model) else GenericModel(model, import_model_module("cache").make_prompt_cache)
    )


def compute_logits(file):
    return runner.compute_logits(runner.load(convert_gguf(file, file.with_suffix(""))))


@pytest.mark.long
def test_every_model_type_has_a_case(tmp_path):
    plans = [plan_conversion(read_gguf(gguf_cases.write_gguf(tmp_path, name), "m")[1]) for name in CASES]
    expected = {entry.model_type for entries in GGUF_ARCHITECTURES.values() for entry in entries}
    assert {plan.config["model_type"] for plan in plans} == expected


@pytest.mark.long
def test_mappings_are_those_that_the_cases_give():
    assert Path(gguf_names.__file__).read_text() == derive_gguf.render()


@pytest.mark.long
def test_every_family_of_both_libraries_has_a_case_or_a_reason():
    assert gguf_sweep.PAGE.read_text() == gguf_sweep.render()


@pytest.mark.parametrize(
    "name",
    sample_cases(
        "gemma3", long=("deepseek_v3", "gemma4_shared", "granitemoe", "lfm2_moe", "olmo3", "phi3", "qwen3_5_moe")
    ),
)
@pytest.mark.sweep(10)
def test_two_stages_match_transformers_and_their_reservations(tmp_path, name):
    file = gguf_cases.write_gguf(tmp_path, name)
    card = converted_card(*read_gguf(file, "m"))
    assert card.splittable == (card.family in ARCHITECTURES)
    assert card.capabilities is None
    loaded = [load_stage(file, layers) for layers in divide_layers(card)]
    last_bytes = sum(layer.weight_bytes for layer in card.layout.layers[3:])
    reserved = [card.storage_bytes - last_bytes, last_bytes] if card.splittable else [card.storage_bytes]
    assert [loader.model_bytes(model) for model, _ in loaded] == reserved
    logits = runner.compute_logits(*(create_stage(model, spec) for model, spec in loaded))
    assert cases.relative_error(logits, gguf_cases.load_expected(name)["logits"]) < TOLERANCE


@pytest.mark.parametrize("name", sample_cases("gpt_oss", "mistral", long=("gemma4_dense",)))
@pytest.mark.sweep(10)
def test_tokenizer_matches_llama_cpp(tmp_path, name):
    folder = loader.open_model_directory(gguf_cases.write_gguf(tmp_path, name), tmp_path, layers=range(1))
    tokenizer, expected = load_tokenizer(folder.path, folder.config), gguf_cases.load_expected(name)
    assert tokenizer.encode(expected["text"], add_special_tokens=True) == expected["tokens"]
    assert tokenizer.decode(tokenizer.encode(gguf_cases.TEXT)) == gguf_cases.TEXT
    assert "message.content" in tokenizer.template.source


@pytest.mark.parametrize("name", ["gpt_oss", "ministral3"])
def test_combining_marks_stay_in_their_word(tmp_path, name):
    vocabulary = Vocabulary(read_header(gguf_cases.write_gguf(tmp_path, name), VOCABULARY_KEYS).metadata)
    assert len(vocabulary.build_tokenizer().pre_tokenizer.pre_tokenize_str("cafe\u0301s हिन्दी")) == 2


def test_each_rank_converts_only_its_layers(tmp_path):
    file = gguf_cases.write_gguf(tmp_path, "qwen3")
    folder = convert_gguf_cached(tmp_path / "cache", file, layers=range(2, 4))
    names = {name for part in folder.glob("*.safetensors") for name in mx.load(str(part))}
    assert {name.split(".")[2] for name in names} == {"2", "3"}
    assert not (folder / "tokenizer.json").exists()

    fingerprint, totals = fingerprint_model(folder, "", None, identify_conversion), set()
    assert convert_gguf_cached(tmp_path / "cache", file, lambda _, total: totals.add(total), range(1, 3)) == folder
    assert totals == {converted_card(*read_gguf(file, "m")).layout.layers[1].weight_bytes}
    assert fingerprint_model(folder, "", None, identify_conversion) == fingerprint


def write_quantized(file, kind):
    """Quantize what llama-quantize would. Return that file, and one with the same values in float32."""

    def quantize(name, values):
        is_matrix = name.endswith(".weight") and values.ndim > 1 and not re.search("ffn_gate_inp|_norm|position", name)
        chosen = kind if is_matrix and values.shape[-1] % 32 == 0 else Type.F32
        return {name: (gguf.quantize(values, chosen), chosen)}

    def round_trip(name, values):
        rounded = gguf.dequantize(*quantize(name, values)[name])
        if file.stem == "deepseek_v2" and name.endswith(("attn_k_b.weight", "attn_v_b.weight")):  # Held as float16.
            rounded = rounded.astype(np.float16).astype(np.float32)
        return {name: (rounded, Type.F32)}

    return rewrite(file, file.with_stem("quantized"), quantize), rewrite(file, file.with_stem("rounded"), round_trip)


QUANTIZED = [*((name, "Q4_1") for name in CASES), ("gpt_oss", "MXFP4")]
QUANTIZED_SAMPLE = [("gpt_oss", "MXFP4"), ("glm4_moe_lite", "Q4_1"), ("qwen3_5_moe_fused", "Q4_1")]


@pytest.mark.long
@pytest.mark.parametrize("case", sample(QUANTIZED, *QUANTIZED_SAMPLE, rest=pytest.mark.numerics), ids="-".join)
def test_quantized_tensors_are_rearranged_like_floats(tmp_path, case):
    quantized, rounded = write_quantized(gguf_cases.write_gguf(tmp_path, case[0]), Type[case[1]])
    assert cases.relative_error(compute_logits(quantized), compute_logits(rounded)) < 1e-5


@pytest.mark.long
@pytest.mark.parametrize("name", sample(CASES, "glm4_moe_lite", "qwen3_5_moe", rest=pytest.mark.numerics))
def test_gpu_computes_in_16_bits_but_keeps_sensitive_parameters(tmp_path, name):
    quantized, _ = write_quantized(gguf_cases.write_gguf(tmp_path, name), Type.Q8_0)
    model, spec = load_stage(quantized, range(converted_card(*read_gguf(quantized, "m")).n_layers))
    loader.compute_in_weight_dtype(model)
    parameters = [(name.rpartition(".")[2], value.dtype) for name, value in tree_flatten(model.parameters())]
    assert all(
        (dtype == mx.float32) == (key in ("A_log", "e_score_correction_bias", "expert_bias"))
        for key, dtype in parameters
    )
    stage = create_stage(model, spec)
    expected = (
        mx.bfloat16 if name in ("gemma3", "glm4", "glm4_unbiased", "laguna", "mellum", "mistral4") else mx.float16
    )
    if name in ("mamba", "falcon_mamba"):  # `A_log` promotes the activations, but there is no KV cache to double.
        expected = mx.float32
    assert stage.forward_tokens(mx.array([cases.TOKENS[:4]]), stage.new_cache()).dtype == expected


@pytest.mark.long
@pytest.mark.parametrize(
    ("name", "kind", "scale"), [("gemma3", Type.Q8_0, 1e5), ("glm4", Type.Q8_0, 1e5), ("qwen3", Type.BF16, 1)]
)
def test_gpu_computes_in_bfloat16_if_float16_overflows_or_types_are_mixed(tmp_path, name, kind, scale):
    def quantize(tensor, values):
        chosen = Type.F32 if values.ndim == 1 else kind if "ffn_down" in tensor else Type.Q8_0
        return {tensor: (gguf.quantize(values * (scale if "post_ffw_norm" in tensor else 1), chosen), chosen)}

    file = rewrite(gguf_cases.write_gguf(tmp_path, name), tmp_path / "quantized.gguf", quantize)
    model, _ = load_stage(file, range(converted_card(*read_gguf(file, "m")).n_layers))
    loader.compute_in_weight_dtype(model)
    logits = model(mx.array([cases.TOKENS[:4]]))
    assert mx.isfinite(logits).all().item()
    assert logits.dtype == mx.bfloat16


@pytest.mark.parametrize(
    ("kind", "suffix"), sample_first([(Type.Q8_0, ""), (Type.IQ4_NL, "; requantized from the GGUF file: IQ4_NL")])
)
def test_load_note_names_requantized_types(tmp_path, kind, suffix):
    def quantize(tensor, values):
        if values.ndim == 1:
            return {tensor: (values, Type.F32)}
        blocks = gguf.quantize(values, Type.Q8_0 if kind == Type.Q8_0 else Type.Q4_0)  # IQ4_NL has Q4_0's layout.
        return {tensor: (blocks, kind)}

    file = rewrite(gguf_cases.write_gguf(tmp_path, "qwen3"), tmp_path / "quantized.gguf", quantize)
    instance = make_instance("i", "a", card=converted_card(*read_gguf(file, "m")))
    config = EngineConfig(instance, instance.shards[0], 1, "stored", *RunnerOptions(tmp_path / "cache"))
    note = ShardLoader(config, None, file, lambda *_: None, lambda: False).precision.note
    assert note == f"weights as stored: requested{suffix}"


@pytest.mark.long
@pytest.mark.parametrize("name", ["deepseek_v2", "deepseek_v3"])
def test_older_latent_attention_layout(tmp_path, name):
    """Files from before llama.cpp absorbed the projections have `attn_kv_b`, and keys and values for every head."""
    file, halves = gguf_cases.write_gguf(tmp_path, name), []

    def join(tensor, values):
        if not tensor.endswith(("attn_k_b.weight", "attn_v_b.weight")):
            return {tensor: (values, Type.F32)}
        halves.append(values)
        if "attn_k_b" in tensor:
            return {}
        joint = np.concatenate([halves[-2].swapaxes(1, 2), values], axis=1)
        return {tensor.replace("v_b", "kv_b"): (joint.reshape(-1, joint.shape[-1]), Type.F32)}

    sizes = {"head_count_kv": 4, "key_length": 40, "value_length": 16, "key_length_mla": None, "value_length_mla": None}
    older = rewrite(file, file.with_stem("older"), join, {f"deepseek2.attention.{key}": sizes[key] for key in sizes})
    assert cases.relative_error(compute_logits(older), gguf_cases.load_expected(name)["logits"]) < TOLERANCE


def test_gemma3_27b_scales_queries_by_its_hidden_size(tmp_path):
    header = read_header(gguf_cases.write_gguf(tmp_path, "gemma3"))
    sizes = {"block_count": 62, "embedding_length": 5376, "attention.head_count": 32}
    header.metadata.update({f"gemma3.{key}": size for key, size in sizes.items()})
    assert plan_conversion([header]).config["query_pre_attn_scalar"] == 168


@pytest.mark.parametrize(("period", "full_layers"), [(4, [3]), (2, [1, 3])])
def test_sliding_window_pattern_may_be_a_period(tmp_path, period, full_layers):
    header = read_header(gguf_cases.write_gguf(tmp_path, "muse_glimmer"))
    header.metadata["muse-glimmer.attention.sliding_window_pattern"] = period
    layer_types = plan_conversion([header]).config["layer_types"]
    assert [layer for layer, kind in enumerate(layer_types) if kind == "full_attention"] == full_layers


def test_glm_stops_at_the_end_of_a_turn_or_tool_call(tmp_path):
    file = gguf_cases.write_gguf(tmp_path, "glm4")
    config = json.loads((convert_gguf_cached(tmp_path, file, layers=range(1, 2)) / "config.json").read_text())
    tokens = read_header(file, VOCABULARY_KEYS).metadata["tokenizer.ggml.tokens"]
    assert {tokens[index] for index in config["eos_token_id"]} == {"<|endoftext|>", "<|user|>", "<|observation|>"}


@pytest.mark.numerics
@pytest.mark.parametrize("name", ["gemma4_moe", "gemma4_shared", "glm_moe_dsa", "glm_moe_dsa_shared"])
def test_card_has_the_cuts_that_a_trial_finds(tmp_path, name):
    card = converted_card(*read_gguf(file := gguf_cases.write_gguf(tmp_path, name), "m"))
    config = loader.open_model_directory(file, tmp_path, layers=range(1, 2)).config
    assert list(card.cuts or range(1, card.n_layers)) == find_cuts(config)


@pytest.mark.numerics
@pytest.mark.parametrize(
    ("name", "source", "layer"), [("gemma4_shared", "blk.4.attn_k", 6), ("glm_moe_dsa_shared", "blk.0.indexer", 1)]
)
def test_tensors_of_layers_that_share_state_are_skipped(tmp_path, name, source, layer):
    def copy(tensor, values):
        names = [tensor, f"blk.{layer}.{tensor.split('.', 2)[2]}"] if tensor.startswith(source) else [tensor]
        return dict.fromkeys(names, (values, Type.F32))

    file = rewrite(gguf_cases.write_gguf(tmp_path, name), tmp_path / "older.gguf", copy)
    assert cases.relative_error(compute_logits(file), gguf_cases.load_expected(name)["logits"]) < TOLERANCE


@pytest.mark.numerics
def test_older_qwen3_next_layout(tmp_path):
    """The first files have the four input projections in one tensor, with the rows of each key head together."""
    waiting = []

    def join(tensor, values):
        if "attn_qkv" in tensor:
            waiting.extend(np.split(values, [64, 128]))
            return {}
        if "attn_gate" not in tensor:
            return {tensor: (values, Type.F32)}
        joint = np.concatenate([part.reshape(2, -1, 64) for part in (*waiting[-3:], values)], axis=1)
        return {tensor.replace("attn_gate", "ssm_in"): (joint.reshape(-1, 64), Type.F32)}

    file = rewrite(gguf_cases.write_gguf(tmp_path, "qwen3_next"), tmp_path / "older.gguf", join)
    assert cases.relative_error(compute_logits(file), gguf_cases.load_expected("qwen3_next")["logits"]) < TOLERANCE


@pytest.mark.parametrize(
    ("name", "settings", "renamed", "reason"),
    [
        ("granite", {"rope.scaling.finetuned": False}, {}, "rope.scaling.finetuned"),
        ("granite", {"attention.key_length": 32, "rope.dimension_count": 32}, {}, "key_length"),
        ("granite", {"attention.causal": False}, {}, "attention.causal"),
        ("granite", {"rope.scaling.attn_factor": 2.0}, {}, "attn_factor"),
        ("granitemoe", {}, {"blk.0.ffn_up_exps.weight": "blk.0.ffn_up_shexp.weight"}, "ffn_up_shexp"),
        ("gemma4_dense", {}, {"blk.0.attn_q.weight": "blk.0.attn_qkv.weight"}, "attn_qkv"),
        ("gemma4_dense", {}, {"rope_freqs.weight": "x"}, "rope_freqs"),
        ("gemma4_dense", {}, {"blk.2.attn_v.weight": "blk.3.attn_v.weight"}, "head_count_kv"),
        ("gemma4_shared", {"attention.shared_kv_layers": 3}, {}, "shared_kv_layers"),
        ("gemma4_shared", {"attention.shared_kv_layers": 1}, {}, "feed_forward_length"),
        ("glm_moe_dsa", {"context_length": 1 << 20, "attention.indexer.types": 0}, {}, "indexer.types"),
        ("nemotron_h_moe", {"expert_used_count": (4, 2)}, {}, "for each layer"),
        ("nemotron_h_moe", {}, {"blk.0.ssm_in.weight": "blk.0.ffn_up.weight"}, "layer 0"),
        ("phi3", {}, {"rope_factors_short.weight": "x"}, "LongRoPE"),
        ("dots1", {"expert_gating_func": 1}, {}, "expert_gating_func"),
        ("dots1", {"expert_gating_func": 0}, {}, "without dots1.expert_gating_func"),
        ("granitemoehybrid", {"rope.scaling.finetuned": True}, {}, "rope.scaling.finetuned"),
        ("glm4", {"rope.dimension_sections": (4, 12)}, {}, "dimension_sections"),
        ("jamba", {}, {"blk.1.attn_output.weight": "blk.2.attn_output.weight"}, "irregular"),
        ("lfm2", {"attention.sliding_window": 8}, {}, "sliding_window"),
        ("mistral4", {"attention.temperature_scale": 0.2}, {}, "temperature_scale"),
        ("olmoe", {}, {"blk.0.attn_q_norm.weight": "blk.0.attn_q.bias"}, "with the tensor attn_q.bias"),
        ("phi", {}, {"output_norm.bias": "x"}, "without the tensor output_norm.bias"),
    ],
)
def test_file_that_would_compute_something_else_is_left_to_llama_cpp(tmp_path, name, settings, renamed, reason):
    header = read_header(gguf_cases.write_gguf(tmp_path, name))
    header.metadata.update({f"{header.metadata['general.architecture']}.{key}": settings[key] for key in settings})
    tensors = tuple(replace(tensor, name=renamed.get(tensor.name, tensor.name)) for tensor in header.tensors)
    assert reason in unsupported_feature([replace(header, tensors=tensors)])


@pytest.mark.parametrize(("tokens", "stop_ids"), [(["a", "<|end|>"], [0, 1]), (["a", "<|end|>", "<|return|>"], [0, 2])])
def test_end_token_stops_a_response_except_in_harmony(tokens, stop_ids):
    vocabulary = Vocabulary({"tokenizer.ggml.tokens": tokens, "tokenizer.ggml.eos_token_id": 0})
    assert vocabulary.build_model_config()["eos_token_id"] == stop_ids


def test_muse_stops_at_the_end_of_a_turn_but_not_of_a_message():
    vocabulary = Vocabulary({"tokenizer.ggml.tokens": ["a", "<|eom|>", "<|eot|>"], "tokenizer.ggml.eos_token_id": 0})
    assert vocabulary.build_model_config()["eos_token_id"] == [0, 2]
