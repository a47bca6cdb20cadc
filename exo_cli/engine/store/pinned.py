"""Content addressing for local models: folders, GGUF files, imports and conversions, which have no hub commit.

Placing such a model pins it by putting a digest of its files in the card. A node then runs either an *original* with
that digest, which it never modifies, or a *replica* that peers transferred to `NAME@local-DIGEST` in its store.
Everything here blocks on disk I/O and uses only cached checksums.
"""

import hashlib
import json
import re
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path

from exo_cli.engine.core.cards import ModelCard
from exo_cli.engine.core.errors import ExoError
from exo_cli.engine.core.failure_causes import FailureCause
from exo_cli.engine.core.models.weight_files import FileSelection, LayerRanges
from exo_cli.engine.store import inventory
from exo_cli.engine.store.checksums import ChecksumCache, record_file
from exo_cli.engine.store.file_faults import FileFault, check_readable, identify_model_files
from exo_cli.engine.store.files import missing_files
from exo_cli.engine.store.integrity import build_manifest, list_model_files
from exo_cli.engine.store.locations import (
    ModelLocation,
    choose_download_folder,
    find_gguf_file,
    find_model_folders,
    load_path,
)
from exo_cli.engine.store.manifest import Manifest, create_subfolder, is_own_file, read_manifest, total_weight_bytes

_REPLICA_NAME = re.compile(r"(?P<model>[^@]+)@local-[0-9a-f]{12}")
_SOURCE_FOUND_BY_NAME = "hub"  # Nodes find a model of this source by its name, so its card has no path.


def content_digest(hashes: Mapping[str, str]) -> str:
    """Return the digest of a model, given the SHA-256 of each file by name."""
    return hashlib.sha256(json.dumps(sorted(hashes.items())).encode()).hexdigest()


def has_digest(manifest: Manifest, digest: str) -> bool:
    """Return whether a manifest lists exactly the files that `digest` covers."""
    return manifest.files.keys() == manifest.hashes.keys() and content_digest(manifest.hashes) == digest


def stored_name(card: ModelCard) -> str:
    """Return the name under which a node stores a model: `NAME@local-DIGEST` if it is pinned, else its ID."""
    return f"{card.model_id.partition('@')[0]}@local-{card.digest[:12]}" if card.digest else card.model_id


def list_pinned_files(card: ModelCard, path: Path) -> dict[str, Path]:
    """Return the files of the copy at `path` that a card's digest covers. Raises OSError or ValueError."""
    return list_model_files(
        path, code=bool(card.own_code), projector=bool(card.projector_bytes), model_id=card.model_id
    )


def _find_unreadable_file(path: Path) -> FileFault | None:
    """Return the fault of a file that is unreadable or absent in the model at `path`, or None if none is found."""
    existing_files = identify_model_files(path)
    for file in (path, *existing_files):
        if fault := check_readable(file):
            return fault
    # Let `check_readable` describe the first missing file. It returns None if that file is only truncated.
    missing_names = missing_files(path) if path.is_dir() else []
    return check_readable(path / missing_names[0]) if missing_names else None


