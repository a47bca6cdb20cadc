"""exo's logits against those that transformers computed from the same files. `make oracle` regenerates the cases."""

import pkgutil
import re
from pathlib import Path

import mlx.core as mx
import pytest

from exo_cli.engine.core.cards import card_from_config
from exo_cli.engine.core.models.architectures import ARCHITECTURES, needs_split_check
from exo_cli.engine.core.models.model_config import get_family, get_text_fields, normalize_config
from exo_cli.engine.core.models.settings_support import EXCEPTIONS, VERIFIED_FAMILIES, find_unsupported_setting
from exo_cli.engine.inference import EngineError
from exo_cli.engine.inference.mlx.loading.quantize import quantize_model
from exo_cli.engine.inference.mlx.model_runner import LocalModelRunner, StageSpec
from exo_cli.engine.inference.mlx_lm_imports import import_mlx_lm_full, import_model_module
from tests.engine.inference.rank_groups import compute_sharded_logits
from tests.oracle import cases, runner
from tests.support.tiers import sample_first

MODEL_TYPES = cases.list_architectures()
QUICK = ("gemma3", "gpt_oss", "llama", "qwen3_moe")
# Only `save_pretrained(save_original_format=False)` writes these. They fail to load, naming the tensors.
UNREADABLE_FUSED_LAYOUTS = {"bailing_hybrid", "kimi_k25", "kimi_linear", "minimax_m3_vl", "nemotron_h", "qwen3_next"}
# transformers stores its layers as `blocks`, so only the first rank finds them.
UNSPLITTABLE_LAYOUTS = {"kimi_k25"}


@pytest.fixture(autouse=True)
def disable_compile():
    mx.disable_compile()  # On a CPU, each compiled function runs the C++ compiler.
    yield
    mx.enable_compile()


def write_case(folder, model_type, name="base"):
    case = cases.load_cases(model_type)[name]
    return cases.write_checkpoint(folder / "model", case["config"], case["tensors"]), case["logits"]


def measure_error(folder, model_type, name):
    path, expected = write_case(folder, model_type, name)
    return cases.relative_error(runner.compute_logits(runner.load(path)), expected)


@pytest.mark.long
def test_every_shared_architecture_is_covered_or_listed():
    from transformers.models.auto.configuration_auto import CONFIG_MAPPING_NAMES

    folder = Path(import_model_module("llama").__file__).parent
    modules = {module.name for module in pkgutil.iter_modules([folder])}
    shared = (modules | import_mlx_lm_full("utils").MODEL_REMAPPING.keys()) & CONFIG_MAPPING_NAMES.keys()
    assert shared == {*MODEL_TYPES, *EXCEPTIONS}
    assert all(re.match("Not verified|Refused", EXCEPTIONS[name]) for name in shared.difference(MODEL_TYPES))


def test_verified_families_are_those_with_cases():
    assert {get_family(cases.load_cases(name)["base"]["config"]) for name in MODEL_TYPES} == VERIFIED_FAMILIES


def test_cases_depend_on_their_settings():
    """`effective_settings` are those that change transformers' logits when they are left at their defaults."""
    for model_type in MODEL_TYPES:
        base = cases.load_cases(model_type)["base"]
        fields, effective = get_text_fields(base["config"]), " ".join(base["effective_settings"])
        assert "eps" in effective or model_type in ("dbrx", "llama4", "nanochat"), model_type
        assert re.search("rope|rotary", effective) or "rope_parameters" not in fields, model_type
        assert "window" in effective or "sliding_attention" not in (fields.get("layer_types") or ()), model_type


def test_normalization_is_idempotent():
    for model_type in MODEL_TYPES:
        for name, case in cases.load_cases(model_type).items():
            if (model_type, name) != ("minicpm3", "q_lora_rank"):  # It is refused as invalid.
                normalized = normalize_config(case["config"])
                assert normalize_config(normalized) == normalized, (model_type, name)


@pytest.mark.parametrize("model_type", sorted(ARCHITECTURES.keys() & MODEL_TYPES))
def test_both_config_styles_give_the_same_card(model_type):
    found = cases.load_cases(model_type)
    new, older = (card_from_config("org/tiny", found[name]["config"], 1 << 20) for name in ("base", "older"))
    assert new == older


@pytest.mark.parametrize("style", sample_first(["base", "older"]))
@pytest.mark.parametrize(
    "model_type", [pytest.param(name, marks=() if name in QUICK else pytest.mark.long) for name in MODEL_TYPES]
)
def test_logits_match(tmp_path, model_type, style):
    assert measure_error(tmp_path, model_type, style) < cases.TOLERANCE


@pytest.mark.parametrize(
    "model_type",
    [
        pytest.param(name, marks=pytest.mark.long if name in ("gemma3", "llama", "qwen3_moe") else pytest.mark.numerics)
        for name in MODEL_TYPES
    ],
)
def test_each_setting_is_honored_or_refused_by_name(tmp_path, model_type):
    failures = {}
    for name in cases.load_cases(model_type).keys() - {"base", "older"}:
        try:
            if not (error := measure_error(tmp_path, model_type, name)) < cases.TOLERANCE:
                failures[name] = error
        except EngineError as refusal:
            is_known = name == "fused_experts" and model_type in UNREADABLE_FUSED_LAYOUTS
            if name.partition(":")[0] not in str(refusal) and not is_known:
                failures[name] = str(refusal)
    assert failures == {}


