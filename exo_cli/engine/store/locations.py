"""Model search paths and their directory layouts. This module never writes.

The models directory and EXO_MODELS_DIRS are writable. The rest are read-only: EXO_MODELS_READ_ONLY_DIRS (which may
also contain GGUF files), the Hugging Face cache, and the directories of upstream exo, LM Studio and Ollama.
"""

import os
import sys
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from shutil import disk_usage
from typing import Literal

from exo_cli.engine.core.errors import UsageError
from exo_cli.engine.core.hints import quote
from exo_cli.engine.core.ids import validate_model_name
from exo_cli.engine.core.models.hub_names import is_projector_file, parse_hub_name
from exo_cli.engine.store.external_gguf import find_repository_gguf, list_ollama_models, list_repository_ggufs
from exo_cli.engine.store.files import CONFIG, MANIFEST, gguf_parts, missing_files
from exo_cli.engine.store.manifest import is_commit, read_manifest
from exo_cli.engine.store.snapshots import find_repository

READ_ONLY = "read-only"
_OLLAMA_SERVICE_MODELS = Path("/usr/share/ollama/.ollama/models")


@dataclass(frozen=True, slots=True)
class ModelLocation:
    """A directory of models. `kind` names the program that owns it.

    Only exo's own locations are writable. The layouts are:

    - `flat` (exo and the user's directories): `org--name[--TAG]`
    - `nested` (LM Studio): `org/name`
    - `cache` (the Hugging Face cache): `models--org--name/snapshots/COMMIT`
    - `blobs` (Ollama): manifests that refer to GGUF files by digest
    """

    root: Path
    kind: str
    layout: Literal["flat", "nested", "cache", "blobs"]
    is_writable: bool = False

    def folder(self, name: str, commit: str | None = None) -> Path | None:
        """Return the expected directory of `org/name[@revision]`, or None if it cannot be in this location."""
        repository, _, revision = name.partition("@")
        if self.layout == "blobs":  # Ollama has no directory per model.
            return None
        if self.layout == "cache":  # The Hugging Face cache.
            repo = self.root / f"models--{repository.replace('/', '--')}"
            # A revision is a branch or tag with a file in refs/, or else is itself a commit.
            snapshot = commit or _read_ref(repo / "refs" / (revision or "main")) or revision
            return repo / "snapshots" / snapshot if is_commit(snapshot) else None
        belongs_to_exo = self.is_writable
        if revision and not belongs_to_exo:  # Other programs do not put a revision in a directory's name.
            return None
        return self.root / (repository if self.layout == "nested" else _flat_name(name))

    def gguf_file(self, name: str) -> Path | None:
        """Return the GGUF file that the user stored here as `NAME.gguf` or as the only model in `NAME/`, or None."""
        is_users_library = self.kind == READ_ONLY  # Only the directories in EXO_MODELS_READ_ONLY_DIRS have this kind.
        belongs_to_other_program = not self.is_writable and not is_users_library
        if belongs_to_other_program:
            return None
        stem = _flat_name(name)
        file = self.root / f"{stem}.gguf"
        if is_users_library and file.is_file():  # In exo's own locations, every model has a directory.
            return None if is_projector_file(file.name) else file
        return find_sole_gguf(self.root / stem)

    def external_gguf(self, name: str) -> Path | None:
        """Return the GGUF file that another program downloaded for `org/name[:TAG][@revision]`, if any."""
        is_hub_name = "/" in name and _is_valid_name(name)
        if self.layout == "flat" or not is_hub_name:  # `gguf_file` covers the flat layout.
            return None
        if self.layout == "blobs":  # Ollama.
            return next((blob for _, blob in list_ollama_models(self.root, name)), None)
        # LM Studio and the Hugging Face cache keep a repository's files in one directory. The tag selects the file.
        untagged_name = str(parse_hub_name(name)._replace(tag=""))
        folder = self.folder(untagged_name)
        return find_repository_gguf(folder, name) if folder else None

    def models(self) -> Iterator[tuple[str, Path]]:
        """Yield the name and path of each directory or GGUF file that may be a model."""
        entries = list_ollama_models(self.root) if self.layout == "blobs" else self._scan_folders()
        return ((name, path) for name, path in entries if _is_valid_name(name))

    def _scan_folders(self) -> Iterator[tuple[str, Path]]:
        """Yield the name and path of each candidate model, and of each GGUF model inside a copy of a repository."""
        pattern = {"flat": "*", "nested": "*/*", "cache": "models--*/snapshots/*"}[self.layout]
        for path in sorted(self.root.glob(pattern)):
            name = self._model_name(path)
            if not _is_valid_name(name) or path.name.startswith("."):
                continue
            is_folder = path.is_dir()
            gguf = self.gguf_file(name)
            if not is_folder:
                if path == gguf:  # A plain file is a model only if it is `NAME.gguf`.
                    yield name, path
                continue
            if gguf and gguf.parent == path:  # The directory holds a single GGUF model.
                yield name, gguf
            else:
                yield name, path
            is_repository_copy = self.layout != "flat"  # LM Studio and the Hugging Face cache mirror hub repositories.
            if is_repository_copy:
                yield from list_repository_ggufs(path, name)

    def _model_name(self, path: Path) -> str:
        """Return the `org/name[:TAG][@commit]` that a directory or GGUF file in this location stands for."""
        if self.layout == "nested":
            return f"{path.parent.name}/{path.name}"
        if self.layout == "flat":
            flat_name = path.name if path.is_dir() else path.stem
            return flat_name.replace("--", "/", 1).replace("--", ":", 1)  # org--name--TAG becomes org/name:TAG.
        # In the Hugging Face cache, the path is models--org--name/snapshots/COMMIT.
        commit = path.name
        name = find_repository(path) or ""
        is_main = _read_ref(path.parent.parent / "refs" / "main") == commit
        return name if is_main else f"{name}@{commit}"


