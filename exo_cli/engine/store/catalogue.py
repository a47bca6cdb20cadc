"""The built-in catalog of popular MLX models, with the metadata needed before a download.

Each row of `catalogue.json` has a repository, its short name (unsuffixed for the 4-bit variant), its tensor bytes and
the config keys that determine them. A downloaded model gets its card from its own files.
"""

import json
from collections.abc import Mapping
from dataclasses import dataclass
from functools import lru_cache
from importlib.resources import files

from exo_cli.engine.core.cards import ModelCard, card_from_config
from exo_cli.engine.core.models.hub_names import normalize_hub_name


@dataclass(frozen=True, slots=True)
class CatalogEntry:
    """A repository with its short name, its card and the config that the card was built from."""

    name: str
    card: ModelCard
    config: Mapping[str, object]

    @property
    def repository(self) -> str:
        """The hub repository ID."""
        return self.card.model_id

    @property
    def active_fraction(self) -> float:
        """The fraction of a layer's weights used per token; below 1 for a mixture of experts."""
        match self.config:
            case {
                "num_experts": int(n_experts),
                "num_experts_per_tok": int(n_active),
                "moe_intermediate_size": int(width),
            }:
                attention = 2 * self.card.head_dim * (self.card.n_heads + self.card.n_kv_heads)
                return (attention + 3 * width * n_active) / (attention + 3 * width * n_experts)
            case _:
                return 1.0


@lru_cache(maxsize=1)
def load_catalog() -> Mapping[str, CatalogEntry]:
    """Return all entries by short name, in file order."""
    rows = json.loads((files(__package__) / "catalogue.json").read_bytes())
    return {
        row["name"]: CatalogEntry(
            row["name"], card_from_config(row["repository"], row["config"], row["bytes"]), row["config"]
        )
        for row in rows
    }


def short_names(name: str) -> list[str]:
    """Return the catalog's short names for a repository."""
    return [short for short, entry in load_catalog().items() if entry.repository == name]


def resolve_short_name(name: str) -> str:
    """Expand a short name or hub URL to its repository ID, keeping any revision. Other names are unchanged."""
    short, at, revision = name.partition("@")
    entry = load_catalog().get(short)
    return f"{entry.repository}{at}{revision}" if entry else normalize_hub_name(name)
