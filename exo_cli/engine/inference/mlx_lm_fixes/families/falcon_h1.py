"""Falcon-H1: mlx-lm ignores `key_multiplier`, and the groups of the gated norms."""

from typing import Any

from exo_cli.engine.core.models.model_config import Config
from exo_cli.engine.inference.mlx_lm_fixes.family_fixes import FamilyFixes
from exo_cli.engine.inference.mlx_lm_fixes.layers import find_modules, group_gated_norms


def _fix_layers(model: Any, fields: Config) -> None:
    group_gated_norms(model, fields.get("mamba_n_groups", 1))
    for attention in find_modules(model, "self_attn"):
        attention.scale *= fields.get("key_multiplier", 1)


FIXES = FamilyFixes(fix_layers=_fix_layers)
