"""Muse Glimmer: the name of the vision encoder, and the query scale that a GGUF file stores as weights."""

from typing import Any

import mlx.core as mx

from exo_cli.engine.core.models.model_config import Config
from exo_cli.engine.inference.mlx_lm_fixes.family_fixes import FamilyFixes
from exo_cli.engine.inference.mlx_lm_fixes.layers import find_modules


def _fix_layers(model: Any, fields: Config) -> None:
    if fields.get("has_qk_scale_weights"):
        for attention in find_modules(model, "self_attn"):
            attention.qk_scale_factor = mx.ones(attention.head_dim)


FIXES = FamilyFixes(fix_layers=_fix_layers, renames={r"^model\.vision_": None})
