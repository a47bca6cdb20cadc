"""Jamba: mlx-lm normalizes the weights of the selected experts."""

from typing import Any

import mlx.core as mx

from exo_cli.engine.core.models.model_config import Config
from exo_cli.engine.inference import patches
from exo_cli.engine.inference.mlx_lm_fixes.experts import find_moe_blocks, mix_experts, top_k
from exo_cli.engine.inference.mlx_lm_fixes.family_fixes import FamilyFixes
from exo_cli.engine.inference.mlx_lm_fixes.layers import override_forward


def _fix_layers(model: Any, _fields: Config) -> None:
    for moe in find_moe_blocks(model):
        override_forward(moe, _route_unnormalized)


def _route_unnormalized(moe: Any, _inner: patches.Method, x: mx.array) -> mx.array:
    """Weight the experts by a softmax over all of them."""
    probs = mx.softmax(moe.router(x), axis=-1, precise=True)
    experts = top_k(probs, moe.num_experts_per_tok)
    return mix_experts(moe, x, experts, mx.take_along_axis(probs, experts, axis=-1))


FIXES = FamilyFixes(fix_layers=_fix_layers)
