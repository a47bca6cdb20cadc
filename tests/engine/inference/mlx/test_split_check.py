"""The split check: cuts, measured sizes, and models that hide state between their layers."""

from collections import defaultdict

import mlx.core as mx
import pytest

from exo_cli.engine.inference import EngineError
from exo_cli.engine.inference.mlx.stages.split_check import find_cuts, verify_split
from exo_cli.engine.inference.mlx_lm_imports import import_model_module
from tests.engine.inference.local_pipeline import assert_splits_match, check_card
from tests.support.split_architectures import CONFIGS, write_split_case
from tests.support.tiers import sample

LLAMA = CONFIGS["llama"] | {"num_hidden_layers": 4}

CUTS = {"deepseek_v41": (1, 2, 4), "gemma4": (1, 2), "glm_moe_dsa": (2, 4), "kimi_k3": None}


@pytest.fixture(autouse=True)
def _without_compiler():
    mx.disable_compile()


@pytest.mark.long
@pytest.mark.parametrize("model_type", sample(CUTS, "deepseek_v41", "gemma4", rest=pytest.mark.numerics))
def test_layers_that_share_state_stay_together(tmp_path, model_type):
    card = check_card(path := write_split_case(tmp_path / "model", model_type))
    assert (card.split_refusal, card.cuts) == (None, CUTS[model_type])
    assert assert_splits_match(path, card, 3) == (model_type != "deepseek_v41"), "only its cache cannot be batched"


@pytest.mark.long
def test_measured_sizes_replace_the_estimates(tmp_path):
    card = check_card(path := write_split_case(tmp_path / "model", "kimi_k3"))
    stored = mx.load(str(path / "model.safetensors"))
    for index, layer in enumerate(card.layout.layers):
        assert layer.weight_bytes == sum(value.nbytes for name, value in stored.items() if f"layers.{index}." in name)
    recurrent, _, latent = card.layout.layers[:3]
    assert (recurrent.attention, recurrent.state_size, recurrent.conv_size) == (None, 2 * 32 * 32, 3 * 3 * 2 * 32)
    assert (latent.attention.n_kv_heads * latent.attention.kv_size, latent.state_size) == (32 + 16, 0)


def leak_state(monkeypatch, source, target, *, is_global, is_active=lambda _config, _cache: True):
    """Make layer `target` of Llama add the output of layer `source`, which it gets behind the model's back."""
    llama, states = import_model_module("llama"), defaultdict(float)
    init, call = llama.LlamaModel.__init__, llama.TransformerBlock.__call__

    def link_layers(model, args):
        init(model, args)
        shared = states if is_global else defaultdict(float)
        for index, layer in enumerate(model.layers):
            vars(layer).update(index=index, shared=shared, config=args)

    def run_layer(layer, x, mask=None, cache=None):
        out = call(layer, x, mask, cache)
        if layer.index == source:
            layer.shared["mean"] = out.mean()
        return out + layer.shared["mean"] if layer.index == target and is_active(layer.config, cache) else out

    monkeypatch.setattr(llama.LlamaModel, "__init__", link_layers)
    monkeypatch.setattr(llama.TransformerBlock, "__call__", run_layer)


@pytest.mark.parametrize("is_global", sample([False, True], True))
def test_hidden_state_rules_out_the_cuts_that_it_crosses(monkeypatch, capsys, is_global):
    leak_state(monkeypatch, 1, 3, is_global=is_global)
    assert find_cuts(LLAMA) == [1]
    assert "note: no stage can start at layer 2: the relative maximum error is" in capsys.readouterr().err
    with pytest.raises(EngineError, match="across layer 2; --layers can cut it after 1 "):
        verify_split(LLAMA, [range(2), range(2, 4)])


@pytest.mark.long
def test_state_that_appears_only_beyond_the_window_is_found(monkeypatch):
    leak_state(monkeypatch, 0, 3, is_global=False, is_active=lambda config, cache: cache.offset > config.sliding_window)
    with pytest.raises(EngineError, match="share state"):
        find_cuts(LLAMA | {"sliding_window": 4096})


@pytest.mark.long
def test_state_in_the_arguments_travels_in_the_frames(monkeypatch):
    llama = import_model_module("llama")
    call = llama.TransformerBlock.__call__

    def run_model(model, tokens, cache=None, _embeddings=None, **_options):
        hidden, history, cache = model.embed_tokens(tokens), [], cache or [None] * len(model.layers)
        mask = llama.create_attention_mask(hidden, cache[0])
        for layer, layer_cache in zip(model.layers, cache, strict=True):
            hidden = layer(hidden, mask, layer_cache, tokens, history)
        return model.norm(hidden)

    def run_layer(layer, x, mask, cache, tokens, history):
        out = call(layer, x + sum(history).swapaxes(0, 1) if history else x, mask, cache) + tokens[..., None] % 3
        history.append(out.swapaxes(0, 1))
        return out

    monkeypatch.setattr(llama.LlamaModel, "__call__", run_model)
    monkeypatch.setattr(llama.TransformerBlock, "__call__", run_layer)
    assert find_cuts(LLAMA) == [1, 2, 3]
    assert verify_split(LLAMA, [range(1), range(1, 3), range(3, 4)])
