"""Event log segment files: indexed reads, durable appends, compression and retention."""

import errno
import fcntl
import os
import sys
from array import array
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import zstandard

from exo_cli.engine.core.errors import BadDataError
from exo_cli.engine.core.events import Record
from exo_cli.engine.core.protocol.log_format import BadLineError, decode_line
from exo_cli.engine.log.reader import segments_of
from exo_cli.engine.log.sources import PACKED
from exo_cli.engine.system.files import shown

_STRIDE = 64
_RECORD = b'{"index"'
_BUFFER_BYTES = 1 << 16


class Segment:
    """A segment file with a sparse in-memory index: the byte offset of every 64th record."""

    def __init__(self, path: Path) -> None:
        """Parse `first_index` from the file name. The file is read on demand."""
        self.path = path
        self.first_index = int(path.stem)
        self._marks: array[int] | None = None

    def mark(self, index: int, offset: int) -> None:
        """Update the sparse index. Must be called for every record, in order."""
        if self._marks is None:
            self._marks = array("Q")
        if (index - self.first_index) % _STRIDE == 0:
            self._marks.append(offset)

    def read(self, first_index: int, last_index: int, limit_bytes: int) -> tuple[list[Record], int]:
        """Return this segment's records in [first_index, last_index] and their size in bytes.

        Reading stops after the record that reaches `limit_bytes`. Raises BadDataError if the file was corrupted after
        the log was opened.
        """
        offsets = self._found_marks()
        slot = (first_index - self.first_index) // _STRIDE
        records: list[Record] = []
        bytes_read = 0
        if slot >= len(offsets):
            return records, bytes_read
        index, offset = self.first_index + slot * _STRIDE, offsets[slot]
        with self.path.open("rb", buffering=_BUFFER_BYTES) as file:
            file.seek(offset)
            for raw in file:
                if raw.startswith(_RECORD):
                    if index >= first_index:
                        records.append(self._record(raw, index, offset))
                        bytes_read += len(raw)
                        if bytes_read >= limit_bytes or index == last_index:
                            break
                    index += 1
                offset += len(raw)
        return records, bytes_read

    def _record(self, raw: bytes, index: int, offset: int) -> Record:
        try:
            line = decode_line(raw)
            if isinstance(line, Record) and line.index == index:
                return line
            reason = "unexpected record index"
        except BadLineError as error:
            reason = str(error)
        details: dict[str, object] = {"path": str(self.path), "record": index, "byte": offset}
        location = f"{self.path}: record {index} (byte {offset})"
        raise BadDataError(
            f"{location} is corrupt: {reason}", f"exo replay --skip-bad {shown(self.path)}", details=details
        )

    def _found_marks(self) -> "array[int]":
        if self._marks is None:
            self._marks = array("Q")
            index, offset = self.first_index, 0
            with self.path.open("rb", buffering=_BUFFER_BYTES) as file:
                for raw in file:
                    if raw.startswith(_RECORD):
                        self.mark(index, offset)
                        index += 1
                    offset += len(raw)
        return self._marks


class Pen:
    """Appends to a segment atomically and durably."""

    def __init__(self, path: Path, *, sync: bool) -> None:
        """Open an existing segment. Without `sync`, writes are not fsynced."""
        self.path = path
        self.sync = sync
        self.is_broken = False
        self._fd: int | None = os.open(path, os.O_RDWR | os.O_APPEND)
        self.end = os.fstat(self._fd).st_size

    def write(self, data: bytes) -> None:
        """Append and sync `data`, rolling back on any error."""
        assert self._fd is not None, "the log is closed"
        if self.is_broken:
            raise OSError(errno.EIO, "the log is unusable until it is reopened", str(self.path))
        remaining = memoryview(data)
        try:
            while remaining:
                remaining = remaining[os.write(self._fd, remaining) :]
            self._settle()
        except BaseException as error:
            # A partial batch followed by another write would corrupt the middle of the log.
            self._cut_back()
            if isinstance(error, OSError):
                error.filename = str(self.path)
            raise
        self.end += len(data)

    def cut(self, offset: int) -> None:
        """Truncate a torn tail at `offset` and terminate the last line if needed."""
        assert self._fd is not None, "the log is closed"
        os.ftruncate(self._fd, offset)
        self.end = offset
        self.write(b"" if os.pread(self._fd, 1, offset - 1) == b"\n" else b"\n")

    def close(self) -> None:
        """Close the file. Idempotent."""
        if self._fd is not None:
            os.close(self._fd)
            self._fd = None

    def _settle(self) -> None:
        if self.sync and self._fd is not None:
            make_durable(self._fd)

    def _cut_back(self) -> None:
        assert self._fd is not None
        try:
            os.ftruncate(self._fd, self.end)
        except OSError:
            self.is_broken = True
            return
        # Sync so that a crash cannot resurrect a write that was reported as failed.
        with suppress(OSError):
            self._settle()


