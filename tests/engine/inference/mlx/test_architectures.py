"""Stages of MLA, hybrid and sliding-window models. tests/numerics/test_architectures.py runs the full matrix."""

import json

import mlx.core as mx
import pytest

from exo_cli.engine.core.fair_share import MLX_SLOTS
from exo_cli.engine.core.models.architectures import ARCHITECTURES
from exo_cli.engine.core.models.vision import VISION_FAMILIES
from exo_cli.engine.inference import EngineConfig, RunnerOptions
from exo_cli.engine.inference.mlx.engine import MlxEngine
from exo_cli.engine.inference.mlx.generation.batching_check import decodes_batches_correctly
from exo_cli.engine.inference.mlx.model_runner import LocalModelRunner, StageSpec
from exo_cli.engine.inference.mlx_lm_imports import import_model_module
from tests.engine.inference import leak_worker
from tests.engine.inference.rank_groups import compute_sharded_logits
from tests.engine.inference.rank_worker import load_stage
from tests.engine.inference.reference_logits import ReferenceModels, find_mismatches
from tests.engine.inference.tiny_models import CONFIGS, LAYERS
from tests.engine.runner.child_harness import make_instance
from tests.support.tiers import sample_first
from tests.support.tiny_architectures import ALL_CONFIGS, VARIANTS, build_tiny_model, write_tiny_model

TENSOR_SAMPLE = ("glm4_moe_lite", "minimax_m2", "step3p5")


@pytest.fixture(autouse=True)
def disable_compile():
    mx.disable_compile()
    yield
    mx.enable_compile()


def test_every_architecture_has_tiny_model():
    assert {*CONFIGS, *ALL_CONFIGS, *VISION_FAMILIES} - {*VARIANTS} == {*ARCHITECTURES}


@pytest.mark.long
def test_tensor_parallelism_is_offered_wherever_mlx_lm_can_shard():
    shardable = [row for row in ARCHITECTURES.values() if hasattr(import_model_module(row.module).Model, "shard")]
    assert {row.supports_tensor_parallel for row in shardable} == {True}


@pytest.mark.long
@pytest.mark.timeout(400)
def test_tensor_parallel_logits_match_mlx_lm(tmp_path, monkeypatch):
    monkeypatch.setenv("TRANSPORT", "tls")
    errors = ReferenceModels(tmp_path, "4bit", TENSOR_SAMPLE).measure_errors("tensor", 2)
    assert (tuple(errors), find_mismatches(errors)) == (TENSOR_SAMPLE, {})


@pytest.mark.long
def test_pipeline_steps_leave_no_pending_graph(tmp_path):
    folder = write_tiny_model(tmp_path / "m", "nemotron_h")
    samples = compute_sharded_logits(2, [folder], module=leak_worker.__name__, env={"STEPS_PER_ROUND": "2"})["m"]
    assert {edges for ranks in samples for edges, _ in ranks} == {0}


@pytest.mark.long
def test_pending_graph_is_bounded_on_a_single_rank(tmp_path):
    """Nemotron's attention has no RoPE, so nothing reads its cache offsets."""
    runner = LocalModelRunner(load_stage(write_tiny_model(tmp_path / "m", "nemotron_h")))
    leak_worker.start_batch(runner)
    sizes = []
    for steps in (33, 32):
        leak_worker.decode_batch(runner, steps)
        sizes.append(leak_worker.count_pending_edges(runner.kv_caches))
    assert sizes[0] == sizes[1] > 0


@pytest.mark.parametrize(
    ("on_gpu", "incoming", "expected"),
    [(False, mx.bfloat16, mx.bfloat16), (False, mx.float32, mx.float32), (True, mx.float32, mx.bfloat16)],
)
def test_follower_computes_in_the_dtype_that_placement_reserved(tmp_path, monkeypatch, on_gpu, incoming, expected):
    monkeypatch.setattr("exo_cli.engine.inference.mlx.device.on_gpu", lambda: on_gpu)
    folder = write_tiny_model(tmp_path / "m", "ministral3", dtype="bfloat16")
    stage = load_stage(folder, StageSpec(range(2, LAYERS), is_first_rank=False))
    assert stage.forward_hidden(mx.ones((1, 3, stage.hidden_size), incoming), stage.new_cache()).dtype == expected


@pytest.mark.long
def test_unlisted_architecture_is_batched(tmp_path):
    folder = write_tiny_model(tmp_path / "m", "llama", narrow=True)
    config = {**CONFIGS["llama"], "model_type": "lfm2", "norm_eps": 1e-5, "conv_bias": False, "conv_L_cache": 3}
    config |= {"block_dim": 32, "block_ff_dim": 64, "block_multiple_of": 32, "block_ffn_dim_multiplier": 1.0}
    config |= {"block_auto_adjust_ff_dim": False, "full_attn_idxs": [1, 4], "tie_word_embeddings": True}
    build_tiny_model(config).save_weights(str(folder / "model.safetensors"))
    (folder / "config.json").write_text(json.dumps(config))
    instance, progress = make_instance("mlx", layers=LAYERS), []
    engine = MlxEngine(EngineConfig(instance, instance.shards[0], 1, "auto", *RunnerOptions(tmp_path)), "")
    engine.load(folder, lambda loaded, _total: progress.append(loaded), lambda: False)
    engine.warmup(lambda: False)
    assert "lfm2" not in ARCHITECTURES
    assert engine.max_concurrent_requests == MLX_SLOTS
    assert {*progress} == {*range(1, LAYERS + 1)}


@pytest.mark.parametrize(
    ("heads", "reason"), sample_first([(4, "ValueError: "), (6, "the RMS error")]), ids=["raises", "wrong-logits"]
)
def test_batching_check_rejects_a_misapplied_mask(tmp_path, capsys, heads, reason):
    folder = write_tiny_model(tmp_path / "m", "gemma2", num_attention_heads=heads, num_key_value_heads=heads // 2)
    runner = LocalModelRunner(load_stage(folder))
    assert not decodes_batches_correctly(runner)
    assert f"note: the model serves one request at a time: a trial batch fails: {reason}" in capsys.readouterr().err
    assert runner.kv_caches.size_bytes == 0
