"""Where models may lie on this machine, and which folder of a place is a model's. Looks, never writes.

Our own folder and those of EXO_MODELS_DIRS are written to. All others are somebody else's and only read: those of
EXO_MODELS_READ_ONLY_DIRS, which may have GGUF files too, the cache of the hub's library, the folders of the public
system and of LM Studio.
"""

import sys
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from shutil import disk_usage
from typing import Literal

from exo_cli.engine.core.errors import UsageError
from exo_cli.engine.core.ids import model_name_fault
from exo_cli.engine.store.files import CONFIG, MANIFEST, gguf_parts
from exo_cli.engine.store.manifest import is_commit, read_manifest

READ_ONLY = "read-only"


@dataclass(frozen=True, slots=True)
class Place:
    """A folder of models. `kind` says whose it is; only in `ours` is anything written or deleted.

    The layouts: `flat` has a folder `org--name`, `nested` has `org/name`, and `cache` keeps commits beside each other.
    """

    root: Path
    kind: str
    layout: Literal["flat", "nested", "cache"]
    is_ours: bool = False

    def folder(self, name: str, commit: str | None = None) -> Path | None:
        """Where `org/name[@revision]` would lie; None where this place cannot have that revision."""
        repository, _, revision = name.partition("@")
        if self.layout == "cache":
            repo = self.root / f"models--{repository.replace('/', '--')}"
            wanted = commit or _commit_in(repo / "refs" / (revision or "main")) or revision
            return repo / "snapshots" / wanted if is_commit(wanted) else None
        if revision and not self.is_ours:
            return None
        return self.root / (repository if self.layout == "nested" else name.replace("/", "--"))

    def file(self, name: str) -> Path | None:
        """The GGUF file of a name, imported or where people keep such files; None if there is none."""
        stem = name.replace("/", "--")
        if self.kind == READ_ONLY and (file := self.root / f"{stem}.gguf").is_file():
            return file
        return _imported_gguf(self.root / stem) if self.is_ours or self.kind == READ_ONLY else None

    def models(self) -> Iterator[tuple[str, Path]]:
        """Names, and folders or GGUF files, of what may be models here."""
        pattern = {"flat": "*", "nested": "*/*", "cache": "models--*/snapshots/*"}[self.layout]
        for path in sorted(self.root.glob(pattern)):
            name = self._name_of(path)
            if (
                not model_name_fault(name)
                and not path.name.startswith(".")
                and (path.is_dir() or path == self.file(name))
            ):
                file = self.file(name)
                yield name, file if file and file.parent == path else path

    def _name_of(self, folder: Path) -> str:
        if self.layout == "nested":
            return f"{folder.parent.name}/{folder.name}"
        if self.layout == "flat":
            return (folder.name if folder.is_dir() else folder.stem).replace("--", "/", 1)
        repo = folder.parent.parent
        name = repo.name.removeprefix("models--").replace("--", "/", 1)
        return name if _commit_in(repo / "refs" / "main") == folder.name else f"{name}@{folder.name}"


def _imported_gguf(folder: Path) -> Path | None:
    """Return the first file of a folder that holds exactly one GGUF model, as `models import` leaves it."""
    try:
        files = sorted(file for file in folder.glob("*.gguf") if file.is_file() and not file.name.startswith("._"))
        if not files or (folder / CONFIG).exists() or (folder / MANIFEST).exists():
            return None
    except OSError:
        return None
    return files[0] if set(files) <= set(gguf_parts(files[0])) else None


def places(models: Path, environment: Mapping[str, str]) -> tuple[Place, ...]:
    """All places, in the order in which they are looked at; `models` is our own.

    Raises:
        UsageError: a variable holds what is no absolute path.
    """
    home = Path(environment.get("HOME") or Path.home())
    cache = Path(environment.get("XDG_CACHE_HOME") or home / ".cache")
    data = (
        home / ".exo"
        if sys.platform == "darwin"
        else Path(environment.get("XDG_DATA_HOME") or home / ".local/share") / "exo"
    )
    hub = environment.get("HF_HUB_CACHE") or Path(environment.get("HF_HOME") or cache / "huggingface") / "hub"
    read_only = _listed(environment, "EXO_MODELS_READ_ONLY_DIRS")
    more = [root for root in _listed(environment, "EXO_MODELS_DIRS") if root not in read_only]
    found = dict[Path, Place]()
    for place in (
        *(Place(root, "exo-cli", "flat", is_ours=True) for root in (models, *more)),
        *(Place(root, READ_ONLY, "flat") for root in read_only),
        Place(Path(hub).expanduser(), "huggingface", "cache"),
        Place(Path(environment.get("EXO_DEFAULT_MODELS_DIR") or data / "models"), "exo", "flat"),
        Place(home / ".lmstudio" / "models", "lmstudio", "nested"),
        Place(cache / "lm-studio" / "models", "lmstudio", "nested"),
    ):
        found.setdefault(place.root, place)
    return tuple(found.values())


def folders_of(places: Sequence[Place], name: str, commit: str | None = None) -> Iterator[Path]:
    """The folders of a model that are there, whole or not, in the order of the places."""
    return (folder for place in places if (folder := place.folder(name, commit)) and folder.is_dir())


def file_of(places: Sequence[Place], name: str) -> Path | None:
    """The GGUF file of a model, in the first place that has one."""
    return next((file for place in places if (file := place.file(name))), None)


def own_folders(places: Sequence[Place], name: str) -> list[Path]:
    """Where a model would lie in each of our own places, whether it is there or not."""
    return [folder for place in places if place.is_ours and (folder := place.folder(name))]


def target(places: Sequence[Place], name: str, needed_bytes: int) -> Path:
    """Where a model is fetched to: where a part of it is, else the first of our folders that has room, else our own."""
    folders = own_folders(places, name)
    begun = (folder for folder in folders if folder.is_dir())
    roomy = (folder for folder in folders if _free_bytes(folder) > needed_bytes)
    return next(begun, None) or next(roomy, folders[0])


def _free_bytes(folder: Path) -> int:
    """The room where a folder is, or would be made."""
    return disk_usage(next(each for each in (folder, *folder.parents) if each.is_dir())).free


def commit_of(folder: Path) -> str | None:
    """The commit that a folder holds: as our manifest or the hub's cache say; of other programs nobody knows."""
    if (manifest := read_manifest(folder)) is not None:
        return manifest.commit
    return folder.name if folder.parent.name == "snapshots" and is_commit(folder.name) else None


def _listed(environment: Mapping[str, str], variable: str) -> list[Path]:
    """The folders of a list as that of PATH."""
    found = [Path(part) for part in environment.get(variable, "").split(":") if part]
    for path in found:
        if not path.is_absolute():
            meant = f"export {variable}={path.expanduser().absolute()}"
            raise UsageError(f"{variable} has to hold absolute paths, and has {str(path)!a}", meant)
    return found


def _commit_in(ref: Path) -> str:
    """The commit that a branch or tag of the hub's cache stands for; empty if there is none."""
    try:
        with ref.open("rb") as file:
            return file.read(64).decode("ascii", "replace").strip()
    except OSError:
        return ""
