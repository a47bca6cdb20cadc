"""Convert the tensor layouts that transformers saves and mlx-lm's `sanitize` does not know. All arrays stay lazy."""

import re
from collections.abc import Mapping
from typing import Any

from exo_cli.engine.core.models.model_config import Config, get_text_fields
from exo_cli.engine.inference.mlx_lm_fixes.experts import stack_experts
from exo_cli.engine.inference.mlx_lm_fixes.family_fixes import FamilyFixes, Weights


def convert_weights(model: Any, config: Config, fixes: FamilyFixes, stored: Weights) -> Weights:
    """Return the parameters of a model that has the normalized `config`, given the tensors of its checkpoint.

    `apply_fixes` installs this function as `model.sanitize`. mlx-lm's own `sanitize` remains on the model's class.
    """
    weights = rename_weights(stored, fixes.renames)
    if fixes.before_sanitize:
        fixes.before_sanitize(model, config, weights)
    if hasattr(type(model), "sanitize"):
        weights = type(model).sanitize(model, weights)
    modules = dict(model.named_modules())
    stack_experts(weights, modules)
    if fixes.after_sanitize:
        fixes.after_sanitize(model, config, weights)
    if config.get("tie_word_embeddings") or get_text_fields(config).get("tie_word_embeddings"):
        tie_head(weights, modules)
    return weights


def rename_weights(stored: Weights, renames: Mapping[str, str | None]) -> Weights:
    """Return a copy with each pattern replaced in turn. A replacement of None drops the tensors that match."""
    weights = dict(stored)
    for pattern, replacement in renames.items():
        if replacement is None:
            weights = {name: value for name, value in weights.items() if not re.search(pattern, name)}
        else:
            weights = {re.sub(pattern, replacement, name): value for name, value in weights.items()}
    return weights


def rename_text_half(model: Any, stored: Weights) -> Weights:
    """Rename the tensors of a text-only checkpoint to their paths in the multimodal `model`'s language model."""
    paths = [path for path, _ in model.named_modules()]
    layer_parents = (path.partition(".layers.")[0] for path in paths if ".layers." in path)
    backbone = min(layer_parents, key=len)  # The outermost module that has layers, such as `language_model.model`.
    renames: dict[str, str | None] = {r"^model\.(?!language_model\.)": f"{backbone}."}
    language_model, _, _ = backbone.rpartition(".")
    head = f"{language_model}.lm_head"
    if head in paths:
        renames[r"^lm_head\."] = f"{head}."
    return rename_weights(stored, renames)


def tie_head(weights: Weights, modules: dict[str, Any]) -> None:
    """Fill the model's LM head with the embedding's tensors, if it has a head module and `weights` has none for it."""
    head = next((path for path in modules if path.split(".")[-1] in ("lm_head", "embed_out")), None)
    embedding = next((path for path, module in modules.items() if type(module).__name__ == "Embedding"), None)
    if head is not None and f"{head}.weight" not in weights:
        for key in ("weight", "scales", "biases"):
            if f"{embedding}.{key}" in weights:
                weights[f"{head}.{key}"] = weights[f"{embedding}.{key}"]
