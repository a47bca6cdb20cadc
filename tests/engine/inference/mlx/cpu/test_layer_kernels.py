"""Mamba-1, Llama 4 and sparse attention on the CPU kernels: against mlx-lm, and bit for bit against themselves."""

import copy

import mlx.core as mx
import numpy as np
import pytest

pytest.importorskip("llvmlite", reason="llvmlite is installed only with the Linux CPU backend")
from exo_cli.engine.inference.mlx.cpu.kv_buffers import use_float16_caches
from exo_cli.engine.inference.mlx.loading.latent_attention import absorb_latent_attention
from exo_cli.engine.inference.mlx.model_runner import StageSpec
from exo_kernels.runtime.thread_pool import pool
from tests.engine.inference.mlx.cpu import test_graph_replay as replay_tests
from tests.engine.inference.mlx.cpu.test_graph_replay import assert_same, batch, chat, make_tokens, recurrence_kernels
from tests.oracle import cases, runner
from tests.support.tiers import sample
from tests.support.tiny_architectures import ALL_CONFIGS, build_tiny_model

__all__ = ["recurrence_kernels"]

LLAMA = ALL_CONFIGS["llama"] | {"num_hidden_layers": 4}
MAMBA = {"vocab_size": 256, "hidden_size": 64, "intermediate_size": 144, "state_size": 16, "num_hidden_layers": 2}
MAMBA |= {"conv_kernel": 4, "use_bias": False, "use_conv_bias": True, "time_step_rank": 16}
JAMBA = {"model_type": "jamba", "attn_layer_offset": 1, "attn_layer_period": 2, "num_hidden_layers": 2}
JAMBA |= {"expert_layer_offset": 1, "expert_layer_period": 2, "num_experts": 4, "num_experts_per_tok": 2}
JAMBA |= {"mamba_d_conv": 4, "mamba_d_state": 8, "mamba_expand": 2, "mamba_dt_rank": 16, "head_dim": 16}
LLAMA4 = {"model_type": "llama4_text", "attention_chunk_size": 12, "floor_scale": 5, "attn_scale": 0.5}
LLAMA4 |= {"interleave_moe_layer_step": 2, "intermediate_size_mlp": 128, "num_experts_per_tok": 1}
LLAMA4 |= {"num_local_experts": 4, "rope_scaling": None, "use_qk_norm": True, "attn_temperature_tuning": True}
CONFIGS = {
    "mamba": MAMBA | {"model_type": "mamba"},
    "falcon_mamba": MAMBA | {"model_type": "mamba", "use_bcdt_rms": True},
    "jamba": LLAMA | JAMBA,
    "llama4": {"model_type": "llama4", "text_config": LLAMA | LLAMA4},
    "sparse": ALL_CONFIGS["deepseek_v32"] | {"num_hidden_layers": 2},
}
ORACLE_TYPES = ("deepseek_v32", "glm_moe_dsa", "llama4", "mamba", "falcon_mamba", "jamba")
NAMES = sample(list(CONFIGS), "jamba", "llama4", "sparse", rest=pytest.mark.numerics)


@pytest.fixture(autouse=True)
def configs(monkeypatch):
    monkeypatch.setattr(replay_tests, "CONFIGS", CONFIGS)


def widen_experts(model):
    """Pad the experts with zeros to a width that has kernels, which changes no result."""
    for experts in (module for module in model.modules() if type(module).__name__ == "SwitchGLU"):
        padding = 0, -experts.down_proj.weight.shape[2] % 16
        experts.down_proj.weight = mx.pad(experts.down_proj.weight, [(0, 0), (0, 0), padding])
        for projection in (experts.gate_proj, experts.up_proj):
            projection.weight = mx.pad(projection.weight, [(0, 0), padding, (0, 0)])
    return model


@pytest.mark.long
@pytest.mark.parametrize("cut", sample([0, 2], 2, rest=pytest.mark.numerics))
@pytest.mark.parametrize("name", sample(ORACLE_TYPES, "glm_moe_dsa", "llama4", rest=pytest.mark.numerics))
def test_whole_and_split_models_match_transformers(tmp_path, name, cut):
    """GLM-5's case shares its indexers, and only a loaded model has the corrections of its family."""
    case = cases.load_cases(name)["indexer_types" if name == "glm_moe_dsa" else "base"]
    folder = cases.write_checkpoint(tmp_path / name, case["config"], case["tensors"])
    parts = [range(cut), range(cut, 4)] if cut else [range(4)]
    specs = [StageSpec(layers, is_first_rank=not layers.start, is_split=bool(cut)) for layers in parts]
    stages = [replay_tests.capture(widen_experts(runner.load(folder, spec)._model), spec) for spec in specs]
    assert cases.relative_error(runner.compute_logits(*stages), case["logits"]) < replay_tests.TOLERANCE
    assert [stage.replayer.failures for stage in stages] == [[]] * len(stages)


@pytest.mark.numerics
@pytest.mark.parametrize("name", CONFIGS)
def test_layers_are_captured_and_match_mlx_lm(name):
    assert_same(chat if name == "llama4" else lambda *args: [*chat(*args), *batch(*args)], name)


@pytest.mark.long
@pytest.mark.parametrize("name", NAMES)
def test_chunks_forks_and_threads_change_no_bit(name):
    adapter, tokens = replay_tests.capture(build_tiny_model(CONFIGS[name]), int8=True), make_tokens(300)
    expected = np.array(adapter.forward_tokens(tokens, adapter.new_cache()))
    cache, start = adapter.new_cache(), 0
    try:
        pool.set_thread_count(3)
        for index, length in enumerate((1, 4, 90, 1, 90, 4, 90, *[4] * 4, *[1] * 4)):
            if index == 3:
                cache, original = copy.deepcopy(cache), cache
                adapter.forward_tokens(make_tokens(4), original)
            actual = np.array(adapter.forward_tokens(tokens[:, start : start + length], cache))
            np.testing.assert_array_equal(actual, expected[:, start : start + length], err_msg=f"at {start}")
            start += length
    finally:
        pool.set_thread_count(1)
    assert not adapter.replayer.failures


@pytest.mark.parametrize("has_ties", [False, True])
def test_indexer_selects_the_highest_scores(has_ties):
    model, top_k = build_tiny_model(CONFIGS["sparse"]), CONFIGS["sparse"]["index_topk"]
    absorb_latent_attention(model, has_kernels=True)
    use_float16_caches(model)
    indexer, cache = model.layers[0].self_attn.indexer, model.make_cache()[0][1]
    if has_ties:
        indexer.weights_proj.weight *= 0
    x, latents = mx.random.normal((1, 70, 64)), mx.random.normal((1, 70, 32))
    selected = np.array(indexer(x, latents, None, cache=cache))[0]
    queries = indexer.rope(indexer.wq_b(latents).reshape(1, 70, 16, 32).swapaxes(1, 2))
    products = np.array(queries[0], np.float64) @ np.array(cache.keys[0, 0, :70], np.float64).T
    scores = np.einsum("hls,lh->ls", products.clip(0), np.array(indexer.weights_proj(x)[0]))
    for position, row in enumerate(scores):
        expected = sorted(np.argsort(-row[: position + 1], kind="stable")[:top_k])
        assert list(selected[position, : len(expected)]) == expected
