"""Model cards from config.json: fields, defaults and validation."""

from itertools import product

import pytest

from exo_cli.engine.core.cards import card_from_config
from exo_cli.engine.core.models.split_report import MeasuredLayer, SplitReport
from exo_cli.engine.core.placement.memory import estimate_memory
from tests.support.builders import INVALID_MODEL_NAMES

CONFIG = {
    "model_type": "llama",
    "num_hidden_layers": 30,
    "hidden_size": 576,
    "num_attention_heads": 9,
    "num_key_value_heads": 3,
    "vocab_size": 49152,
    "max_position_embeddings": 8192,
    "tie_word_embeddings": True,
}


def test_card_from_unquantized_config():
    card = card_from_config("a/b", CONFIG, 269_060_552)
    assert (card.n_layers, card.head_dim, card.family, card.bits) == (30, 64, "llama", None)
    assert card.embedding_bytes == 49152 * 576 * 2
    assert card.layer_bytes * 30 >= card.storage_bytes - card.embedding_bytes > (card.layer_bytes - 1) * 30
    assert card.kv_bytes(1000, 30) == 2 * 1000 * 30 * 3 * 64 * 4


def test_card_from_quantized_untied_config_with_head_dim():
    overrides = {"quantization": {"bits": 4, "group_size": 64}, "tie_word_embeddings": False, "head_dim": 128}
    card = card_from_config("a/b@main", CONFIG | overrides, 1 << 30)
    assert (card.bits, card.head_dim, card.group_size) == (4, 128, 64)
    assert card.embedding_bytes == 2 * 49152 * 576 * 4 // 8


def test_multimodal_card_uses_text_config():
    card = card_from_config("a/b", {"model_type": "gemma3", "text_config": CONFIG}, 1 << 30)
    assert (card.n_layers, card.family) == (30, "gemma3")


@pytest.mark.parametrize(
    ("sizes", "expected"),
    [
        ({}, None),
        ({"intermediate_size": 1536}, 1536),
        ({"intermediate_size": 6144, "moe_intermediate_size": 768}, 768),
        ({"intermediate_size": [1, 2]}, None),
        ({"intermediate_size": -3}, None),
    ],
)
def test_intermediate_size_is_set_only_when_valid(sizes, expected):
    assert card_from_config("a/b", CONFIG | sizes, 1).inner_size == expected


def test_embedding_size_is_capped_at_model_size():
    assert card_from_config("a/b", CONFIG, 1000).embedding_bytes == 1000


def test_alternative_config_key_names_are_accepted():
    gpt2 = {"model_type": "gpt2", "n_embd": 768, "n_head": 12, "n_layer": 6, "n_ctx": 1024, "vocab_size": 50257}
    card = card_from_config("a/b", gpt2, 1)
    assert (card.n_layers, card.hidden_size, card.n_heads, card.head_dim) == (6, 768, 12, 64)
    assert card.context_length == 1024
    assert card_from_config("a/b", {**CONFIG, "n_layers": 1}, 1).n_layers == CONFIG["num_hidden_layers"]


REQUIRED_KEYS = ["num_hidden_layers", "hidden_size", "vocab_size"]
INVALID_NUMBERS = [0, -1, 1.5, "30", True, [30]]


@pytest.mark.parametrize(
    ("key", "value"),
    [*product(REQUIRED_KEYS, [None, *INVALID_NUMBERS]), *product(["num_attention_heads"], INVALID_NUMBERS)],
)
def test_invalid_required_value_error_names_key(key, value):
    with pytest.raises(ValueError, match=f"config.json: {key} must be a positive integer"):
        card_from_config("a/b", CONFIG | {key: value}, 1)


@pytest.mark.parametrize("name", INVALID_MODEL_NAMES)
def test_invalid_model_name_is_rejected(name):
    with pytest.raises(ValueError, match="model name"):
        card_from_config(name, CONFIG, 1)


def test_fp8_model_reserves_its_16_bit_size_and_a_layer_for_decoding():
    config = {"model_type": "llama", "num_hidden_layers": 4, "hidden_size": 1024, "vocab_size": 1024}
    embedding_bytes, layer_bytes = 2 << 20, 20 << 30
    plain = card_from_config("m", config, embedding_bytes + 4 * layer_bytes)
    fp8 = card_from_config(
        "m", config | {"quantization_config": {"quant_method": "fp8"}}, embedding_bytes + 2 * layer_bytes
    )
    plain_cost, fp8_cost = (estimate_memory(card, "mlx", 512) for card in (plain, fp8))
    assert (fp8.weight_bytes, fp8_cost.layer_bytes) == (plain.storage_bytes, plain_cost.layer_bytes)
    assert fp8_cost.runner_bytes > layer_bytes > plain_cost.runner_bytes
    assert plain.loaded_bytes is None


@pytest.mark.parametrize("overrides", [{}, {"model.embed_tokens": {"bits": 8}}, {"lm_head": {"bits": 2}}])
@pytest.mark.parametrize("is_measured", [False, True])
def test_upcast_reserves_one_more_matrix_for_an_untied_head(overrides, is_measured):
    def reserve(is_tied):
        config = CONFIG | {"tie_word_embeddings": is_tied, "quantization": {"bits": 4, **overrides}}
        card = card_from_config("m", config, 100 << 20)
        if is_measured:
            card = SplitReport(layers=(MeasuredLayer(weight_bytes=4 << 20),) * card.n_layers).apply(card)
        return estimate_memory(card, "mlx", 512, precision="float32").embedding_bytes

    assert reserve(is_tied=False) - reserve(is_tied=True) == 4 * CONFIG["vocab_size"] * CONFIG["hidden_size"]
