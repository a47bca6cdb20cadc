"""Gemma 3n: RoPE scaling leaves out the sliding layers, and some layers store no keys or values."""

from typing import Any

import mlx.core as mx

from exo_cli.engine.core.models.model_config import Config
from exo_cli.engine.inference.mlx_lm_fixes.family_fixes import FamilyFixes, RopeQuirks, Weights


def _add_unused_projections(model: Any, _config: Config, weights: Weights) -> None:
    """Add zeros for the key and value weights that mlx-lm builds even where a layer reuses another's cache."""
    for path, module in model.named_modules():
        if getattr(module, "is_kv_shared_layer", False):
            for part in ("k_norm", "k_proj", "v_proj"):
                weights.setdefault(f"{path}.{part}.weight", mx.zeros(module[part].weight.shape, mx.bfloat16))


FIXES = FamilyFixes(rope=RopeQuirks(scales_only_full_attention=True), after_sanitize=_add_unused_projections)
