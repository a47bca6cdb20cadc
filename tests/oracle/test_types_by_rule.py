"""Text halves of multimodal types, and types that only mlx-vlm implements. No list names either kind."""

from dataclasses import replace
from importlib.util import find_spec
from itertools import pairwise

import mlx.core as mx
import numpy as np
import pytest
from mlx.utils import tree_flatten

from exo_cli.engine.core.cards import card_from_config
from exo_cli.engine.core.models.families import FAMILIES
from exo_cli.engine.core.models.model_config import get_family, normalize_config
from exo_cli.engine.core.models.settings_support import find_unsupported_setting, is_verified
from exo_cli.engine.core.models.weight_files import is_known_architecture
from exo_cli.engine.inference import EngineError
from exo_cli.engine.inference.mlx.loading.quantize import quantize_model
from exo_cli.engine.inference.mlx.model_runner import StageSpec
from exo_cli.engine.inference.mlx_lm_imports import build_model, import_mlx_lm_full
from exo_cli.engine.inference.mlx_vlm_imports import import_mlx_vlm
from exo_cli.engine.system.hardware import supports_architecture
from exo_cli.engine.system.software.model_libraries import find_implementation
from tests.engine.inference.local_pipeline import assert_splits_match, check_card
from tests.engine.inference.rank_groups import compute_sharded_logits
from tests.oracle import cases, runner
from tests.support import split_architectures

TYPES = [name.removeprefix(cases.BY_RULE) for name in cases.list_types_by_rule()]
ON_MLX_VLM = {name for family in FAMILIES if family.vlm_reference for name in family.model_types}
needs_mlx_vlm = pytest.mark.skipif(find_spec("mlx_vlm") is None, reason="needs the multimodal extra")


@pytest.fixture(autouse=True)
def disable_compile():
    mx.disable_compile()  # On a CPU, each compiled function runs the C++ compiler.
    yield
    mx.enable_compile()


def mark_types(names, *, long):
    """Run the types in `long` in CI, and the others in `make test-numerics`."""
    params = []
    for name in names:
        marks = [pytest.mark.long if name in long else pytest.mark.numerics]
        if name.removesuffix("_text") in ON_MLX_VLM:
            marks.append(needs_mlx_vlm)
        params.append(pytest.param(name, marks=marks))
    return params


def load_cases(model_type):
    return cases.load_cases(cases.BY_RULE + model_type)


def write_case(folder, model_type, name="base"):
    case = load_cases(model_type)[name]
    return cases.write_checkpoint(folder / "model", case["config"], case["tensors"]), case["logits"]


def measure_error(folder, model_type, name):
    path, expected = write_case(folder, model_type, name)
    return cases.relative_error(runner.compute_logits(runner.load(path)), expected)


@pytest.mark.parametrize("model_type", mark_types(TYPES, long=TYPES))
def test_logits_match(tmp_path, model_type):
    assert measure_error(tmp_path, model_type, "base") < cases.TOLERANCE


@pytest.mark.parametrize("model_type", mark_types(TYPES, long=["llama4_text", "step3p7"]))
def test_each_setting_is_honored_or_refused_by_name(tmp_path, model_type):
    failures = {}
    for name in load_cases(model_type).keys() - {"base"}:
        try:
            if not (error := measure_error(tmp_path, model_type, name)) < cases.TOLERANCE:
                failures[name] = error
        except EngineError as refusal:
            if name.partition(":")[0] not in str(refusal):
                failures[name] = str(refusal)
    assert failures == {}


# Each of the first two layers of the tiny Gemma 3n shares its cache with a later one.
@pytest.mark.parametrize("model_type", mark_types(sorted({*TYPES} - {"gemma3n_text"}), long=["step3p7"]))
def test_pipelines_match_the_unsplit_model(tmp_path, model_type):
    path, _ = write_case(tmp_path, model_type)
    card = check_card(path)
    assert card.split_refusal is None
    assert_splits_match(path, card, 2)


