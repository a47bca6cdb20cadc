"""OLMo Hybrid: the names of the norms, and the parts of the convolution."""

from typing import Any

import mlx.core as mx

from exo_cli.engine.core.models.model_config import Config
from exo_cli.engine.inference.mlx_lm_fixes.family_fixes import FamilyFixes, Weights


def _resplit_convolutions(model: Any, _config: Config, weights: Weights) -> None:
    """Split the joint QKV convolution by the true sizes. transformers saves equal thirds, though K and V differ."""
    for path, module in model.named_modules():
        if "q_conv1d" in module:
            names = [f"{path}.{part}_conv1d.weight" for part in "qkv"]
            qk_size = len(module.q_conv1d.weight)  # Q and K have this size each, and V has the rest.
            joint = mx.concatenate([weights[name] for name in names])
            q_k_v = mx.split(joint, [qk_size, 2 * qk_size])
            weights.update(zip(names, q_k_v, strict=True))


FIXES = FamilyFixes(
    renames={r"\.attention_layer_norm": ".input_layernorm", "feedforward_layer_norm": "post_attention_layernorm"},
    after_sanitize=_resplit_convolutions,
)
