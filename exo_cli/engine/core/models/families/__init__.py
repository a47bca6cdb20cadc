"""One record per model family, and their lookup by `model_type`. `record.py` describes the fields.

A type without a record runs as mlx-lm or mlx-vlm implements it. `make docs` generates the support table from the
records.
"""

from collections.abc import Mapping

from exo_cli.engine.core.models.families import (
    deepseek,
    dense,
    encoders,
    gemma,
    glm,
    gpt,
    granite,
    inkling,
    llama,
    minimax,
    mistral,
    moe,
    nemochonk,
    qwen,
    recurrent,
)
from exo_cli.engine.core.models.families.record import Family

_MODULES = (
    deepseek, dense, encoders, gemma, glm, gpt, granite, inkling, llama, minimax, mistral, moe, nemochonk, qwen,
    recurrent,
)  # fmt: skip
FAMILIES: tuple[Family, ...] = tuple(family for module in _MODULES for family in module.FAMILIES)
_BY_MODEL_TYPE = {model_type: family for family in FAMILIES for model_type in family.model_types}


def find_family(model_type: str) -> Family:
    """Return the record of a type, or an empty one. The text half of a type, `TYPE_text`, is in its family."""
    name = model_type.removesuffix("_text")
    return _BY_MODEL_TYPE.get(name) or Family(name)


def resolve_family(config: Mapping[str, object]) -> Family:
    """Return the family of the implementation that runs a config's language model.

    The outer `model_type` selects that implementation, so it also decides the family. The exception is a wrapper (a
    multimodal type that can hold any language model), whose `text_config` names the family.
    """
    model_type = str(config.get("model_type"))
    family = find_family(model_type)
    text_config = config.get("text_config")
    if model_type in family.wrappers and isinstance(text_config, dict) and text_config.get("model_type"):
        return find_family(str(text_config["model_type"]))
    return family
