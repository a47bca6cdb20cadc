"""Tell whether a placed model's name or path still stands for the files that it was placed from.

The node that resolves a name stamps the card, and only that node can compare the stamp later. A stamp costs a few
`stat` calls and reads no weights. Everything here blocks on disk I/O.
"""

import hashlib
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from exo_cli.engine.core.cards import FileStamp, ModelCard
from exo_cli.engine.core.placement.command_line import format_model_argument
from exo_cli.engine.store.external_gguf import read_ollama_layers
from exo_cli.engine.store.files import is_weight_file
from exo_cli.engine.store.integrity import list_model_files
from exo_cli.engine.store.locations import (
    ModelLocation,
    find_complete_model,
    find_model_folders,
    load_path,
    read_commit,
)
from exo_cli.engine.system.filesystem.file_identity import identify_file
from exo_cli.engine.system.home.paths import is_missing


def stamp_card(locations: Sequence[ModelLocation], card: ModelCard, node_id: str) -> ModelCard:
    """Return a card that the node `node_id` has resolved with its stamp and, for a local model, its origin."""
    if card.digest:  # It describes another node's model.
        return card
    stamp = FileStamp(node_id=node_id, value=read_version(locations, card) or card.commit or "")
    return card.model_copy(update={"stamp": stamp, "origin": None if card.commit else node_id})


def find_source(locations: Sequence[ModelLocation], card: ModelCard) -> tuple[str, Path] | None:
    """Return the name or path that a card was resolved from, and what it stands for now. None if that is gone."""
    if card.path and format_model_argument(card) == card.path and not is_missing(Path(card.path)):
        return card.path, Path(card.path)
    if card.source != "folder":
        path = find_complete_model(locations, card.model_id)
        if path is None and not card.commit:  # Its files are being written.
            path = next(find_model_folders(locations, card.model_id), None)
        if path:
            return card.model_id, path
    return (card.path, Path(card.path)) if card.path else None


def read_version(locations: Sequence[ModelLocation], card: ModelCard) -> str | None:
    """Return a hub model's commit, or a hash of a local model's file metadata. None if its weights are gone."""
    try:
        if (source := find_source(locations, card)) is None:
            return None
        _, path = source
        if card.commit and (commit := read_commit(path)):
            return commit
        # Ollama names its blobs by content, and touches them whenever it creates another model from them.
        identities: object = read_ollama_layers(path, card.model_id) or _identify_files(load_path(path))
    except OSError:
        return None
    except ValueError:  # Its index is being written.
        identities = "damaged"
    return hashlib.sha256(ascii(identities).encode()).hexdigest()[:16] if identities else None


def _identify_files(path: Path) -> dict[str, tuple[int, ...]]:
    """Return the size and times of each file that a runner reads, or nothing if no weights are left."""
    identities = dict[str, tuple[int, ...]]()
    for name, file in list_model_files(path, code=True, projector=True).items():
        with suppress(FileNotFoundError):
            identities[name] = identify_file(file)[1:]  # Inodes on FAT and some network drives change with each mount.
    return identities if any(map(is_weight_file, identities)) else {}
