"""Disk I/O for peer-to-peer model transfers.

A file name from a peer must be in the manifest, and symlinks are not followed. The last byte of a file is served only
after its hash is verified, so a peer never completes a file that the source might still discard.

Call this code in a trio worker thread. Long operations, such as hashing existing data, can be cancelled.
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
# Bounds the unsynced data when a download finishes or is cancelled.
_FLUSHED_BYTES = 1 << 26


class Parts:
    """A reader that serves a model's complete and partial files to peers."""

    def __init__(self, folder: Path, manifest: Manifest) -> None:
        """Serve the files of `manifest` from `folder`."""
        self.folder, self.manifest = folder, manifest

    @property
    def told(self) -> dict[str, object]:
        """The manifest in wire format."""
        return asdict(self.manifest)

    def here(self) -> dict[str, int]:
        """Return the number of bytes that can be served for each file."""
        return {file: self._found(file)[1] for file in self.manifest.files}

    def read(self, file: str, start: int) -> bytes:
        """Read a chunk at offset `start`. Return empty bytes past the end, or for an unknown or unreadable file."""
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
        size, complete, partial = self.manifest.files[file], self.folder / file, partial_of(self.folder, file)
        return (complete, size) if size_of(complete) == size else (partial, max(0, min(size_of(partial), size - 1)))


class Taking:
    """A writer for model files received from peers. It holds the directory lock until closed.

    `offsets` has the bytes received for each file.
    """

    def __init__(self, folder: Path, listed: Manifest, need: Need = EVERYTHING) -> None:
        """Lock the directory and start or resume the download of the selected files.

        Raises:
            OSError: the directory is locked or unwritable, or the disk lacks space.
        """
        if folder.is_symlink():
            raise OSError(f"{folder} is a symlink")
        folder.mkdir(parents=True, exist_ok=True)
        self._folder, self._wanted = folder, (manifest := listed.part(need))
        self._growing = dict[str, Growing]()
        with ExitStack() as cleanup:
            cleanup.enter_context(held(folder))
            cleanup.callback(self._let_go)
            if (previous := read_manifest(folder)) is None or previous.commit != listed.commit:
                begin(listed, folder, _go_on)
            self.here = here_of(folder, manifest)
            if manifest.total_bytes - sum(self.here.values()) > shutil.disk_usage(folder).free:
                raise OSError(f"not enough disk space in {folder}")
            for file, size in manifest.files.items():
                if self.here[file] == size != size_of(folder / file) or not size:
                    self.open(file)
                    self.add(file, b"")  # Already complete: verify and rename it.
            self._held = cleanup.pop_all()

    def close(self) -> None:
        """Close the files and release the lock, keeping partial data."""
        self._held.close()

    def _let_go(self) -> None:
        for partial in self._growing.values():
            partial.close()

    def open(self, file: str) -> None:
        """Open a file for appending. Hashing its existing data may be slow."""
        if file not in self._growing:
            self._growing[file] = Growing(self._wanted, file, self._folder, _go_on)
            self.here[file] = self._growing[file].here

    def add(self, file: str, piece: bytes) -> bool:
        """Append a chunk to an open file. If the completed file fails verification, discard it and return False."""
        partial = self._growing[file]
        partial.write(piece)
        self.here[file] = partial.here
        if partial.here % _FLUSHED_BYTES < len(piece):
            partial.flush()
        if partial.here < partial.size:
            return True
        with closing(self._growing.pop(file)):
            is_valid = partial.finish()
        self.here[file] = partial.size if is_valid else 0
        return is_valid


def _go_on(_read_bytes: int) -> None:
    trio.from_thread.check_cancelled()


def here_of(folder: Path, wanted: Manifest) -> dict[str, int]:
    """Return the offset at which each file resumes; an oversized partial file restarts at 0."""
    sizes = {file: (size, size_of(partial_of(folder, file))) for file, size in wanted.files.items()}
    return {
        file: size if size_of(folder / file) == size else partial_size if partial_size <= size else 0
        for file, (size, partial_size) in sizes.items()
    }


def comparable(wanted: Manifest, theirs: Manifest, here: Mapping[str, int]) -> dict[str, int]:
    """Return the bytes a peer can supply for each verifiable file on which both manifests agree."""
    return {
        file: min(here.get(file, 0), size)
        for file, size in wanted.files.items()
        if theirs.files.get(file) == size and theirs.hashes.get(file) == wanted.hashes.get(file) and wanted.proves(file)
    }
