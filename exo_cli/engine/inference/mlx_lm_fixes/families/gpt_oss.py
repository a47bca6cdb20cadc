"""gpt-oss: the layout of unquantized experts."""

from typing import Any

from exo_cli.engine.core.models.model_config import Config
from exo_cli.engine.inference.mlx_lm_fixes.experts import list_fused_experts
from exo_cli.engine.inference.mlx_lm_fixes.family_fixes import FamilyFixes, Weights


def _transpose_experts(_model: Any, _config: Config, weights: Weights) -> None:
    for names in list_fused_experts(weights):
        for name in names:
            weights[f"{name}.weight"] = weights.pop(name).swapaxes(1, 2)


FIXES = FamilyFixes(before_sanitize=_transpose_experts, interleaves_gate_up=True)
