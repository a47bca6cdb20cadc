"""Download manifests and partial files, shared by hub and peer downloads.

The manifest is written before any data. It pins the commit for resumed downloads and defines when a model is complete.
"""

import errno
import hashlib
import itertools
import json
import logging
import os
import re
from collections.abc import Callable, Collection, Mapping
from contextlib import AbstractContextManager, ExitStack
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from typing import Protocol

from exo_cli.engine.core.models.hub_names import is_projector_file
from exo_cli.engine.core.models.weight_files import FileSelection, LayerRanges, is_code_file, to_layer_ranges
from exo_cli.engine.store.checksums import SMALL_FILE_BYTES, read_record, record_file, record_path
from exo_cli.engine.store.files import (
    INDEX,
    MANIFEST,
    is_model_subfolder,
    list_file_names,
    missing_files,
    relative_name,
    weight_files,
)
from exo_cli.engine.system.filesystem.files import atomic_write, exclusive_lock, read_json

_SAFE_FILENAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,200}")
_SHA256_DIGITS = 64
LOCK = ".lock"
_LOG = logging.getLogger(__name__)


class Digest(Protocol):
    """An incremental hash, as in `hashlib`."""

    def update(self, data: bytes, /) -> None:
        """Add `data` to the hash."""

    def hexdigest(self) -> str:
        """Return the hash of the data so far in hexadecimal."""


@dataclass(frozen=True, slots=True)
class Manifest:
    """The sizes and hashes of the files of one commit that a runner may need.

    A hash is the SHA-256 of an LFS file (64 digits), a git blob ID (40 digits), or `etag:` plus the server's ETag if a
    mirror provides neither; the download then replaces it with the SHA-256. `repository` includes any GGUF tag.
    `layers` maps weight files to their layers; it is empty if every shard needs all files.
    """

    repository: str
    commit: str
    files: dict[str, int]
    hashes: dict[str, str]
    layers: dict[str, list[int]] = field(default_factory=dict[str, list[int]])

    @property
    def total_bytes(self) -> int:
        return sum(self.files.values())

    @property
    def gguf_parts(self) -> list[str]:
        """The parts of a GGUF model in order, without its projector."""
        return sorted(file for file in self.files if file.endswith(".gguf") and not is_projector_file(file))

    @property
    def projector_file(self) -> str | None:
        """The image projector of a GGUF model. Releases up to 0.3.0 did not list it."""
        return next(filter(is_projector_file, self.files), None)

    @property
    def gguf_file(self) -> str | None:
        """The first part of a GGUF model, or None for a safetensors model."""
        return min(self.gguf_parts, default=None)

    def select(self, selection: FileSelection) -> Manifest:
        files = {file: size for file, size in self.files.items() if selection.includes(file, self.layers.get(file))}
        return replace(self, files=files)

    def layers_without(self, missing: Collection[str]) -> LayerRanges:
        """Return the layers that can run although the `missing` files are absent."""
        all_layers = {layer for file_layers in self.layers.values() for layer in file_layers}
        # A file without an entry in `layers`, such as the config, is needed by every layer.
        blocked_layers = (self.layers.get(file, all_layers) for file in missing)
        return to_layer_ranges(all_layers.difference(*blocked_layers))

    def is_peer_verifiable(self, file: str) -> bool:
        """Return whether `file` may be downloaded from a peer, which requires a checksum to verify it.

        Code never qualifies: its hash may itself come from a peer, and only the hub is trusted for code.
        """
        return not is_code_file(file) and is_checksum(self.hashes.get(file, ""))

    def write(self, folder: Path) -> None:
        """Atomically write the manifest into `folder`."""
        content = json.dumps(asdict(self)).encode()
        atomic_write(folder / MANIFEST, content, temporary=folder / f"{MANIFEST}.new", fsync=True)


def read_manifest(folder: Path) -> Manifest | None:
    """Read a directory's manifest, or return None if it is missing or invalid."""
    try:
        return parse_manifest(read_json(folder / MANIFEST))
    except OSError, ValueError:
        return None


