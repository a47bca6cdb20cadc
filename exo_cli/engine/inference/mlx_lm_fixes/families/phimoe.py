"""Phi-3.5-MoE: the SparseMixer router, and the names that transformers 5 gives the experts."""

from typing import Any

import mlx.core as mx

from exo_cli.engine.core.models.model_config import Config
from exo_cli.engine.inference import patches
from exo_cli.engine.inference.mlx_lm_fixes.experts import find_moe_blocks, mix_experts
from exo_cli.engine.inference.mlx_lm_fixes.family_fixes import FamilyFixes
from exo_cli.engine.inference.mlx_lm_fixes.layers import override_forward


def _fix_layers(model: Any, fields: Config) -> None:
    for moe in find_moe_blocks(model):
        override_forward(moe, _route_sparse_mixer, jitter=fields.get("router_jitter_noise", 0.01))


def _route_sparse_mixer(moe: Any, _inner: patches.Method, x: mx.array) -> mx.array:
    """Run an MoE block with the SparseMixer router (arXiv:2409.12136).

    It takes the best remaining expert twice, and weights each by a softmax over only the scores close to its own.
    """
    scores = moe.gate(x).astype(mx.float32)
    remaining = scores
    experts = []
    weights = []
    for _ in range(2):
        best = remaining.max(axis=-1, keepdims=True)
        tolerance = 2 * moe.jitter * mx.maximum(mx.abs(scores), best)
        near_scores = mx.where(best - scores <= tolerance, remaining, -mx.inf)
        weights.append(mx.softmax(near_scores, axis=-1).max(axis=-1))  # The best expert has the largest share.
        expert = remaining.argmax(axis=-1)
        experts.append(expert)
        is_chosen = mx.arange(scores.shape[-1]) == expert[..., None]
        remaining = mx.where(is_chosen, -mx.inf, remaining)
    return mix_experts(moe, x, mx.stack(experts, axis=-1), mx.stack(weights, axis=-1))


FIXES = FamilyFixes(
    fix_layers=_fix_layers, renames={r"\.mlp\.router\.": ".mlp.gate.", r"\.mlp\.": ".block_sparse_moe."}
)
