"""The memory model against the weights and caches that mlx-lm really builds."""

import copy

import mlx.core as mx
import pytest
from mlx.utils import tree_flatten

from exo_cli.engine.core.cards import card_from_config
from exo_cli.engine.core.placement.runtime_memory import CacheBudget, RuntimeMemory
from exo_cli.engine.inference.mlx.caches.quantized_cache import quantize_kv_cache
from exo_cli.engine.inference.mlx_lm_imports import build_model, import_model_module
from tests.engine.inference import tiny_models
from tests.support import tiny_architectures
from tests.support.builders import make_place_command
from tests.support.published_configs import PUBLISHED_CONFIGS
from tests.support.tiers import sample

TINY_CONFIGS = (
    tiny_models.CONFIGS | tiny_architectures.CONFIGS | tiny_architectures.VARIANTS | tiny_architectures.OTHER_CONFIGS
)
pytestmark = [pytest.mark.long, pytest.mark.usefixtures("lazy_ops")]


def weight_bytes(module):
    return sum(value.nbytes for _, value in tree_flatten(module.parameters()))


def build(config):
    """Build a bfloat16 model and its card. MLX is lazy, so even a trillion weights are only shapes."""
    model = build_model(copy.deepcopy(config))
    model.set_dtype(mx.bfloat16)
    model.eval()
    return model, card_from_config("m", config, weight_bytes(model))


def measure_cache(model, tokens):
    cache = import_model_module("cache").make_prompt_cache(model)
    for length in (tokens - 1, 1):
        model(mx.zeros((1, length), mx.int32), cache=cache)
    return sum(layer_cache.nbytes for layer_cache in cache)


def predict_cache(card, tokens, kv_bits=None):
    memory = RuntimeMemory(card, tokens, on_cpu=False, options=make_place_command(card, kv_bits=kv_bits))
    return CacheBudget(memory, [range(card.n_layers)]).sequence_bytes(tokens)[0]


@pytest.fixture
def lazy_ops(monkeypatch):
    """Undo the eager CPU operations, if an earlier test installed them, and run one step of long recurrences."""
    from exo_cli.engine.inference.mlx.cpu import ops

    monkeypatch.setattr(mx, "sigmoid", ops._mlx_sigmoid)
    monkeypatch.setattr(mx.fast, "rope", ops._mlx_rope)
    monkeypatch.setattr(mx.fast, "scaled_dot_product_attention", ops._mlx_attention)
    monkeypatch.setattr(ops, "has_cpu_kernels", lambda: False)
    monkeypatch.setattr(ops, "sigmoid", ops._mlx_sigmoid)
    gated_delta = import_model_module("gated_delta")
    recur = gated_delta.gated_delta_ops

    def recur_once(q, k, v, *args):
        y, state = recur(q[:, :1], k, v, *args)
        return mx.broadcast_to(y, v.shape), state

    monkeypatch.setattr(gated_delta, "gated_delta_ops", recur_once)


@pytest.mark.parametrize("name", TINY_CONFIGS)
def test_cache_size_of_every_architecture(name):
    model, card = build(TINY_CONFIGS[name])
    for tokens in (250, 760):
        assert predict_cache(card, tokens) == pytest.approx(measure_cache(model, tokens), rel=0.03)


@pytest.mark.parametrize(
    "name", sample(PUBLISHED_CONFIGS, "zai-org/GLM-4.7-Flash", "google/gemma-4-26B-A4B", rest=pytest.mark.numerics)
)
def test_cache_and_layer_sizes_of_published_models(name):
    model, card = build(PUBLISHED_CONFIGS[name])
    for tokens in (1530, 4090):
        assert predict_cache(card, tokens) == pytest.approx(measure_cache(model, tokens), rel=0.01)
    predicted = [layer.weight_bytes for layer in card.layout.layers]
    assert predicted == pytest.approx([weight_bytes(layer) for layer in model.layers], rel=0.03)


@pytest.mark.parametrize("name", TINY_CONFIGS)
@pytest.mark.sweep(14)
def test_kv_bits_is_offered_exactly_where_it_works(name):
    config = copy.deepcopy(TINY_CONFIGS[name])
    config.get("text_config", config).update(head_dim=32, hidden_size=128)
    for bits in (4, 8):
        model, card = build(config)
        quantize_kv_cache(model, bits)
        if card.layout.kv_group_size:
            assert predict_cache(card, 512, bits) == measure_cache(model, 512) < predict_cache(card, 512)
        elif name not in ("deepseek_v32", "glm_moe_dsa"):  # mlx-lm has no quantized form of their compound cache.
            with pytest.raises((TypeError, ValueError, AttributeError)):
                measure_cache(model, 512)