def parse_manifest(document: Mapping[str, object]) -> Manifest | None:
    """Parse an untrusted manifest from a file or peer. Return None if it is invalid."""
    match document:
        case {"repository": str(repository), "commit": str(commit), "files": dict(files), "hashes": dict(hashes)}:
            sizes = {name: size for name, size in files.items() if is_safe_path(name) and isinstance(size, int)}
            has_bad_entry = len(sizes) < len(files) or any(size < 0 for size in sizes.values())
            if not files or has_bad_entry:
                return None
            checksums = {str(name): str(value) for name, value in hashes.items()}
            return Manifest(repository, commit, sizes, checksums, _parse_layers(document.get("layers"), sizes))
        case _:
            return None


def _parse_layers(document: object, sizes: Mapping[str, int]) -> dict[str, list[int]]:
    """Parse the file-to-layers map. An invalid map becomes empty, which makes all files required."""
    if not isinstance(document, dict):
        return {}
    file_layers = dict[str, list[int]]()
    for file, layers in document.items():
        if file not in sizes or not isinstance(layers, list) or not all(isinstance(layer, int) for layer in layers):
            return {}
        file_layers[file] = layers
    return file_layers


def total_weight_bytes(folder: Path) -> int:
    """Return the size of a model's weights, including files in the manifest that are not downloaded yet.

    Raises:
        OSError, ValueError: the size cannot be determined.
    """
    manifest = read_manifest(folder)
    listed_sizes = manifest.files if manifest else dict[str, int]()
    return sum(listed_sizes.get(relative_name(folder, file)) or file.stat().st_size for file in weight_files(folder))


def runnable_layers(folder: Path) -> LayerRanges:
    """Return the layers whose files are complete in a partial download."""
    manifest = read_manifest(folder)
    return manifest.layers_without(missing_files(folder)) if manifest else ()


def read_written_checksum(folder: Path, file: str, manifest: Manifest | None) -> str:
    """Return the checksum that a file had when exo wrote it, or an empty string if exo did not write it."""
    if record := read_record(folder / file):
        return record.sha256
    return manifest.hashes.get(file, "") if manifest else ""  # Up to 0.7.0, only large files had a record.


def is_own_file(folder: Path, file: str, manifest: Manifest | None) -> bool:
    """Return whether exo wrote a file and nobody has changed it since. Only such a file may be deleted or replaced."""
    path = folder / file
    checksum = read_written_checksum(folder, file, manifest)
    if not checksum or path.is_symlink() or not path.is_file() or is_in_linked_subfolder(folder, file):
        return False
    record = read_record(path)
    status = path.stat()
    is_untouched = record and (record.size_bytes, record.mtime_ns) == (status.st_size, status.st_mtime_ns)
    return bool(is_untouched and status.st_size > SMALL_FILE_BYTES) or is_intact(path, checksum)


def clear_path(folder: Path, file: str, manifest: Manifest | None) -> None:
    """Make way for the download of a file: delete exo's own copy, and rename anything else. Raises OSError."""
    path = folder / file
    create_subfolder(folder, file)  # This refuses a link.
    if is_own_file(folder, file, manifest):
        path.unlink()
    elif os.path.lexists(path):
        backups = (path.with_name(f"{path.name}.changed-{number}") for number in itertools.count(1))
        backup = path.rename(next(itertools.filterfalse(os.path.lexists, backups)))
        _LOG.warning("%s is not as exo downloaded it; kept it as %s", path, backup.name)
    record_path(path).unlink(missing_ok=True)


