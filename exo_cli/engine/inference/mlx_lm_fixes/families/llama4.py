"""Llama 4: the QK norm, and the head of the dense text model."""

from typing import Any

from exo_cli.engine.core.models.model_config import Config
from exo_cli.engine.inference.mlx_lm_fixes.family_fixes import FamilyFixes, Weights
from exo_cli.engine.inference.mlx_lm_fixes.layers import find_modules, fix_tied_head


def _fix_layers(model: Any, fields: Config) -> None:
    fix_tied_head(model, fields)
    for attention in find_modules(model, "self_attn"):
        attention.use_qk_norm = attention.use_qk_norm and attention.use_rope


def _rename_head(model: Any, _config: Config, weights: Weights) -> None:
    """mlx-lm's dense text model calls its head `output`."""
    if "language_model" not in model:
        for name in [name for name in weights if name.startswith("lm_head.")]:
            weights[name.replace("lm_head.", "output.")] = weights.pop(name)


FIXES = FamilyFixes(fix_layers=_fix_layers, before_sanitize=_rename_head)
