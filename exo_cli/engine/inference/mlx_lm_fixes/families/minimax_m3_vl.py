"""MiniMax-M3: the indexers' RoPE, and the names under which transformers saves a text-only checkpoint."""

from typing import Any

import mlx.core as mx

from exo_cli.engine.core.models.model_config import Config
from exo_cli.engine.inference.mlx_lm_fixes.family_fixes import FamilyFixes, Weights


def _share_rope_with_indexers(model: Any, fields: Config) -> None:
    """Give each indexer its attention's corrected RoPE, if the rotated dimensions fit in the indexer's heads."""
    for module in model.modules():
        if "index_rope" in module and fields["rotary_dim"] <= module.index_head_dim:
            module.index_rope = module.rope


def _restore_published_names(model: Any, _config: Config, weights: Weights) -> None:
    """Rename the tensors of MoE layers from `mlp` to `block_sparse_moe`, and split a dense MLP's fused projection."""
    modules = dict(model.named_modules())
    for name in list(weights):
        layer, separator, rest = name.partition(".mlp.")
        if not separator:
            continue
        if f"{layer}.block_sparse_moe" in modules:
            # mlx-lm keeps the router's bias on the MoE block itself, not on its gate.
            rest = rest.replace("gate.e_score_correction_bias", "e_score_correction_bias")
            weights[f"{layer}.block_sparse_moe.{rest}"] = weights.pop(name)
        elif rest == "gate_up_proj.weight" and f"{layer}.mlp" in modules:
            gate, up = mx.split(weights.pop(name), 2)
            weights[f"{layer}.mlp.gate_proj.weight"] = gate
            weights[f"{layer}.mlp.up_proj.weight"] = up


FIXES = FamilyFixes(
    fix_layers=_share_rope_with_indexers,
    renames={r"\.self_attn\.indexer\.": ".self_attn.index_"},
    before_sanitize=_restore_published_names,
)
