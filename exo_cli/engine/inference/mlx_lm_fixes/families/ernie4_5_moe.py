"""ERNIE 4.5 MoE: mlx-lm discards the routers' load-balancing bias."""

from typing import Any

import mlx.core as mx

from exo_cli.engine.core.models.model_config import Config
from exo_cli.engine.inference import patches
from exo_cli.engine.inference.mlx_lm_fixes.experts import find_moe_blocks, mix_experts, top_k
from exo_cli.engine.inference.mlx_lm_fixes.family_fixes import FamilyFixes, Weights
from exo_cli.engine.inference.mlx_lm_fixes.layers import override_forward

_BIAS = "e_score_correction_bias"
_HIDDEN_BIAS = "router_offset"
"""A name for the bias that mlx-lm's `sanitize` does not drop."""


def _fix_layers(model: Any, fields: Config) -> None:
    for moe in find_moe_blocks(model):
        moe[_BIAS] = mx.zeros(fields["moe_num_experts"])
        override_forward(moe, _route_with_bias)


def _route_with_bias(moe: Any, _inner: patches.Method, x: mx.array) -> Any:
    """Run an MoE block. The bias affects which experts are selected, but not their normalized weights."""
    probs = moe.gate_act(moe.gate(x).astype(mx.float32))
    experts = top_k(probs + moe[_BIAS], moe.k)
    weights = mx.take_along_axis(probs, experts, axis=-1)
    normalized_weights = weights / mx.maximum(weights.sum(axis=-1, keepdims=True), 1e-12)
    routed = mix_experts(moe, x, experts, normalized_weights)
    return routed if moe.shared_experts is None else routed + moe.shared_experts(x)


def _restore_biases(model: Any, _config: Config, weights: Weights) -> None:
    """Give the router biases their real name again. One that an mlx-lm conversion dropped keeps the model's zeros."""
    for path, module in model.named_modules():
        if _BIAS in module:
            weights[f"{path}.{_BIAS}"] = weights.pop(f"{path}.{_HIDDEN_BIAS}", module[_BIAS]).reshape(-1)


FIXES = FamilyFixes(
    fix_layers=_fix_layers,
    # The routers of the multi-token prediction layers are still dropped, by the rest of their names.
    renames={r"(\.gate)?\.moe_statics": "", _BIAS: _HIDDEN_BIAS},
    after_sanitize=_restore_biases,
)
