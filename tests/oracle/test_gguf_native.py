"""Models that keep a GGUF file's blocks, against the same values in float32, which test_gguf.py checks."""

import sys
from pathlib import Path

import mlx.core as mx
import mlx.nn as nn
import numpy as np
import pytest
from gguf import GGMLQuantizationType as Type

pytest.importorskip("llvmlite", reason="llvmlite is installed only with the Linux CPU backend")
from exo_cli.engine.core.models.gguf_mlx import converted_card
from exo_cli.engine.inference import EngineError
from exo_cli.engine.inference.mlx.cpu.layers.linear import install_matmul_kernels
from exo_cli.engine.inference.mlx.loading import loader
from exo_cli.engine.inference.mlx.loading.latent_attention import absorb_latent_attention
from exo_cli.engine.inference.mlx.model_runner import StageSpec
from exo_cli.engine.store.inventory import read_gguf
from exo_kernels.codegen.dot_products import host_instruction_set
from exo_kernels.gemm import matmul
from tests.models.nodes import Node
from tests.oracle import cases, gguf_cases, runner
from tests.oracle.test_gguf import CASES, TOLERANCE, compute_logits, create_stage, divide_layers, write_quantized
from tests.oracle.test_logits import disable_compile
from tests.support.tiers import sample

__all__ = ["disable_compile"]

pytestmark = pytest.mark.skipif(host_instruction_set() is None, reason="needs int8 dot products")


@pytest.fixture(autouse=True)
def kernels_without_blas(monkeypatch):
    monkeypatch.setattr(loader, "has_cpu_kernels", lambda: True)
    monkeypatch.setattr(matmul, "MAX_JIT_POSITIONS", 1 << 20)


def dequantize(module):
    """Multiply by a module's blocks in float32. These tiny models would amplify the rounding of int8 activations."""
    blocks, floats = module.ggml_matrix, nn.Module()
    values = blocks.dequantize_rows(np.arange(blocks.experts * blocks.rows))
    floats.weight = mx.array(values).reshape(*module.ggml_bytes.shape[:-1], -1)
    module.cpu_matmul.matrix = matmul.WeightMatrix(floats)


def open_stage(file, layers):
    return loader.open_model_directory(file, file.with_name("cache"), layers=layers, native_gguf=True)


def load_model(folder, spec):
    return loader.load_model(folder, spec, loader.Precision(False, ""), lambda *_: None, lambda: False)


def load_pipeline(file):
    """Return the two stages of a model and its card, after checking their reservations."""
    card, stages = converted_card(*read_gguf(file, "m")), []
    for layers in divide_layers(card):
        spec = StageSpec(layers, is_first_rank=layers.start == 0)
        model = load_model(open_stage(file, layers), spec)
        reserved = sum(card.native_bytes[layer] for layer in layers) + spec.is_first_rank * card.native_bytes[-1]
        assert loader.model_bytes(model) == reserved
        absorb_latent_attention(model, has_kernels=True)
        install_matmul_kernels(model, 1)
        for module in (module for module in model.modules() if hasattr(module, "ggml_matrix")):
            dequantize(module)
        stages.append(create_stage(model, spec))
    return stages, card


QUANTIZED = [*((name, "Q8_0") for name in CASES), ("gpt_oss", "MXFP4")]
QUANTIZED_SAMPLE = [("gpt_oss", "MXFP4"), ("glm4_moe_lite", "Q8_0"), ("qwen3_5_moe", "Q8_0")]


