"""Corrections that make mlx-lm's models compute what transformers does. tests/oracle compares the two.

They apply to a model that is already built, so mlx-lm is imported by then.
"""

from functools import partial
from typing import Any

from exo_cli.engine.core.models.model_config import Config, get_family, get_text_fields
from exo_cli.engine.core.models.settings_support import is_verified
from exo_cli.engine.inference.mlx_lm_fixes.layers import fix_layers, fix_tied_head
from exo_cli.engine.inference.mlx_lm_fixes.rope import fix_rope
from exo_cli.engine.inference.mlx_lm_fixes.weights import convert_weights


def apply_fixes(model: Any, config: Config) -> None:
    """Adjust a newly built model to its normalized config, and extend its `sanitize` to transformers' layouts."""
    fix_tied_head(model, config.get("model_type", ""))
    if is_verified(config):
        fix_rope(model, get_text_fields(config), get_family(config))
        fix_layers(model, get_text_fields(config), get_family(config))
        model.sanitize = partial(convert_weights, model, config)