def prepare_download(manifest: Manifest, folder: Path, on_read: Callable[[int], None] = lambda _n_bytes: None) -> None:
    """Clear `folder` of the files that do not match `manifest`, then write the manifest there.

    This order ensures that the manifest never lists a file with the wrong content.

    Raises:
        OSError: the directory cannot be written, or a file that exo did not write is in the way.
    """
    previous = read_manifest(folder)

    def matches_manifest(file: str) -> bool:
        if file_size(folder / file) != manifest.files.get(file):
            return False
        expected_hash = manifest.hashes.get(file, "")
        has_same_hash = previous is not None and previous.hashes.get(file) == expected_hash
        if has_same_hash and expected_hash != "etag:":  # No need to hash it again. An empty ETag identifies nothing.
            return True
        return is_intact(folder / file, expected_hash, on_read)

    # Other weights matter too, because a runner could load them instead.
    weights = [name for name in list_file_names(folder) if name.endswith((".safetensors", INDEX))]
    candidates = {*weights, *manifest.files, *(previous.files if previous else ())}
    present = sorted(file for file in candidates if os.path.lexists(folder / file))
    foreign = [file for file in present if not read_written_checksum(folder, file, previous)]
    outdated = [file for file in present if not matches_manifest(file)]
    for file in foreign:
        if file in outdated or is_in_linked_subfolder(folder, file):
            raise FileExistsError(errno.EEXIST, "exo did not write it, and does not replace it", str(folder / file))
    for file in foreign:
        record_file(folder / file, sha256="")
    for file in outdated:
        clear_path(folder, file, previous)
    if previous:
        _delete_partials(folder, previous, kept_hashes=manifest.hashes)
    manifest.write(folder)


def discard_manifest(folder: Path) -> None:
    """Give up a download's commit. Its complete files stay, for the next download to reuse."""
    if manifest := read_manifest(folder):
        _delete_partials(folder, manifest, kept_hashes={})
        (folder / MANIFEST).unlink()


def _delete_partials(folder: Path, manifest: Manifest, kept_hashes: Mapping[str, str]) -> None:
    for file in manifest.files:
        if kept_hashes.get(file) != manifest.hashes.get(file) and not is_in_linked_subfolder(folder, file):
            partial_path(folder, file).unlink(missing_ok=True)


def is_safe_filename(name: str) -> bool:
    """Return whether `name` is a non-hidden file name without path components."""
    return _SAFE_FILENAME.fullmatch(name) is not None


def is_safe_path(name: str) -> bool:
    """Return whether `name` is a safe file name, alone or directly inside a model subdirectory."""
    subfolder, separator, file = name.rpartition("/")
    return is_safe_filename(file) and (not separator or is_model_subfolder(subfolder))


def is_in_linked_subfolder(folder: Path, file: str) -> bool:
    """Return whether the subdirectory of `file` is a symlink, which O_NOFOLLOW does not detect."""
    return "/" in file and (folder / file).parent.is_symlink()


def create_subfolder(folder: Path, file: str) -> None:
    """Create the subdirectory of `file`, if it has one. Raises OSError, also if that is a symlink."""
    if is_in_linked_subfolder(folder, file):
        raise OSError(errno.ELOOP, f"{(folder / file).parent} is a symlink")
    if "/" in file:
        (folder / file).parent.mkdir(exist_ok=True)


def is_commit(revision: str) -> bool:
    """Return whether a revision is a full commit hash."""
    return re.fullmatch(r"[0-9a-f]{40}", revision) is not None


def is_checksum(value: str) -> bool:
    """Return whether a manifest hash is a SHA-256 or a git blob ID, rather than an ETag."""
    return len(value) in {40, 64} and not value.startswith("etag:")


def new_digest(expected_hash: str, size: int) -> Digest | None:
    """Create a digest of the same algorithm as `expected_hash`, or return None if that is not a checksum."""
    if not is_checksum(expected_hash):
        return None
    if len(expected_hash) == _SHA256_DIGITS:
        return hashlib.sha256()
    git_blob_header = b"blob %d\0" % size
    return hashlib.sha1(git_blob_header, usedforsecurity=False)


def is_intact(file: Path, expected_hash: str, on_read: Callable[[int], None] = lambda _n_bytes: None) -> bool:
    """Return whether a file matches `expected_hash`. `on_read` receives the size of each chunk."""
    digest = new_digest(expected_hash, file.stat().st_size)
    if digest is None:
        return False
    with file.open("rb", buffering=0) as stream:
        while chunk := stream.read(1 << 20):
            digest.update(chunk)
            on_read(len(chunk))
    return digest.hexdigest() == expected_hash


