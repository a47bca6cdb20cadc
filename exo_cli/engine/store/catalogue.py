"""The built-in catalog of popular MLX models, with the metadata needed before a download.

Each row of `catalogue.json` has a repository, its short name (unsuffixed for the 4-bit variant), its tensor bytes and
the config keys that determine them. `extra_bytes` covers what uniform quantization of the language model does not: a
vision tower, or layers at higher precision. A downloaded model gets its card from its own files.
"""

import json
from collections.abc import Mapping
from dataclasses import dataclass
from functools import cached_property, lru_cache
from importlib.resources import files

from exo_cli.engine.core.cards import ModelCard, card_from_config
from exo_cli.engine.core.models.hub_names import normalize_hub_name
from exo_cli.engine.core.models.weight_files import get_text_config


@dataclass(frozen=True)
class CatalogEntry:
    """A hub repository with its short name, size and config."""

    name: str
    repository: str
    storage_bytes: int
    config: Mapping[str, object]

    @cached_property
    def card(self) -> ModelCard:
        """The model card, built on first use because resolving a name needs none."""
        return card_from_config(self.repository, self.config, self.storage_bytes)

    @property
    def active_fraction(self) -> float:
        """The fraction of a layer's weights used per token; below 1 for a mixture of experts."""
        config = get_text_config(self.config)

        def first_of(*keys: str) -> int:
            return next((value for key in keys if isinstance(value := config.get(key), int)), 0)

        if not (n_experts := first_of("num_experts", "n_routed_experts", "num_local_experts")):
            return 1.0
        expert = 3 * first_of("moe_intermediate_size", "intermediate_size")
        dense = 2 * self.card.head_dim * (self.card.n_heads + self.card.n_kv_heads) + expert * first_of(
            "n_shared_experts"
        )
        return (dense + expert * first_of("num_experts_per_tok", "top_k_experts")) / (dense + expert * n_experts)


@lru_cache(maxsize=1)
def load_catalog() -> Mapping[str, CatalogEntry]:
    """Return all entries by short name, in file order."""
    rows = json.loads((files(__package__) / "catalogue.json").read_bytes())
    return {
        row["name"]: CatalogEntry(
            row["name"],
            row["repository"],
            row["bytes"] + row.get("extra_bytes", 0),
            row["config"],
        )
        for row in rows
    }


def short_names(name: str) -> list[str]:
    """Return the catalog's short names for a repository."""
    return [short for short, entry in load_catalog().items() if entry.repository == name]


def resolve_short_name(name: str) -> str:
    """Expand a short name or hub URL to its repository ID, keeping any revision. Other names are unchanged."""
    short, at, revision = name.partition("@")
    # The replica of a local model keeps its name, even if the catalog has it too.
    entry = None if revision.startswith("local-") else load_catalog().get(short)
    return f"{entry.repository}{at}{revision}" if entry else normalize_hub_name(name)
