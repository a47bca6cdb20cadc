"""Mamba: mlx-lm leaves the epsilon of the norms at its own default."""

from typing import Any

from exo_cli.engine.core.models.model_config import Config
from exo_cli.engine.inference.mlx_lm_fixes.family_fixes import FamilyFixes
from exo_cli.engine.inference.mlx_lm_fixes.layers import set_norm_eps


def _fix_layers(model: Any, fields: Config) -> None:
    set_norm_eps(model, fields.get("layer_norm_epsilon"))


FIXES = FamilyFixes(fix_layers=_fix_layers)
