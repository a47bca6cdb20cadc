"""Checksummed files, written in the background under one LRU size limit for all models and runners of a node.

A file starts with the CRC-32 of its name and content, so it needs no fsync: whatever a crash leaves reads as a miss.
Only the owner can read the files, because they reveal conversations.
"""

import os
import queue
import shutil
import stat
import threading
import time
import zlib
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import NamedTuple

from exo_cli.engine.core.fallbacks import FallbackKind
from exo_cli.engine.core.hints import quote
from exo_cli.engine.inference.fallbacks import clear_fallback, report_fallback
from exo_cli.engine.system.filesystem.files import atomic_path
from exo_cli.engine.system.home.paths import PREFIX_FILE_NAME
from exo_cli.engine.system.home.saved_prefixes import read_history_tag

_CHECKSUM_BYTES = 4
_MAX_QUEUED_BYTES = 256 << 20
_MIN_FREE_DISK_BYTES, _MIN_FREE_DISK_DIVISOR = 1 << 30, 20
"""The cache leaves room for the event log: this many bytes, or this fraction of a small disk."""
_SCANS_PER_FULL_CACHE = 16
"""How often a runner scans the files, including those of other runners, while it writes a whole cache's worth."""
_RETRY_SECONDS = 60.0
_MTIME_STEP_NANOSECONDS = 1_000


class _FileInfo(NamedTuple):
    mtime_ns: int
    size_bytes: int
    path: Path


