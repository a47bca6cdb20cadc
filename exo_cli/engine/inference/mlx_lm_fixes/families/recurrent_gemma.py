"""RecurrentGemma: mlx-lm ignores the epsilon of some norms, and `partial_rotary_factor`."""

from typing import Any

from exo_cli.engine.core.models.model_config import Config
from exo_cli.engine.inference.mlx_lm_fixes.family_fixes import FamilyFixes, RopeQuirks
from exo_cli.engine.inference.mlx_lm_fixes.layers import set_norm_eps


def _fix_layers(model: Any, fields: Config) -> None:
    set_norm_eps(model, fields.get("rms_norm_eps"))


FIXES = FamilyFixes(rope=RopeQuirks(default_partial_factor=0.5), fix_layers=_fix_layers)
