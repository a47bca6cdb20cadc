"""A file on its way into its folder, wherever its bytes come from. Whoever writes it holds the folder's lock.

It grows as `.NAME.partial`, and whoever comes next goes on where that ends. It gets its name only when size and hash
are right, so what bears a name is whole.

What a fetched folder is made of: the files of one commit with their sizes and hashes, written down beside them.

It is written before the first byte comes, so that every later fetch brings the same commit, and says when all is here.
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
    """A hash that grows."""

    def update(self, data: bytes, /) -> None:
        """Add bytes."""

    def hexdigest(self) -> str:
        """What it is now."""


@dataclass(frozen=True, slots=True)
class Manifest:
    """The files of a commit that a runner may need, with their sizes and hashes.

    A hash is that of the hub: 64 digits are the SHA-256 of a large file, 40 the git blob of another one. Where a mirror
    does not say it, `etag:` and what its server calls that version.

    `layers`: those of which a file has weights, where a shard can do with files of its own; empty where it needs all.
    """

    repository: str
    commit: str
    files: dict[str, int]
    hashes: dict[str, str]
    layers: dict[str, list[int]] = field(default_factory=dict[str, list[int]])

    @property
    def total_bytes(self) -> int:
        """Bytes of all files."""
        return sum(self.files.values())

    def part(self, need: Need) -> "Manifest":
        """The same with those files alone that are needed."""
        files = {file: size for file, size in self.files.items() if need.has(file, self.layers.get(file))}
        return replace(self, files=files)

    def layers_without(self, missing: Collection[str]) -> Runs:
        """The layers that could be run while some files are missing."""
        every = {layer for held in self.layers.values() for layer in held}
        return runs(every.difference(*(self.layers.get(file, every) for file in missing)))

    def proves(self, file: str) -> bool:
        """Whether the bytes of a file are right, whoever gives them, if they have its hash.

        Never of code: which hash it has may be another node's word, and only the hub is believed about what is run.
        """
        return not is_code(file) and digest_for(self.hashes.get(file, ""), 0) is not None

    def write(self, folder: Path) -> None:
        """Put it into its folder, whole or not at all."""
        atomic_write(folder / MANIFEST, json.dumps(asdict(self)).encode(), temporary=folder / f"{MANIFEST}.new")


def read_manifest(folder: Path) -> Manifest | None:
    """What an earlier fetch wrote down; None where there is nothing of use."""
    try:
        told = read_json(folder / MANIFEST)
    except (OSError, ValueError):
        return None
    return manifest_in(told)


def manifest_in(told: Mapping[str, object]) -> Manifest | None:
    """The manifest that a file or another node tells; None when it is none."""
    match told:
        case {"repository": str(repository), "commit": str(commit), "files": dict(files), "hashes": dict(hashes)}:
            sizes = {name: size for name, size in files.items() if is_plain(name) and isinstance(size, int)}
            if not files or len(sizes) != len(files) or min(sizes.values()) < 0:
                return None
            proofs = {str(name): str(value) for name, value in hashes.items()}
            return Manifest(repository, commit, sizes, proofs, _layers_in(told.get("layers"), sizes))
        case _:
            return None


def _layers_in(told: object, sizes: Mapping[str, int]) -> dict[str, list[int]]:
    """Nothing where it makes no sense: then all files are needed."""
    found = dict[str, list[int]]()
    for file, layers in told.items() if isinstance(told, dict) else ():
        if file not in sizes or not isinstance(layers, list) or not all(isinstance(each, int) for each in layers):
            return {}
        found[file] = layers
    return found


def weight_bytes(folder: Path) -> int:
    """How long the weights of a folder are, also those that are not here if a manifest says it.

    Raises:
        OSError, ValueError: nobody knows.
    """
    known = manifest.files if (manifest := read_manifest(folder)) else dict[str, int]()
    return sum(known.get(file.name) or file.stat().st_size for file in weight_files(folder))


def layers_in(folder: Path) -> Runs:
    """The layers that could be run with what a fetched folder has, while it is not whole."""
    manifest = read_manifest(folder)
    return manifest.layers_without(missing_files(folder)) if manifest else ()


def begin(wanted: Manifest, folder: Path, on_read: Callable[[int], None] = lambda _more: None) -> None:
    """Write down what is to come. Files that are here already, from somebody or another commit, stay if they fit.

    What does not fit goes first, so that at no moment a wrong file stands under a name that the manifest knows.
    """
    before = read_manifest(folder)

    def fits(file: str) -> bool:
        known = wanted.hashes.get(file, "")
        is_known = before is not None and before.hashes.get(file) == known != "etag:"
        return size_of(folder / file) == wanted.files.get(file) and (
            is_known or is_intact(folder / file, known, on_read)
        )

    for found in [*folder.glob("*.safetensors"), folder / INDEX, *map(folder.joinpath, wanted.files)]:
        if os.path.lexists(found) and not fits(found.name):
            found.unlink()
    for partial in folder.glob(".*.partial"):
        file = partial.name[1 : -len(".partial")]
        if before is None or file not in wanted.files or before.hashes.get(file) != wanted.hashes.get(file):
            partial.unlink()
    wanted.write(folder)


def is_plain(name: str) -> bool:
    """Whether a file's name is one that stays in its folder and is not hidden there."""
    return _PLAIN.fullmatch(name) is not None