def _is_valid_name(name: str) -> bool:
    error_message = validate_model_name(name)
    return error_message is None


def _flat_name(name: str) -> str:
    return name.replace("/", "--").replace(":", "--")


def find_sole_gguf(folder: Path) -> Path | None:
    """Return the first part of a directory's only GGUF model; None if it has none, several, a config or a manifest."""
    try:
        files = sorted(file for file in folder.glob("*.gguf") if file.is_file() and not file.name.startswith("._"))
        if not files or (folder / CONFIG).exists() or (folder / MANIFEST).exists():
            return None
    except OSError, ValueError:  # The name may have a NUL.
        return None
    without_projectors = [file for file in files if not is_projector_file(file.name)]
    model_files = without_projectors or files  # Projectors count only if there is nothing else.
    first_part = model_files[0]
    is_one_model = set(model_files).issubset(gguf_parts(first_part))
    return first_part if is_one_model else None


def find_snapshot(folder: Path) -> Path | None:
    """Return the snapshot of `main`, or the only one, if `folder` is a repository in a Hugging Face cache."""
    if not folder.name.startswith("models--"):
        return None
    snapshots = {path.name: path for path in folder.glob("snapshots/[!.]*/")}
    sole_snapshot = next(iter(snapshots.values())) if len(snapshots) == 1 else None
    main_commit = _read_ref(folder / "refs" / "main")
    return snapshots.get(main_commit, sole_snapshot)


def model_locations(models: Path, environment: Mapping[str, str]) -> tuple[ModelLocation, ...]:
    """Return all locations in search order, starting with `models`. A root that appears twice keeps its first role.

    Raises:
        UsageError: a search path variable contains a relative path.
    """
    home = Path(environment.get("HOME") or Path.home())
    cache = Path(environment.get("XDG_CACHE_HOME") or home / ".cache")
    if sys.platform == "darwin":
        upstream_data = home / ".exo"
    else:
        upstream_data = Path(environment.get("XDG_DATA_HOME") or home / ".local/share") / "exo"
    upstream_models = Path(environment.get("EXO_DEFAULT_MODELS_DIR") or upstream_data / "models")
    hub_home = Path(environment.get("HF_HOME") or cache / "huggingface")
    hub_cache = Path(environment.get("HF_HUB_CACHE") or hub_home / "hub")
    read_only = _parse_path_list(environment, "EXO_MODELS_READ_ONLY_DIRS")
    extra_roots = [root for root in _parse_path_list(environment, "EXO_MODELS_DIRS") if root not in read_only]
    locations = (
        *(ModelLocation(root, "exo-cli", "flat", is_writable=True) for root in (models, *extra_roots)),
        *(ModelLocation(root, READ_ONLY, "flat") for root in read_only),
        ModelLocation(hub_cache.expanduser(), "huggingface", "cache"),
        ModelLocation(upstream_models, "exo", "flat"),
        ModelLocation(home / ".lmstudio" / "models", "lmstudio", "nested"),
        ModelLocation(cache / "lm-studio" / "models", "lmstudio", "nested"),
        *(ModelLocation(root, "ollama", "blobs") for root in _ollama_roots(home, environment)),
    )
    by_root = dict[Path, ModelLocation]()
    for location in locations:
        by_root.setdefault(location.root, location)
    return tuple(by_root.values())


def _ollama_roots(home: Path, environment: Mapping[str, str]) -> list[Path]:
    if configured := environment.get("OLLAMA_MODELS"):
        return [Path(configured).expanduser().absolute()]
    return [home / ".ollama" / "models", _OLLAMA_SERVICE_MODELS]


