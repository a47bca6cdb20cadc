"""Import mlx-lm submodules without running the package's `__init__`.

That file imports transformers, which takes longer than loading a small model.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from importlib import import_module
from typing import Any

from exo_cli.engine.core.models.architectures import ARCHITECTURES, Architecture
from exo_cli.engine.core.models.weight_files import get_text_config
from exo_cli.engine.inference import EngineError, patches


@dataclass(frozen=True, slots=True)
class ModelParts:
    """The submodules every natively supported architecture has. `language_model` is `backbone` plus the LM head."""

    language_model: Any
    backbone: Any
    architecture: Architecture


def build_model(config: Mapping[str, Any]) -> Any:
    """Build a natively supported model from `config`, with lazy placeholder weights."""
    architecture = str(config.get("model_type"))
    if architecture not in ARCHITECTURES:
        raise EngineError(f"architecture {architecture!a} does not support sharding", "unsupported_model")
    module = import_model_module(ARCHITECTURES[architecture].module)
    fields = _decode_floats(dict(config))
    if ARCHITECTURES[architecture].text_prefixes:
        text_fields: Any = get_text_config(fields)
        fields = {**(text_fields.get("rope_parameters") or {}), **text_fields, "model_type": architecture}
    for key in fields.keys() & ARCHITECTURES[architecture].inherited_options:
        fields.get("text_config", fields).setdefault(key, fields[key])
    return module.Model(module.ModelArgs.from_dict(fields))


def _decode_floats(value: Any) -> Any:
    """Copy a config, decoding the form in which transformers stores non-finite numbers."""
    match value:
        case {"__float__": "Infinity" | "-Infinity" | "NaN" as text}:
            return float(text)
        case dict():
            return {key: _decode_floats(item) for key, item in value.items()}
        case list():
            return [_decode_floats(item) for item in value]
        case _:
            return value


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
        raise EngineError("mlx-lm is not installed", "no_backend")
    return import_module(f"mlx_lm.{name}")


def import_mlx_lm_full(name: str) -> Any:
    """Import `mlx_lm.<name>`, first running the package's `__init__` if it was skipped."""
    patches.run_package_init(import_module("mlx_lm"))
    return import_module(f"mlx_lm.{name}")