def test_normalization_is_idempotent():
    for model_type in TYPES:
        for name, case in load_cases(model_type).items():
            normalized = normalize_config(case["config"])
            assert normalize_config(normalized) == normalized, (model_type, name)


# -- text halves ------------------------------------------------------------------------------------------------------


@pytest.mark.long
def test_every_text_half_that_transformers_generates_with_is_covered():
    from transformers.models.auto.modeling_auto import MODEL_FOR_CAUSAL_LM_MAPPING_NAMES

    halves = {name for name in MODEL_FOR_CAUSAL_LM_MAPPING_NAMES if name.endswith("_text")}
    assert {name for name in halves if is_verified({"model_type": name})} <= {*TYPES, *cases.list_architectures()}


@pytest.mark.parametrize("model_type", ["gemma3n", "qwen3_5", "qwen3_5_moe"])
def test_text_half_has_the_card_of_its_family_without_images(model_type):
    config, whole_config = load_cases(f"{model_type}_text")["base"]["config"], cases.load_cases(model_type)["base"]
    half, whole = (card_from_config("org/tiny", each, 1 << 20) for each in (config, whole_config["config"]))
    assert half == whole.model_copy(update={"capabilities": None})
    assert is_known_architecture(config) == is_known_architecture(whole_config["config"])


def test_text_half_with_a_leftover_vision_config_takes_no_images():
    config = load_cases("qwen3_5_text")["base"]["config"] | {"vision_config": {"depth": 2}}
    assert not card_from_config("org/tiny", config, 1 << 20).supports("vision")


@pytest.mark.long
def test_text_half_is_split_without_a_check(tmp_path):
    path, expected = write_case(tmp_path, "qwen3_5_moe_text")
    stages = runner.load(path, StageSpec(range(1))), runner.load(path, StageSpec(range(1, 4), is_first_rank=False))
    assert cases.relative_error(runner.compute_logits(*stages), expected) < cases.TOLERANCE


@pytest.mark.numerics
def test_text_half_is_tensor_parallel(tmp_path):
    path, expected = write_case(tmp_path, "qwen3_5_text")
    logits = compute_sharded_logits(2, [path], "tensor", runner.__name__, seconds=110)
    assert cases.relative_error(logits[path.name], expected) < cases.TOLERANCE


@pytest.mark.parametrize("model_type", mark_types(TYPES, long=["qwen3_5_text", "step3p7"]))
def test_converted_model_keeps_its_weights(tmp_path, model_type):
    """A conversion has the stored config, but the built model's names. Rounding could flip a router in the logits."""
    path, _ = write_case(tmp_path, model_type)
    folders = path, quantize_model(path, tmp_path / "converted", 8)
    original, converted = (dict(tree_flatten(runner.load(folder)._model.parameters())) for folder in folders)
    assert converted.keys() == original.keys()
    assert all(mx.allclose(converted[name], value, rtol=0.01, atol=0.01) for name, value in original.items())


def test_irregular_expert_layers_are_refused():
    config = load_cases("llama4_text")["base"]["config"] | {"moe_layers": [1, 2]}
    assert "moe_layers" in find_unsupported_setting(normalize_config(config))


# -- the implementation decides ---------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("outer", "inner", "family"),
    [("kimi_k3", "kimi_linear", "kimi_k3"), ("llava_next", "mistral", "llava_next"), ("llava", "mistral", "mistral")],
)
def test_only_a_wrapper_takes_the_family_of_its_text_config(outer, inner, family):
    assert get_family({"model_type": outer, "text_config": {"model_type": inner}}) == family


def compute_reference_logits(model, cache):
    """Prefill and decode the cases' tokens with a library's own model."""
    chunks = [cases.TOKENS[start:end] for start, end in pairwise((0, *cases.CHUNK_ENDS))]
    outputs = [model(mx.array([chunk]), cache=cache) for chunk in chunks]
    return np.array([getattr(output, "logits", output)[0, -1, : cases.N_LOGITS] for output in outputs])


