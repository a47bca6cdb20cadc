"""Disk I/O for peer-to-peer model transfers.

A file name from a peer must be in the manifest, and symlinks in the store are not followed. The last byte of a file is
served only after its hash is verified, so a peer never completes a file that the source might still discard.

Call this code in a trio worker thread. Long operations, such as hashing existing data, can be cancelled.
"""

import errno
import os
import shutil
from collections.abc import Callable, Iterable, Mapping
from contextlib import ExitStack, closing
from dataclasses import asdict, replace
from pathlib import Path

import trio

from exo_cli.engine.core.lib.units import format_bytes
from exo_cli.engine.core.models.weight_files import FileSelection, is_code_file
from exo_cli.engine.store.files import FULL_MODEL, is_weight_file
from exo_cli.engine.store.integrity import blob_checksum
from exo_cli.engine.store.manifest import (
    Manifest,
    PartialFile,
    file_size,
    is_checksum,
    is_commit,
    is_in_linked_subfolder,
    lock_model_folder,
    partial_path,
    prepare_download,
    read_manifest,
)
from exo_cli.engine.system.filesystem.file_identity import FileIdentity, identify_file

TRANSFER_CHUNK_BYTES = 1 << 21
# Bounds the unsynced data when a download finishes or is cancelled.
_FSYNC_INTERVAL_BYTES = 1 << 26


class TransferSource:
    """A reader that serves a model's complete and partial files to peers."""

    def __init__(self, folder: Path, manifest: Manifest) -> None:
        self.folder = folder
        self.manifest = manifest

    @property
    def manifest_json(self) -> dict[str, object]:
        return asdict(self.manifest)

    def available_bytes(self) -> dict[str, int]:
        """Return the number of bytes that can be served for each file."""
        return {file: self._readable_extent(file)[1] for file in self.manifest.files}

    def read(self, file: str, start: int) -> bytes:
        """Read a chunk at offset `start`. Return empty bytes past the end, or for an unknown or unreadable file."""
        if file not in self.manifest.files:
            return b""
        path, end = self._readable_extent(file)
        if start >= end:
            return b""
        try:
            fd = os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK)  # Refuse a symlink; do not hang on a FIFO.
            with os.fdopen(fd, "rb", buffering=0) as source:
                if not self._may_serve(file, os.fstat(fd)):
                    return b""
                source.seek(start)
                return source.read(min(TRANSFER_CHUNK_BYTES, end - start))
        except OSError:
            return b""

    def _may_serve(self, file: str, _stat: os.stat_result, /) -> bool:
        return not is_code_file(file) and not is_in_linked_subfolder(self.folder, file)

    def _readable_extent(self, file: str) -> tuple[Path, int]:
        """Return the path of a file's data and how many bytes may be served. A partial file withholds its last byte."""
        size = self.manifest.files[file]
        complete = self.folder / file
        if file_size(complete) == size:
            return complete, size
        partial = partial_path(self.folder, file)
        return partial, max(0, min(file_size(partial), size - 1))


class ExternalSource(TransferSource):
    """A reader for a complete model that exo did not download. It serves a file only while that is unchanged.

    Symlinks are restricted, so that a cloned repository cannot expose a private file as its `merges.txt`.
    """

    def __init__(self, folder: Path, manifest: Manifest, files: Mapping[str, Path]) -> None:
        """Record the target and identity of each servable file. `files` maps names to paths. Raises OSError."""
        super().__init__(folder, manifest)
        self._targets = dict[str, Path]()
        for name, file in files.items():
            target = file.resolve()
            has_safe_target = (
                is_weight_file(name)  # Its format was checked.
                or blob_checksum(file)  # It links to a blob in the Hugging Face cache.
                or target.as_posix().endswith(f"/{name}")  # It is no link, or links to a file of the same name.
            )
            if has_safe_target and not is_code_file(name):
                self._targets[name] = target
        self._identities = {name: identify_file(target) for name, target in self._targets.items()}

    def _may_serve(self, file: str, stat: os.stat_result, /) -> bool:
        return FileIdentity.from_stat(stat) == self._identities[file]

    def _readable_extent(self, file: str) -> tuple[Path, int]:
        return (self._targets[file], self.manifest.files[file]) if file in self._targets else (self.folder, 0)