def etag_conflicts(expected_hash: str, etag: str) -> bool:
    """Return whether an ETag shows that the server has a different file; False if the two cannot be compared."""
    if expected_hash.startswith("etag:"):
        expected_etag = expected_hash.removeprefix("etag:")
        return bool(expected_etag and etag) and etag != expected_etag
    both_are_sha256 = len(expected_hash) == len(etag) == _SHA256_DIGITS
    return both_are_sha256 and etag.lower() != expected_hash


def lock_model_folder(folder: Path) -> AbstractContextManager[None]:
    """Hold the lock that guards changes to a model directory. Raises BlockingIOError if it is already held."""
    return exclusive_lock(folder / LOCK)


def partial_path(folder: Path, file: str) -> Path:
    """Return the temporary path of a file being downloaded."""
    subfolder, _, name = file.rpartition("/")
    return folder / subfolder / f".{name}.partial"


def count_downloaded_bytes(folder: Path, manifest: Manifest) -> int:
    """Sum the bytes present in `folder` for the manifest's files, partial ones included."""
    sizes = {file: max(file_size(folder / file), file_size(partial_path(folder, file))) for file in manifest.files}
    return sum(min(sizes[file], size) for file, size in manifest.files.items())


def file_size(file: Path) -> int:
    """Return a file's size in bytes, or 0 if it is missing."""
    try:
        return file.stat().st_size
    except OSError:
        return 0


_CHUNK_BYTES = 1 << 20


class PartialFile:
    """An open download that has `offset` of its `size` bytes. The caller must hold the directory lock.

    Data goes to `.NAME.partial`, which is renamed only after verification, so a file with its final name is complete.
    """

    def __init__(
        self, manifest: Manifest, file: str, folder: Path, on_read: Callable[[int], None] = lambda _n_bytes: None
    ) -> None:
        """Open the partial file and hash its existing data. Empty it if it is longer than the complete file.

        `on_read` receives the size of each chunk and may raise to abort.

        Raises:
            OSError: the file cannot be opened, or is a symlink that could redirect writes.
        """
        self.size = manifest.files[file]
        self._hash = manifest.hashes.get(file, "")
        self._manifest = manifest
        self._folder = folder
        self._file = file
        self._partial = partial_path(folder, file)
        create_subfolder(folder, file)
        fd = os.open(self._partial, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW, 0o644)
        with ExitStack() as cleanup:
            self._stream = cleanup.enter_context(os.fdopen(fd, "r+b", buffering=0))
            self.offset = 0
            self._digest = new_digest(self._hash, self.size)
            if os.fstat(fd).st_size > self.size:
                self.reset()
            while chunk := self._stream.read(_CHUNK_BYTES):
                self._count_and_hash(chunk)
                on_read(len(chunk))
            cleanup.pop_all()  # Nothing has failed, so keep the file open.

    def close(self) -> None:
        """Close the file, keeping its data for resuming."""
        self._stream.close()

    def reset(self) -> None:
        self._stream.seek(0)
        self._stream.truncate()
        self.offset = 0
        self._digest = new_digest(self._hash, self.size)

    def write(self, chunk: bytes) -> None:
        rest = memoryview(chunk)
        while rest:  # An unbuffered write may be partial.
            n_written = self._stream.write(rest)
            rest = rest[n_written:]
        self._count_and_hash(chunk)

    def flush(self) -> None:
        os.fsync(self._stream)

    def _count_and_hash(self, chunk: bytes) -> None:
        self.offset += len(chunk)
        if self._digest is not None:
            self._digest.update(chunk)

    def finish(self) -> bool:
        """Verify size and hash, then rename the file into place. On a mismatch, delete it and return False."""
        checksum = None if self._digest is None else self._digest.hexdigest()
        has_wrong_checksum = checksum is not None and checksum != self._hash
        if self.offset != self.size or has_wrong_checksum:
            self._partial.unlink()
            return False
        self.flush()
        clear_path(self._folder, self._file, self._manifest)
        path = self._partial.replace(self._folder / self._file)
        record_file(path, checksum if len(self._hash) == _SHA256_DIGITS else None)
        return True
