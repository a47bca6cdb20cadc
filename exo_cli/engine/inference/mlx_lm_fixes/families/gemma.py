"""Gemma: mlx-lm has the exact GELU, but it was trained with the tanh approximation."""

from typing import Any

import mlx.core as mx

from exo_cli.engine.core.models.model_config import Config
from exo_cli.engine.inference import patches
from exo_cli.engine.inference.mlx_lm_fixes.family_fixes import FamilyFixes
from exo_cli.engine.inference.mlx_lm_fixes.layers import find_modules, nn, override_forward


def _fix_layers(model: Any, _fields: Config) -> None:
    # The first configs say "gelu" and also mean the approximation.
    for mlp in find_modules(model, ".mlp"):
        override_forward(mlp, _forward_approximate_gelu)


def _forward_approximate_gelu(mlp: Any, _inner: patches.Method, x: mx.array) -> Any:
    return mlp.down_proj(nn.gelu_approx(mlp.gate_proj(x)) * mlp.up_proj(x))


FIXES = FamilyFixes(fix_layers=_fix_layers)
