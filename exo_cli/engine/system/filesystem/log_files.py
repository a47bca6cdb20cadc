"""Size-limited text logs of nodes and runners: writing, rotation and tailing."""

import logging
import os
import sys
import time
from contextlib import suppress
from pathlib import Path
from typing import BinaryIO, NamedTuple, TextIO

MAX_READ_BYTES = 1 << 20
_MAX_PARTIAL_LINE_BYTES = 1 << 16


class LogCursor(NamedTuple):
    """A read position in a log file. `inode` detects rotation.

    The cursor is the reader's only state and can be sent to another machine. Resuming from it neither skips nor repeats
    lines, provided the file was rotated at most once in between.
    """

    inode: int
    offset: int


def rotated_path(path: Path) -> Path:
    """Return the path that a log file is renamed to on rotation."""
    return path.with_name(f"{path.name}.1")


def read_lines_after(
    path: Path, cursor: LogCursor | None, *, include_partial: bool = False
) -> tuple[list[str], LogCursor | None]:
    """Return the lines after `cursor` (if None, in the last megabyte) and the next cursor.

    An unterminated last line is withheld unless `include_partial` is set. A missing file has no lines. Raises OSError.
    """
    try:
        with path.open("rb") as file:
            stat = os.fstat(file.fileno())
            if cursor is None:
                cursor = LogCursor(stat.st_ino, max(0, stat.st_size - MAX_READ_BYTES))
            elif cursor.inode != stat.st_ino:  # The file was rotated: finish the old one, and start the new one next.
                return _read_rotated(path, cursor, LogCursor(stat.st_ino, 0))
            elif cursor.offset > stat.st_size:  # The file was truncated.
                cursor = LogCursor(stat.st_ino, 0)
            return _read_lines(file, cursor, include_partial=include_partial)
    except FileNotFoundError:
        return [], cursor  # not created yet, or being rotated


def _read_rotated(path: Path, cursor: LogCursor, new_start: LogCursor) -> tuple[list[str], LogCursor]:
    """Return lines after `cursor` in the rotated file, and the next cursor, which is `new_start` once all are read.

    Return no lines if the cursor belongs to another file.
    """
    with suppress(FileNotFoundError), rotated_path(path).open("rb") as file:
        stat = os.fstat(file.fileno())
        if stat.st_ino == cursor.inode:
            is_last_read = stat.st_size - cursor.offset <= MAX_READ_BYTES
            lines, next_cursor = _read_lines(file, cursor, include_partial=is_last_read)
            return lines, new_start if is_last_read else next_cursor
    return [], new_start


def _read_lines(file: BinaryIO, cursor: LogCursor, *, include_partial: bool) -> tuple[list[str], LogCursor]:
    """Return the lines in up to `MAX_READ_BYTES` after `cursor`, and the next cursor.

    An unterminated last line is left for the next read, unless `include_partial` is set or the line is very long.
    """
    file.seek(cursor.offset)
    data = file.read(MAX_READ_BYTES)
    last_line_end = data.rfind(b"\n") + 1
    partial_line_bytes = len(data) - last_line_end
    if not include_partial and partial_line_bytes < _MAX_PARTIAL_LINE_BYTES:
        data = data[:last_line_end]
    return data.decode(errors="replace").splitlines(), LogCursor(cursor.inode, cursor.offset + len(data))


MAX_NODE_LOG_BYTES = 8 << 20
_FORMAT = "%(asctime)s %(levelname)s %(name)s: %(message)s"
_STDIO_FDS = (1, 2)


def _create_handler(stream: TextIO) -> logging.StreamHandler[TextIO]:
    handler = logging.StreamHandler(stream)
    formatter = logging.Formatter(_FORMAT, "%Y-%m-%dT%H:%M:%SZ")
    formatter.converter = time.gmtime
    handler.setFormatter(formatter)
    return handler


