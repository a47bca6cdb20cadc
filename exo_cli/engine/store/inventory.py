"""Local model inventory: build cards (model metadata), list models and verify checksums.

These functions block on disk I/O, so call them in a thread. Other programs' files are never modified.
"""

import base64
import os
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from typing import cast

from exo_cli.engine.core.cards import ModelCard, card_from_config
from exo_cli.engine.core.errors import PERMANENT, AuthError, BadDataError, NotFoundError
from exo_cli.engine.core.hints import quote
from exo_cli.engine.core.ids import derive_id, validate_model_name
from exo_cli.engine.core.models.adapter_config import ADAPTER_CONFIG
from exo_cli.engine.core.models.capabilities import TEXT_ONLY, Capability, read_pooling_settings
from exo_cli.engine.core.models.diffusion import card_from_pipeline_config
from exo_cli.engine.core.models.gguf_header import Header, card_from_headers, parse_header
from exo_cli.engine.core.models.gguf_layout import with_gguf_layout
from exo_cli.engine.core.models.gguf_mlx import converted_card, expanded_card
from exo_cli.engine.core.models.gguf_projector import add_projector
from exo_cli.engine.core.models.weight_files import LayerRanges
from exo_cli.engine.store import legacy_imports
from exo_cli.engine.store.adapters import card_from_adapter_config
from exo_cli.engine.store.checksums import read_record
from exo_cli.engine.store.diagnosis import diagnose_file, diagnose_folder, diagnose_path, permission_error
from exo_cli.engine.store.files import (
    CONFIG,
    FULL_MODEL,
    MANIFEST,
    folder_has_remote_code,
    gguf_parts,
    is_adapter_folder,
    is_diffusion_folder,
    is_gguf_file,
    list_file_names,
    missing_files,
    read_diffusion_config,
    relative_name,
)
from exo_cli.engine.store.gguf_projector import find_projector
from exo_cli.engine.store.gguf_reader import read_headers
from exo_cli.engine.store.locations import (
    ModelLocation,
    find_snapshot,
    find_sole_gguf,
    load_path,
    read_commit,
)
from exo_cli.engine.store.manifest import (
    Manifest,
    count_downloaded_bytes,
    file_size,
    is_checksum,
    is_commit,
    is_intact,
    read_manifest,
    total_weight_bytes,
)
from exo_cli.engine.system.filesystem.files import read_json

_GGUF_NOT_CAUSAL = b".attention.causal\x07\0\0\0\0"
"""The end of a GGUF key, the boolean type and the value false. It precedes the vocabulary, which is slow to parse."""
_GGUF_POOLING = b".pooling_type"
_MAX_DERIVED_NAME_LENGTH = 95


def card_from_path(path: Path) -> ModelCard:
    """Build the card of a model directory or GGUF file given by path."""
    path = Path(os.path.abspath(path))  # noqa: PTH100 - resolve() would follow links, and names come from paths
    if not path.is_dir():
        if is_gguf_file(path):
            return card_from_gguf_file(path, model_name_from_path(path))
        raise diagnose_path(path)
    if not os.access(path, os.R_OK | os.X_OK):
        raise permission_error(path)

    folder = path
    name = model_name_from_path(path)
    if snapshot := find_snapshot(path):  # A repository in a Hugging Face cache, whose directory is models--ORG--NAME.
        folder = snapshot
        _, _, repository_name = path.name.rpartition("--")
        name = model_name_from_path(Path(repository_name))
    if sole_gguf := find_sole_gguf(folder):
        return card_from_path(sole_gguf)
    if missing := missing_files(folder):
        raise diagnose_folder(folder) or _unreadable_error(folder, f"missing {missing[0]}")
    file_to_load = load_path(folder)  # The GGUF file that a download's manifest names, or else the folder itself.
    if file_to_load != folder:
        return card_from_path(file_to_load)
    return card_from_folder(folder, name, source="folder")


def _unreadable_error(path: Path, reason: object) -> BadDataError:
    return BadDataError(f"{path}: {reason}", f"ls -l {quote(path)}", details=PERMANENT)


def card_from_folder(folder: Path, name: str, source: str) -> ModelCard:
    """Build the card of a directory with a downloaded GGUF model, a diffusion model, an adapter or a language model.

    `source` is `hub` for a model that nodes find by name and commit, or `folder` for one that they find by path.
    """
    file_to_load = load_path(folder)
    is_gguf_download = file_to_load != folder
    if is_gguf_download:  # Nodes find it by name and commit, so the card drops the file's path.
        return card_from_gguf_file(file_to_load, name).model_copy(update={"path": None, "commit": read_commit(folder)})
    try:
        if is_diffusion_folder(folder):
            card = card_from_pipeline_config(name, read_diffusion_config(folder), total_weight_bytes(folder))
        elif is_adapter_folder(folder):
            config = read_json(folder / ADAPTER_CONFIG)
            local_folder = None if source == "hub" else folder
            card = card_from_adapter_config(name, config, total_weight_bytes(folder), local_folder)
        else:
            card = _card_from_language_model(folder, name)
        origin = {"commit": read_commit(folder)} if source == "hub" else {"source": source, "path": str(folder)}
        return card.model_copy(update=origin)
    except (OSError, ValueError) as error:
        raise diagnose_folder(folder) or _unreadable_error(folder, error) from None


