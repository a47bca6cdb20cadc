"""Ling 3: the epsilon inside latent attention, and the name of the output projection."""

from typing import Any

from exo_cli.engine.core.models.model_config import Config
from exo_cli.engine.inference.mlx_lm_fixes.family_fixes import FamilyFixes, Weights
from exo_cli.engine.inference.mlx_lm_fixes.layers import fix_latent_norms


def _rename_output_projections(model: Any, _config: Config, weights: Weights) -> None:
    """Rename the output projections of linear attention from `dense` to `o_proj`, in place.

    transformers saves the projection as `dense` for both latent and linear attention. mlx-lm's Ling 3 has a `dense`
    module only in latent attention.
    """
    modules = dict(model.named_modules())
    for name in list(weights):
        if ".dense." in name and name.rpartition(".")[0] not in modules:
            weights[name.replace(".dense.", ".o_proj.")] = weights.pop(name)


FIXES = FamilyFixes(fix_layers=fix_latent_norms, after_sanitize=_rename_output_projections)
