"""Gemma 4: mlx-lm does not find the untied head of a multimodal checkpoint."""

from typing import Any

from exo_cli.engine.core.models.model_config import Config
from exo_cli.engine.inference.mlx_lm_fixes.family_fixes import FamilyFixes, Weights


def _move_head(model: Any, _config: Config, weights: Weights) -> None:
    if "language_model" in model:
        for name in [name for name in weights if name.startswith("lm_head.")]:
            weights[f"language_model.{name}"] = weights.pop(name)


FIXES = FamilyFixes(before_sanitize=_move_head)
