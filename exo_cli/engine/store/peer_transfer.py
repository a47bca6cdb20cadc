"""What nodes give each other of a model: the files that a manifest in one of our own folders names, and parts of them.

A name from outside is looked up in that manifest and is never a path; no link is followed. The last byte of a file is
given only once its hash is proved here, so nobody holds a whole file that its source would still throw away.

All of it waits for the disk, in a thread of trio. What may take long, as reading what is there, can be cancelled.
"""

import os
import shutil
from collections.abc import Mapping
from contextlib import ExitStack, closing
from dataclasses import asdict
from pathlib import Path

import trio

from exo_cli.engine.core.models.weight_files import Need
from exo_cli.engine.store.files import EVERYTHING
from exo_cli.engine.store.manifest import Growing, Manifest, begin, held, partial_of, read_manifest, size_of

PIECE_BYTES = 1 << 21
# No more than this waits for the disk when a file is whole, or its download is cancelled.
_FLUSHED_BYTES = 1 << 26


class Parts:
    """The files of one commit in one folder, as far as they are here."""

    def __init__(self, folder: Path, manifest: Manifest) -> None:
        """Nothing is looked at yet."""
        self.folder, self.manifest = folder, manifest

    @property
    def told(self) -> dict[str, object]:
        """The manifest, for another node."""
        return asdict(self.manifest)

    def here(self) -> dict[str, int]:
        """How much there is to give of each file, in bytes."""
        return {file: self._found(file)[1] for file in self.manifest.files}

    def read(self, file: str, start: int) -> bytes:
        """A piece of a file; nothing where there is no more, no such file, or none that can be read."""
        path, end = self._found(file) if file in self.manifest.files else (self.folder, 0)
        if start >= end:
            return b""
        try:
            with os.fdopen(os.open(path, os.O_RDONLY | os.O_NOFOLLOW), "rb", buffering=0) as source:
                source.seek(start)
                return source.read(min(PIECE_BYTES, end - start))
        except OSError:
            return b""

    def _found(self, file: str) -> tuple[Path, int]:
        size, whole, partial = self.manifest.files[file], self.folder / file, partial_of(self.folder, file)
        return (whole, size) if size_of(whole) == size else (partial, max(0, min(size_of(partial), size - 1)))


class Taking:
    """The same folder while other nodes fill it: holds its lock, and the files that grow.

    `here` is how much has come of each file.
    """

    def __init__(self, folder: Path, listed: Manifest, need: Need = EVERYTHING) -> None:
        """Go on with what is there of the files that are needed.

        Raises:
            OSError: somebody else fills it, there is no room, or it cannot be written.
        """
        if folder.is_symlink():
            raise OSError(f"{folder} is a link")
        folder.mkdir(parents=True, exist_ok=True)
        self._folder, self._wanted = folder, (wanted := listed.part(need))
        self._growing = dict[str, Growing]()
        with ExitStack() as undo:
            undo.enter_context(held(folder))
            undo.callback(self._let_go)
            if (before := read_manifest(folder)) is None or before.commit != listed.commit:
                begin(listed, folder, _go_on)
            self.here = here_of(folder, wanted)
            if wanted.total_bytes - sum(self.here.values()) > shutil.disk_usage(folder).free:
                raise OSError(f"no room in {folder}")
            for file, size in wanted.files.items():
                if self.here[file] == size != size_of(folder / file) or not size:
                    self.open(file)
                    self.add(file, b"")  # it only lacks its name
            self._held = undo.pop_all()

    def close(self) -> None:
        """Let go of the folder; what has come stays."""
        self._held.close()

    def _let_go(self) -> None:
        for growing in self._growing.values():
            growing.close()

    def open(self, file: str) -> None:
        """Read what there is of a file, which may take a while."""
        if file not in self._growing:
            self._growing[file] = Growing(self._wanted, file, self._folder, _go_on)
            self.here[file] = self._growing[file].here

    def add(self, file: str, piece: bytes) -> bool:
        """What comes next in an opened file. False when it turns out to be a wrong one: then it is begun anew."""
        growing = self._growing[file]
        growing.write(piece)
        self.here[file] = growing.here
        if growing.here % _FLUSHED_BYTES < len(piece):
            growing.flush()
        if growing.here < growing.size:
            return True
        with closing(self._growing.pop(file)):
            is_right = growing.finish()
        self.here[file] = growing.size if is_right else 0
        return is_right


def _go_on(_read_bytes: int) -> None:
    trio.from_thread.check_cancelled()


def here_of(folder: Path, wanted: Manifest) -> dict[str, int]:
    """How much has come of each file; nothing of one that is longer than it should be."""
    found = {file: (size, size_of(partial_of(folder, file))) for file, size in wanted.files.items()}
    return {
        file: size if size_of(folder / file) == size else here if here <= size else 0
        for file, (size, here) in found.items()
    }


def comparable(wanted: Manifest, theirs: Manifest, here: Mapping[str, int]) -> dict[str, int]:
    """What another node has `here` of the wanted files, as far as they are the same and a hash proves them."""
    return {
        file: min(here.get(file, 0), size)
        for file, size in wanted.files.items()
        if theirs.files.get(file) == size and theirs.hashes.get(file) == wanted.hashes.get(file) and wanted.proves(file)
    }
