"""Keys of published configs that transformers does not read, so that the generated cases cannot have them."""

from exo_cli.engine.inference.mlx_lm_imports import build_model
from tests.oracle import cases


def test_sliding_layers_of_mimo_keep_their_rope_base():
    config = cases.load_cases("mimo_v2_flash")["older"]["config"] | {"rope_theta": 5e6, "swa_rope_theta": 1e4}
    del config["rope_parameters"]
    assert [layer.self_attn.rope.base for layer in build_model(config).layers] == [5e6, 1e4, 1e4, 1e4]
