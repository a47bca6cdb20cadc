"""The build ID of the installed package, which tells apart installations that share a version string."""

import hashlib
import os
from collections.abc import Iterator
from functools import cache
from pathlib import Path
from typing import NamedTuple

import exo_cli

BUILD_VARIABLE = "EXO_RUNNER_BUILD"
"""The build ID that a node found installed as it started this runner."""
_CLI_FOLDER = Path(exo_cli.__file__).parent
SOURCE_FOLDERS = (_CLI_FOLDER, _CLI_FOLDER.with_name("exo_kernels"))
"""The source that a node and its runners execute."""
_BUILD_CHARS = 12
_FileStat = tuple[str, int, int, int]


class _CachedBuild(NamedTuple):
    signature: int
    build: str | None


class Package:
    """Directories of Python source. The build ID is a hash of that source, so it is the same on every machine.

    `build` is the ID at the time that this object was created.
    """

    def __init__(self, *roots: Path) -> None:
        self._roots = roots
        self._cached: _CachedBuild | None = None
        self.build = self.read_build()

    def read_build(self) -> str | None:
        """Return the current build ID, or None if the source is unreadable. Unchanged files are not read again."""
        try:
            file_stats = [stat for root in self._roots for stat in sorted(_stat_sources(str(root)))]
            signature = hash(tuple(file_stats))
            cached = self._cached
            if cached is None or cached.signature != signature:
                cached = _CachedBuild(signature, self._hash_sources([path for path, *_ in file_stats]))
                self._cached = cached
        except OSError:
            return None
        return cached.build

    def describe_change(self) -> str | None:
        """Describe how the installed build differs from the running one. Return None if it is the same or unknown."""
        current = self.read_build()
        if self.build is None or current == self.build:
            return None
        if current is None and all(root.exists() for root in self._roots):
            return None  # The source is unreadable, e.g. because of EMFILE, which does not mean that it has changed.
        installed = f"build {current} is installed" if current else "the package was removed"
        return f"the node runs build {self.build}, but {installed}"

    def _hash_sources(self, paths: list[str]) -> str | None:
        digest = hashlib.sha256()
        root_prefix = f"{os.path.commonpath(self._roots)}/"
        for path in paths:
            with open(path, "rb", buffering=0) as file:  # noqa: PTH123 - pathlib would take longer than the hash
                digest.update(b"%s\0%s\0" % (os.fsencode(path.removeprefix(root_prefix)), file.read()))
        return digest.hexdigest()[:_BUILD_CHARS] if paths else None


def _stat_sources(directory: str) -> Iterator[_FileStat]:
    """Yield each module's path, inode, size and ctime. An installer can preserve the mtime, but not the ctime."""
    with os.scandir(directory) as entries:
        for entry in entries:
            if entry.name.startswith((".", "__pycache__")):
                continue
            if entry.name.endswith(".py"):
                stat = entry.stat()
                yield entry.path, stat.st_ino, stat.st_size, stat.st_ctime_ns
            elif entry.is_dir(follow_symlinks=False):
                yield from _stat_sources(entry.path)


@cache
def running_package() -> Package:
    """Return exo's own package. A node calls this as it starts, so that `build` describes the code that it runs."""
    return Package(*SOURCE_FOLDERS)