def _card_from_language_model(folder: Path, name: str) -> ModelCard:
    config = read_json(folder / CONFIG)
    config |= read_pooling_settings(
        has_file=lambda file: (folder / file).is_file(), read=lambda file: read_json(folder / file)
    )
    has_remote_code = folder_has_remote_code(folder, config)
    card = card_from_config(name, config, total_weight_bytes(folder), own_code=has_remote_code)
    return card.model_copy(update={"has_unused_adapter": (folder / ADAPTER_CONFIG).is_file()})


def read_capabilities(path: Path, name: str = "") -> tuple[Capability, ...]:
    """Return the capabilities of a stored model; empty if it is unreadable or of a kind that exo does not serve."""
    try:
        if not path.is_dir():
            return _read_gguf_capabilities(path, name)
        path_to_load = load_path(path)  # The GGUF file if the directory is a GGUF download, else the directory itself.
        if not path_to_load.is_dir():
            return _read_gguf_capabilities(path_to_load, name)
        card = card_from_folder(path, name="model", source="folder")  # The name does not affect the capabilities.
        return card.capabilities or TEXT_ONLY
    except OSError, AuthError, BadDataError:
        return ()


def _read_gguf_capabilities(file: Path, name: str) -> tuple[Capability, ...]:
    # A whole GGUF header is slow to parse, so do that only if its start suggests an embedding model.
    with file.open("rb") as stream:
        head = stream.read(1 << 16)
    is_encoder = _GGUF_NOT_CAUSAL in head
    may_be_embedding_model = is_encoder or _GGUF_POOLING in head
    if not may_be_embedding_model:
        return (*TEXT_ONLY, "vision") if find_projector(file, name) else TEXT_ONLY
    card = card_from_gguf_file(file, name="model")  # The name does not affect the capabilities.
    if card.capabilities:
        return card.capabilities
    # The model does not embed after all. It can still generate text, unless it is an encoder.
    return () if is_encoder else TEXT_ONLY


def card_from_hub_metadata(metadata: Mapping[str, object], name: str) -> tuple[ModelCard, list[Header]]:
    """Build a card, and any GGUF headers, from the result of the hub subprocess's `config` operation."""
    headers = list[Header]()
    try:
        match metadata:
            case {"pipeline": dict() as config, "weight_bytes": int(size)}:
                card = card_from_pipeline_config(name, config, size)
            case {"adapter": dict() as config, "weight_bytes": int(size)}:
                card = card_from_adapter_config(name, config, size)
            case {"gguf": list(parts)}:
                headers = [parse_header(base64.b64decode(head), size) for size, head in parts]
                projector_bytes = cast("int | None", metadata.get("projector_bytes"))
                card = add_projector(card_from_headers(name, headers), projector_bytes)
            case {"config": dict() as config, "weight_bytes": int(size), "commit": str(commit), "own_code": bool(code)}:
                card = card_from_config(name, config, size, commit=commit, own_code=code)
                card = card.model_copy(update={"has_unused_adapter": bool(metadata.get("has_unused_adapter"))})
            case _:
                raise AssertionError(f"unexpected result from the hub subprocess: {metadata}")
    except ValueError as error:
        raise BadDataError(f"{name}: {error}", details=PERMANENT) from None
    return card.model_copy(update={"commit": metadata["commit"]}), headers


def card_from_gguf_file(file: Path, name: str) -> ModelCard:
    """Build the card of a GGUF file."""
    return read_gguf(file, name)[0]


def read_gguf(file: Path, name: str) -> tuple[ModelCard, list[Header]]:
    """Return the card of a GGUF model and the headers of its parts. Raises BadDataError."""
    try:
        headers = list(read_headers(file).values())
        card = card_from_headers(name, headers, path=str(file))
        projector = find_projector(file, name)
        projector_bytes = file_size(projector) if projector else None
        return add_projector(card, projector_bytes), headers
    except (OSError, ValueError) as error:
        for part in gguf_parts(file):  # Prefer a specific diagnosis to the raw error.
            if diagnosis := diagnose_file(part):
                raise diagnosis from None
        raise _unreadable_error(file, error) from None


