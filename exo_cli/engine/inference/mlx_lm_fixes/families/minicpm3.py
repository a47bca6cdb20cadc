"""MiniCPM3: the epsilon inside latent attention, and the tied head."""

from typing import Any

from exo_cli.engine.core.models.model_config import Config
from exo_cli.engine.inference.mlx_lm_fixes.family_fixes import FamilyFixes, Weights
from exo_cli.engine.inference.mlx_lm_fixes.layers import fix_latent_norms
from exo_cli.engine.inference.mlx_lm_fixes.weights import tie_head


def _tie_head(model: Any, _config: Config, weights: Weights) -> None:
    """Fill the head, which the normalized config always unties because mlx-lm scales the logits only then."""
    tie_head(weights, dict(model.named_modules()))


FIXES = FamilyFixes(fix_layers=fix_latent_norms, after_sanitize=_tie_head)
