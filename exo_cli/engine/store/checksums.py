"""File checksums: the records of the model files that exo wrote, and a cache so that weights are hashed only once.

Each downloaded, imported or converted file has a *record* beside it, `.NAME.sha256`, which shows that exo may delete
it. A record or cache entry gives the checksum while the file keeps its `FileIdentity`. The hub subprocess imports this
module.
"""

import hashlib
import os
import re
import threading
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

from exo_cli.engine.system.filesystem.file_identity import FileIdentity, identify_file
from exo_cli.engine.system.filesystem.files import atomic_write

SMALL_FILE_BYTES = 1 << 21
"""Files up to this size are hashed on every use."""
_MAX_THREADS = 4
_ENTRY = re.compile(r"[0-9]+:([0-9]+):(-?[0-9]+):-?[0-9]+ ([0-9a-f]{64})?")


class FileRecord(NamedTuple):
    """A file as exo wrote it. `sha256` is empty for a file that a download found in place, which remains the user's."""

    size_bytes: int
    mtime_ns: int
    sha256: str


def record_file(file: Path, sha256: str | None = None) -> None:
    """Record that exo has written `file`, hashing it unless `sha256` is given. Raises OSError."""
    if sha256 is None:
        with file.open("rb") as stream:
            sha256 = hashlib.file_digest(stream, "sha256").hexdigest()
    _write_entry(record_path(file), identify_file(file), sha256)


def read_record(file: Path) -> FileRecord | None:
    """Return the record of `file`, which need not exist, or None if it has none."""
    with suppress(OSError, ValueError):
        if match := _ENTRY.fullmatch(record_path(file).read_text()):
            return FileRecord(int(match[1]), int(match[2]), match[3] or "")
    return None


def list_records(folder: Path, names: Iterable[str]) -> list[str]:
    """Return the names of the files whose records are among the entries `names` of `folder`."""
    matches = filter(None, (re.fullmatch(r"(.*/)?\.([^.].*)\.sha256", name) for name in names))
    return [name for match in matches if read_record(folder / (name := match.expand(r"\1\2")))]


def record_path(file: Path) -> Path:
    """Return where the record of `file` is stored."""
    return file.with_name(f".{file.name}.sha256")


def _format_identity(identity: FileIdentity) -> str:
    """Return the first field of a stored entry."""
    return f"{identity.inode}:{identity.size_bytes}:{identity.mtime_ns}:{identity.ctime_ns}"


def _write_entry(entry: Path, identity: FileIdentity, sha256: str) -> None:
    entry.parent.mkdir(parents=True, exist_ok=True)
    atomic_write(entry, f"{_format_identity(identity)} {sha256}".encode())


@dataclass(slots=True)
class HashJob:
    """The progress of hashing one file. `result` is None while the job runs."""

    identity: FileIdentity
    total_bytes: int
    read_bytes: int = 0
    result: str | OSError | None = None


class ChecksumCache:
    """Looks up checksums and computes missing ones in background threads. Methods block and are thread-safe."""

    def __init__(self, root: Path) -> None:
        self._root = root
        self._jobs = dict[Path, HashJob]()
        self._lock = threading.Lock()
        self._slots = threading.Semaphore(_MAX_THREADS)

    def get(self, file: Path) -> str | None:
        """Return a file's SHA-256, or None if it is unreadable or has not been hashed since it last changed."""
        try:
            if not file.is_file():
                return None
            file = file.resolve()
            identity = identify_file(file)
            if identity.size_bytes <= SMALL_FILE_BYTES:
                return hashlib.sha256(file.read_bytes()).hexdigest()
        except OSError:
            return None

        # A large file's checksum comes from a finished job, or else from an entry on disk.
        job = self._jobs.get(file)
        if job and job.identity == identity and isinstance(job.result, str):
            return job.result
        for entry in (record_path(file), self._central_path(file)):
            with suppress(OSError, ValueError):
                recorded_identity, sha256 = entry.read_text().split()
                if recorded_identity == _format_identity(identity) and len(sha256) == 64:
                    return sha256
        return None

    def start(self, files: Iterable[Path]) -> list[HashJob]:
        """Return a job for each existing, unhashed file, reusing any that is current and not failed. Raises OSError."""
        jobs = list[HashJob]()
        unhashed = {file.resolve() for file in files if file.is_file() and self.get(file) is None}
        for file in unhashed:
            identity = identify_file(file)
            with self._lock:
                job = self._jobs.get(file)
                if job is None or job.identity != identity or isinstance(job.result, OSError):
                    job = self._jobs[file] = HashJob(identity, identity.size_bytes)
                    threading.Thread(target=self._run, args=(file, job), daemon=True).start()
            jobs.append(job)
        return jobs

    def _run(self, file: Path, job: HashJob) -> None:
        """Hash a file and cache its checksum. Set the job's result to the checksum or to the error."""
        digest = hashlib.sha256()
        try:
            with self._slots, file.open("rb", buffering=0) as stream:
                while chunk := stream.read(1 << 20):
                    digest.update(chunk)
                    job.read_bytes += len(chunk)
                is_unchanged = FileIdentity.from_stat(os.fstat(stream.fileno())) == job.identity
        except OSError as error:
            job.result = error
            return
        if not is_unchanged:
            job.result = OSError(f"{file} changed while it was read")
            return
        with suppress(OSError):  # A lost entry only costs time.
            _write_entry(self._central_path(file), job.identity, digest.hexdigest())
        job.result = digest.hexdigest()

    def _central_path(self, file: Path) -> Path:
        return self._root / hashlib.sha256(os.fsencode(file)).hexdigest()
