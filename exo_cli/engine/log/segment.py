"""Event log segment files: indexed reads, durable appends, compression and retention."""

import errno
import fcntl
import os
import shutil
import sys
from array import array
from collections.abc import Iterator
from compression import zstd
from contextlib import suppress
from dataclasses import dataclass
from datetime import datetime
from functools import cached_property
from pathlib import Path

from exo_cli.engine.core.errors import BadDataError
from exo_cli.engine.core.events import Record
from exo_cli.engine.core.protocol.log_format import OLDEST_LOG_FORMAT, BadLineError, SegmentHeader, decode_line
from exo_cli.engine.log.reader import list_segments
from exo_cli.engine.log.sources import ZSTD_SUFFIX
from exo_cli.engine.log.times import Stamp, StampSample, read_stamps
from exo_cli.engine.system.filesystem.files import quote_path, sync_path

_INDEX_STRIDE = 64
_RECORD_PREFIX = b'{"index"'
_BUFFER_BYTES = 1 << 16


class Segment:
    """A segment file with a sparse in-memory index: the byte offset of every 64th record, and a sample of times."""

    def __init__(self, path: Path) -> None:
        """Parse `first_index` from the file name. The file is read on demand."""
        self.path = path
        self.first_index = int(path.stem)
        self._offsets: array[int] | None = None
        self._stamps = StampSample()

    def index_record(self, index: int, offset: int, at: datetime | None) -> None:
        """Update the sparse index. Must be called for every record, in order. A corrupt record may lack `at`."""
        if self._offsets is None:
            self._offsets = array("Q")
        if (index - self.first_index) % _INDEX_STRIDE == 0:
            self._offsets.append(offset)
        if at is not None:
            self._stamps.add(index, at)

    def list_stamps(self) -> list[Stamp]:
        """Return the sample of the records' times."""
        self._load_offsets()
        return self._stamps.list_stamps()

    def read(self, first_index: int, last_index: int, limit_bytes: int) -> tuple[list[Record], int]:
        """Return this segment's records in [first_index, last_index] and their size in bytes.

        `first_index` must not precede the segment's first record. Reading stops after the record that reaches
        `limit_bytes`. Raises BadDataError if the file was corrupted after the log was opened.
        """
        offsets = self._load_offsets()
        # Start at the last indexed record at or before `first_index`, and skip ahead from there.
        segment_start = self.first_index
        slot = (first_index - segment_start) // _INDEX_STRIDE
        if slot >= len(offsets):  # The segment ends before `first_index`.
            return [], 0
        index = segment_start + slot * _INDEX_STRIDE
        offset = offsets[slot]
        records: list[Record] = []
        bytes_read = 0
        with self.path.open("rb", buffering=_BUFFER_BYTES) as file:
            file.seek(offset)
            for raw in file:
                if raw.startswith(_RECORD_PREFIX):  # Other lines, such as the header, have no index.
                    if index >= first_index:
                        records.append(self._decode_record(raw, index, offset))
                        bytes_read += len(raw)
                        if bytes_read >= limit_bytes or index == last_index:
                            break
                    index += 1
                offset += len(raw)
        return records, bytes_read

    def read_header(self) -> SegmentHeader | None:
        """Return the segment's header, or None if it is corrupt."""
        with self.path.open("rb") as file, suppress(BadLineError):
            if isinstance(line := decode_line(file.readline()), SegmentHeader):
                return line
        return None

    @cached_property
    def _log_format(self) -> int:
        header = self.read_header()
        return header.format if header else OLDEST_LOG_FORMAT

    def read_prefix(self, last_index: int) -> bytes:
        """Return the file's bytes up to the record after `last_index`."""
        data = self.path.read_bytes()
        next_record_start = b"\n%b:%d," % (_RECORD_PREFIX, last_index + 1)
        end = data.find(next_record_start)
        return data if end < 0 else data[: end + 1]

    def follows_gap(self, previous: Segment) -> bool:
        """Return whether this segment starts at another node's snapshot, and `previous` ends before that snapshot."""
        header = self.read_header()
        if header is None or header.adopted_from is None:  # The snapshot is not known to be another node's.
            return False
        snapshot_index = header.base_index
        try:
            records_at_snapshot, _ = previous.read(first_index=snapshot_index, last_index=snapshot_index, limit_bytes=1)
        except BadDataError:  # A corrupt record counts as a missing one.
            return True
        return not records_at_snapshot

    def _decode_record(self, raw: bytes, index: int, offset: int) -> Record:
        """Decode the line at byte `offset`. Raises BadDataError unless it is the record with `index`."""
        try:
            line = decode_line(raw, self._log_format)
            if isinstance(line, Record) and line.index == index:
                return line
            reason = "unexpected record index"
        except BadLineError as error:
            reason = str(error)
        details: dict[str, object] = {"path": str(self.path), "record": index, "byte": offset}
        location = f"{self.path}: record {index} (byte {offset})"
        raise BadDataError(
            f"{location} is corrupt: {reason}", f"exo replay --skip-bad {quote_path(self.path)}", details=details
        )

    def _load_offsets(self) -> array[int]:
        """Return the sparse index, scanning the file to build it on first use."""
        if self._offsets is None:
            self._offsets = array("Q")
            index = self.first_index
            offset = 0
            with self.path.open("rb", buffering=_BUFFER_BYTES) as file:
                for raw in file:
                    if raw.startswith(_RECORD_PREFIX):
                        self.index_record(index, offset, next((at for _, at in read_stamps(raw)), None))
                        index += 1
                    offset += len(raw)
        return self._offsets