def make_durable(fd: int) -> None:
    """Flush a file's data and size to stable storage."""
    if sys.platform != "darwin":
        os.fdatasync(fd)
        return
    try:
        fcntl.fcntl(fd, fcntl.F_FULLFSYNC)
    except OSError:
        os.fsync(fd)  # this file system cannot flush the drive's cache


def make_folder_durable(folder: Path) -> None:
    """Flush a directory's entries to stable storage."""
    fd = os.open(folder, os.O_RDONLY)
    try:
        os.fsync(fd)
    finally:
        os.close(fd)


def write_file(path: Path, data: bytes) -> None:
    """Write and sync a file, deleting it on failure."""
    try:
        with path.open("wb") as file:
            file.write(data)
            file.flush()
            make_durable(file.fileno())
    except BaseException:
        path.unlink(missing_ok=True)
        raise


_DRAFT = ".tmp"


@dataclass(frozen=True, slots=True)
class Limits:
    """The size at which a segment is rotated, and the disk budget for all segments."""

    segment_bytes: int = 16 << 20
    total_bytes: int = 512 << 20


def tidy(folder: Path, limits: Limits) -> Iterator[str]:
    """Compress and prune closed segments. On failure, yield a warning; the next rotation retries.

    The newest closed segment stays uncompressed, so that a slightly lagging follower can catch up without a snapshot.
    """
    try:
        for path in segments_of(folder)[:-2]:
            if path.suffix != PACKED:
                pack(path)
        drop_oldest(folder, limits.total_bytes)
    except OSError as error:
        yield f"cannot compress or prune segments in {folder}: {error.strerror}"


def pack(path: Path) -> None:
    """Replace a segment with a zstd-compressed copy. `clean_up_compression` recovers from a crash midway."""
    compressed = path.with_name(path.name + PACKED)
    temporary = compressed.with_name(compressed.name + _DRAFT)
    try:
        with path.open("rb") as source, temporary.open("wb") as file:
            zstandard.ZstdCompressor(level=3, write_checksum=True).copy_stream(source, file)
            file.flush()
            make_durable(file.fileno())
    except OSError:
        temporary.unlink(missing_ok=True)
        raise
    temporary.replace(compressed)
    make_folder_durable(path.parent)
    path.unlink()


def drop_oldest(folder: Path, total_bytes: int) -> None:
    """Delete the oldest segments until the log fits in `total_bytes`, always retaining the newest two."""
    sizes = [(path, path.stat().st_size) for path in segments_of(folder)]
    excess_bytes = sum(size for _, size in sizes) - total_bytes
    for path, size in sizes[:-2]:
        if excess_bytes <= 0:
            return
        path.unlink()
        excess_bytes -= size


def sweep(folder: Path) -> None:
    """Delete the leftovers of interrupted compression: temporary files, and copies whose original still exists."""
    for path in list(folder.iterdir()):
        is_temporary = path.name.endswith(PACKED + _DRAFT)
        if is_temporary or (path.suffix == PACKED and path.with_suffix("").exists()):
            path.unlink()
