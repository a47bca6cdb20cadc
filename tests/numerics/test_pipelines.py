"""Every model type in pipelines of two and three, and real GPT-2 weights on two nodes."""

from pathlib import Path

import mlx.core as mx
import pytest
from huggingface_hub import snapshot_download

from exo_cli.engine.inference import EngineError
from exo_cli.engine.inference.mlx_lm_imports import build_model
from tests.engine.inference.local_pipeline import assert_splits_match, check_card
from tests.support.split_architectures import list_mlx_lm_types, quantize_model, write_split_case

pytestmark = pytest.mark.numerics

VLM_ARCHITECTURES = ("deepseek_v4", "glm5_next", "qwen4", "qwen4_moe")
UNLOADABLE = {"olmo"}
REFUSED = {"iquestloopcoder": "each of its layers once", "bitnet": "its forward pass fails", "muse_spark": "fails"}
"""The last two have kernels only for Metal."""
SPLITTABLE = sorted({*list_mlx_lm_types()} - UNLOADABLE - REFUSED.keys())
FLAGSHIPS = ["deepseek_v41", "kimi_k3", "minimax_m3_vl", "gemma4", *VLM_ARCHITECTURES]


@pytest.fixture(autouse=True)
def _without_compiler():
    mx.disable_compile()


def test_sweep_covers_most_of_mlx_lm():
    assert len(SPLITTABLE) >= 120


@pytest.mark.parametrize("model_type", [*SPLITTABLE, *VLM_ARCHITECTURES])
def test_pipelines_match_the_unsplit_model(tmp_path, model_type):
    card = check_card(path := write_split_case(tmp_path / "model", model_type))
    assert card.split_refusal is None
    assert_splits_match(path, card, 2, 3)


@pytest.mark.parametrize("model_type", FLAGSHIPS)
def test_quantized_pipelines_match_the_unsplit_model(tmp_path, model_type):
    card = check_card(path := quantize_model(write_split_case(tmp_path / "model", model_type)))
    assert_splits_match(path, card, 3)


@pytest.mark.parametrize("model_type", REFUSED)
def test_others_are_refused_without_their_weights(tmp_path, model_type):
    card = check_card(write_split_case(tmp_path / "model", model_type))
    assert card.splittable is False
    assert REFUSED[model_type] in card.split_refusal


@pytest.mark.parametrize("model_type", sorted(UNLOADABLE))
def test_unloadable_types_are_refused_by_name(model_type):
    with pytest.raises(EngineError, match=model_type):
        build_model({"model_type": model_type})


@pytest.fixture
def pair(new_home):
    first, second = new_home(), new_home()
    first.start(name="first")
    second.start(name="second", peer=first)
    return first, second


def answer_split_and_whole(pair, model, prompts):
    """Return the greedy answers of a pipeline and of one node. Later prompts reuse the prefix cache."""
    answers = []
    for options in (("--min-nodes", 2), ("--nodes", "first")):
        instance = pair[0].exo("place", model, *options, "-o", "json", seconds=600).ok().item
        chat = ("chat", "--max-tokens", 12, "--temperature", 0)
        answers.append([pair[1].exo(*chat, prompt, seconds=300).ok().out for prompt in prompts])
        pair[0].delete(instance["instance_id"])
    return answers


@pytest.mark.parametrize("model_type", FLAGSHIPS)
def test_two_nodes_answer_like_one(pair, tmp_path, model_type):
    prompts = ["one two three four", "one two three five", "one two three four"]
    model = quantize_model(write_split_case(tmp_path / "model", model_type))
    split, whole = answer_split_and_whole(pair, model, prompts)
    assert split == whole
    assert split[0] == split[2] != ""


def test_real_gpt2_on_two_nodes(pair, tmp_path, model_cache):
    patterns = ["*.json", "*.txt", "model.safetensors"]
    snapshot = snapshot_download("openai-community/gpt2", cache_dir=model_cache.hub, allow_patterns=patterns)
    (folder := tmp_path / "gpt2").mkdir()
    for file in Path(snapshot).iterdir():
        (folder / file.name).symlink_to(file)
    (folder / "chat_template.jinja").write_text("{{ messages[-1].content }}")
    split, whole = answer_split_and_whole(pair, folder, ["Monday, Tuesday, Wednesday,"])
    assert split == whole
    assert "Thursday" in split[0]
