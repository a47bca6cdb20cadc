"""Find the files of models on this machine, by name or by card.

A name is a catalog short name, a hub `org/name[:TAG][@revision]` or URL, a preset, the name of a GGUF file in a search
path, or an absolute or ./relative path to an mlx-lm directory or GGUF file.

A card holds a model's metadata. Its `revision` is a hub `commit` or, for a *pinned* local model, a `digest` of the
files. A *replica* is a copy of a pinned model that peers transferred to this machine. It is stored under the name
`NAME@local-DIGEST`.
"""

import os
import re
from collections.abc import Iterator, Mapping
from pathlib import Path

from exo_cli.engine.core.cards import ModelCard
from exo_cli.engine.core.errors import PERMANENT, BadDataError, ExoError, NotFoundError, UsageError
from exo_cli.engine.core.failure_causes import FailureCause
from exo_cli.engine.core.hints import Hint, quote
from exo_cli.engine.core.ids import validate_model_name
from exo_cli.engine.core.models.hub_names import normalize_hub_name
from exo_cli.engine.core.models.weight_files import FileSelection, LayerRanges
from exo_cli.engine.store import integrity, inventory
from exo_cli.engine.store.catalogue import load_catalog, resolve_short_name
from exo_cli.engine.store.checksums import ChecksumCache
from exo_cli.engine.store.diagnosis import MODEL_NAME_HINT, diagnose_folder
from exo_cli.engine.store.file_faults import FileFault, check_readable
from exo_cli.engine.store.files import missing_files
from exo_cli.engine.store.locations import (
    choose_download_folder,
    describe_download_fallback,
    find_gguf_file,
    find_model_folders,
    load_path,
    model_locations,
    read_commit,
    writable_folders,
)
from exo_cli.engine.store.manifest import (
    Manifest,
    count_downloaded_bytes,
    file_size,
    read_manifest,
    runnable_layers,
    total_weight_bytes,
)
from exo_cli.engine.store.name_suggestions import unknown_model_error
from exo_cli.engine.store.ollama_settings import read_ollama_settings
from exo_cli.engine.store.pinned import PinnedModels, stored_name
from exo_cli.engine.store.presets import PresetStore
from exo_cli.engine.system.filesystem.files import quote_path

_MAX_PATH_LENGTH = 4096


