"""Llama 4: the QK norm, and the head of the dense text model."""

from typing import Any

import mlx.core as mx

from exo_cli.engine.core.models.model_config import Config
from exo_cli.engine.core.models.text_halves import TEXT_HALF_KEY
from exo_cli.engine.inference import patches
from exo_cli.engine.inference.mlx_lm_fixes.family_fixes import FamilyFixes, Weights
from exo_cli.engine.inference.mlx_lm_fixes.layers import find_modules, fix_tied_head, override_forward


def _fix_layers(model: Any, fields: Config) -> None:
    """Fix the tied head, and apply the QK norm only in layers that use RoPE."""
    fix_tied_head(model, fields)
    for attention in find_modules(model, "self_attn"):
        attention.use_qk_norm = attention.use_qk_norm and attention.use_rope
        if attention.use_qk_norm and fields.get(TEXT_HALF_KEY):
            # A text-only checkpoint runs in mlx-lm's multimodal model, whose QK norm has a fixed epsilon.
            # Turn that norm off, and apply one with the config's epsilon right after RoPE.
            attention.use_qk_norm = False
            override_forward(attention.rope, _rotate_and_normalize, norm_eps=fields["rms_norm_eps"])


def _rotate_and_normalize(rope: Any, inner: patches.Method, *args: Any, **kwargs: Any) -> mx.array:
    return mx.fast.rms_norm(inner(*args, **kwargs), None, rope.norm_eps)


def _rename_head(model: Any, _config: Config, weights: Weights) -> None:
    """Rename `lm_head` to `output`, as mlx-lm's dense text model calls it."""
    if "language_model" not in model:
        for name in [name for name in weights if name.startswith("lm_head.")]:
            weights[name.replace("lm_head.", "output.")] = weights.pop(name)


FIXES = FamilyFixes(fix_layers=_fix_layers, before_sanitize=_rename_head)