def gguf_matches_card(file: Path, card: ModelCard) -> bool:
    """Return whether a GGUF file matches `card`, ignoring its path and any projector that the card lacks."""
    if not is_gguf_file(file):
        return False
    try:
        stored, headers = read_gguf(file, card.model_id)
    except AuthError, BadDataError:
        return False
    if card.projector_bytes is not None and card.projector_bytes != stored.projector_bytes:
        return False

    # `card` may describe the file as it is stored, as older releases sized it, or as it is after conversion for MLX.
    candidates = [stored, expanded_card(stored, headers)]
    with suppress(ValueError):
        candidates.append(converted_card(stored, headers))
    if card.gguf_layout and card.gguf_layout.is_looped:  # It counts a layer for each pass.
        candidates.append(with_gguf_layout(stored, headers))
    with suppress(ValueError):  # Cards from 0.1.0 cover only the first part of a split model.
        candidates.append(card_from_headers(card.model_id, headers[:1]))
    fields = _select_compared_fields(stored, headers[0])
    return any(candidate.model_dump(include=fields) == card.model_dump(include=fields) for candidate in candidates)


def _select_compared_fields(file_card: ModelCard, header: Header) -> set[str]:
    """Return the fields in which a card must equal `file_card`, which was read from a local GGUF file, to match it."""
    fields = set(file_card.model_fields_set)  # Only the fields that were read from the file say anything about it.
    fields.add("commit")  # A local file has no commit, so the card of a hub download must not match.
    # The path may differ between nodes. The caller checks the image projector, which also changes the capabilities.
    fields -= {"path", "projector_bytes", "capabilities"}
    has_per_layer_heads = any("head_count" in k and isinstance(v, tuple) for k, v in header.metadata.items())
    if has_per_layer_heads:  # Cards from release 0.1.0 have the first layer's head counts.
        fields -= {"n_heads", "n_kv_heads", "head_dim"}
    is_embedding_model = not file_card.supports("completion")
    if is_embedding_model:  # Older releases did not cap the context length of such a model.
        fields.discard("context_length")
    return fields


def model_name_from_path(path: Path) -> str:
    """Turn the last path component into a model name: `My Model (v2).gguf` becomes `My-Model-v2`.

    If the result is not a valid name, return `m-` followed by a hash of the path.
    """
    stem = path.stem if path.suffix == ".gguf" else path.name
    name = re.sub(r"[^A-Za-z0-9._]+", "-", stem)
    name = re.sub(r"\.{2,}", "-", name)  # A model name must not contain "..".
    name = name.strip("-._")[:_MAX_DERIVED_NAME_LENGTH]
    is_valid = validate_model_name(name) is None
    return name if is_valid else derive_id("m", str(path))


@dataclass(frozen=True, slots=True)
class StoredModel:
    """One local copy of a model.

    `missing` lists absent or partial files, and `total_bytes` is None if unknown. `layers` are the runnable layers of
    an incomplete model. `warning` explains why the weights may be corrupt.
    """

    name: str
    folder: Path
    location: ModelLocation
    commit: str | None
    present_bytes: int
    total_bytes: int | None
    missing: tuple[str, ...]
    layers: LayerRanges = ()
    warning: str | None = None

    @property
    def is_complete(self) -> bool:
        return not self.missing

    @property
    def modified_at(self) -> datetime | None:
        """When the file, or the list of files in the directory, last changed."""
        try:
            return datetime.fromtimestamp(self.folder.stat().st_mtime, UTC)
        except OSError, ValueError, OverflowError:
            return None


@dataclass(frozen=True, slots=True)
class Verification:
    """A model's files grouped by checksum result. `unknown` files have no recorded hash."""

    folder: Path
    intact: tuple[str, ...]
    damaged: tuple[str, ...]
    unknown: tuple[str, ...]
    missing: tuple[str, ...]
    layers: LayerRanges = ()


def scan_models(locations: Sequence[ModelLocation]) -> Iterator[StoredModel]:
    """Yield every model in `locations`, including incomplete ones."""
    for location in locations:
        for name, folder in location.models():
            if (
                folder.is_file()  # A GGUF file.
                or (folder / CONFIG).exists()
                or (folder / MANIFEST).exists()
                or is_diffusion_folder(folder)
                or is_adapter_folder(folder)
            ):
                yield _inspect_model(name, folder, location)


def precedence_key(model: StoredModel) -> tuple[bool, bool]:
    """Return the sort key for copies of one model: GGUF files first, then complete directories."""
    return model.folder.is_dir(), not model.is_complete


def inspect_path(path: Path) -> StoredModel:
    """Describe the model directory or GGUF file at `path`."""
    return _inspect_model(str(path), path, ModelLocation(path.parent, "path", "flat"))