def find_model_folders(locations: Sequence[ModelLocation], name: str, commit: str | None = None) -> Iterator[Path]:
    """Yield a model's existing directories, complete or not, in search order."""
    return (folder for location in locations if (folder := location.folder(name, commit)) and folder.is_dir())


def find_complete_model(locations: Sequence[ModelLocation], name: str) -> Path | None:
    """Return the GGUF file or the directory that `name` stands for, if it has all its files.

    The user's own GGUF files come first, then directories, and then the GGUF files that other programs downloaded.
    """
    for location in locations:
        if file := location.gguf_file(name):
            return file
    for folder in find_model_folders(locations, name):
        if not missing_files(folder):
            return folder
    for location in locations:
        file = location.external_gguf(name)
        if file and all(part.is_file() for part in gguf_parts(file)):
            return file
    return None


def find_gguf_file(locations: Sequence[ModelLocation], name: str) -> Path | None:
    """Return the result of `find_complete_model` if it is a GGUF file."""
    path = find_complete_model(locations, name)
    return path if path and path.is_file() else None


def load_path(folder: Path) -> Path:
    """Return what a runner loads from a downloaded model's directory: its first GGUF part, else the directory."""
    manifest = read_manifest(folder)
    return folder / manifest.gguf_file if manifest and manifest.gguf_file else folder


def writable_folders(locations: Sequence[ModelLocation], name: str) -> list[Path]:
    """Return a model's directory in each writable location, whether or not it exists."""
    return [folder for location in locations if location.is_writable and (folder := location.folder(name))]


def list_download_locations(locations: Sequence[ModelLocation]) -> list[ModelLocation]:
    """Return where downloads may go, in order: the EXO_MODELS_DIRS that can be used now, then the default."""
    default, *configured = (location for location in locations if location.is_writable)
    return [*(location for location in configured if can_create_models(location.root)), default]


def can_create_models(root: Path) -> bool:
    """Return whether a directory exists and is writable. A missing one may be on a disk that is not mounted."""
    return os.access(root, os.W_OK | os.X_OK) and root.is_dir()


def describe_download_fallback(locations: Sequence[ModelLocation], folder: Path, needed_bytes: int) -> str | None:
    """Return a warning if a download goes to the default directory because EXO_MODELS_DIRS is unusable, else None."""
    default, *configured = (location.root for location in locations if location.is_writable)
    problems = list[str]()
    for root in configured:
        if not can_create_models(root):
            problems.append(f"{root} is missing or read-only")
        elif _free_bytes(root) <= needed_bytes:
            problems.append(f"{root} is full")
    if folder.parent != default or not problems:
        return None
    return f"storing the model in {default}, not in EXO_MODELS_DIRS: {', '.join(problems)}"


def choose_download_folder(locations: Sequence[ModelLocation], name: str, needed_bytes: int) -> Path:
    """Return where to download a model: its existing directory, else the first location with room, else the first."""
    existing = (folder for folder in writable_folders(locations, name) if folder.is_dir())
    folders = writable_folders(list_download_locations(locations), name)
    with_space = (folder for folder in folders if _free_bytes(folder) > needed_bytes)
    return next(existing, None) or next(with_space, folders[0])


def free_download_bytes(locations: Sequence[ModelLocation]) -> int:
    """Return the size of the largest model that a download location has room for."""
    return max(_free_bytes(location.root) for location in list_download_locations(locations))


def _free_bytes(folder: Path) -> int:
    """Return the free space on the file system of `folder`, which need not exist."""
    return disk_usage(next(path for path in (folder, *folder.parents) if path.is_dir())).free


def read_commit(folder: Path) -> str | None:
    """Return a directory's commit from its manifest or Hugging Face snapshot path, or None if unknown."""
    if (manifest := read_manifest(folder)) is not None:
        return manifest.commit
    return folder.name if folder.parent.name == "snapshots" and is_commit(folder.name) else None


def _parse_path_list(environment: Mapping[str, str], variable: str) -> list[Path]:
    """Parse a colon-separated list of absolute paths from an environment variable."""
    paths = [Path(part) for part in environment.get(variable, "").split(":") if part]
    for path in paths:
        if not path.is_absolute():
            hint = f"export {variable}={quote(path.expanduser().absolute())}"
            raise UsageError(f"{variable} must contain absolute paths, got {str(path)!a}", hint)
    return paths


def _read_ref(ref: Path) -> str:
    """Return the commit of a branch or tag in the Hugging Face cache; empty if the ref is missing."""
    try:
        with ref.open("rb") as file:
            return file.read(64).decode("ascii", "replace").strip()
    except OSError, ValueError:  # The name may have a NUL.
        return ""
