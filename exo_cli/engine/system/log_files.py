"""Output: the file of what this node says, so that others can ask for it. It never grows without end.

In the background it is all that the process prints. A node in a terminal writes into it what it logs. When it is full
it becomes `NAME.1`, and whatever wrote into it writes into a new one: the descriptors stay the same.

Printed: what a process has said, read line by line from a file that grows and is rotated.

Nothing is kept between two looks but a place, which can be sent to another machine: who looks again with it misses no
line and gets none twice, as long as no more than one rotation lies between. What has no end yet is held back.
"""

import logging
import os
import sys
import time
from contextlib import suppress
from pathlib import Path
from typing import BinaryIO, NamedTuple, TextIO

READ_BYTES = 1 << 20
_LINE_BYTES = 1 << 16


class Place(NamedTuple):
    """How far a file was read; `inode` tells it from the one that took its name."""

    inode: int
    offset: int


def older(path: Path) -> Path:
    """Where a file is that was rotated."""
    return path.with_name(f"{path.name}.1")


def lines_behind(path: Path, place: Place | None, *, whole: bool = False) -> tuple[list[str], Place | None]:
    """The lines behind a place (at first: of the last megabyte), and the place behind them. `whole`: nothing is held
    back. A file that is not there has none. Raises OSError.
    """
    try:
        with path.open("rb") as file:
            inode, size = os.fstat(file.fileno()).st_ino, os.fstat(file.fileno()).st_size
            if place is None:
                lines, place = _read(file, Place(inode, max(0, size - READ_BYTES)), whole=whole)
                return lines, place
            if place.inode != inode:
                return _rest(path, place), Place(inode, 0)
            return _read(file, place if place.offset <= size else Place(inode, 0), whole=whole)
    except FileNotFoundError:
        return [], place  # there is none yet, or it is being rotated just now


def _rest(path: Path, place: Place) -> list[str]:
    """What stood in the file that was rotated meanwhile."""
    try:
        with older(path).open("rb") as file:
            is_it = os.fstat(file.fileno()).st_ino == place.inode
            return _read(file, place, whole=True)[0] if is_it else []
    except FileNotFoundError:
        return []


def _read(file: BinaryIO, place: Place, *, whole: bool) -> tuple[list[str], Place]:
    file.seek(place.offset)
    data = file.read(READ_BYTES)
    if not whole and (end := data.rfind(b"\n") + 1) + _LINE_BYTES > len(data):
        data = data[:end]
    return data.decode(errors="replace").splitlines(), Place(place.inode, place.offset + len(data))


LIMIT_BYTES = 8 << 20
_FORMAT = "%(asctime)s %(levelname)s %(name)s: %(message)s"
_PRINTED = (1, 2)


def _handler(stream: TextIO) -> "logging.StreamHandler[TextIO]":
    """What is logged goes there, the time first, as everywhere in UTC."""
    handler, form = logging.StreamHandler(stream), logging.Formatter(_FORMAT, "%Y-%m-%dT%H:%M:%SZ")
    form.converter = time.gmtime
    handler.setFormatter(form)
    return handler


class Output:
    """See the module. A disk that takes nothing costs lines, and no node."""

    def __init__(self, path: Path, limit_bytes: int = LIMIT_BYTES) -> None:
        """Log to stderr. If that goes to this file already, it is kept small; else what is logged goes there too."""
        logging.basicConfig(level=logging.INFO, handlers=[_handler(sys.stderr)])
        self.path, self._limit_bytes = path, limit_bytes
        self._handler: logging.StreamHandler[TextIO] | None = None
        self._descriptors = tuple(each for each in _PRINTED if _is_open_on(each, path))
        if not self._descriptors:
            with suppress(OSError):
                self._log_there()

    def _log_there(self) -> None:
        descriptor = _opened(self.path)
        self._descriptors = (descriptor,)
        self._handler = _handler(os.fdopen(descriptor, "w", errors="backslashreplace"))
        logging.getLogger().addHandler(self._handler)

    def tidy(self) -> None:
        """Begin a new file if this one is full."""
        with suppress(OSError):
            if self._descriptors and os.fstat(self._descriptors[0]).st_size > self._limit_bytes:
                fresh = _rotate(self.path, older(self.path))
                for each in self._descriptors:
                    os.dup2(fresh, each, inheritable=each in _PRINTED)
                os.close(fresh)

    def close(self) -> None:
        """Let go of a file that was opened here."""
        if self._handler is not None:
            logging.getLogger().removeHandler(self._handler)
            with suppress(OSError):
                self._handler.stream.close()
            self._handler, self._descriptors = None, ()


class RotatingFile:
    """An append-only log that is renamed to `backup` (default: `NAME.1`) before it would exceed its size limit."""

    def __init__(self, path: Path, limit_bytes: int, *, backup: Path | None = None, whole_lines: bool = False) -> None:
        """The first write opens the file. With `whole_lines`, it first terminates a line that a crash truncated."""
        self._path, self._backup = path, backup or older(path)
        self._limit_bytes, self._whole_lines = limit_bytes, whole_lines
        self._fd: int | None = None
        self._size_bytes = 0

    def write(self, data: bytes) -> bool:
        """Append `data` and return whether it was written. After an I/O error, the next write reopens the file."""
        try:
            fd = self._open() if self._fd is None else self._fd
            if self._size_bytes and self._size_bytes + len(data) > self._limit_bytes:
                self.close()
                fd = self._fd = _rotate(self._path, self._backup)
                self._size_bytes = 0
            self._size_bytes += len(data)
            while data:
                data = data[os.write(fd, data) :]
        except OSError:
            self.close()
            return False
        return True

    def close(self) -> None:
        """Close the file, ignoring I/O errors."""
        if self._fd is not None:
            fd, self._fd = self._fd, None
            with suppress(OSError):
                os.close(fd)

    def _open(self) -> int:
        self._path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        fd = self._fd = _opened(self._path)
        self._size_bytes = os.fstat(fd).st_size
        if self._whole_lines and self._size_bytes and os.pread(fd, 1, self._size_bytes - 1) != b"\n":
            self._size_bytes += os.write(fd, b"\n")
        return fd


def _rotate(path: Path, backup: Path) -> int:
    """Rename a log to `backup` and return the descriptor of its empty replacement."""
    path.replace(backup)
    return _opened(path)


def _opened(path: Path) -> int:
    # Owner-only: runner output may contain parts of a prompt.
    return os.open(path, os.O_RDWR | os.O_APPEND | os.O_CREAT | os.O_CLOEXEC, 0o600)


def _is_open_on(descriptor: int, path: Path) -> bool:
    with suppress(OSError):
        return os.path.samestat(os.fstat(descriptor), path.stat())
    return False
