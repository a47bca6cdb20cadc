"""Notices when weights that a server maps are overwritten, after which it would compute with whatever is there."""

import os
from collections.abc import Iterable
from contextlib import ExitStack
from pathlib import Path

from exo_cli.engine.inference import GroupLostError


class MappedFiles:
    """Keeps the files open, as the mapping does. One that is deleted, renamed or replaced by a rename stays valid."""

    def __init__(self, paths: Iterable[Path], resources: ExitStack) -> None:
        descriptors = (resources.enter_context(path.open("rb", buffering=0)).fileno() for path in paths)
        self._versions = {descriptor: _read_version(descriptor) for descriptor in descriptors}

    def check(self) -> None:
        """Raise GroupLostError if a file has been written to, or its disk has failed."""
        try:
            is_intact = all(_read_version(descriptor) == version for descriptor, version in self._versions.items())
        except OSError as error:
            raise GroupLostError(f"the memory-mapped weights are inaccessible: {error.strerror}") from error
        if not is_intact:
            raise GroupLostError("the memory-mapped weights were overwritten")


def _read_version(descriptor: int) -> tuple[int, int]:
    stat = os.fstat(descriptor)
    return stat.st_size, stat.st_mtime_ns
