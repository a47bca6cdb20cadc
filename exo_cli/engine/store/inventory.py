"""What is on this machine's shelves: listing models, proving their files, and removing them from our own folders.

Everything here waits for the disk: call it in a thread. Nothing that belongs to another program is ever changed.

The card of what lies on this disk: a model folder, or a GGUF file. Never writes.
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
    """The card of a folder or a GGUF file that somebody named by its path."""
    path = Path(os.path.abspath(path))  # noqa: PTH100 - resolve() would follow links, and names come from paths
    look = f"ls -l {shlex.quote(str(path))}"
    if os.path.isdir(path):  # noqa: PTH112 - that of Path raises where nothing may be looked at
        if not os.access(path, os.R_OK | os.X_OK):
            raise AuthError(f"the node may not read {path}", f"ls -ld {shlex.quote(str(path))}", details=_PERMANENT)
        missing = missing_files(path)
        if CONFIG in missing:
            raise BadDataError(f"{path} holds no model (no {CONFIG})", look, NAMES, details=_PERMANENT)
        if missing:
            raise BadDataError(f"{path} is no whole model: it lacks {', '.join(missing[:3])}", look, details=_PERMANENT)
        return card_of_folder(path, _name_of(path), "folder")
    if not os.path.exists(path):  # noqa: PTH110
        raise NotFoundError(f"there is no {path}", f"ls -l {shlex.quote(str(path.parent))}", NAMES, details=_PERMANENT)
    if path.suffix == ".gguf" and path.is_file():
        return card_of_file(path, _name_of(path))
    raise BadDataError(f"{path} is neither a model folder nor a GGUF file", look, NAMES, details=_PERMANENT)


def card_of_folder(folder: Path, name: str, source: str) -> ModelCard:
    """The card of a folder with `config.json` and safetensors."""
    try:
        config = read_json(folder / CONFIG)
        own_code = brings_code(folder, config)
        storage_bytes = weight_bytes(folder)
        if source == "hub":
            return card_from_config(name, config, storage_bytes, commit=commit_of(folder), own_code=own_code)
        return card_from_config(name, config, storage_bytes, source=source, path=str(folder), own_code=own_code)
    except (OSError, ValueError) as error:
        raise BadDataError(f"{folder}: {error}", f"ls -l {shlex.quote(str(folder))}", details=_PERMANENT) from None


def card_of_facts(answer: Mapping[str, object], name: str) -> ModelCard:
    """The card of what the hub process found."""
    match answer:
        case {"config": dict() as config, "weight_bytes": int(size), "commit": str(commit), "own_code": bool(own_code)}:
            try:
                return card_from_config(name, config, size, commit=commit, own_code=own_code)
            except ValueError as error:
                raise BadDataError(f"{name}: {error}", details=_PERMANENT) from None
        case _:
            raise AssertionError(f"the hub process answered {answer}")


def card_of_file(file: Path, name: str) -> ModelCard:
    """The card of a GGUF file."""
    return read_gguf(file, name)[0]


def read_gguf(file: Path, name: str) -> tuple[ModelCard, list[Header]]:
    """Return the card of a GGUF model and the headers of its parts. Raises BadDataError."""
    try:
        headers = list(read_headers(file).values())
        return card_from_headers(name, headers, path=str(file)), headers
    except (OSError, ValueError) as error:
        raise BadDataError(f"{file}: {error}", f"ls -l {shlex.quote(str(file))}", details=_PERMANENT) from None


def is_the_one(file: Path, card: ModelCard) -> bool:
    """Whether a GGUF file is the one that the card was made of, wherever that lay."""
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
    return any(each.model_dump(exclude=ignored) == card.model_dump(exclude=ignored) for each in candidates)


def _name_of(path: Path) -> str:
    """A model name made of a path's last part; one of its hash when nothing is left of that."""
    name = re.sub(r"[^A-Za-z0-9._]+|\.\.+", "-", path.stem if path.suffix == ".gguf" else path.name).strip("-._")[:95]
    return derived("m", str(path)) if model_name_fault(name) else name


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
