"""Detect whether a file has changed, without reading it. The hub subprocess imports this module."""

import os
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple, Self


class FileIdentity(NamedTuple):
    """The metadata that changes whenever a file is written or replaced, as in git's index.

    Size and mtime are not enough: fine-tunes have equal sizes, and archives, container images and Nix give all files
    the same mtime. Programs cannot set the ctime.
    """

    inode: int
    size_bytes: int
    mtime_ns: int
    ctime_ns: int

    @classmethod
    def from_stat(cls, stat: os.stat_result) -> Self:
        return cls(stat.st_ino, stat.st_size, stat.st_mtime_ns, stat.st_ctime_ns)


def identify_file(file: Path) -> FileIdentity:
    """Return the identity of a file, or of a symlink's target. Raises OSError."""
    return FileIdentity.from_stat(file.stat())


def identify_folder(folder: Path) -> dict[Path, FileIdentity]:
    """Identify the entries of a model directory, in order of name.

    Hidden files, which hold only download state, and dangling symlinks are left out.
    """
    identities = {}
    for file in sorted(folder.glob("[!.]*")):
        with suppress(OSError):
            identities[file] = identify_file(file)
    return identities
