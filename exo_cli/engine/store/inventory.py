"""Local model inventory: build cards, list models, verify checksums and delete models.

These functions block on disk I/O, so call them in a thread. Other programs' files are never modified.
"""

import os
import re
import shlex
import shutil
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from exo_cli.engine.core.cards import ModelCard, card_from_config
from exo_cli.engine.core.errors import AuthError, BadDataError, ConflictError, NotFoundError
from exo_cli.engine.core.gguf import Header, card_from_headers
from exo_cli.engine.core.ids import derived, model_name_fault
from exo_cli.engine.core.models.gguf_mlx import converted_card
from exo_cli.engine.core.models.weight_files import Runs
from exo_cli.engine.store import legacy_imports
from exo_cli.engine.store.files import CONFIG, EVERYTHING, MANIFEST, brings_code, gguf_parts, missing_files
from exo_cli.engine.store.gguf_reader import read_headers
from exo_cli.engine.store.locations import Place, commit_of, own_folders
from exo_cli.engine.store.manifest import bytes_here, held, is_intact, read_manifest, size_of, weight_bytes
from exo_cli.engine.system.files import read_json

NAMES = "exo place smollm2  # or org/name[@revision], ./folder, /a/file.gguf"
_PERMANENT: dict[str, object] = {"permanent": True}


def card_of_path(path: Path) -> ModelCard:
    """Build the card of a model directory or GGUF file given by path."""
    path = Path(os.path.abspath(path))  # noqa: PTH100 - resolve() would follow links, and names come from paths
    hint = f"ls -l {shlex.quote(str(path))}"
    if os.path.isdir(path):  # noqa: PTH112 - Path.is_dir raises on permission errors
        if not os.access(path, os.R_OK | os.X_OK):
            raise AuthError(
                f"permission denied: the node cannot read {path}",
                f"ls -ld {shlex.quote(str(path))}",
                details=_PERMANENT,
            )
        missing = missing_files(path)
        if CONFIG in missing:
            raise BadDataError(f"{path} is not a model directory (no {CONFIG})", hint, NAMES, details=_PERMANENT)
        if missing:
            raise BadDataError(f"{path} is incomplete: missing {', '.join(missing[:3])}", hint, details=_PERMANENT)
        return card_of_folder(path, _name_of(path), "folder")
    if not os.path.exists(path):  # noqa: PTH110
        raise NotFoundError(f"{path} not found", f"ls -l {shlex.quote(str(path.parent))}", NAMES, details=_PERMANENT)
    if path.suffix == ".gguf" and path.is_file():
        return card_of_file(path, _name_of(path))
    raise BadDataError(f"{path} is neither a model directory nor a GGUF file", hint, NAMES, details=_PERMANENT)


def card_of_folder(folder: Path, name: str, source: str) -> ModelCard:
    """Build the card of a directory with `config.json` and safetensors weights."""
    try:
        config = read_json(folder / CONFIG)
        remote_code = brings_code(folder, config)
        storage_bytes = weight_bytes(folder)
        if source == "hub":
            return card_from_config(name, config, storage_bytes, commit=commit_of(folder), own_code=remote_code)
        return card_from_config(name, config, storage_bytes, source=source, path=str(folder), own_code=remote_code)
    except (OSError, ValueError) as error:
        raise BadDataError(f"{folder}: {error}", f"ls -l {shlex.quote(str(folder))}", details=_PERMANENT) from None


def card_of_facts(answer: Mapping[str, object], name: str) -> ModelCard:
    """Build a card from the result of the hub subprocess's `config` operation."""
    match answer:
        case {
            "config": dict() as config,
            "weight_bytes": int(size),
            "commit": str(commit),
            "own_code": bool(remote_code),
        }:
            try:
                return card_from_config(name, config, size, commit=commit, own_code=remote_code)
            except ValueError as error:
                raise BadDataError(f"{name}: {error}", details=_PERMANENT) from None
        case _:
            raise AssertionError(f"unexpected result from the hub subprocess: {answer}")


def card_of_file(file: Path, name: str) -> ModelCard:
    """Build the card of a GGUF file."""
    return read_gguf(file, name)[0]


def read_gguf(file: Path, name: str) -> tuple[ModelCard, list[Header]]:
    """Return the card of a GGUF model and the headers of its parts. Raises BadDataError."""
    try:
        headers = list(read_headers(file).values())
        return card_from_headers(name, headers, path=str(file)), headers
    except (OSError, ValueError) as error:
        raise BadDataError(f"{file}: {error}", f"ls -l {shlex.quote(str(file))}", details=_PERMANENT) from None


def is_the_one(file: Path, card: ModelCard) -> bool:
    """Return whether a GGUF file matches `card`, ignoring its path."""
    if file.suffix != ".gguf":
        return False
    try:
        stored, headers = read_gguf(file, card.model_id)
    except BadDataError:
        return False
    candidates = [stored, converted_card(stored, headers)]
    # Cards in logs from 0.1.0 cover only the first part of a split model, and have the first layer's head counts.
    with suppress(ValueError):
        candidates.append(card_from_headers(card.model_id, headers[:1]))
    has_per_layer_heads = any("head_count" in k and isinstance(v, tuple) for k, v in headers[0].metadata.items())
    ignored = {"path", "n_heads", "n_kv_heads", "head_dim"} if has_per_layer_heads else {"path"}
    return any(candidate.model_dump(exclude=ignored) == card.model_dump(exclude=ignored) for candidate in candidates)


