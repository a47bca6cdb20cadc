"""Download manifests and partial files, shared by hub and peer downloads.

The manifest is written before any data. It pins the commit for resumed downloads and defines when a model is complete.
"""

import hashlib
import json
import os
import re
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from dataclasses import asdict, dataclass, field, replace
from email.message import Message
from pathlib import Path
from typing import Protocol

from exo_cli.engine.core.models.weight_files import Need, Runs, is_code, runs
from exo_cli.engine.store.files import INDEX, MANIFEST, missing_files, weight_files
from exo_cli.engine.system.files import atomic_write, exclusive_lock, read_json

_PLAIN = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,200}")
_ETAG = re.compile(r'(?:W/)?"?(.*?)(?:[-;:+]{1,2}(?:gzip|br|zstd|deflate))?"?')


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
    mirror provides neither. `layers` maps weight files to their layers; it is empty if every shard needs all files.
    """

    repository: str
    commit: str
    files: dict[str, int]
    hashes: dict[str, str]
    layers: dict[str, list[int]] = field(default_factory=dict[str, list[int]])

    @property
    def total_bytes(self) -> int:
        """The total size of all files."""
        return sum(self.files.values())

    def part(self, need: Need) -> "Manifest":
        """Return a copy restricted to the selected files."""
        files = {file: size for file, size in self.files.items() if need.has(file, self.layers.get(file))}
        return replace(self, files=files)

    def layers_without(self, missing: Collection[str]) -> Runs:
        """Return the layers that can run without the `missing` files."""
        all_layers = {layer for file_layers in self.layers.values() for layer in file_layers}
        return runs(all_layers.difference(*(self.layers.get(file, all_layers) for file in missing)))

    def proves(self, file: str) -> bool:
        """Return whether a checksum makes it safe to download `file` from a peer.

        Code never qualifies: its hash may itself come from a peer, and only the hub is trusted for code.
        """
        return not is_code(file) and digest_for(self.hashes.get(file, ""), 0) is not None

    def write(self, folder: Path) -> None:
        """Atomically write the manifest into `folder`."""
        atomic_write(folder / MANIFEST, json.dumps(asdict(self)).encode(), temporary=folder / f"{MANIFEST}.new")


def read_manifest(folder: Path) -> Manifest | None:
    """Read a directory's manifest, or return None if it is missing or invalid."""
    try:
        document = read_json(folder / MANIFEST)
    except (OSError, ValueError):
        return None
    return manifest_in(document)


def manifest_in(told: Mapping[str, object]) -> Manifest | None:
    """Parse an untrusted manifest from a file or peer. Return None if it is invalid."""
    match told:
        case {"repository": str(repository), "commit": str(commit), "files": dict(files), "hashes": dict(hashes)}:
            sizes = {name: size for name, size in files.items() if is_plain(name) and isinstance(size, int)}
            if not files or len(sizes) != len(files) or min(sizes.values()) < 0:
                return None
            checksums = {str(name): str(value) for name, value in hashes.items()}
            return Manifest(repository, commit, sizes, checksums, _layers_in(told.get("layers"), sizes))
        case _:
            return None


def _layers_in(told: object, sizes: Mapping[str, int]) -> dict[str, list[int]]:
    """Parse the file-to-layers map. An invalid map becomes empty, which makes all files required."""
    file_layers = dict[str, list[int]]()
    for file, layers in told.items() if isinstance(told, dict) else ():
        if file not in sizes or not isinstance(layers, list) or not all(isinstance(layer, int) for layer in layers):
            return {}
        file_layers[file] = layers
    return file_layers


def weight_bytes(folder: Path) -> int:
    """Return the size of a model's weights, including files in the manifest that are not downloaded yet.

    Raises:
        OSError, ValueError: the size cannot be determined.
    """
    sizes = manifest.files if (manifest := read_manifest(folder)) else dict[str, int]()
    return sum(sizes.get(file.name) or file.stat().st_size for file in weight_files(folder))


def layers_in(folder: Path) -> Runs:
    """Return the layers whose files are complete in a partial download."""
    manifest = read_manifest(folder)
    return manifest.layers_without(missing_files(folder)) if manifest else ()


def begin(wanted: Manifest, folder: Path, on_read: Callable[[int], None] = lambda _n_bytes: None) -> None:
    """Delete existing files that do not match `manifest`, then write it.

    This order ensures that the manifest never lists a file with the wrong content.
    """
    previous = read_manifest(folder)

    def fits(file: str) -> bool:
        expected_hash = wanted.hashes.get(file, "")
        is_unchanged = previous is not None and previous.hashes.get(file) == expected_hash != "etag:"
        return size_of(folder / file) == wanted.files.get(file) and (
            is_unchanged or is_intact(folder / file, expected_hash, on_read)
        )

    for path in [*folder.glob("*.safetensors"), folder / INDEX, *map(folder.joinpath, wanted.files)]:
        if os.path.lexists(path) and not fits(path.name):
            path.unlink()
    for partial in folder.glob(".*.partial"):
        file = partial.name[1 : -len(".partial")]
        if previous is None or file not in wanted.files or previous.hashes.get(file) != wanted.hashes.get(file):
            partial.unlink()
    wanted.write(folder)


