"""Text-only checkpoints of multimodal models, which transformers saves as `TYPE_text`.

mlx-lm mostly knows only `TYPE`, so such a checkpoint is restated as a `TYPE` that has no encoders.
"""

from collections.abc import Mapping

from exo_cli.engine.core.models.config_fields import Config
from exo_cli.engine.core.models.families import find_family

TEXT_HALF_KEY = "is_text_half"
"""Marks a restated config, at both levels. Its weights still have the names of a text-only model."""


def is_text_half(config: Mapping[str, object]) -> bool:
    """Return whether a config is a text-only checkpoint (`TYPE_text`) that must be loaded as the multimodal `TYPE`.

    The result is always False for a family that exo has not verified against transformers.
    """
    model_type = str(config.get("model_type"))
    family = find_family(model_type)
    if not model_type.endswith("_text") or not family.is_verified:
        return False
    if model_type in family.architectures:  # exo loads this type under its own name.
        return False
    # If mlx-lm has a text-only model for this type, `rules_by_type` lists the settings which that model supports.
    text_model_rules = family.limits.rules_by_type.get(model_type)
    if text_model_rules is None:
        return True
    for rule in text_model_rules:
        value = config.get(rule.key)
        if value is not None and not rule.holds(value, dict(config)):
            return True  # mlx-lm's text-only model does not support this setting.
    return False


def wrap_text_half(config: Mapping[str, object]) -> Config:
    """Restate the config of a text half as that of its multimodal type."""
    fields = {**config, TEXT_HALF_KEY: True}
    fields.pop("vision_config", None)  # An extracted language model may keep it, but not the encoder's weights.
    return {**fields, "model_type": str(config["model_type"]).removesuffix("_text"), "text_config": fields}