class NodeLogFile:
    """The node's log file, which `exo node logs` reads.

    It holds all output of a background node, or the log records of a foreground node. Rotation renames it to `NAME.1`
    and keeps the descriptor numbers. Disk errors lose lines but never stop the node.
    """

    def __init__(self, path: Path, limit_bytes: int = MAX_NODE_LOG_BYTES) -> None:
        """Log to stderr, and also to `path` unless stdout or stderr is already redirected there."""
        logging.basicConfig(level=logging.INFO, handlers=[_create_handler(sys.stderr)])
        self.path = path
        self._limit_bytes = limit_bytes
        self._handler: logging.StreamHandler[TextIO] | None = None
        self._descriptors = tuple(fd for fd in _STDIO_FDS if _is_same_file(fd, path))
        if not self._descriptors:
            with suppress(OSError):
                self._add_file_handler()

    def _add_file_handler(self) -> None:
        descriptor = _open_for_append(self.path)
        self._descriptors = (descriptor,)
        self._handler = _create_handler(os.fdopen(descriptor, "w", errors="backslashreplace"))
        logging.getLogger().addHandler(self._handler)

    def rotate_if_full(self) -> None:
        """Rotate the log if it exceeds its size limit, and point the existing descriptors at the new file."""
        with suppress(OSError):
            if self._descriptors and os.fstat(self._descriptors[0]).st_size > self._limit_bytes:
                new_fd = _rotate(self.path, rotated_path(self.path))
                for fd in self._descriptors:
                    os.dup2(new_fd, fd, inheritable=fd in _STDIO_FDS)
                os.close(new_fd)

    def close(self) -> None:
        """Close the file if this object opened it."""
        if self._handler is not None:
            logging.getLogger().removeHandler(self._handler)
            with suppress(OSError):
                self._handler.stream.close()
            self._handler = None
            self._descriptors = ()


class RotatingFile:
    """An append-only log that is renamed to `backup` (default: `NAME.1`) before it would exceed its size limit."""

    def __init__(self, path: Path, limit_bytes: int, *, backup: Path | None = None, whole_lines: bool = False) -> None:
        """The first write opens the file. With `whole_lines`, it first terminates a line that a crash truncated."""
        self._path = path
        self._backup = backup or rotated_path(path)
        self._limit_bytes = limit_bytes
        self._whole_lines = whole_lines
        self._fd: int | None = None
        self._size_bytes = 0

    def write(self, data: bytes) -> bool:
        """Append `data`, rotating first if it would not fit. Return False on an I/O error; the next write reopens."""
        try:
            fd = self._open() if self._fd is None else self._fd
            if self._size_bytes and self._size_bytes + len(data) > self._limit_bytes:
                self.close()
                fd = self._fd = _rotate(self._path, self._backup)
                self._size_bytes = 0
            self._size_bytes += len(data)
            while data:
                n_written = os.write(fd, data)
                data = data[n_written:]
        except OSError:
            self.close()
            return False
        return True

    def close(self) -> None:
        if self._fd is not None:
            fd = self._fd
            self._fd = None
            with suppress(OSError):
                os.close(fd)

    def _open(self) -> int:
        """Open the file and return its descriptor. With `whole_lines`, terminate an unfinished last line."""
        self._path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        fd = self._fd = _open_for_append(self._path)
        self._size_bytes = os.fstat(fd).st_size
        if self._whole_lines and self._size_bytes:
            last_byte = os.pread(fd, 1, self._size_bytes - 1)
            if last_byte != b"\n":
                self._size_bytes += os.write(fd, b"\n")
        return fd


def _rotate(path: Path, backup: Path) -> int:
    """Rename a log to `backup` and return the descriptor of its empty replacement."""
    path.replace(backup)
    return _open_for_append(path)


def _open_for_append(path: Path) -> int:
    # Owner-only: runner output may contain parts of a prompt.
    return os.open(path, os.O_RDWR | os.O_APPEND | os.O_CREAT | os.O_CLOEXEC, 0o600)


def _is_same_file(descriptor: int, path: Path) -> bool:
    with suppress(OSError):
        return os.path.samestat(os.fstat(descriptor), path.stat())
    return False
