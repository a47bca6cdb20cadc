"""The catalog of popular models, with the metadata needed before a download.

Each row of `catalogue.json` has a repository, its short name (unsuffixed for the 4-bit variant), its tensor bytes and
the config keys that determine them. `extra_bytes` covers what uniform quantization of the language model does not: a
vision tower, or layers at higher precision. A downloaded model gets its card from its own files. `gguf` names the same
model as a GGUF file with as many bits. `released` is the month in which the original weights were published, and
`purposes` has some of chat, code, agent (trained for long tool use), vision and embedding. `gguf_sizes` has the fields
of `GgufSizes`, and replaces an estimate. If exo can load no MLX conversion, `repository` is the GGUF file, and the row
has either `gguf_sizes` or the `bytes` that a conversion would have. `has_mtp_head` says that `gguf` keeps the MTP head.
If its publisher also offers a file without it, that is `headless_gguf`. `min_llama_build` is the first build of
llama.cpp that loads the GGUF file, if that is recent.
"""

import json
import re
import stat
import sys
from collections.abc import Collection, Mapping
from dataclasses import dataclass, replace
from functools import cached_property, lru_cache
from importlib.resources import files
from pathlib import Path
from typing import TYPE_CHECKING, Any

from exo_cli.engine.core.models.gguf_sizes import GgufSizes
from exo_cli.engine.core.models.hub_names import normalize_hub_name
from exo_cli.engine.core.models.model_config import normalize_config
from exo_cli.engine.core.models.weight_files import get_text_config
from exo_cli.engine.system.home.paths import find_paths, is_missing

if TYPE_CHECKING:
    from exo_cli.engine.core.cards import ModelCard

_USER_KEYS = {"repository": str, "bytes": int, "config": dict, "gguf": str, "released": str, "purposes": list}


@dataclass(frozen=True)
class CatalogEntry:
    """An MLX repository with its short name, size and config, and any GGUF file as `org/name:TAG`."""

    name: str
    repository: str
    storage_bytes: int
    config: Mapping[str, object]
    gguf: str | None = None
    released: str | None = None
    purposes: tuple[str, ...] = ()
    extra_bytes: int = 0
    gguf_sizes: GgufSizes | None = None
    has_mtp_head: bool = False
    headless_gguf: str | None = None
    min_llama_build: int = 0

    @property
    def model_ids(self) -> tuple[str, ...]:
        """The models that the short name can mean."""
        return tuple(filter(None, (self.repository, self.gguf, self.headless_gguf)))

    def prefer_stored(self, stored_ids: Collection[str]) -> CatalogEntry:
        """Return the entry with its headless file as `gguf` if only that is stored, which saves a second download."""
        if self.headless_gguf in stored_ids and self.gguf not in stored_ids:
            return replace(self, gguf=self.headless_gguf, has_mtp_head=False, headless_gguf=None)
        return self

    @cached_property
    def card(self) -> ModelCard:
        """The model card, built on first use because resolving a name needs none."""
        from exo_cli.engine.core.cards import card_from_config  # imports pydantic, which would slow down the CLI

        if ":" in self.repository:
            return self._estimate_gguf_card(self.repository)
        return card_from_config(self.repository, self.config, self.storage_bytes)

    @cached_property
    def gguf_card(self) -> ModelCard | None:
        """An estimate of the GGUF model's card, derived from the MLX model's, or None without a GGUF model."""
        return self._estimate_gguf_card(self.gguf) if self.gguf else None

    def _estimate_gguf_card(self, model_id: str) -> ModelCard:
        from exo_cli.engine.core.cards import card_from_config
        from exo_cli.engine.core.models.gguf_estimate import estimate_gguf_card
        from exo_cli.engine.core.models.gguf_projector import add_projector

        mlx_card = card_from_config(self.repository, self.config, self.storage_bytes)
        if mlx_card.layout is None:
            raise ValueError("only a language model can have a GGUF file")
        if self.gguf_sizes:
            text_bytes, projector_bytes = self.gguf_sizes.weight_bytes, self.gguf_sizes.projector_bytes
        else:  # GGUF keeps a vision tower in a separate projector file.
            projector_bytes = self.extra_bytes if mlx_card.supports("vision") else 0
            text_bytes = self.storage_bytes - projector_bytes
        mlx_text_card = card_from_config(self.repository, self.config, text_bytes)
        gguf_text_card = estimate_gguf_card(
            mlx_text_card,
            self._text_config,
            model_id,
            self.routed_fraction,
            self.gguf_sizes,
            has_mtp_head=self.has_mtp_head,
        )
        return add_projector(gguf_text_card, projector_bytes)

    @property
    def routed_fraction(self) -> float:
        """The fraction of a layer's experts used per token; 0 without experts."""
        n_experts = self._get_config_int("num_experts", "n_routed_experts", "num_local_experts")
        return self._get_config_int("num_experts_per_tok", "top_k_experts") / max(1, n_experts)

    @cached_property
    def _text_config(self) -> Mapping[str, object]:
        return get_text_config(normalize_config(self.config))

    def _get_config_int(self, *keys: str) -> int:
        return next((value for key in keys if isinstance(value := self._text_config.get(key), int)), 0)


