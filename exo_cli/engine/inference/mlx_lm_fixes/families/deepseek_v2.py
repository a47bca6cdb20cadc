"""DeepSeek-V2: its own YaRN module, and the latent projections of a GGUF file."""

from typing import Any

import mlx.core as mx

from exo_cli.engine.core.models.model_config import Config
from exo_cli.engine.inference.mlx_lm_fixes.family_fixes import FamilyFixes, RopeQuirks, Weights


def _join_latent_projections(_model: Any, _config: Config, weights: Weights) -> None:
    """Restore `kv_b_proj` from the per-head key [H, R, K] and value [H, V, R] projections that GGUF stores."""
    for prefix in [name.removesuffix("embed_q.weight") for name in weights if name.endswith(".embed_q.weight")]:
        keys, values = (weights.pop(f"{prefix}{name}.weight") for name in ("embed_q", "unembed_out"))
        weights[f"{prefix}kv_b_proj.weight"] = mx.concatenate([keys.swapaxes(1, 2), values], axis=1).flatten(0, 1)


FIXES = FamilyFixes(rope=RopeQuirks(is_traditional=True), after_sanitize=_join_latent_projections)
