"""The cards of LoRA adapters, which are stored, downloaded and shared like models."""

import os
from collections.abc import Mapping
from pathlib import Path

from exo_cli.engine.core.cards import LoraInfo, ModelCard
from exo_cli.engine.core.ids import validate_model_name
from exo_cli.engine.core.models.adapter_config import RANK_MULTIPLE, parse_adapter_config
from exo_cli.engine.store.files import CONFIG

_DIMENSIONS = ("n_layers", "hidden_size", "n_heads", "n_kv_heads", "head_dim", "vocab_size")


def card_from_adapter_config(
    name: str, config: Mapping[str, object], storage_bytes: int, folder: Path | None = None
) -> ModelCard:
    """Build an adapter's card. `folder` is its directory, or None for a hub download. Raises ValueError."""
    parsed = parse_adapter_config(config)
    # An adapter's modules may have different LoRA ranks, and runners pad each rank to a multiple of RANK_MULTIPLE.
    # The memory estimate scales the file size by the growth of one rank, so the card records the worst case.
    most_padded_rank = max(parsed.ranks, key=_relative_padding)
    lora = LoraInfo(base_model=_locate_base_model(parsed.base_model, folder), rank=most_padded_rank)
    fields = {"model_id": name, "family": "lora", "lora": lora, "storage_bytes": storage_bytes, "embedding_bytes": 0}
    # A card requires a model's dimensions, which an adapter does not have.
    placeholders = dict.fromkeys(_DIMENSIONS, 1) | {"context_length": 1_000_000_000}
    return ModelCard.model_validate(fields | placeholders)


def _relative_padding(rank: int) -> float:
    """Return the fraction by which padding grows a LoRA rank. Padding 8 to 16 gives 1.0, and 16 itself gives 0.0."""
    distance_to_next_multiple = -rank % RANK_MULTIPLE
    return distance_to_next_multiple / rank


def _locate_base_model(name: str | None, folder: Path | None) -> str | None:
    """Resolve the base model that an adapter's config names to a local path or a model name; None if it is neither.

    Paths are tried only if the adapter has a local `folder`. A relative path starts where the training ran, which is
    usually a parent of that folder.
    """
    if name is None or not name.isprintable() or len(name) > 4096:
        return None
    if folder:
        for parent in folder.parents:
            path = os.path.normpath(parent / name)
            if Path(path, CONFIG).is_file():
                return path
    name_error = validate_model_name(name)
    return None if name_error else name