class CacheFiles:
    """One model's directory. Modification times give the LRU order. No public method raises OSError."""

    def __init__(self, directory: Path, limit_bytes: int) -> None:
        """`limit_bytes` applies to the parent of `directory`."""
        self._directory = directory
        self.limit_bytes = limit_bytes
        self._jobs: queue.SimpleQueue[Callable[[], None]] = queue.SimpleQueue()
        self._queued_sizes: dict[str, int] = {}
        self._progress = threading.Condition()
        self._write_budget_bytes = 0  # How much may be written before the files must be counted again.
        self._retry_at = 0.0
        threading.Thread(target=self._run_jobs, name="prefix writer", daemon=True).start()

    def list_names(self) -> list[str]:
        with suppress(OSError):
            names = os.listdir(self._directory)  # noqa: PTH208  # faster
            return [name for name in names if PREFIX_FILE_NAME.fullmatch(name) and not name.startswith(".")]
        return []

    def contains(self, name: str) -> bool:
        """Whether the file exists or is about to be written."""
        return name in self._queued_sizes or os.access(self._directory / name, os.F_OK)

    def read(self, name: str) -> memoryview | None:
        """Return a file's content without its checksum, or None if it is missing or damaged. Delete a damaged file."""
        with suppress(OSError):
            data = memoryview((self._directory / name).read_bytes())
            if data[:_CHECKSUM_BYTES] == _checksum(name, [data[_CHECKSUM_BYTES:]]):
                return data[_CHECKSUM_BYTES:]
        with suppress(OSError):
            (self._directory / name).unlink()
        return None

    def may_save(self, history_tag: int) -> bool:
        """Return whether a prefix belongs to no chat, or to one in this machine's history."""
        return not history_tag or history_tag == read_history_tag(self._directory.parent)

    def wait_for_room(self, deadline: float) -> bool:
        """Wait until the write queue has room, and return whether `write` may be called.

        Returns False if the monotonic `deadline` passes first, or if writes are suspended after a disk error.
        """
        with self._progress:
            has_room = self._progress.wait_for(
                lambda: sum(self._queued_sizes.values()) < _MAX_QUEUED_BYTES, deadline - time.monotonic()
            )
        return has_room and time.monotonic() >= self._retry_at

    def write(self, name: str, parts: Sequence[memoryview], used_at_ns: int, history_tag: int) -> None:
        """Queue a file for writing. To make room for it, only files last used before `used_at_ns` are evicted."""
        with self._progress:
            self._queued_sizes[name] = sum(part.nbytes for part in parts)
        self._jobs.put(partial(self._write_queued, name, parts, used_at_ns, history_tag))

    def touch(self, names: Sequence[str]) -> list[int]:
        """Mark the files of a prefix as used now, in the background, and return their new mtimes in nanoseconds.

        Each file gets a slightly older time than the one before it, so that a prefix is evicted from its end.
        """
        now = time.time_ns()
        times = [now - index * _MTIME_STEP_NANOSECONDS for index in range(len(names))]

        def set_times() -> None:
            for name, used_at_ns in zip(names, times, strict=True):
                with suppress(OSError):
                    os.utime(self._directory / name, ns=(used_at_ns, used_at_ns))

        self._jobs.put(set_times)
        return times

    def delete(self, names: Sequence[str]) -> None:
        """Delete files, after the writes that are queued."""

        def unlink() -> None:
            for name in names:
                with suppress(OSError):
                    (self._directory / name).unlink()

        self._jobs.put(unlink)

    def flush(self, timeout_seconds: float) -> None:
        """Wait for the queued files to be written."""
        with self._progress:
            self._progress.wait_for(lambda: not self._queued_sizes, timeout_seconds)

    def _run_jobs(self) -> None:
        while True:
            self._jobs.get()()

    def _write_queued(self, name: str, parts: Sequence[memoryview], used_at_ns: int, history_tag: int) -> None:
        """Write one queued file. After an error, report it in the status and drop all writes for `_RETRY_SECONDS`."""
        try:
            if time.monotonic() >= self._retry_at and self.may_save(history_tag):
                self._write_file(name, [memoryview(_checksum(name, parts)), *parts], used_at_ns)
                if not self.may_save(history_tag):  # The history was deleted during the write.
                    (self._directory / name).unlink()
                clear_fallback(FallbackKind.SAVED_PREFIXES)
        except FileNotFoundError:  # The saved prefixes were deleted during the write.
            pass
        except OSError as error:
            self._retry_at = time.monotonic() + _RETRY_SECONDS
            folder = self._directory.parent
            cause = f"{error.strerror or error} in {folder}"
            report_fallback(FallbackKind.SAVED_PREFIXES, cause, f"df -h {quote(folder.parent)}")
        finally:
            with self._progress:
                self._queued_sizes.pop(name, None)
                self._progress.notify_all()

    def _write_file(self, name: str, parts: Sequence[memoryview], used_at_ns: int) -> None:
        """Write a file atomically, unless eviction cannot make room for it."""
        for directory in (self._directory.parent, self._directory):
            directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        size = sum(part.nbytes for part in parts)
        if size > self._write_budget_bytes:
            self._write_budget_bytes = self._make_room(size, used_at_ns)
            if size > self._write_budget_bytes:  # Eviction could not free enough.
                return
        self._write_budget_bytes -= size
        with atomic_path(self._directory / name, self._directory / f".{os.getpid()}.tmp") as temporary:
            with open(temporary, "xb", opener=partial(os.open, mode=0o600)) as file:
                file.writelines(parts)
            os.utime(temporary, ns=(used_at_ns, used_at_ns))

    def _make_room(self, size: int, used_at_ns: int) -> int:
        """Make room for a file of `size` bytes, and return how many bytes may be written before the next scan.

        Only files last used before `used_at_ns` are evicted. If evicting all of those would not be enough, this
        returns 0 when the cache's size limit is the obstacle, and raises OSError when the disk is.
        """
        files = _list_files(self._directory.parent)
        spare_disk_bytes = _measure_spare_disk_bytes(self._directory)
        bytes_below_limit = self.limit_bytes - sum(file.size_bytes for file in files)
        free_bytes = min(bytes_below_limit, spare_disk_bytes)

        evictable = [file for file in files if _is_evictable(file, used_at_ns)]
        evictable_bytes = sum(file.size_bytes for file in evictable)
        if size > spare_disk_bytes + evictable_bytes:
            raise OSError("the disk is almost full")
        if size > bytes_below_limit + evictable_bytes:
            return 0

        # Make room for a batch of files, not just this one, so that scans of the directory are rare.
        usable_bytes = min(self.limit_bytes, free_bytes + evictable_bytes)
        batch_bytes = max(size, usable_bytes // _SCANS_PER_FULL_CACHE)
        for file in evictable:
            if free_bytes >= batch_bytes:
                break
            file.path.unlink(missing_ok=True)
            free_bytes += file.size_bytes
        return min(free_bytes, batch_bytes)


def _is_evictable(file: _FileInfo, used_at_ns: int) -> bool:
    """Return whether a file was last used before `used_at_ns`, or is dated in the future after a clock change."""
    return file.mtime_ns < used_at_ns or file.mtime_ns > time.time_ns()


def _measure_spare_disk_bytes(directory: Path) -> int:
    disk = shutil.disk_usage(directory)
    reserved_bytes = min(_MIN_FREE_DISK_BYTES, disk.total // _MIN_FREE_DISK_DIVISOR)
    return disk.free - reserved_bytes


def _checksum(name: str, parts: Sequence[memoryview]) -> bytes:
    checksum = zlib.crc32(os.fsencode(name))
    for part in parts:
        checksum = zlib.crc32(part, checksum)
    return checksum.to_bytes(_CHECKSUM_BYTES)


def _list_files(folder: Path) -> list[_FileInfo]:
    """Return the cache files of all models, oldest first, tolerating concurrent deletion."""
    files = []
    for file in folder.glob("*/*"):
        with suppress(FileNotFoundError):
            status = file.stat()
            if stat.S_ISREG(status.st_mode) and PREFIX_FILE_NAME.fullmatch(file.name) and not file.parent.is_symlink():
                files.append(_FileInfo(status.st_mtime_ns, status.st_size, file))
    return sorted(files)