@pytest.mark.long
@pytest.mark.parametrize("case", sample(QUANTIZED, *QUANTIZED_SAMPLE, rest=pytest.mark.numerics), ids="-".join)
def test_blocks_stay_in_the_file_and_give_its_logits(tmp_path, case):
    quantized, rounded = write_quantized(gguf_cases.write_gguf(tmp_path, case[0]), Type[case[1]])
    stages, card = load_pipeline(quantized)
    growth = 1.11 if case[0] == "deepseek_v2" else 1.05  # Its latent projections, a large part here, become float16.
    assert sum(card.native_bytes) <= growth * read_gguf(quantized, "m")[0].storage_bytes
    assert cases.relative_error(runner.compute_logits(*stages), compute_logits(rounded)) < TOLERANCE
    copied = {}
    for file in tmp_path.glob("cache/*/*.safetensors"):
        copied |= mx.load(str(file))
    # DeepSeek-V2 transposes and joins its latent projections, which quantized blocks do not allow.
    joined = ("embed_q.weight", "unembed_out.weight") if case[0] == "deepseek_v2" else ()
    copied_bytes = sum(array.nbytes for name, array in copied.items() if not name.endswith(joined))
    assert 0 < copied_bytes < 0.2 * sum(card.native_bytes)


@pytest.mark.long
@pytest.mark.parametrize("name", sample(CASES, "qwen3_5", rest=pytest.mark.numerics))
def test_floats_from_the_file_match_transformers(tmp_path, name):
    stages, card = load_pipeline(file := gguf_cases.write_gguf(tmp_path, name))
    assert cases.relative_error(runner.compute_logits(*stages), gguf_cases.load_expected(name)["logits"]) < TOLERANCE
    assert sum(card.native_bytes) <= read_gguf(file, "m")[0].storage_bytes


@pytest.mark.long
def test_blocks_cannot_be_used_without_the_kernels(tmp_path):
    file, _ = write_quantized(gguf_cases.write_gguf(tmp_path, "qwen3"), Type.Q8_0)
    folder = open_stage(file, None)
    model = load_model(folder, StageSpec(range(folder.config["num_hidden_layers"])))
    modules = [module for module in model.modules() if hasattr(module, "ggml_matrix")]
    assert {type(module) for module in modules} == {nn.Linear, nn.Embedding}
    for module in modules:
        with pytest.raises((AttributeError, KeyError), match="weight"):
            module(mx.zeros((1, module.ggml_matrix.columns), mx.int32))


def test_placeholder_that_would_stay_in_the_model_is_refused(tmp_path):
    weights, module = open_stage(gguf_cases.write_gguf(tmp_path, "qwen3"), None).gguf_weights, nn.Module()
    module.table = weights.placeholders["model.embed_tokens.weight"]
    assert mx.isnan(module.table).all()
    with pytest.raises(EngineError, match="parameter table cannot be read"):
        weights.read_into(module)


def test_file_that_shrinks_while_loading_is_reported(tmp_path):
    file = gguf_cases.write_gguf(tmp_path, "qwen3")
    folder = open_stage(file, None)
    file.write_bytes(file.read_bytes()[:20_000])
    with pytest.raises(EngineError, match=r"qwen3\.gguf is truncated"):
        load_model(folder, StageSpec(range(folder.config["num_hidden_layers"])))


@pytest.mark.long
@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    "name",
    sample(
        ["qwen3_5_moe", "gpt_oss", "glm4_moe_lite", "granitemoehybrid", "lfm2_moe", "mistral4", "muse_glimmer"],
        "qwen3_5_moe",
        rest=pytest.mark.numerics,
    ),
)
def test_node_runs_the_blocks_without_a_fallback(tmp_path, name):
    file, _ = write_quantized(gguf_cases.write_gguf(tmp_path, name), Type.Q8_0)
    with Node(Path(sys.executable).with_name("exo"), tmp_path, {}) as node:
        node.exo("place", file, "--context", 128, "--timeout", "9m")
        answer = node.exo("chat", "--temperature", 0, "--max-tokens", 4, "--top-logprobs", 20, gguf_cases.PROMPT)
        [item] = node.exo("runners")
    assert not item.get("fallbacks")
    assert item["memory"]["model_bytes"] <= file.stat().st_size
    actual = {each["token_id"]: each["logprob"] for each in answer["logprobs"]["content"][0]["top_logprobs"]}
    expected = dict(gguf_cases.load_expected(name)["top_logprobs"][0])
    # Both the weights and the activations are rounded to eight bits.
    assert {token: actual.get(token) for token in expected} == pytest.approx(expected, abs=0.25)