class ModelLookup:
    """Resolves names and cards to local paths. It changes no model, and its methods block on disk I/O."""

    def __init__(self, models: Path, environment: Mapping[str, str]) -> None:
        """Search `models` and the directories that `environment` names. Raises UsageError if one is relative."""
        self.locations = model_locations(models, environment)
        self.presets = PresetStore.in_model_directory(models)
        self.checksums = ChecksumCache(models / ".checksums")
        self.pinned = PinnedModels(self.locations, self.checksums)

    # Names

    def resolve_preset(self, name: str) -> str:
        """Return the model of the preset called `name`, else `name` with any hub URL or tag normalized."""
        preset = self.presets.get(name)
        return preset.model if preset else normalize_hub_name(name)

    def expand_name(self, name: str) -> str:
        """Expand a catalog short name to its repository, unless a local model directory has that very name."""
        expanded = resolve_short_name(name)
        flat_locations = [location for location in self.locations if location.layout == "flat"]
        is_short_name = expanded != name and "/" not in name
        if is_short_name and any(find_model_folders(flat_locations, name)):
            return name
        return expanded

    def check_name(self, name: str) -> None:
        """Raise UsageError if `name` is a path or is malformed. A name that passes cannot cause path traversal."""
        if is_path(name):
            hint = f"exo models import {quote_path(name)}"
            raise UsageError(f"{name!a} is a path, not a model name", "exo models", hint, details=PERMANENT)
        if error := validate_model_name(name):
            looks_tagged = re.fullmatch(r"\w[\w.-]{0,99}:[\w.-]{1,99}", name, re.ASCII)
            if looks_tagged:  # Probably one of Ollama's names, so suggest models from the catalog.
                unknown = unknown_model_error(name, load_catalog())
                raise UsageError(unknown.message, *unknown.hints, details=unknown.details)
            hint = f"exo place {quote(name)}/" if name in {".", ".."} else MODEL_NAME_HINT
            raise UsageError(error, hint, details=PERMANENT)

    def stored_card(self, name: str) -> ModelCard | None:
        """Return the card of the replica, GGUF file or directory that is stored as `name`, or None if there is none."""
        replicas_by_full_name = self.pinned.list_replicas(name)
        if name in replicas_by_full_name:  # A replica is used only if `name` includes its suffix, @local-DIGEST.
            return self.pinned.replica_card(name)
        if file := find_gguf_file(self.locations, name):
            card = self._read_gguf_card(file, name)
            preset = read_ollama_settings(file, name).preset
            return card.model_copy(update={"preset": preset.model_dump_json(exclude_none=True)}) if preset else card
        return self._local_card(self.expand_name(name))

    def _read_gguf_card(self, file: Path, name: str) -> ModelCard:
        """Build a GGUF file's card. If exo's own copy is damaged, raise an error that suggests replacing it."""
        try:
            return inventory.card_from_gguf_file(file, name)
        except BadDataError as error:
            if file.parent not in self.own_folders(name):
                raise
            hint = Hint(f"exo models rm {quote(name)}", "then import it again, or place it if another node has a copy")
            raise BadDataError(error.message, hint, details=error.details) from None

    def _local_card(self, name: str) -> ModelCard | None:
        """Build a card from a complete local copy, else from a partial download with runnable layers, else None."""
        folders = list(self.find_folders(name))
        complete = (folder for folder in folders if not missing_files(folder))
        partly_runnable = (folder for folder in folders if runnable_layers(folder))
        folder = next(complete, None) or next(partly_runnable, None)
        return inventory.card_from_folder(folder, name, "hub") if folder else None

    def diagnose_copy(self, name: str) -> ExoError | None:
        """Return the problem of a model that was copied into a models directory by hand, or None if none is found."""
        flat_locations = [location for location in self.locations if location.layout == "flat"]
        for folder in find_model_folders(flat_locations, name):
            is_manual_copy = not read_manifest(folder) and any(folder.glob("[!.]*"))
            if is_manual_copy:
                return diagnose_folder(folder)
        return None

    def find_pruned_file(self, card: ModelCard, layers: range | None) -> FileFault | None:
        """Return the fault of a model's first broken symlink, as left by pruning the Hugging Face cache, or None."""
        for folder in self.find_folders(card.model_id, card.commit):
            for name in missing_files(folder, file_selection(card, layers)):
                if (folder / name).is_symlink() and (fault := check_readable(folder / name)):
                    return fault
        return None

    # Cards

    def find(self, card: ModelCard, layers: range | None = None) -> Path | None:
        """Return the path with all files needed for `layers` (default: all), or None.

        A pinned model is found by the digest of its files, and a hub model by its name and commit. Any other local
        model is found by the card's path, or by name if it is a GGUF file.
        """
        is_pinned = bool(card.digest)
        if is_pinned:
            return self.pinned.find(card, file_selection(card, layers))
        if is_hub_model(card):
            selection = file_selection(card, layers)
            for folder in self.find_folders(card.model_id, card.commit):
                if not missing_files(folder, selection) and _folder_matches_card(folder, card):
                    return load_path(folder)
            return None
        return self._find_unpinned_local_model(card)

    def _find_unpinned_local_model(self, card: ModelCard) -> Path | None:
        path = Path(card.path) if card.path and card.path.startswith("/") else None
        if card.source == "gguf":
            # The card may come from a node that has the same file at a different path.
            files = (path, find_gguf_file(self.locations, card.model_id))
            return next((file for file in files if file and inventory.gguf_matches_card(file, card)), None)
        return path if path and not missing_files(path) else None

    def model_path(self, card: ModelCard, layers: range | None = None) -> Path:
        """Return the directory or GGUF file that a runner loads. Raises NotFoundError if required files are missing."""
        if path := self.find(card, layers):
            return path
        details: dict[str, object] = {**PERMANENT}
        if is_hub_model(card):
            hint = Hint(f"exo place {quote(card.model_id)}", "downloads it")
            raise NotFoundError(f"{card.model_id} is not in {self.format_search_paths()}", hint, details=details)
        if card.source == "gguf":
            hint = Hint(f"exo models import FILE {quote(card.model_id)}", "on each machine that runs a shard")
        else:
            hint = Hint.advice("copy it to the same path on each machine that runs a shard")
        if card.path:  # Tell an unreadable path from missing files.
            fault = check_readable(Path(card.path))
            details |= {"cause": fault.cause if fault else FailureCause.FILE_MISSING, "path": card.path}
        raise NotFoundError(f"{card.model_id} is not in {card.path}", hint, details=details)

    def local_layers(self, card: ModelCard) -> LayerRanges | None:
        """Return the runnable layers of an incomplete download or replica, or None for any other model."""
        is_pinned = bool(card.digest)
        if not is_pinned and not is_hub_model(card):  # Such a model is never downloaded or transferred.
            return None
        is_complete = self.find(card) is not None
        if is_complete:
            return None
        return self.pinned.replica_layers(card) if is_pinned else runnable_layers(self.download_folder(card))

    def download_progress(self, card: ModelCard, layers: range | None = None) -> tuple[int, int]:
        """Return the downloaded and total bytes of the files needed for `layers`.

        Without a manifest of the card's revision, both are the model's size if it is complete, and 0 otherwise.
        """
        complete_path = self.find(card, layers)
        if complete_path is None and not card.revision:  # Without a revision, there is no download to measure.
            return 0, 0
        folder = complete_path or self.download_folder(card)
        manifest = read_manifest(folder)
        if manifest and manifest.commit == card.revision:
            required = manifest.select(file_selection(card, layers))
            return count_downloaded_bytes(folder, required), required.total_bytes
        return (card.storage_bytes, card.storage_bytes) if complete_path else (0, 0)

    def list_incomplete_files(self, card: ModelCard, layers: range | None) -> list[str]:
        """Return the files for `layers` that are in the local copy's manifest, but missing or of another size."""
        if (copy := self.describe_copy(card, layers)) is None:
            return []
        folder, manifest = copy
        sizes = manifest.select(file_selection(card, layers)).files
        return [name for name, size in sizes.items() if file_size(folder / name) != size]

    def describe_copy(self, card: ModelCard, layers: range | None) -> tuple[Path, Manifest] | None:
        """Return the directory that `layers` are loaded from or downloaded to, and its manifest.

        Return None if there is no manifest of the card's revision yet.
        """
        if card.digest:  # A local model that is identified by its digest is downloaded from peers, as a replica.
            folder, manifest = self.pinned.replica(card)
        else:
            complete_path = self.find(card, layers)
            if complete_path and complete_path.is_dir():  # `find` has already matched this directory to the card.
                return complete_path, integrity.describe_folder(complete_path, card.model_id, card.commit or "")
            gguf_file = complete_path  # A complete model that is not a directory is a GGUF file.
            folder = gguf_file.parent if gguf_file else self.download_folder(card)
            manifest = read_manifest(folder)
        # A manifest's `commit` holds either kind of revision: a hub commit or a digest.
        return (folder, manifest) if manifest and manifest.commit == card.revision else None

    # Directories

    def find_folders(self, name: str, commit: str | None = None) -> Iterator[Path]:
        self.check_name(name)
        return find_model_folders(self.locations, self.expand_name(name), commit)

    def own_folders(self, name: str) -> list[Path]:
        """Return the directories that exo may have downloaded a model to."""
        folders = writable_folders(self.locations, self.expand_name(name))
        return [folder for folder in folders if not folder.is_symlink()]

    def complete_folder(self, name: str, commit: str) -> Path | None:
        """Return a directory in any location that has all files of a hub commit."""
        folders = self.find_folders(name, commit)
        return next((folder for folder in folders if read_commit(folder) == commit and not missing_files(folder)), None)

    def download_folder(self, card: ModelCard) -> Path:
        return choose_download_folder(self.locations, self.expand_name(stored_name(card)), card.storage_bytes)

    def describe_download_fallback(self, card: ModelCard) -> str | None:
        """Return a warning if a model must be downloaded but no directory in EXO_MODELS_DIRS can take it, else None."""
        is_downloadable = is_hub_model(card) or bool(card.digest)
        if not is_downloadable or self.find(card):
            return None
        return describe_download_fallback(self.locations, self.download_folder(card), card.storage_bytes)

    def format_search_paths(self) -> str:
        """Return the model directories for an error message: exo's own writable ones, and all readable others."""
        return ", ".join(
            str(location.root)
            for location in self.locations
            if location.is_writable or os.access(location.root, os.R_OK)
        )


def is_hub_model(card: ModelCard) -> bool:
    """Return whether a model is stored under its name and can be downloaded. Only hub GGUF models have a commit."""
    return card.source == "hub" or (card.source == "gguf" and card.commit is not None)


def file_selection(card: ModelCard, layers: range | None = None) -> FileSelection:
    """Return the selection of files needed to run `layers` of a model (default: all)."""
    return FileSelection(layers, code=bool(card.own_code), projector=bool(card.projector_bytes))


def is_path(name: str) -> bool:
    """Return whether a model is given by an absolute or ./relative path."""
    return name.startswith(("/", "./")) and name.isprintable() and len(name) <= _MAX_PATH_LENGTH


def _folder_matches_card(folder: Path, card: ModelCard) -> bool:
    """Return whether a directory holds the card's commit, including any image projector that the card needs.

    If either commit is unknown, a safetensors model matches by the size of its weights, and a GGUF model never does.
    """
    if card.projector_bytes:
        manifest = read_manifest(folder)
        if not manifest or not manifest.projector_file:
            return False
    if card.commit and (commit := read_commit(folder)):
        return commit == card.commit
    return card.source != "gguf" and total_weight_bytes(folder) == card.storage_bytes