def is_commit(revision: str) -> bool:
    """Whether a revision names one commit for ever."""
    return re.fullmatch(r"[0-9a-f]{40}", revision) is not None


def digest_for(known_hash: str, size: int) -> Digest | None:
    """What a file's bytes have to go through to be compared with its hash; None where nothing proves them."""
    match len(known_hash):
        case 64:
            return hashlib.sha256()
        case 40:
            return hashlib.sha1(b"blob %d\0" % size, usedforsecurity=False)
        case _:
            return None


def is_intact(file: Path, known_hash: str, on_read: Callable[[int], None] = lambda _more: None) -> bool:
    """Whether its hash proves the bytes of a file; `on_read` hears of each piece how long it is."""
    digest = digest_for(known_hash, file.stat().st_size)
    if digest is None:
        return False
    with file.open("rb", buffering=0) as stream:
        while piece := stream.read(1 << 20):
            digest.update(piece)
            on_read(len(piece))
    return digest.hexdigest() == known_hash


def told_by(headers: Message) -> str:
    """The version of a file that a server names, without what weak or packed answers add; empty if it names none."""
    found = _ETAG.fullmatch((headers.get("X-Linked-Etag") or headers.get("ETag") or "").strip())
    return found[1] if found else ""


def contradicts(known_hash: str, told: str) -> bool:
    """Whether a server sends another file than the one with this hash. Versions of another kind say nothing."""
    if (version := known_hash.removeprefix("etag:")) != known_hash:
        return bool(version and told) and told != version
    return len(known_hash) == 64 == len(told) and told.lower() != known_hash


@contextmanager
def held(folder: Path) -> Iterator[None]:
    """Hold the lock that guards changes to a model directory. Raises BlockingIOError if it is already held."""
    with exclusive_lock(folder / ".lock"):
        yield


def partial_of(folder: Path, file: str) -> Path:
    """Where a file grows until it is whole."""
    return folder / f".{file}.partial"


def bytes_here(folder: Path, wanted: Manifest) -> int:
    """How much of the files is in a folder, whole ones and parts."""
    here = {file: max(size_of(folder / file), size_of(partial_of(folder, file))) for file in wanted.files}
    return sum(min(here[file], size) for file, size in wanted.files.items())


def size_of(file: Path) -> int:
    """How long a file is; 0 where there is none."""
    try:
        return file.stat().st_size
    except OSError:
        return 0


_PIECE_BYTES = 1 << 20


class Growing:
    """One such file, open. `here`: how many of its `size` bytes there are."""

    def __init__(
        self, wanted: Manifest, file: str, folder: Path, on_read: Callable[[int], None] = lambda _more: None
    ) -> None:
        """Read what there is of it; `on_read` hears of each piece how long it is, and may raise to end that.

        What is longer than it should be is begun anew.

        Raises:
            OSError: it cannot be opened, or is a link: what is fetched goes into this folder and nowhere else.
        """
        self.size, self._hash = wanted.files[file], wanted.hashes.get(file, "")
        self._path, self._partial = folder / file, partial_of(folder, file)
        number = os.open(self._partial, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW, 0o644)
        with ExitStack() as undo:
            self._target = undo.enter_context(os.fdopen(number, "r+b", buffering=0))
            self.here, self._digest = 0, digest_for(self._hash, self.size)
            if os.fstat(number).st_size > self.size:
                self.begin()
            for piece in iter(lambda: self._target.read(_PIECE_BYTES), b""):
                self._add(piece)
                on_read(len(piece))
            undo.pop_all()

    def close(self) -> None:
        """Let go of it; what is here stays."""
        self._target.close()

    def begin(self) -> None:
        """Forget what is here."""
        self._target.seek(0)
        self._target.truncate()
        self.here, self._digest = 0, digest_for(self._hash, self.size)

    def write(self, piece: bytes) -> None:
        """Add bytes."""
        rest = memoryview(piece)
        while rest:
            rest = rest[self._target.write(rest) :]
        self._add(piece)

    def flush(self) -> None:
        """Have all of it on the disk."""
        os.fsync(self._target)

    def _add(self, piece: bytes) -> None:
        self.here += len(piece)
        if self._digest is not None:
            self._digest.update(piece)

    def finish(self) -> bool:
        """Give it its name, if it is what its size and its hash say; else delete it."""
        if self.here == self.size and (self._digest is None or self._digest.hexdigest() == self._hash):
            self.flush()
            self._partial.replace(self._path)
            return True
        self._partial.unlink()
        return False
