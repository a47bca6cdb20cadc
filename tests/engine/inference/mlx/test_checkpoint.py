"""A rank that has only its own files must get the weights that mlx-lm gets from the publisher's whole checkpoint."""

import json
import re

import mlx.core as mx
import pytest
from mlx.utils import tree_flatten

from exo_cli.engine.core.models.weight_files import FileSelection, has_native_weights, layers_by_file
from exo_cli.engine.inference.mlx.loading.loader import Precision, load_model, open_model_directory
from exo_cli.engine.inference.mlx.model_runner import StageSpec
from exo_cli.engine.inference.mlx_lm_imports import build_model, import_mlx_lm_full
from tests.engine.inference.tiny_models import LAYERS
from tests.support.tiny_architectures import ALL_CONFIGS, write_tiny_model

pytestmark = pytest.mark.long
_EXPERTS = {"switch_mlp": "experts.{}"}
_MIXTRAL = {**_EXPERTS, "gate_proj": "w1", "down_proj": "w2", "up_proj": "w3"}
_MULTIMODAL = {"language_model.model": "model.language_model", "language_model.lm_head": "lm_head"}
PUBLISHED_LAYOUTS = {
    "deepseek_v32": (_EXPERTS, [f"model.layers.{LAYERS}.eh_proj.weight"]),
    "gemma4": (_MULTIMODAL, ["model.vision_tower.encoder.layers.3.w", "model.audio_tower.layers.2.w"]),
    "kimi_k25": (_EXPERTS, ["vision_tower.encoder.blocks.3.w", "mm_projector.proj.0.weight"]),
    "minimax_m2": (_MIXTRAL, []),
    "mixtral": (_MIXTRAL, []),
    "nemotron_h": ({**_EXPERTS, "fc1": "up_proj", "fc2": "down_proj"}, ["mtp.layers.1.norm.weight"]),
    "qwen3_5": (_MULTIMODAL, ["model.visual.blocks.3.w", "mtp.layers.0.input_layernorm.weight"]),
    "qwen3_next": (_EXPERTS, ["mtp.layers.0.input_layernorm.weight"]),
    "qwen3_vl": (_MULTIMODAL, ["model.visual.blocks.3.w"]),
    "step3p5": (
        {"mlp.switch_mlp": "moe", "mlp.gate.": "moe.", "mlp.share_expert": "share_expert"},
        [f"model.layers.{LAYERS}.eh_proj.weight"],
    ),
}
"""Replacements that undo mlx-lm's `sanitize`, and the names of tensors that it drops."""


def to_published_layout(weights, replacements, unused_names):
    published = dict.fromkeys(unused_names, mx.ones(2))
    for mlx_name, value in weights.items():
        name = mlx_name
        for old, new in replacements.items():
            name = name.replace(old, new)
        if "{}" in name:
            published |= {name.format(index): expert for index, expert in enumerate(value)}
        elif "embed_q" in name:
            halves = [value.swapaxes(1, 2), weights[mlx_name.replace("embed_q", "unembed_out")]]
            published[name.replace("embed_q", "kv_b_proj")] = mx.concatenate(halves, axis=1).flatten(0, 1)
        elif "unembed_out" not in name:
            published[name] = value.swapaxes(1, 2) if "conv1d.weight" in name else value
    return published


def write_one_file_per_layer(folder, weights):
    weight_map = {
        name: f"model-{match[0] if (match := re.match(r'.*?layers.[0-9]+', name)) else 'rest'}.safetensors"
        for name in weights
    }
    for file in {*weight_map.values()}:
        mx.save_safetensors(str(folder / file), {name: weights[name] for name in weights if weight_map[name] == file})
    (folder / "model.safetensors.index.json").write_text(json.dumps({"weight_map": weight_map}))
    (folder / "model.safetensors").unlink()
    return weight_map


def load_layers(folder, layers, *, float32=False):
    spec, precision = StageSpec(layers, is_first_rank=layers.start == 0), Precision(float32, "")
    return load_model(open_model_directory(folder, folder), spec, precision, lambda *_: None, lambda: False)


def assert_stages_match_mlx_lm(folder, weights):
    file_layers, actual = layers_by_file(write_one_file_per_layer(folder, weights)), {}
    expected = dict(tree_flatten(import_mlx_lm_full("utils").load_model(folder)[0].parameters()))
    for layers in (range(1), range(1, 2), range(2, 3), range(3, LAYERS)):
        partial = folder.with_name(f"from-{layers.start}")
        partial.mkdir()
        for file in folder.iterdir():
            if FileSelection(layers).includes(file.name, file_layers.get(file.name)):
                (partial / file.name).hardlink_to(file)
        assert layers.start == 0 or len([*partial.glob("*.safetensors")]) <= len(layers) + 1
        actual |= tree_flatten(load_layers(partial, layers).parameters())
    assert actual.keys() == expected.keys()
    assert [name for name in expected if not mx.array_equal(actual[name], expected[name])] == []


@pytest.mark.parametrize("name", PUBLISHED_LAYOUTS)
@pytest.mark.sweep(4)
def test_published_layout_loads_from_partial_download(tmp_path, name):
    folder = write_tiny_model(tmp_path / "m", name)
    weights = to_published_layout(mx.load(str(folder / "model.safetensors")), *PUBLISHED_LAYOUTS[name])
    assert_stages_match_mlx_lm(folder, weights)


@pytest.mark.parametrize("mode", ["mxfp4", "nvfp4", "mxfp8"])
def test_float_quantization_loads_from_partial_download(tmp_path, mode):
    folder = write_tiny_model(tmp_path / "m", "llama", quantized=True, mode=mode)
    assert has_native_weights(json.loads((folder / "config.json").read_text()), lambda _: False)
    assert_stages_match_mlx_lm(folder, mx.load(str(folder / "model.safetensors")))
    assert load_layers(folder, range(1)).lm_head.mode == mode


def test_quantized_mla_converts_to_float32(tmp_path):
    folder, layers = write_tiny_model(tmp_path / "m", "deepseek_v3", quantized=True), range(1)
    dense, prompt = load_layers(folder, layers, float32=True), mx.array([[1, 2, 3]])
    assert {value.dtype for _, value in tree_flatten(dense.parameters())} == {mx.float32}
    assert mx.allclose(dense(prompt), load_layers(folder, layers)(prompt), atol=1e-5)


def test_tagged_infinity_in_config_is_decoded(tmp_path):
    folder = write_tiny_model(tmp_path / "m", "nemotron_h", time_step_limit=[0.0, {"__float__": "Infinity"}])
    assert load_layers(folder, range(1)).args.time_step_limit == [0.0, float("inf")]


def test_qwen3_vl_inherits_untied_embeddings_from_the_top_level():
    text_config = dict(ALL_CONFIGS["qwen3_vl"]["text_config"])
    config = {"model_type": "qwen3_vl", "tie_word_embeddings": text_config.pop("tie_word_embeddings")}
    assert "lm_head" in build_model({**config, "text_config": text_config}).language_model
