"""Qwen3-MoE: the layout of Qwen3-VL's experts."""

from typing import Any

from exo_cli.engine.core.models.model_config import Config, get_text_fields
from exo_cli.engine.inference.mlx_lm_fixes.experts import list_fused_experts
from exo_cli.engine.inference.mlx_lm_fixes.family_fixes import FamilyFixes, Weights


def _transpose_experts(_model: Any, config: Config, weights: Weights) -> None:
    """Restore Qwen3-VL's fused experts to [E, inputs, outputs], for mlx-lm, if transformers 5 saved the transpose."""
    if config["model_type"] != "qwen3_vl_moe":
        return
    hidden_size = get_text_fields(config).get("hidden_size")
    for gate_up, down in list_fused_experts(weights):
        is_transposed = weights[gate_up].shape[2] == weights[down].shape[1] == hidden_size
        if is_transposed:
            weights.update({name: weights[name].swapaxes(1, 2) for name in (gate_up, down)})


FIXES = FamilyFixes(before_sanitize=_transpose_experts)
