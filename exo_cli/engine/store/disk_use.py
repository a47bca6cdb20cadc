"""Measure all that exo keeps on disk, including the files that no model's size accounts for."""

import stat
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path

from exo_cli.engine.core.protocol import rpc
from exo_cli.engine.store.inventory import scan_models
from exo_cli.engine.store.locations import ModelLocation
from exo_cli.engine.store.manifest import read_manifest
from exo_cli.engine.system.home.paths import Paths


def measure_disk_use(paths: Paths, locations: Sequence[ModelLocation]) -> list[rpc.DiskUse]:
    """Return the size of each part of exo's directories. A file counts once, and links are not followed."""
    counted = set[tuple[int, int]]()
    parts = list[rpc.DiskUse]()
    for kind, path in _list_parts(paths, [location for location in locations if location.is_writable]):
        if size_bytes := _measure(path, counted):
            parts.append({"kind": kind, "path": str(path), "on_disk_bytes": size_bytes})
    return parts


def _list_parts(paths: Paths, locations: Sequence[ModelLocation]) -> Iterator[tuple[str, Path]]:
    """Yield kinds and paths. Where two paths overlap, the first has the shared files."""
    for model in scan_models(locations):
        folder = model.folder if model.folder.is_dir() else model.folder.parent
        if manifest := read_manifest(folder):
            known_names = {Path(name).parts[0] for name in manifest.files}
            for path in _list_entries(folder):
                if path.name not in known_names and not path.name.startswith("."):
                    yield "stray", path
        yield "model", folder
    for path in _list_entries(paths.cache):
        yield "cache", path
    for path in _list_entries(paths.models):  # The rest of a directory in EXO_MODELS_DIRS may be the user's.
        is_bookkeeping = path.name.startswith(".") and ".draft-" not in path.name  # A draft is a killed import.
        yield "data" if is_bookkeeping else "stray", path
    for path in (*_list_entries(paths.data), *_list_entries(paths.state)):
        yield "data", path


def _list_entries(folder: Path) -> list[Path]:
    with suppress(OSError):
        return sorted(folder.iterdir())
    return []


def _measure(root: Path, counted: set[tuple[int, int]]) -> int:
    """Return the bytes of the files at or below `root` whose inodes are not in `counted`, and add those inodes."""
    size_bytes = 0
    pending = [root]
    while pending:
        path = pending.pop()
        try:
            info = path.lstat()
        except OSError:
            continue
        inode = (info.st_dev, info.st_ino)
        if inode in counted:
            continue
        counted.add(inode)
        if stat.S_ISDIR(info.st_mode):
            pending += _list_entries(path)
        elif stat.S_ISREG(info.st_mode):
            size_bytes += info.st_size
    return size_bytes
