"""Published configs have keys and values that transformers does not write, so that the generated cases lack them."""

import pytest

from exo_cli.engine.core.cards import card_from_config
from exo_cli.engine.core.models.model_config import get_text_fields
from exo_cli.engine.inference.mlx_lm_imports import build_model
from exo_cli.engine.system.software.model_libraries import find_implementation
from tests.oracle import cases
from tests.support.published_configs import FAMILY_CONFIGS

pytestmark = pytest.mark.long

SAMPLE = ("kimi_k3", "llama4", "llava", "qwen4_exp", "step3p7")


@pytest.mark.parametrize(
    "name",
    [
        pytest.param(name, marks=() if config["model_type"] in SAMPLE else pytest.mark.numerics)
        for name, config in FAMILY_CONFIGS.items()
    ],
)
def test_model_builds_from_its_published_values(name):
    config = FAMILY_CONFIGS[name]
    if find_implementation(config["model_type"]) is None:
        pytest.importorskip("mlx_vlm", reason="needs the multimodal extra")
    card, model = card_from_config("org/model", config, 1 << 40), build_model(config)
    assert len(model.layers) == card.n_layers == get_text_fields(config).get("num_hidden_layers", card.n_layers)
    embeddings = [module.weight.shape for module in model.modules() if type(module).__name__ == "Embedding"]
    assert (card.vocab_size, card.hidden_size) in embeddings


def test_sliding_layers_of_mimo_keep_their_rope_base():
    config = cases.load_cases("mimo_v2_flash")["older"]["config"] | {"rope_theta": 5e6, "swa_rope_theta": 1e4}
    del config["rope_parameters"]
    assert [layer.self_attn.rope.base for layer in build_model(config).layers] == [5e6, 1e4, 1e4, 1e4]