def _list_gguf_files(file: Path, name: str = "") -> list[Path]:
    return [*gguf_parts(file), *filter(None, [find_projector(file, name)])]


def _inspect_model(name: str, path: Path, location: ModelLocation) -> StoredModel:
    """Return the size and missing files of a copy: a GGUF file, a download with a manifest, or a plain directory."""
    is_linked = location.is_writable and legacy_imports.list_linked_weights(path)
    warning = legacy_imports.LINK_WARNING if is_linked else None
    build_model = partial(StoredModel, name=name, folder=path, location=location, warning=warning)
    if path.is_file():
        parts = _list_gguf_files(path, name)
        present_bytes = sum(map(file_size, parts))
        missing = tuple(part.name for part in parts if not part.is_file())
        total_bytes = None if missing else present_bytes
        return build_model(commit=None, present_bytes=present_bytes, total_bytes=total_bytes, missing=missing)

    missing = tuple(missing_files(path))
    manifest = read_manifest(path)
    if manifest is not None:
        required = manifest.select(FULL_MODEL)
        return build_model(
            commit=manifest.commit,
            present_bytes=count_downloaded_bytes(path, required),
            total_bytes=required.total_bytes,
            missing=missing,
            layers=manifest.layers_without(missing) if missing else (),  # Only a partial copy lists what it can run.
        )

    present_bytes = sum(file_size(path / file) for file in list_file_names(path))
    if legacy_imports.may_be_corrupt(path):
        build_model = partial(build_model, warning=legacy_imports.WARNING)
    total_bytes = None if missing else present_bytes
    return build_model(commit=read_commit(path), present_bytes=present_bytes, total_bytes=total_bytes, missing=missing)


def verify_checksums(model: StoredModel, on_progress: Callable[[int, int], None]) -> Verification:
    """Hash every file of a model and compare it with its checksum, calling `on_progress(read_bytes, total_bytes)`."""
    folder = model.folder  # For a GGUF model, this may be the file itself.
    manifest = read_manifest(folder)
    entries = _list_gguf_files(folder) if folder.is_file() else [folder / name for name in list_file_names(folder)]
    files = [file for file in entries if file.is_file() and not file.name.startswith(".")]
    sizes = {file: file.stat().st_size for file in files}
    intact = list[str]()
    damaged = list[str]()
    unknown = list[str]()
    read_bytes = 0
    total_bytes = sum(sizes.values())

    def add_progress(n_bytes: int) -> None:
        nonlocal read_bytes
        read_bytes += n_bytes
        on_progress(read_bytes, total_bytes)

    for file, size in sizes.items():
        name = file.name if folder.is_file() else relative_name(folder, file)
        expected_hash = _find_expected_hash(file, name, manifest, model.location)
        if not is_checksum(expected_hash):
            unknown.append(name)
            add_progress(size)
        elif is_intact(file, expected_hash, add_progress):
            intact.append(name)
        else:
            damaged.append(name)
    return Verification(folder, tuple(intact), tuple(damaged), tuple(unknown), model.missing, model.layers)


def _find_expected_hash(file: Path, name: str, manifest: Manifest | None, location: ModelLocation) -> str:
    """Return a file's expected hash, from its name (Ollama), the manifest, its record or its link's target.

    The result may be empty, an ETag or an ordinary file name, so test it with `is_checksum`.
    """
    if location.layout == "blobs":
        return file.name.removeprefix("sha256-")
    if manifest:
        return manifest.hashes.get(name, "")
    if record := read_record(file):
        return record.sha256
    # Hugging Face cache entries are symlinks to blobs named by their hash.
    return file.resolve().name if file.is_symlink() else ""


def is_hub_download(folder: Path, name: str) -> bool:
    """Return whether a directory holds only what downloading `name` from the hub would restore."""
    manifest = None if folder.is_symlink() else read_manifest(folder)
    repository, _, _revision = name.partition("@")
    if manifest is None or manifest.repository != repository:
        return False
    if not is_commit(manifest.commit):  # A copy of a peer's local model has a content digest, unknown to the hub.
        return False
    files = (path for path in folder.rglob("*") if not path.is_dir() and not path.name.startswith("."))
    return all(manifest.files.get(relative_name(folder, file)) == file_size(file) for file in files)


def not_stored_error(name: str, copies: Sequence[StoredModel] = ()) -> NotFoundError:
    """Build the error for a model absent from the writable locations, naming the first read-only copy if any."""
    if not copies:
        return NotFoundError(f"{name} is not on this machine", "exo models")
    folder = copies[0].folder
    return NotFoundError(f"{name} is in {folder}, which another program manages", f"ls -l {quote(folder)}")
