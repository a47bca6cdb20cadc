"""Corrections that make mlx-lm's models compute what transformers does. tests/oracle compares the two.

The modules here are mechanisms that name no family. What one family needs is in `families/NAME.py`, as the hooks of
`family_fixes.FamilyFixes`. All apply to a model that is already built, so mlx-lm is imported by then.
"""

from functools import partial
from typing import Any

from exo_cli.engine.core.models.model_config import Config, get_family, get_text_fields
from exo_cli.engine.core.models.settings_support import is_verified, list_masked_windows
from exo_cli.engine.core.models.text_halves import TEXT_HALF_KEY
from exo_cli.engine.inference.mlx_lm_fixes.family_fixes import find_fixes
from exo_cli.engine.inference.mlx_lm_fixes.rope import fix_rope
from exo_cli.engine.inference.mlx_lm_fixes.weights import convert_weights, rename_text_half
from exo_cli.engine.inference.mlx_lm_fixes.windows import mask_windows


def apply_fixes(model: Any, config: Config) -> None:
    """Adjust a newly built model to its normalized config, and extend its `sanitize` to transformers' layouts."""
    fields = get_text_fields(config)
    family = get_family(config)
    fixes = find_fixes(family)
    if is_verified(config):  # The family has been compared with transformers, and runs no remote code.
        fix_rope(model, fields, fixes.rope)
        mask_windows(model, list_masked_windows(fields, family))
        model.sanitize = partial(convert_weights, model, config, fixes)
    if config.get(TEXT_HALF_KEY):  # A text-only checkpoint, loaded into the multimodal architecture.
        sanitize = getattr(model, "sanitize", dict)  # `dict` leaves the weights as they are.
        model.sanitize = lambda weights: sanitize(rename_text_half(model, weights))
    if fixes.fix_layers:
        fixes.fix_layers(model, fields)
