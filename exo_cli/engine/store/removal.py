"""Delete the files that exo wrote into a model's directory. Any other file needs the user's confirmation, or stays."""

import os
from collections.abc import Collection, Sequence
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import NamedTuple

from exo_cli.engine.core.errors import ConflictError, UsageError
from exo_cli.engine.core.hints import Hint, quote
from exo_cli.engine.core.lib.units import format_count
from exo_cli.engine.store.checksums import list_records, record_path
from exo_cli.engine.store.files import CONFIG, MANIFEST, is_adapter_folder, is_diffusion_folder, list_file_names
from exo_cli.engine.store.integrity import list_model_files
from exo_cli.engine.store.locations import find_sole_gguf
from exo_cli.engine.store.manifest import (
    LOCK,
    is_in_linked_subfolder,
    is_own_file,
    lock_model_folder,
    partial_path,
    read_manifest,
    read_written_checksum,
)
from exo_cli.engine.system.filesystem.files import clean_up_partial, remove_files


class _Removal(NamedTuple):
    """What to delete of one copy. `unproven` files have changed since exo wrote them, or have no record."""

    own: list[Path]
    unproven: list[Path]


def remove_model(name: str, folders: Sequence[Path], confirmed: Collection[Path]) -> list[Path]:
    """Delete the copies of a model in `folders`, and return the directories that anything was deleted from.

    Raises:
        ConflictError: the model is being downloaded.
        UsageError: nothing was deleted, because the paths in `details["unconfirmed"]` are not `confirmed`.
    """
    # Two locations may be the same directory.
    folders = list({(folder.parent.resolve(), folder.name): folder for folder in folders}.values())
    with ExitStack() as locks:
        try:
            for folder in folders:
                if not folder.is_symlink() and (folder / LOCK).exists():
                    locks.enter_context(lock_model_folder(folder))
        except BlockingIOError:
            raise ConflictError(f"{name} is being downloaded", "exo runners") from None

        removals = {folder: _plan_removal(folder) for folder in folders}
        if any(removal.own for removal in removals.values()):  # Then a copy without a record is the user's.
            removals = {folder: removal for folder, removal in removals.items() if removal.own}
        unproven = [file for removal in removals.values() for file in removal.unproven]
        if not set(unproven).issubset(confirmed):
            raise UsageError(
                f"exo has no record of writing {format_count(len(unproven), 'file')} of {name}, such as {unproven[0]}",
                Hint(f"exo models rm {quote(name)}", "on a terminal, lists them and asks; --yes does not ask"),
                code="unconfirmed",
                details={"unconfirmed": [str(file) for file in unproven]},
            )

        deleted = [folder for folder in folders if clean_up_partial(folder)]
        for folder, removal in removals.items():
            if files := {*removal.own, *removal.unproven}:
                _delete(folder, files)
                deleted.append(folder)
        return list(dict.fromkeys(deleted))


def _delete(folder: Path, files: Collection[Path]) -> None:
    if folder.is_symlink():
        folder.unlink()
        return
    # The records go last, so that an interrupted removal can be repeated.
    remove_files(folder, lambda file: file in files and not file.name.startswith("."))
    remove_files(folder, lambda file: file in files)


def _plan_removal(folder: Path) -> _Removal:
    if folder.is_symlink():
        return _Removal([], [folder])
    if not folder.is_dir():
        return _Removal([], [])
    names = [name for name in list_file_names(folder) if not is_in_linked_subfolder(folder, name)]
    manifest = read_manifest(folder)
    recorded = {*list_records(folder, names), *(manifest.files if manifest else ())}
    if not recorded and MANIFEST not in names and names != [LOCK]:
        return _Removal([], _list_unrecorded_model(folder))

    own = [folder / MANIFEST, folder / f"{MANIFEST}.new", folder / LOCK]
    changed = list[Path]()
    for name in sorted(recorded):
        own += [record_path(folder / name), partial_path(folder, name)]
        if is_own_file(folder, name, manifest):
            own.append(folder / name)
        elif name in names and read_written_checksum(folder, name, manifest):
            changed.append(folder / name)
    return _Removal(own, changed)


def _list_unrecorded_model(folder: Path) -> list[Path]:
    """List the files that a runner would read. Up to 0.7.0, imports and conversions left no record."""
    is_model = (folder / CONFIG).exists() or is_diffusion_folder(folder) or is_adapter_folder(folder)
    path = folder if is_model else find_sole_gguf(folder)
    with suppress(ValueError):  # The weight index is damaged.
        files = list_model_files(path, projector=True).values() if path else ()
        return [file for file in files if os.path.lexists(file) and not file.parent.is_symlink()]
    return []