class SegmentWriter:
    """Appends to a segment atomically and durably."""

    def __init__(self, path: Path, *, sync: bool) -> None:
        """Open an existing segment. Without `sync`, writes are not fsynced."""
        self.path = path
        self.sync = sync
        self.is_broken = False
        self._has_failed_tail = False
        self._fd: int | None = os.open(path, os.O_RDWR | os.O_APPEND)
        self.end_offset = os.fstat(self._fd).st_size

    def write(self, data: bytes) -> None:
        """Append and sync `data`, rolling back on any error."""
        assert self._fd is not None, "the log is closed"
        if self.is_broken:
            raise OSError(errno.EIO, "the log is unusable until it is reopened", str(self.path))
        self.remove_failed_tail()
        remaining = memoryview(data)
        try:
            while remaining:
                n_written = os.write(self._fd, remaining)
                remaining = remaining[n_written:]
            self._sync_if_enabled()
        except BaseException as error:
            # A partial batch followed by another write would corrupt the middle of the log.
            self._has_failed_tail = True
            with suppress(OSError):
                self.remove_failed_tail()
            if isinstance(error, OSError):
                error.filename = str(self.path)
            raise
        self.end_offset += len(data)

    def remove_failed_tail(self) -> None:
        """Truncate the partial data of a failed write, if there is any. Raises OSError while the disk is read-only."""
        if not self._has_failed_tail or self._fd is None:
            return
        try:
            os.ftruncate(self._fd, self.end_offset)
        except OSError as error:
            error.filename = str(self.path)
            raise
        self._has_failed_tail = False
        # Sync so that a crash cannot resurrect a write that was reported as failed.
        with suppress(OSError):
            self._sync_if_enabled()

    def truncate(self, offset: int) -> None:
        """Truncate a torn tail at `offset`, which must follow the header, and terminate the last line if needed."""
        assert self._fd is not None, "the log is closed"
        os.ftruncate(self._fd, offset)
        self.end_offset = offset
        is_terminated = os.pread(self._fd, 1, offset - 1) == b"\n"
        self.write(b"" if is_terminated else b"\n")  # An empty write still syncs the truncation.

    def close(self) -> None:
        """Close the file. Idempotent."""
        if self._fd is not None:
            os.close(self._fd)
            self._fd = None

    def _sync_if_enabled(self) -> None:
        if self.sync and self._fd is not None:
            sync_file(self._fd)


def sync_file(fd: int) -> None:
    """Flush a file's data and size to stable storage."""
    if sys.platform != "darwin":
        os.fdatasync(fd)
        return
    try:
        fcntl.fcntl(fd, fcntl.F_FULLFSYNC)
    except OSError:
        os.fsync(fd)  # this file system cannot flush the drive's cache


def write_durably(path: Path, data: bytes) -> None:
    """Write and sync a file, deleting it on failure."""
    try:
        with path.open("wb") as file:
            file.write(data)
            file.flush()
            sync_file(file.fileno())
    except BaseException:
        path.unlink(missing_ok=True)
        raise


_TMP_SUFFIX = ".tmp"


@dataclass(frozen=True, slots=True)
class LogLimits:
    """The size at which a segment is rotated, and the disk budget for all segments."""

    segment_bytes: int = 16 << 20
    total_bytes: int = 512 << 20


def compact_segments(directory: Path, limits: LogLimits) -> Iterator[str]:
    """Compress and prune closed segments. On failure, yield a warning; the next rotation retries.

    The newest closed segment stays uncompressed, so that a slightly lagging follower can catch up without a snapshot.
    """
    try:
        for path in list_segments(directory)[:-2]:  # all but the open segment and the newest closed one
            if path.suffix != ZSTD_SUFFIX:
                compress_segment(path)
        prune_segments(directory, limits.total_bytes)
    except OSError as error:
        yield f"cannot compress or prune segments in {directory}: {error.strerror}"


def uncompressed_bytes(directory: Path) -> int:
    """Return the total size of the uncompressed segments."""
    return sum(path.stat().st_size for path in list_segments(directory) if path.suffix != ZSTD_SUFFIX)


def compress_segment(path: Path) -> None:
    """Replace a segment with a zstd-compressed copy. `clean_up_compression` recovers from a crash midway."""
    compressed = path.with_name(path.name + ZSTD_SUFFIX)
    temporary = compressed.with_name(compressed.name + _TMP_SUFFIX)
    # Records repeat within a short distance. The default window needs 3 MiB, which malloc keeps after each rotation.
    parameter = zstd.CompressionParameter
    options: dict[int, int] = {
        parameter.window_log: 16,
        parameter.hash_log: 14,
        parameter.chain_log: 14,
        parameter.checksum_flag: 1,
    }
    try:
        with path.open("rb") as source, temporary.open("wb") as file:
            with zstd.ZstdFile(file, "w", options=options) as compressor:
                shutil.copyfileobj(source, compressor)
            file.flush()
            sync_file(file.fileno())
    except OSError:
        temporary.unlink(missing_ok=True)
        raise
    temporary.replace(compressed)
    sync_path(path.parent)
    path.unlink()


def prune_segments(directory: Path, total_bytes: int) -> None:
    """Delete the oldest segments until the log fits in `total_bytes`, always retaining the newest two."""
    sizes = [(path, path.stat().st_size) for path in list_segments(directory)]
    excess_bytes = sum(size for _, size in sizes) - total_bytes
    for path, size in sizes[:-2]:
        if excess_bytes <= 0:
            return
        path.unlink()
        excess_bytes -= size


def clean_up_compression(directory: Path) -> None:
    """Delete the leftovers of interrupted compression: temporary files, and copies whose original still exists."""
    for path in list(directory.iterdir()):
        is_temporary = path.name.endswith(ZSTD_SUFFIX + _TMP_SUFFIX)
        if is_temporary or (path.suffix == ZSTD_SUFFIX and path.with_suffix("").exists()):
            path.unlink()
