"""The hooks through which a family corrects mlx-lm, and their lookup."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from functools import cache
from importlib import import_module
from importlib.util import find_spec
from typing import Any

import mlx.core as mx

from exo_cli.engine.core.models.model_config import Config, get_family

Weights = dict[str, mx.array]
WeightHook = Callable[[Any, Config, Weights], None]
"""Edits lazy tensors in place, given the built model and its whole normalized config."""

_PACKAGE = "exo_cli.engine.inference.mlx_lm_fixes.families"


@dataclass(frozen=True, slots=True)
class RopeQuirks:
    """Where a family departs from the rule that every layer's RoPE follows the config and keeps mlx-lm's shape."""

    scales_only_full_attention: bool = False
    """Whether a flat config's scaling leaves out the sliding layers, to which mlx-lm gives a plain RoPE."""
    default_partial_factor: float | None = None
    """Set if mlx-lm ignores `partial_rotary_factor`: the share of a head that rotates if the config has none."""
    is_traditional: bool = False
    """Whether adjacent values rotate together, for a RoPE module that does not say."""


@dataclass(frozen=True, slots=True)
class FamilyFixes:
    """The `FIXES` of a module in `families/`. Every field is optional.

    `rope`, `renames` and the weight hooks apply only to a family that is verified against transformers.
    """

    rope: RopeQuirks = field(default_factory=RopeQuirks)
    fix_layers: Callable[[Any, Config], None] | None = None
    """Adjusts the built model after the shared corrections, given the config of its language model."""
    renames: Mapping[str, str | None] = field(default_factory=dict)
    """Patterns of stored names and their replacements, in order. None drops the tensor."""
    before_sanitize: WeightHook | None = None
    """Runs after `renames`, and before mlx-lm's `sanitize`."""
    after_sanitize: WeightHook | None = None
    """Runs after mlx-lm's `sanitize` and the stacking of experts."""
    interleaves_gate_up: bool = False
    """Whether the rows of transformers' fused `gate_up_proj` alternate, instead of forming two halves."""


@cache
def find_fixes(family: str) -> FamilyFixes:
    """Return the `FIXES` of `families/<family>.py`, importing only that module, or no fixes if it does not exist."""
    name = f"{_PACKAGE}.{family}"
    # The family comes from an untrusted config, so accept only a plain, public module name.
    if not family.isidentifier() or family.startswith("_") or find_spec(name) is None:
        return FamilyFixes()
    fixes: FamilyFixes = import_module(name).FIXES
    return fixes


def find_model_fixes(model: Any) -> FamilyFixes:
    """Return the corrections for a built model."""
    return find_fixes(get_family({"model_type": getattr(model, "model_type", None)}))