@lru_cache(maxsize=1)
def load_builtin_catalog() -> Mapping[str, CatalogEntry]:
    """Return exo's own entries by short name, in file order."""
    rows = json.loads((files(__package__) / "catalogue.json").read_bytes())
    return {row["name"]: CatalogEntry(**_read_fields(row)) for row in rows}


@lru_cache(maxsize=1)
def load_catalog() -> Mapping[str, CatalogEntry]:
    """Return the built-in entries and the user's, which win.

    Most commands need this, so a bad file only warns. A built-in name that it mentions is then left out, because the
    user meant other weights by it.
    """
    file = find_paths().config / "catalog.json"
    builtin = load_builtin_catalog()
    content = b""
    try:
        if is_missing(file) or not stat.S_ISREG(file.stat().st_mode):
            return builtin
        content = file.read_bytes()
        return {**builtin, **_parse_user_entries(content, file)}
    except (OSError, ValueError) as error:
        sys.stderr.write(f"warning: the names in your catalog are unavailable: {error}\n")
        content = content.replace(b"\0", b"")  # The names are ASCII, which UTF-16 and UTF-32 only pad.
        return {name: entry for name, entry in builtin.items() if f'"{name}"'.encode() not in content}


def _read_fields(row: Mapping[str, Any]) -> dict[str, Any]:
    fields = {**row, "purposes": tuple(row.get("purposes", ["chat"]))}
    if "gguf_sizes" in row:
        sizes = fields["gguf_sizes"] = GgufSizes(**row["gguf_sizes"])
        fields.setdefault("bytes", sizes.weight_bytes)
    fields["storage_bytes"] = fields.pop("bytes") + row.get("extra_bytes", 0)
    return fields


def _parse_user_entries(content: bytes, file: Path) -> dict[str, CatalogEntry]:
    """Parse a JSON object of rows by short name. Raises ValueError."""
    from exo_cli.engine.core.ids import validate_model_name
    from exo_cli.engine.system.filesystem.files import parse_json_object
    from exo_cli.engine.system.filesystem.text import TextError, decode_text

    try:
        text = decode_text(content)
    except TextError as error:
        raise ValueError(f"{file}:{error.line}:{error.column}: {error}; save it as UTF-8") from None
    entries = dict[str, CatalogEntry]()
    for name, row in parse_json_object(text, str(file)).items():
        try:
            if not isinstance(row, dict) or not row.keys() >= {"repository", "bytes", "config"}:
                raise ValueError("expected an object with repository, bytes and config")
            for key, value in row.items():
                if type(value) is not _USER_KEYS.get(key):
                    raise ValueError(f"{key!a} is an unknown key, or has the wrong type")
            entry = entries[name] = CatalogEntry(name=name, **_read_fields(row))
            if not re.fullmatch(r"[a-z0-9][a-z0-9._-]*", name) or any(map(validate_model_name, entry.model_ids)):
                raise ValueError("expected a lowercase short name, and models named ORG/NAME")
            if not all(isinstance(word, str) for word in (entry.config.get("model_type"), *entry.purposes)):
                raise ValueError("config.model_type and each purpose must be a string")
            _ = entry.card, entry.gguf_card  # These raise for an invalid config or size.
        except ValueError as error:
            raise ValueError(f"{file}: {name!a}: {' '.join(str(error).split())}") from None
    return entries


def needs_newer_llamacpp(model_id: str, build: int | None) -> bool:
    """Return whether the catalog knows that a build cannot load a model. None stands for a recent build."""
    if build is None or ":" not in model_id:
        return False
    return any(build < load_catalog()[name].min_llama_build for name in short_names(model_id))


def short_names(name: str) -> list[str]:
    """Return the catalog's short names for a repository or GGUF file."""
    return [short for short, entry in load_catalog().items() if name in entry.model_ids]


def list_model_ids(name: str) -> tuple[str, ...]:
    """Return the IDs that a name can mean: the MLX and GGUF models of a catalog name, or else just one ID."""
    return entry.model_ids if (entry := load_catalog().get(name)) else (resolve_short_name(name),)


def resolve_short_name(name: str) -> str:
    """Expand a short name or hub URL to its MLX repository's ID, keeping any revision. Other names are unchanged."""
    short, at, revision = name.partition("@")
    if revision.startswith("local-"):  # This is a copy of a peer's local model, even if the catalog has its name too.
        return normalize_hub_name(name)
    entry = load_catalog().get(short)
    return f"{entry.repository}{at}{revision}" if entry else normalize_hub_name(name)


@lru_cache(maxsize=1024)
def shorten_model_name(model_id: str) -> str:
    """Return a model's name in the catalog, or its ID if it has none."""
    repository, at, revision = model_id.partition("@")
    # SHORT@REVISION means a revision of the MLX repository, so a GGUF model with a revision cannot be shortened.
    is_gguf_revision = bool(at) and ":" in repository
    if "/" not in repository or is_gguf_revision:
        return model_id
    names = short_names(repository)
    return f"{names[0]}{at}{revision}" if names else model_id


def is_model_alias(name: str, model_id: str) -> bool:
    """Return whether `name` is a model's short name or its ID with or without the owner, in any case."""
    aliases = (model_id, model_id.rpartition("/")[2], shorten_model_name(model_id))
    return name.lower().removesuffix(":latest") in map(str.lower, aliases)
