"""Which families are verified against transformers, and which of their settings the MLX engine refuses.

tests/oracle changes each setting of each family in turn, and requires transformers' logits or a refusal.
"""

import json
from collections.abc import Iterator

from exo_cli.engine.core.models.config_fields import Config, get_text_fields
from exo_cli.engine.core.models.families import FAMILIES, find_family, resolve_family
from exo_cli.engine.core.models.families.common import has_interval
from exo_cli.engine.core.models.families.record import Family, Rule

VERIFIED_FAMILIES = frozenset(family.name for family in FAMILIES if family.is_verified)
"""Other families run as mlx-lm implements them."""
EXCEPTIONS = {model_type: note for family in FAMILIES for model_type, note in family.notes.items()}
"""By `model_type`: why an architecture that both libraries have is not verified, or how it differs."""


def is_verified(config: Config) -> bool:
    """Return whether a model's architecture is verified, and not replaced by remote code."""
    return "model_file" not in config and resolve_family(config).is_verified


def find_unsupported_setting(config: Config) -> str | None:
    """Return why the MLX engine cannot run a model with this normalized config correctly, or None."""
    if "model_file" in config:  # The model ships its own code, so the limits of mlx-lm's code do not apply.
        return None
    fields = get_text_fields(config)
    model_type = str(config.get("model_type"))
    if find_family(model_type).limits.is_refused:
        return f"the MLX engine does not support model_type {model_type}"
    text_family = resolve_family(config)  # A multimodal `model_type` may wrap a language model of another family.
    for key, requirement, is_satisfied in _iter_rules(text_family, model_type):
        if fields.get(key) is not None and not is_satisfied(fields[key], fields):
            return f"{model_type} with {key} = {json.dumps(fields[key]):.60} is not supported: it must be {requirement}"
    return None


def _iter_rules(family: Family, model_type: str) -> Iterator[Rule]:
    """Yield the rules that a model's settings must satisfy for the MLX engine to run it correctly."""
    limits = family.limits
    if family.is_verified and limits.hidden_act is not None:
        yield _require_one_of("hidden_act", limits.hidden_act)
    for key, values in limits.fixed.items():
        yield _require_one_of(key, values)
    yield from limits.rules_by_type.get(model_type, limits.rules)
    if family.config.layer_interval_key:
        yield Rule("layer_types", "full_attention in every n-th layer", _has_regular_full_attention)


def _require_one_of(key: str, values: tuple[object, ...]) -> Rule:
    return Rule(key, format_values(values), lambda value, _: value in values)


def _has_regular_full_attention(layer_types: list[object], _fields: Config) -> bool:
    interval = [*layer_types, "full_attention"].index("full_attention") + 1
    return has_interval(layer_types, "full_attention", interval)


def format_values(values: tuple[object, ...]) -> str:
    """Format the values that a fixed setting may have."""
    return " or ".join(map(json.dumps, values or (None,)))


def list_masked_windows(fields: Config, family: str) -> list[int | None]:
    """Return per layer the sliding window that mlx-lm ignores and exo applies as a mask over a full cache, or None.

    The list is empty if the model has no such window, has switched it off, or has one that covers its whole context.
    """
    rule = find_family(family).masked_window
    window = fields.get("sliding_window")
    if rule is None or not window:
        return []
    context_tokens = fields.get("max_position_embeddings", window + 1)  # If unknown, assume that it exceeds the window.
    if window >= context_tokens:
        return []
    if rule.switch_key and not fields.get(rule.switch_key):
        return []
    if layer_types := fields.get("layer_types"):  # With these, mlx-lm applies some families' windows natively.
        is_masked = [kind == "sliding_attention" and not rule.is_native_with_layer_types for kind in layer_types]
    else:
        is_masked = [rule.is_sliding(fields, index) for index in range(fields["num_hidden_layers"])]
    return [window if flag else None for flag in is_masked]