@pytest.mark.parametrize(
    "model_type",
    [
        pytest.param(
            name, marks=pytest.mark.long if name in (*QUICK, "gemma2", "qwen3_5_moe") else pytest.mark.numerics
        )
        for name in MODEL_TYPES
        if not needs_split_check(name) and name not in UNSPLITTABLE_LAYOUTS
    ],
)
def test_pipeline_stages_match(tmp_path, model_type):
    path, expected = write_case(tmp_path, model_type)
    stages = runner.load(path, StageSpec(range(1))), runner.load(path, StageSpec(range(1, 4), is_first_rank=False))
    assert cases.relative_error(runner.compute_logits(*stages), expected) < cases.TOLERANCE


@pytest.mark.long
def test_tensor_parallel_ranks_match(tmp_path):
    chosen = {"glm_moe_dsa": "indexer_types", "gpt_oss": "base", "mistral": "base", "qwen3_moe": "fused_experts"}
    found = {model_type: cases.load_cases(model_type)[name] for model_type, name in chosen.items()}
    paths = [cases.write_checkpoint(tmp_path / name, case["config"], case["tensors"]) for name, case in found.items()]
    logits = compute_sharded_logits(2, paths, "tensor", runner.__name__, seconds=110)
    errors = {name: cases.relative_error(logits[name], case["logits"]) for name, case in found.items()}
    assert max(errors.values()) < cases.TOLERANCE, errors


def test_masked_window_applies_to_each_row_of_a_batch(tmp_path):
    path, expected = write_case(tmp_path, "mistral")
    model_runner, ends = LocalModelRunner(runner.load(path)), (cases.CHUNK_ENDS[0], cases.CHUNK_ENDS[-1])
    for cache_id, end in enumerate(ends, 1):
        model_runner.fork(cache_id, 0, 0)
        model_runner.prefill(cache_id, mx.array([cases.TOKENS[: end - 1]]), False)
        model_runner.add_to_batch(cache_id, 1, 0)
    logits = model_runner.decode(mx.array([[cases.TOKENS[end - 1]] for end in ends]), 0)()
    assert cases.relative_error(logits[:, : cases.N_LOGITS].tolist(), [expected[0], expected[-1]]) < cases.TOLERANCE


@pytest.mark.long
@pytest.mark.parametrize("model_type", ["llama", "ernie4_5_moe", "gpt_oss"])
def test_converted_model_keeps_its_settings(tmp_path, model_type):
    """Rounding to 8 bits moves the logits by about 1%. A lost setting or a misread tensor moves them by half."""
    path, expected = write_case(tmp_path, model_type)
    converted = quantize_model(path, tmp_path / "converted", 8)
    assert cases.relative_error(runner.compute_logits(runner.load(converted)), expected) < 0.05


@pytest.mark.parametrize("model_type", sample_first(["seed_oss", "llama4_text"]))
def test_quantized_embedding_serves_as_a_tied_head(tmp_path, model_type):
    case = cases.load_cases(model_type)["base"]
    tensors = {name: value for name, value in case["tensors"].items() if not name.startswith("lm_head")}
    path = cases.write_checkpoint(tmp_path / "model", case["config"] | {"tie_word_embeddings": True}, tensors)
    expected, model = runner.compute_logits(runner.load(path)), runner.load(path)
    backbone = model._model.model
    backbone.embed_tokens = backbone.embed_tokens.to_quantized(32, 8)
    assert cases.relative_error(runner.compute_logits(model), expected) < 0.05


def test_refusal_names_the_setting_and_its_supported_values(tmp_path):
    with pytest.raises(
        EngineError, match='llama with hidden_act = "relu" is not supported: it must be "silu"'
    ) as refusal:
        runner.load(write_case(tmp_path, "llama", "hidden_act")[0])
    assert refusal.value.code == "unsupported_model"


@pytest.mark.parametrize("config", [{"model_type": "olmo"}, {"model_type": "minimax", "attn_type_list": [0, 1]}])
def test_architecture_that_mlx_lm_means_differently_is_refused(config):
    assert config["model_type"] in find_unsupported_setting(normalize_config(config))


@pytest.mark.long
def test_rope_scaling_added_to_a_transformers_5_config_keeps_its_base(tmp_path):
    """Model cards tell users to add `rope_scaling` for long contexts."""
    found = cases.load_cases("qwen3_moe")
    config = found["rope_scaling:none"]["config"] | {"rope_scaling": found["older"]["config"]["rope_scaling"]}
    path = cases.write_checkpoint(tmp_path / "model", config, found["base"]["tensors"])
    assert cases.relative_error(runner.compute_logits(runner.load(path)), found["base"]["logits"]) < cases.TOLERANCE


def test_indexer_types_follow_their_frequency():
    config = cases.load_cases("glm_moe_dsa")["older"]["config"] | {"indexer_types": None, "index_topk_freq": 2}
    assert normalize_config(config)["indexer_types"] == ["full", "full", "shared", "full"]
