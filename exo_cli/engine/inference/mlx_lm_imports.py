"""Import mlx-lm submodules without running the package's `__init__`.

That file imports transformers, which takes longer than loading a small model.
"""

import copy
from collections.abc import Mapping
from dataclasses import dataclass
from importlib import import_module
from pathlib import Path
from typing import Any

from exo_cli.engine.core.failure_causes import FailureCause
from exo_cli.engine.core.models.architectures import ARCHITECTURES
from exo_cli.engine.core.models.families.record import Architecture
from exo_cli.engine.core.models.model_config import Config, normalize_config
from exo_cli.engine.core.models.settings_support import find_unsupported_setting
from exo_cli.engine.core.models.text_halves import wrap_text_half
from exo_cli.engine.core.models.weight_files import get_text_config
from exo_cli.engine.inference import EngineError, patches
from exo_cli.engine.system.software.model_libraries import find_implementation


@dataclass(frozen=True, slots=True)
class ModelParts:
    """The submodules every natively supported architecture has. `language_model` is `backbone` plus the LM head."""

    language_model: Any
    backbone: Any
    architecture: Architecture


def build_model(config: Mapping[str, Any], *, checks_settings: bool = True, folder: Path | None = None) -> Any:
    """Build any language model of mlx-lm or mlx-vlm, with lazy placeholder weights. Every load starts here.

    The model's `sanitize` converts stored tensors, which may be lazy stand-ins, to its parameters. A model that is
    to be served needs its checkpoint's `folder`.

    Raises:
        EngineError: The model is not a causal language model, or has a setting that cannot be honored.
        ValueError, KeyError, TypeError: The config is invalid, or both libraries lack the architecture.
    """
    normalized = normalize_config(config)
    if checks_settings and (reason := find_unsupported_setting(normalized)):
        raise EngineError(reason, "unsupported_model")
    model_type = str(normalized.get("model_type"))
    if model_type in ARCHITECTURES:
        return _build_with_mlx_lm(normalized)
    implementation = find_implementation(model_type, normalized)
    if implementation and implementation.model_type != model_type:
        # This is a text-only checkpoint of a model that the libraries know only by its multimodal type.
        normalized = wrap_text_half(normalized)
    if implementation and implementation.library == "mlx_vlm":
        from exo_cli.engine.inference.vlm_language_model import VlmLanguageModel

        return VlmLanguageModel(normalized, folder)
    return _build_with_mlx_lm(normalized)


def _build_with_mlx_lm(config: Config) -> Any:
    """Build a model with mlx-lm and apply our fixes. Only a type outside `ARCHITECTURES` imports all of mlx-lm."""
    from exo_cli.engine.inference.mlx_lm_fixes import apply_fixes

    fields = config
    if architecture := ARCHITECTURES.get(str(config.get("model_type"))):
        module = import_model_module(architecture.module)
        model_class = module.Model
        args_class = module.ModelArgs
        if architecture.text_prefixes:  # Build only the language model of a multimodal checkpoint.
            fields = {**get_text_config(config), "model_type": config["model_type"]}
    else:
        model_class, args_class = import_mlx_lm_full("utils")._get_classes(config)
    model = model_class(args_class.from_dict(copy.deepcopy(fields)))  # Some classes modify their config.
    apply_fixes(model, config)
    return model


def is_listed(model: Any) -> bool:
    """Return whether a built model's architecture is in `ARCHITECTURES`."""
    return getattr(getattr(model, "args", None), "model_type", None) in ARCHITECTURES


def get_model_parts(model: Any) -> ModelParts:
    """Locate the language model and backbone of a natively supported model."""
    language_model = getattr(model, "language_model", model)
    architecture = ARCHITECTURES[model.args.model_type]
    return ModelParts(language_model, getattr(language_model, architecture.backbone_name), architecture)


def import_model_module(name: str) -> Any:
    """Import `mlx_lm.models.<name>` without initializing mlx_lm."""
    return import_mlx_lm_isolated(f"models.{name}")


def import_mlx_lm_isolated(name: str) -> Any:
    """Import a self-contained `mlx_lm.<name>` without initializing mlx_lm."""
    if not patches.defer_package_init("mlx_lm"):
        raise EngineError("mlx-lm is not installed", "no_backend", cause=FailureCause.INSTALLATION)
    patches.require_pinned_version("mlx-lm")
    return import_module(f"mlx_lm.{name}")


def import_mlx_lm_full(name: str) -> Any:
    """Import `mlx_lm.<name>`, first running the package's `__init__` if it was skipped."""
    patches.require_pinned_version("mlx-lm")
    patches.run_package_init(import_module("mlx_lm"))
    return import_module(f"mlx_lm.{name}")
