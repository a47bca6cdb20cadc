"""What is on this machine's shelves: listing models, proving their files, and removing them from our own folders.

Everything here waits for the disk: call it in a thread. Nothing that belongs to another program is ever changed.
"""

import os
import shlex
import shutil
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

from exo_cli.engine.core.errors import ConflictError, NotFoundError
from exo_cli.engine.core.layers import Runs
from exo_cli.engine.store import legacy_imports
from exo_cli.engine.store.files import CONFIG, EVERYTHING, MANIFEST, gguf_parts, missing_files
from exo_cli.engine.store.manifest import bytes_here, held, is_intact, read_manifest, size_of
from exo_cli.engine.store.places import Place, commit_of, own_folders


@dataclass(frozen=True, slots=True)
class StoredModel:
    """A model in a folder. `missing`: the files that it lacks, or has a part of; `total_bytes`: None if unknown.

    `layers`: those that could be run, where it is not whole. `warning`: why its weights may be wrong.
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
        """Whether it can be run."""
        return not self.missing


@dataclass(frozen=True, slots=True)
class Verification:
    """The files of a model: whose hash proves them, whose does not, of which no hash is known, and what is not here."""

    folder: Path
    right: tuple[str, ...]
    damaged: tuple[str, ...]
    unknown: tuple[str, ...]
    missing: tuple[str, ...]
    layers: Runs = ()


def stored_models(places: Sequence[Place]) -> Iterator[StoredModel]:
    """Every model, in every place, whole or not."""
    for place in places:
        for name, folder in place.models():
            if folder.is_file() or (folder / CONFIG).exists() or (folder / MANIFEST).exists():
                yield _stored(name, folder, place)


def order_of_use(model: StoredModel) -> tuple[bool, bool]:
    """Of one name a GGUF file comes before what is of the hub, and what is whole before what is not."""
    return model.folder.is_dir(), not model.is_whole


def model_at(path: Path) -> StoredModel:
    """The model in a folder or a GGUF file that somebody named by its path."""
    return _stored(str(path), path, Place(path.parent, "path", "flat"))


def _stored(name: str, folder: Path, place: Place) -> StoredModel:
    if folder.is_file():
        parts = gguf_parts(folder)
        here, missing = sum(map(size_of, parts)), tuple(part.name for part in parts if not part.is_file())
        return StoredModel(name, folder, place, None, here, None if missing else here, missing)
    missing, manifest = tuple(missing_files(folder)), read_manifest(folder)
    if manifest is not None:
        wanted = manifest.part(EVERYTHING)
        here, total = bytes_here(folder, wanted), wanted.total_bytes
        layers = manifest.layers_without(missing) if missing else ()
        return StoredModel(name, folder, place, manifest.commit, here, total, missing, layers)
    here = sum(size_of(file) for file in folder.iterdir())
    warning = legacy_imports.WARNING if legacy_imports.may_be_corrupt(folder) else None
    return StoredModel(name, folder, place, commit_of(folder), here, None if missing else here, missing, (), warning)


def verified(model: StoredModel, on_progress: Callable[[int, int], None]) -> Verification:
    """Read every file of a model and compare it with its hash; `on_progress(read_bytes, total_bytes)`."""
    folder, manifest = model.folder, read_manifest(model.folder)
    inside = gguf_parts(folder) if folder.is_file() else sorted(folder.iterdir())
    files = [file for file in inside if file.is_file() and not file.name.startswith(".")]
    sizes = {file: file.stat().st_size for file in files}
    told: dict[bool | None, list[str]] = {True: [], False: [], None: []}
    read, total = 0, sum(sizes.values())

    def count(more: int) -> None:
        nonlocal read
        read += more
        on_progress(read, total)

    for file, size in sizes.items():
        # The hub's cache names its files by their hashes, and links to them.
        known = manifest.hashes.get(file.name, "") if manifest else file.resolve().name if file.is_symlink() else ""
        if len(known) in {40, 64}:
            told[is_intact(file, known, count)].append(file.name)
        else:
            told[None].append(file.name)
            count(size)
    right, damaged, unknown = (tuple(told[kind]) for kind in (True, False, None))
    return Verification(folder, right, damaged, unknown, model.missing, model.layers)


def remove(places: Sequence[Place], name: str) -> list[Path]:
    """Delete a model from our own folders, whole or not; what was deleted. Links go, what they point to stays.

    Raises:
        ConflictError: it is being fetched.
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
            raise ConflictError(f"{name} is being fetched", "exo runners") from None
    return folders


def not_here(name: str, copies: Sequence[StoredModel] = ()) -> NotFoundError:
    """The error for a model that is in none of our folders; of `copies` that others keep, the first is named."""
    if not copies:
        return NotFoundError(f"{name} is not on this machine", "exo models")
    folder = copies[0].folder
    return NotFoundError(f"{name} is in {folder}, which is another program's", f"ls -l {shlex.quote(str(folder))}")
