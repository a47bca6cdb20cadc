"""Text-only checkpoints of multimodal models, which transformers saves as `TYPE_text`.

mlx-lm mostly knows only `TYPE`, so such a checkpoint is restated as a `TYPE` that has no encoders.
"""

from collections.abc import Mapping

from exo_cli.engine.core.models.config_fields import Config
from exo_cli.engine.core.models.families import find_family

TEXT_HALF_KEY = "is_text_half"
"""Marks a restated config, at both levels. Its weights still have the names of a text-only model."""


def is_text_half(config: Mapping[str, object]) -> bool:
    """Return whether a config is a text-only `TYPE_text` of a verified family that mlx-lm can only run as `TYPE`."""
    model_type = str(config.get("model_type"))
    family = find_family(model_type)
    if not model_type.endswith("_text") or not family.is_verified:
        return False
    if model_type in family.architectures:  # It runs under its own name.
        return False
    rules = family.limits.rules_by_type.get(model_type)
    if rules is None:  # mlx-lm has no separate text model for this type.
        return True
    # mlx-lm has one, so `TYPE` is needed only if a setting breaks that model's rules.
    return not all(rule.holds(config[rule.key], dict(config)) for rule in rules if config.get(rule.key) is not None)


def wrap_text_half(config: Mapping[str, object]) -> Config:
    """Restate the config of a text half as that of its multimodal type."""
    fields = {**config, TEXT_HALF_KEY: True}
    fields.pop("vision_config", None)  # An extracted language model may keep it, but not the encoder's weights.
    return {**fields, "model_type": str(config["model_type"]).removesuffix("_text"), "text_config": fields}
