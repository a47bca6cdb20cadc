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

    The router picks the best expert, and then the second best. Each expert's weight comes from a softmax over only the
    scores that are close to that expert's score.
    """
    scores = moe.gate(x).astype(mx.float32)
    remaining = scores  # An expert's score becomes -inf here once the expert is chosen.
    experts = []
    weights = []
    for _ in range(2):
        best = remaining.max(axis=-1, keepdims=True)
        # SparseMixer counts a score as close if its relative distance from the best score is at most `2 * jitter`.
        tolerance = 2 * moe.jitter * mx.maximum(mx.abs(scores), best)
        is_close = best - scores <= tolerance
        close_scores = mx.where(is_close, remaining, -mx.inf)  # Reading `remaining` leaves out a chosen expert.
        weights.append(mx.softmax(close_scores, axis=-1).max(axis=-1))  # The best expert has the largest share.
        expert = remaining.argmax(axis=-1)
        experts.append(expert)
        is_chosen = mx.arange(scores.shape[-1]) == expert[..., None]
        remaining = mx.where(is_chosen, -mx.inf, remaining)
    return mix_experts(moe, x, mx.stack(experts, axis=-1), mx.stack(weights, axis=-1))


FIXES = FamilyFixes(
    fix_layers=_fix_layers, renames={r"\.mlp\.router\.": ".mlp.gate.", r"\.mlp\.": ".block_sparse_moe."}
)