class PinnedModels:
    """Finds the originals and replicas of pinned models.

    A *candidate* is a local copy that may be the original, because it has the right name or path and looks like the
    card. Only its checksums can confirm that. A pinned model's manifest stores the digest in the field `commit`.
    """

    def __init__(self, locations: Sequence[ModelLocation], checksums: ChecksumCache) -> None:
        self._locations = locations
        self._checksums = checksums

    def find(self, card: ModelCard, selection: FileSelection) -> Path | None:
        """Return the path of the original, else of the replica if its selected files are verified, else None."""
        if original := self.find_original(card):
            path, _, _ = original
            return path
        folder, manifest = self.replica(card)
        if manifest is None or self._unverified_files(folder, manifest.select(selection)):
            return None
        return load_path(folder)

    # Originals

    def candidates(self, card: ModelCard) -> dict[Path, dict[str, Path]]:
        """Return the local copies that may have the card's digest, judging by sizes and headers without any hashing.

        Look at the card's path and under the model's name. Each copy's path maps to its files, keyed by relative name.
        """
        card_path = Path(card.path or "")
        paths = [
            card_path if card_path.is_absolute() else None,  # A model that was placed by name may have no path.
            find_gguf_file(self._locations, card.model_id),
            *find_model_folders(self._locations, card.model_id),
        ]
        candidates = dict[Path, dict[str, Path]]()
        for path in filter(None, paths):
            with suppress(OSError, ValueError):
                if card.source == "gguf":
                    matches_card = path.is_file() and inventory.gguf_matches_card(path, card)
                else:
                    matches_card = not missing_files(path) and total_weight_bytes(path) == card.storage_bytes
                if matches_card:
                    candidates[path] = list_pinned_files(card, path)
        return candidates

    def find_fault(self, card: ModelCard) -> FileFault | None:
        """Explain why a model's original is unusable: a file is missing, unreadable or has changed.

        Call this only after `find` has failed. Examine the first candidate copy, or else the path in the card. Return
        None if there is no path to examine.
        """
        path_to_examine = next(iter(self.candidates(card)), card.path)
        if path_to_examine is None or not Path(path_to_examine).is_absolute():
            return None
        path = Path(path_to_examine)
        if fault := _find_unreadable_file(path):
            return fault
        try:
            inventory.card_from_path(path)  # Called only to validate the files.
        except ExoError:  # Damaged files count as missing, because the remedy is the same: restoring the files.
            return FileFault(FailureCause.FILE_MISSING, path, "is incomplete or damaged")
        return FileFault(FailureCause.FILE_CHANGED, path, "differs from the model that was placed")

    def describe(self, card: ModelCard, files: Mapping[str, Path]) -> Manifest | None:
        """Build the manifest of `files` from cached checksums. Return None if a file is unhashed or unreadable."""
        hashes = {name: sha256 for name, file in files.items() if (sha256 := self._checksums.get(file))}
        unhashed_names = files.keys() - hashes.keys()
        if unhashed_names:
            return None
        name_without_revision, _, _ = card.model_id.partition("@")
        try:
            return build_manifest(name_without_revision, commit=content_digest(hashes), files=files, hashes=hashes)
        except OSError, ValueError:
            return None

    def find_original(self, card: ModelCard) -> tuple[Path, Manifest, dict[str, Path]] | None:
        """Return the path, manifest and files of the first candidate that has the card's digest."""
        for path, files in self.candidates(card).items():
            if (manifest := self.describe(card, files)) and manifest.commit == card.digest:
                return path, manifest, files
        return None

    # Replicas

    def replica(self, card: ModelCard) -> tuple[Path, Manifest | None]:
        """Return the directory for a model's replica and its manifest, which is None until a transfer has started."""
        folder = choose_download_folder(self._locations, stored_name(card), card.storage_bytes)
        manifest = None if folder.is_symlink() else read_manifest(folder)
        if manifest and has_digest(manifest, card.digest or ""):
            return folder, manifest
        return folder, None

    def replica_layers(self, card: ModelCard) -> LayerRanges:
        """Return the layers whose files in the replica are complete and verified."""
        folder, manifest = self.replica(card)
        return manifest.layers_without(self._unverified_files(folder, manifest)) if manifest else ()

    def list_replicas(self, name: str) -> dict[str, Path]:
        """Return the directories of a model's replicas, keyed by `NAME@local-DIGEST`. `name` may omit the suffix."""
        replicas = dict[str, Path]()
        for location in self._locations:
            if not location.is_writable:
                continue
            for replica_name, folder in location.models():
                match = _REPLICA_NAME.fullmatch(replica_name)
                if match and name in (replica_name, match["model"]):
                    replicas[replica_name] = folder
        return replicas

    def replica_card(self, name: str) -> ModelCard | None:
        """Build a card from the newest complete replica of `name`, or return None if there is none."""
        newest_first = sorted(self.list_replicas(name).values(), key=lambda path: -path.stat().st_mtime_ns)
        for folder in newest_first:
            manifest = read_manifest(folder)
            if manifest is None:
                continue
            digest = manifest.commit  # A pinned model's manifest keeps the digest in this field.
            is_manifest_intact = has_digest(manifest, digest)  # This recomputes the digest from the listed checksums.
            if is_manifest_intact and not missing_files(folder):
                card = inventory.card_from_folder(folder, name, source=_SOURCE_FOUND_BY_NAME)
                return card.model_copy(update={"commit": None, "digest": digest})
        return None

    def link_unchanged_files(self, folder: Path, manifest: Manifest) -> None:
        """Save space by hard-linking into `folder` the files that other replicas or the hub download already have."""
        hub_name, _, _ = folder.name.partition("@")  # A replica's name is NAME@local-DIGEST.
        hub_folder = folder.with_name(hub_name)
        has_hub_download = not hub_folder.is_symlink() and read_manifest(hub_folder)
        source_folders = list(self.list_replicas(manifest.repository).values())
        if has_hub_download:
            source_folders.append(hub_folder)
        for source_folder in source_folders:
            for name in manifest.files:
                source = source_folder / name
                link = folder / name
                if link.exists() or self._checksums.get(source) != manifest.hashes[name]:
                    continue
                with suppress(OSError):
                    if not is_own_file(source_folder, name, read_manifest(source_folder)):
                        continue
                    create_subfolder(folder, name)
                    link.hardlink_to(source)
                    for file in (link, source):  # Linking changes the ctime, which invalidates cached checksums.
                        record_file(file, manifest.hashes[name])

    def _unverified_files(self, folder: Path, manifest: Manifest) -> list[str]:
        return [name for name in manifest.files if self._checksums.get(folder / name) != manifest.hashes[name]]