def is_plain(name: str) -> bool:
    """Return whether `name` is a non-hidden file name without path components."""
    return _PLAIN.fullmatch(name) is not None


def is_commit(revision: str) -> bool:
    """Return whether a revision is a full commit hash."""
    return re.fullmatch(r"[0-9a-f]{40}", revision) is not None


def digest_for(known_hash: str, size: int) -> Digest | None:
    """Create a digest of the same algorithm as `expected_hash`, or return None if that is not a checksum."""
    match len(known_hash):
        case 64:
            return hashlib.sha256()
        case 40:
            return hashlib.sha1(b"blob %d\0" % size, usedforsecurity=False)
        case _:
            return None


def is_intact(file: Path, known_hash: str, on_read: Callable[[int], None] = lambda _n_bytes: None) -> bool:
    """Return whether a file matches `expected_hash`. `on_read` receives the size of each chunk."""
    digest = digest_for(known_hash, file.stat().st_size)
    if digest is None:
        return False
    with file.open("rb", buffering=0) as stream:
        while chunk := stream.read(1 << 20):
            digest.update(chunk)
            on_read(len(chunk))
    return digest.hexdigest() == known_hash


def told_by(headers: Message) -> str:
    """Return the ETag without its weak prefix, quotes or compression suffix; empty if there is none."""
    match = _ETAG.fullmatch((headers.get("X-Linked-Etag") or headers.get("ETag") or "").strip())
    return match[1] if match else ""


def contradicts(known_hash: str, told: str) -> bool:
    """Return whether an ETag shows that the server has a different file. Incomparable formats never conflict."""
    if (version := known_hash.removeprefix("etag:")) != known_hash:
        return bool(version and told) and told != version
    return len(known_hash) == 64 == len(told) and told.lower() != known_hash


@contextmanager
def held(folder: Path) -> Iterator[None]:
    """Hold the lock that guards changes to a model directory. Raises BlockingIOError if it is already held."""
    with exclusive_lock(folder / ".lock"):
        yield


def partial_of(folder: Path, file: str) -> Path:
    """Return the temporary path of a file being downloaded."""
    return folder / f".{file}.partial"


def bytes_here(folder: Path, wanted: Manifest) -> int:
    """Sum the bytes present in `folder` for the manifest's files, partial ones included."""
    sizes = {file: max(size_of(folder / file), size_of(partial_of(folder, file))) for file in wanted.files}
    return sum(min(sizes[file], size) for file, size in wanted.files.items())


def size_of(file: Path) -> int:
    """Return a file's size in bytes, or 0 if it is missing."""
    try:
        return file.stat().st_size
    except OSError:
        return 0


_PIECE_BYTES = 1 << 20


class Growing:
    """An open download that has `offset` of its `size` bytes. The caller must hold the directory lock.

    Data goes to `.NAME.partial`, which is renamed only after verification, so a file with its final name is complete.
    """

    def __init__(
        self, wanted: Manifest, file: str, folder: Path, on_read: Callable[[int], None] = lambda _n_bytes: None
    ) -> None:
        """Open the partial file and hash its existing data, restarting it if it is too long.

        `on_read` receives the size of each chunk and may raise to abort.

        Raises:
            OSError: the file cannot be opened, or is a symlink that could redirect writes.
        """
        self.size, self._hash = wanted.files[file], wanted.hashes.get(file, "")
        self._path, self._partial = folder / file, partial_of(folder, file)
        fd = os.open(self._partial, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW, 0o644)
        with ExitStack() as cleanup:
            self._target = cleanup.enter_context(os.fdopen(fd, "r+b", buffering=0))
            self.here, self._digest = 0, digest_for(self._hash, self.size)
            if os.fstat(fd).st_size > self.size:
                self.begin()
            for chunk in iter(lambda: self._target.read(_PIECE_BYTES), b""):
                self._add(chunk)
                on_read(len(chunk))
            cleanup.pop_all()

    def close(self) -> None:
        """Close the file, keeping its data for resuming."""
        self._target.close()

    def begin(self) -> None:
        """Discard the downloaded data."""
        self._target.seek(0)
        self._target.truncate()
        self.here, self._digest = 0, digest_for(self._hash, self.size)

    def write(self, piece: bytes) -> None:
        """Append a chunk and update the hash."""
        rest = memoryview(piece)
        while rest:
            rest = rest[self._target.write(rest) :]
        self._add(piece)

    def flush(self) -> None:
        """Sync the file to disk."""
        os.fsync(self._target)

    def _add(self, piece: bytes) -> None:
        self.here += len(piece)
        if self._digest is not None:
            self._digest.update(piece)

    def finish(self) -> bool:
        """Verify size and hash, then rename the file into place. On a mismatch, delete it and return False."""
        if self.here == self.size and (self._digest is None or self._digest.hexdigest() == self._hash):
            self.flush()
            self._partial.replace(self._path)
            return True
        self._partial.unlink()
        return False
