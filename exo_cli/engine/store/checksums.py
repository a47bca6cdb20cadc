"""A persistent cache of file SHA-256 checksums, so that unchanged weights are hashed only once.

Like git's index, an entry is valid while the file keeps its inode, size, mtime and ctime. Programs cannot set the
ctime, so a write that restores the size and mtime still invalidates it. The hub subprocess imports this module.
"""

import hashlib
import os
import threading
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from exo_cli.engine.system.files import atomic_write

SMALL_FILE_BYTES = 1 << 21
"""Files up to this size are hashed on every use."""
_MAX_THREADS = 4


def stat_signature(stat: os.stat_result) -> str:
    """Return a string that changes whenever the file is written or replaced."""
    return f"{stat.st_ino}:{stat.st_size}:{stat.st_mtime_ns}:{stat.st_ctime_ns}"


def record_download(file: Path, sha256: str) -> None:
    """Cache the checksum of a file that was verified while it was downloaded. The entry is stored next to it."""
    if (stat := file.stat()).st_size > SMALL_FILE_BYTES:
        _write_entry(_sidecar(file), stat_signature(stat), sha256)


def _sidecar(file: Path) -> Path:
    return file.with_name(f".{file.name}.sha256")


def _write_entry(entry: Path, signature: str, sha256: str) -> None:
    with suppress(OSError):  # A lost entry only costs time.
        entry.parent.mkdir(parents=True, exist_ok=True)
        atomic_write(entry, f"{signature} {sha256}".encode())


@dataclass(slots=True)
class HashJob:
    """The progress of hashing one file. `result` is None while the job runs."""

    signature: str
    total_bytes: int
    read_bytes: int = 0
    result: str | OSError | None = None


class ChecksumCache:
    """Looks up checksums and computes missing ones in background threads. Methods block and are thread-safe."""

    def __init__(self, root: Path) -> None:
        self._root, self._jobs = root, dict[Path, HashJob]()
        self._lock, self._slots = threading.Lock(), threading.Semaphore(_MAX_THREADS)

    def get(self, file: Path) -> str | None:
        """Return a file's SHA-256, or None if it is unreadable or has not been hashed since it last changed."""
        try:
            if not file.is_file():
                return None
            file, stat = file.resolve(), file.stat()
            if stat.st_size <= SMALL_FILE_BYTES:
                return hashlib.sha256(file.read_bytes()).hexdigest()
        except OSError:
            return None
        signature = stat_signature(stat)
        if (job := self._jobs.get(file)) and job.signature == signature and isinstance(job.result, str):
            return job.result
        for entry in (_sidecar(file), self._entry(file)):
            with suppress(OSError, ValueError):
                recorded, sha256 = entry.read_text().split()
                if recorded == signature and len(sha256) == 64:
                    return sha256
        return None

    def start(self, files: Iterable[Path]) -> list[HashJob]:
        """Start or join a job for each existing file whose checksum is unknown. Raises OSError."""
        jobs = list[HashJob]()
        for file in {file.resolve() for file in files if file.is_file() and self.get(file) is None}:
            stat = file.stat()
            with self._lock:
                job = self._jobs.get(file)
                if job is None or job.signature != stat_signature(stat) or isinstance(job.result, OSError):
                    job = self._jobs[file] = HashJob(stat_signature(stat), stat.st_size)
                    threading.Thread(target=self._run, args=(file, job), daemon=True).start()
            jobs.append(job)
        return jobs

    def _run(self, file: Path, job: HashJob) -> None:
        digest = hashlib.sha256()
        try:
            with self._slots, file.open("rb", buffering=0) as stream:
                while chunk := stream.read(1 << 20):
                    digest.update(chunk)
                    job.read_bytes += len(chunk)
                is_unchanged = stat_signature(os.fstat(stream.fileno())) == job.signature
        except OSError as error:
            job.result = error
            return
        if is_unchanged:
            _write_entry(self._entry(file), job.signature, digest.hexdigest())
        job.result = digest.hexdigest() if is_unchanged else OSError(f"{file} changed while it was read")

    def _entry(self, file: Path) -> Path:
        return self._root / hashlib.sha256(os.fsencode(file)).hexdigest()
