"""Rolling back any cache type gives the logits of a model that never saw the rejected tokens."""

import random

import mlx.core as mx
import numpy as np
import pytest

from exo_cli.engine.inference.mlx.model_runner import GenericModel, LocalModelRunner
from exo_cli.engine.inference.mlx.spec_decode.rollback import BatchRunner
from exo_cli.engine.inference.mlx_lm_imports import import_model_module
from tests.support.tiers import sample, sample_first
from tests.support.tiny_architectures import ALL_CONFIGS, WINDOW, build_tiny_model

CACHE_TYPES = ("qwen3_5", "gpt_oss", "nemotron_h", "gemma4_shared_kv", "llama")
_SIZES = {"vocab_size": 64, "hidden_size": 32, "intermediate_size": 64, "num_hidden_layers": 4}
_ATTENTION = {"num_attention_heads": 4, "attention_bias": False, "rms_norm_eps": 1e-5, "rope_theta": 1e4}
_OTHER_CACHES = {
    "llama4": {"text_config": _SIZES | _ATTENTION | {
        "model_type": "llama4_text", "attention_chunk_size": 8, "head_dim": 8, "interleave_moe_layer_step": 2,
        "intermediate_size_mlp": 32, "max_position_embeddings": 999, "num_experts_per_tok": 1, "num_key_value_heads": 2,
        "num_local_experts": 2, "rope_scaling": None, "use_qk_norm": True,
    }},
    "mamba": _SIZES | {
        "state_size": 8, "conv_kernel": 4, "use_bias": False, "use_conv_bias": True, "time_step_rank": 4,
    },
    "recurrent_gemma": _SIZES | _ATTENTION | {
        "conv1d_width": 4, "logits_soft_cap": 30.0, "num_key_value_heads": 1, "attention_window_size": WINDOW,
        "block_types": ["recurrent", "recurrent", "attention"],
    },
}  # fmt: skip
"""Chunked attention, recurrent layers only, and recurrent layers beside windows."""
CONFIGS = ALL_CONFIGS | {name: fields | {"model_type": name} for name, fields in _OTHER_CACHES.items()}
TOLERANCE = 1e-5
WIDER_TOLERANCES = {"gemma4": 5e-5, "gemma4_text": 5e-5, "gemma4_shared_kv": 1e-4}
"""Gemma 4 does not scale its attention scores down, which amplifies rounding errors."""


def run_random_rollbacks(runner, seed, n_rounds=8, lengths=range(1, 9)):
    """Send one to three tentative windows at a time, and keep a random part. A second row sometimes visits.

    Return the accepted tokens and the logits of all after the prompt.
    """
    rng, batch, logits = random.Random(seed), BatchRunner(runner, 0), []
    tokens = rng.choices(range(64), k=rng.choice((2, WINDOW - 3, WINDOW)))
    runner.fork(1, 0, 0)
    runner.prefill(1, mx.array([tokens]), False)
    batch.add(1, 1)
    for _ in range(n_rounds):
        windows = [rng.choices(range(64), k=rng.choice(lengths)) for _ in range(rng.choice((1, 1, 2, 3)))]
        sent, futures, n_final = [], [], rng.choice((0, 1, 1))
        for window in windows:
            n_final += rng.randint(0, max(0, len(sent) - n_final))  # Earlier windows return meanwhile.
            sent += window
            futures.append(batch.decode(mx.array([window]), len(sent) - n_final))
            assert runner.kv_caches.count_snapshots() <= len(futures)
        n_kept = rng.choice((rng.randint(n_final, len(sent)), n_final, len(sent)))
        logits += list(np.concatenate([future() for future in futures])[:n_kept])
        tokens += sent[:n_kept]
        if n_kept < len(sent):
            batch.discard(len(sent) - n_kept)
        if (event := rng.random()) < 0.15:
            batch.remove(0, 1)
            batch.add(1, 1)
        elif event < 0.3 and runner.kv_caches.supports_batching():
            runner.fork(1, 0, 0)
            runner.prefill(1, mx.array([[3, 4]]), False)
            batch.add(1, 1)
            tokens.append(5)
            logits.append(np.array(batch.decode(mx.array([[5], [6]]))()[0]))
            batch.remove(1, 0)
    batch.remove(0, 0)
    assert runner.kv_caches.size_bytes == 0
    return tokens, np.stack(logits)


def assert_rollbacks_are_exact(name, seed):
    model = build_tiny_model(CONFIGS[name])
    runner = LocalModelRunner(GenericModel(model, import_model_module("cache").make_prompt_cache))
    tokens, logits = run_random_rollbacks(runner, seed)
    assert logits.std(axis=0).mean() > 0.01
    expected = model(mx.array([tokens]))[0, -len(logits) :]
    np.testing.assert_allclose(logits, expected, atol=WIDER_TOLERANCES.get(name, TOLERANCE))


@pytest.mark.long
@pytest.mark.parametrize("seed", sample(range(30), 0, rest=pytest.mark.numerics))
@pytest.mark.parametrize("name", sample(CACHE_TYPES, "qwen3_5"))
def test_random_rollbacks_match_one_pass_without_a_cache(name, seed):
    assert_rollbacks_are_exact(name, seed)


@pytest.mark.numerics
@pytest.mark.parametrize("name", CONFIGS)
def test_every_architecture_rolls_back(name):
    assert_rollbacks_are_exact(name, 1)


@pytest.mark.parametrize("name", sample_first(["gpt_oss", "qwen3_5"]))
def test_plain_step_follows_a_partial_rejection_and_a_detached_row(name):
    """The windows are full, so the rejected positions must not count as the oldest."""
    model = build_tiny_model(CONFIGS[name])
    runner = LocalModelRunner(GenericModel(model, import_model_module("cache").make_prompt_cache))
    batch, tokens = BatchRunner(runner, 0), list(range(WINDOW + 2))
    runner.fork(1, 0, 0)
    runner.prefill(1, mx.array([tokens]), False)
    batch.add(1, 1)
    for detaches in (False, True):
        batch.decode(mx.array([[40, 41, 42, 43]]), 3)()
        batch.discard(2)
        if detaches:
            batch.remove(0, 1)
            batch.add(1, 1)
        tokens += [40, 41, 50]
        logits = batch.decode(mx.array([[50]]))()
        np.testing.assert_allclose(logits, model(mx.array([tokens]))[0, -1:], atol=TOLERANCE)


def test_recomputed_tokens_keep_their_shifted_positions():
    calls = []

    class Runner:
        def set_image_inputs(self, inputs):
            calls.append(inputs.positions.item())

        def decode(self, tokens, _batch, _n_tentative, n_recomputed):
            calls.append((tokens[0].tolist(), n_recomputed))

        def trim(self, _count, _batch):
            return len(calls[-1][0])

    batch = BatchRunner(Runner(), 0)
    for tokens, position in (([1, 2, 3], 50), ([4, 5, 6], 52), (list(range(7, 15)), 54)):
        batch.decode(mx.array([tokens]), len(tokens) - 1, mx.array([[[position]]]))
        batch.discard(1)
    assert calls == [
        *(50, ([1, 2, 3], 0)),
        *(50, ([1, 2, 4, 5, 6], 2)),
        *(50, ([1, 2, 4, 5], 4)),
        *(54, (list(range(7, 15)), 0)),
    ]
