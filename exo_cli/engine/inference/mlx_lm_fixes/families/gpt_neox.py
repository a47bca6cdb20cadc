"""GPT-NeoX: mlx-lm always has the tanh approximation of GELU."""

from typing import Any

import mlx.core as mx

from exo_cli.engine.core.models.model_config import Config
from exo_cli.engine.inference import patches
from exo_cli.engine.inference.mlx_lm_fixes.family_fixes import FamilyFixes
from exo_cli.engine.inference.mlx_lm_fixes.layers import find_modules, is_exact_gelu, nn, override_forward


def _fix_layers(model: Any, fields: Config) -> None:
    if is_exact_gelu(fields):
        for mlp in find_modules(model, ".mlp"):
            override_forward(mlp, _forward_exact_gelu)


def _forward_exact_gelu(mlp: Any, _inner: patches.Method, x: mx.array) -> Any:
    return mlp.dense_4h_to_h(nn.gelu(mlp.dense_h_to_4h(x)))


FIXES = FamilyFixes(fix_layers=_fix_layers)