@pytest.mark.long
def test_kimi_k3_with_its_published_activation_matches_mlx_lm(tmp_path):
    """transformers lacks this model."""
    path = split_architectures.write_split_case(tmp_path / "model", "kimi_k3")
    assert split_architectures.CONFIGS["kimi_k3"]["text_config"]["hidden_act"] == "situ"
    model, _ = import_mlx_lm_full("utils").load_model(path)
    expected = compute_reference_logits(model, model.make_cache())
    assert cases.relative_error(runner.compute_logits(runner.load(path)), expected) < cases.TOLERANCE


# -- mlx-vlm ----------------------------------------------------------------------------------------------------------


def list_types_with_reference(reference):
    return sorted(name for family in FAMILIES if family.vlm_reference == reference for name in family.model_types)


def test_types_said_to_match_transformers_have_cases():
    assert set(list_types_with_reference("transformers")) == ON_MLX_VLM.intersection(TYPES)


@pytest.mark.parametrize("model_type", mark_types(list_types_with_reference("mlx-vlm"), long=["qwen4_moe"]))
def test_logits_match_the_whole_model_of_mlx_vlm(tmp_path, model_type):
    path = split_architectures.write_split_case(tmp_path / "model", model_type)
    whole = import_mlx_vlm("utils").load_model(path)
    if model_type == "deepseek_v4":  # In mlx-vlm itself, its logits depend on how a prompt is cut into chunks.
        expected = compute_reference_logits(whole, whole.language_model.make_cache())
    else:  # A whole model numbers the positions of each call from 0, so it gets all tokens so far at once.
        outputs = [whole(mx.array([cases.TOKENS[:end]])) for end in cases.CHUNK_ENDS]
        expected = np.array([output.logits[0, -1, : cases.N_LOGITS] for output in outputs])
    as_stored = replace(runner.FLOAT32, float32=False)  # The experts of mistral5 exist only in MXFP4.
    model = runner.load(path, precision=as_stored if model_type == "mistral5" else runner.FLOAT32)
    assert cases.relative_error(runner.compute_logits(model), expected) < cases.TOLERANCE


@needs_mlx_vlm
@pytest.mark.parametrize(
    ("model_type", "expected"),
    [
        ("gemma3_text", ("mlx_lm", "gemma3_text")),
        ("qwen3_5_text", ("mlx_lm", "qwen3_5")),  # mlx-vlm has this name too.
        ("qwen4_text", ("mlx_vlm", "qwen4_text")),
        ("qwen4_exp_text", ("mlx_vlm", "qwen4_exp")),
        ("cohere2_vision", ("mlx_vlm", "cohere2_vision")),
        ("speech_to_text", None),
    ],
)
def test_implementation_is_found_by_rule(model_type, expected):
    assert find_implementation(model_type) == expected
    assert supports_architecture(model_type) == (expected is not None)


@needs_mlx_vlm
@pytest.mark.long
@pytest.mark.parametrize(
    ("model_type", "reason"),
    [("bert", "encoder"), ("florence2", "encoder"), ("flux2", "does not generate text"), ("llada2_moe", "diffusion")],
)
def test_other_models_of_mlx_vlm_are_refused(model_type, reason):
    config = split_architectures.CONFIGS["bailing_moe"] | {"model_type": model_type}
    with pytest.raises(EngineError, match=f"{model_type} cannot run as a causal language model.*{reason}") as refusal:
        build_model(config)
    assert refusal.value.code == "unsupported_model"


def test_config_cannot_name_files_outside_the_checkpoint():
    config = load_cases("qwen4_exp_text")["base"]["config"] | {"ple_storage": {"manifest": "../manifest.json"}}
    assert "ple_storage" in find_unsupported_setting(normalize_config(config))