class TransferSink:
    """A writer for model files received from peers. It holds the directory lock until closed.

    `offsets` has the bytes received for each file.
    """

    def __init__(
        self,
        folder: Path,
        full_manifest: Manifest,
        selection: FileSelection = FULL_MODEL,
        seed: Callable[[Path, Manifest], None] | None = None,
    ) -> None:
        """Lock the directory and start or resume the download of the selected files.

        `seed(folder, manifest)` may add verified files from elsewhere on this machine.

        Raises:
            OSError: the directory is locked or unwritable, or the disk lacks space.
        """
        if folder.is_symlink():
            raise OSError(f"{folder} is a symlink")
        is_from_hub = is_commit(full_manifest.commit)  # Any other model may be private.
        folder.mkdir(0o777 if is_from_hub else 0o700, parents=True, exist_ok=True)
        manifest = full_manifest.select(selection)
        self._folder = folder
        self._manifest = manifest
        self._partials = dict[str, PartialFile]()
        with ExitStack() as cleanup:
            cleanup.enter_context(lock_model_folder(folder))
            cleanup.callback(self._close_files)
            _write_manifest(folder, full_manifest)
            if seed is not None:
                seed(folder, manifest)
            self.offsets = resume_offsets(folder, manifest)
            _require_free_space(folder, manifest.total_bytes - sum(self.offsets.values()))
            self._finish_complete_files()
            self._cleanup = cleanup.pop_all()  # Nothing failed, so keep the lock until `close`.

    def _finish_complete_files(self) -> None:
        """Verify and rename the files that need no more data: full partial files and empty files."""
        for file, size in self._manifest.files.items():
            is_received = self.offsets[file] == size
            awaits_rename = is_received and file_size(self._folder / file) != size
            if awaits_rename or size == 0:
                self.open(file)
                self.append(file, b"")  # This adds nothing, but finishes a file that has reached its size.

    def close(self) -> None:
        """Close the files and release the lock, keeping partial data."""
        self._cleanup.close()

    def _close_files(self) -> None:
        for partial in self._partials.values():
            partial.close()

    def open(self, file: str) -> None:
        """Open a file for appending. Hashing its existing data may be slow."""
        if file not in self._partials:
            self._partials[file] = PartialFile(self._manifest, file, self._folder, _check_cancelled)
            self.offsets[file] = self._partials[file].offset

    def append(self, file: str, chunk: bytes) -> bool:
        """Append a chunk to an open file. Return False if the completed file is corrupt and was discarded."""
        partial = self._partials[file]
        partial.write(chunk)
        self.offsets[file] = partial.offset
        bytes_past_fsync_boundary = partial.offset % _FSYNC_INTERVAL_BYTES
        if bytes_past_fsync_boundary < len(chunk):  # This chunk crossed the boundary.
            partial.flush()
        if partial.offset < partial.size:
            return True
        del self._partials[file]
        with closing(partial):
            is_valid = partial.finish()
        self.offsets[file] = partial.size if is_valid else 0
        return is_valid


def _write_manifest(folder: Path, manifest: Manifest) -> None:
    """Write a download's manifest into `folder`, replacing any previous manifest."""
    previous = read_manifest(folder)
    if previous is not None and previous.commit == manifest.commit:
        # The download resumes. Keep the checksums that only the previous manifest has, for all of its files.
        merged = adopt_checksums(manifest, other=previous, files=previous.files)
        merged.write(folder)
    else:
        # This deletes the files that do not match the new manifest, and then writes the manifest.
        prepare_download(manifest, folder, _check_cancelled)


def _require_free_space(folder: Path, needed_bytes: int) -> None:
    free_bytes = shutil.disk_usage(folder).free
    if needed_bytes > free_bytes:
        sizes = f"needs {format_bytes(needed_bytes)}, {format_bytes(free_bytes)} available"
        raise OSError(errno.ENOSPC, f"not enough disk space in {folder}: {sizes}")


def _check_cancelled(_read_bytes: int) -> None:
    trio.from_thread.check_cancelled()


def resume_offsets(folder: Path, manifest: Manifest) -> dict[str, int]:
    """Return the offset at which each file resumes; an oversized partial file restarts at 0."""
    offsets = dict[str, int]()
    for file, size in manifest.files.items():
        partial_size = file_size(partial_path(folder, file))
        if file_size(folder / file) == size:
            offsets[file] = size
        else:
            offsets[file] = partial_size if partial_size <= size else 0
    return offsets


def adopt_checksums(manifest: Manifest, other: Manifest, files: Iterable[str]) -> Manifest:
    """Return `manifest` with its missing checksums for `files` copied from `other`, a manifest of the same commit."""
    adopted = dict[str, str]()
    for file in files:
        checksum = other.hashes.get(file, "")
        lacks_checksum = not is_checksum(manifest.hashes.get(file, ""))
        has_same_size = other.files.get(file) == manifest.files.get(file)
        if lacks_checksum and has_same_size and is_checksum(checksum):
            adopted[file] = checksum
    return replace(manifest, hashes=manifest.hashes | adopted)


def usable_peer_bytes(manifest: Manifest, peer_manifest: Manifest, available: Mapping[str, int]) -> dict[str, int]:
    """Return the bytes a peer can supply for each verifiable file on which both manifests agree."""
    return {
        file: min(available.get(file, 0), size)
        for file, size in manifest.files.items()
        if peer_manifest.files.get(file) == size
        and peer_manifest.hashes.get(file) == manifest.hashes.get(file)
        and manifest.is_peer_verifiable(file)
    }
