"""Mamba-2: mlx-lm ignores the epsilon of some norms, and the groups of the gated ones."""

from typing import Any

from exo_cli.engine.core.models.model_config import Config
from exo_cli.engine.inference.mlx_lm_fixes.family_fixes import FamilyFixes
from exo_cli.engine.inference.mlx_lm_fixes.layers import group_gated_norms, set_norm_eps


def _fix_layers(model: Any, fields: Config) -> None:
    set_norm_eps(model, fields.get("layer_norm_epsilon"))
    group_gated_norms(model, fields.get("n_groups", 1))


FIXES = FamilyFixes(fix_layers=_fix_layers)