def _name_of(path: Path) -> str:
    """Sanitize the last path component into a model name, falling back to a hash of the path."""
    name = re.sub(r"[^A-Za-z0-9._]+|\.\.+", "-", path.stem if path.suffix == ".gguf" else path.name).strip("-._")[:95]
    return derived("m", str(path)) if model_name_fault(name) else name


@dataclass(frozen=True, slots=True)
class StoredModel:
    """One local copy of a model.

    `missing` lists absent or partial files, and `total_bytes` is None if unknown. `layers` are the runnable layers of
    an incomplete model. `warning` explains why the weights may be corrupt.
    """

    name: str
    folder: Path
    place: Place
    commit: str | None
    here_bytes: int
    total_bytes: int | None
    missing: tuple[str, ...]
    layers: Runs = ()
    warning: str | None = None

    @property
    def is_whole(self) -> bool:
        """Whether all files are present."""
        return not self.missing


@dataclass(frozen=True, slots=True)
class Verification:
    """A model's files grouped by checksum result. `unknown` files have no recorded hash."""

    folder: Path
    right: tuple[str, ...]
    damaged: tuple[str, ...]
    unknown: tuple[str, ...]
    missing: tuple[str, ...]
    layers: Runs = ()


def stored_models(places: Sequence[Place]) -> Iterator[StoredModel]:
    """Yield every model in `locations`, including incomplete ones."""
    for location in places:
        for name, folder in location.models():
            if folder.is_file() or (folder / CONFIG).exists() or (folder / MANIFEST).exists():
                yield _stored(name, folder, location)


def order_of_use(model: StoredModel) -> tuple[bool, bool]:
    """Return the sort key for copies of one model: GGUF files first, then complete directories."""
    return model.folder.is_dir(), not model.is_whole


def model_at(path: Path) -> StoredModel:
    """Describe the model directory or GGUF file at `path`."""
    return _stored(str(path), path, Place(path.parent, "path", "flat"))


def _stored(name: str, folder: Path, place: Place) -> StoredModel:
    if folder.is_file():
        parts = gguf_parts(folder)
        present_bytes, missing = sum(map(size_of, parts)), tuple(part.name for part in parts if not part.is_file())
        return StoredModel(name, folder, place, None, present_bytes, None if missing else present_bytes, missing)
    missing, manifest = tuple(missing_files(folder)), read_manifest(folder)
    if manifest is not None:
        required = manifest.part(EVERYTHING)
        present_bytes, total = bytes_here(folder, required), required.total_bytes
        layers = manifest.layers_without(missing) if missing else ()
        return StoredModel(name, folder, place, manifest.commit, present_bytes, total, missing, layers)
    present_bytes = sum(size_of(file) for file in folder.iterdir())
    warning = legacy_imports.WARNING if legacy_imports.may_be_corrupt(folder) else None
    return StoredModel(
        name, folder, place, commit_of(folder), present_bytes, None if missing else present_bytes, missing, (), warning
    )


def verified(model: StoredModel, on_progress: Callable[[int, int], None]) -> Verification:
    """Hash every file of a model and compare it with its checksum, calling `on_progress(read_bytes, total_bytes)`."""
    folder, manifest = model.folder, read_manifest(model.folder)
    entries = gguf_parts(folder) if folder.is_file() else sorted(folder.iterdir())
    files = [file for file in entries if file.is_file() and not file.name.startswith(".")]
    sizes = {file: file.stat().st_size for file in files}
    by_result: dict[bool | None, list[str]] = {True: [], False: [], None: []}
    read_bytes, total = 0, sum(sizes.values())

    def count(more: int) -> None:
        nonlocal read_bytes
        read_bytes += more
        on_progress(read_bytes, total)

    for file, size in sizes.items():
        # Hugging Face cache entries are symlinks to blobs named by their hash.
        expected_hash = (
            manifest.hashes.get(file.name, "") if manifest else file.resolve().name if file.is_symlink() else ""
        )
        if len(expected_hash) in {40, 64}:
            by_result[is_intact(file, expected_hash, count)].append(file.name)
        else:
            by_result[None].append(file.name)
            count(size)
    intact, damaged, unknown = (tuple(by_result[result]) for result in (True, False, None))
    return Verification(folder, intact, damaged, unknown, model.missing, model.layers)


def remove(places: Sequence[Place], name: str) -> list[Path]:
    """Delete a model from the writable locations and return the deleted paths. Symlink targets are kept.

    Raises:
        ConflictError: the model is being downloaded.
    """
    folders = [folder for folder in own_folders(places, name) if os.path.lexists(folder)]
    for folder in folders:
        if folder.is_symlink():
            folder.unlink()
            continue
        try:
            with held(folder):
                shutil.rmtree(folder)
        except BlockingIOError:
            raise ConflictError(f"{name} is being downloaded", "exo runners") from None
    return folders


def not_here(name: str, copies: Sequence[StoredModel] = ()) -> NotFoundError:
    """Build the error for a model absent from the writable locations, naming the first read-only copy if any."""
    if not copies:
        return NotFoundError(f"{name} is not on this machine", "exo models")
    folder = copies[0].folder
    return NotFoundError(f"{name} is in {folder}, which another program manages", f"ls -l {shlex.quote(str(folder))}")
