"""OLMo Hybrid: the names of the norms, and the parts of the convolution."""

from typing import Any

import mlx.core as mx

from exo_cli.engine.core.models.model_config import Config
from exo_cli.engine.inference.mlx_lm_fixes.family_fixes import FamilyFixes, Weights


def _resplit_convolutions(model: Any, _config: Config, weights: Weights) -> None:
    """transformers saves a joint convolution in three equal parts, although keys and values differ in size."""
    for path, module in model.named_modules():
        if "q_conv1d" in module:
            names = [f"{path}.{part}_conv1d.weight" for part in "qkv"]
            size = len(module.q_conv1d.weight)
            joint = mx.concatenate([weights[name] for name in names])
            weights.update(zip(names, mx.split(joint, [size, 2 * size]), strict=True))


FIXES = FamilyFixes(
    renames={r"\.attention_layer_norm": ".input_layernorm", "feedforward_layer_norm": "post_attention_layernorm"},
    after_sanitize=_resplit_convolutions,
)
