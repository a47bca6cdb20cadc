"""Growth: the lines of a log while a node writes it, as they come, across rotations and restarts.

Nothing is locked and nothing waited for but the next line: what is read is what the disk holds.

Reading a log from one end to the other, in constant memory: a file, a folder of segments, or a stream.

It judges what a crash left and what is damage (the package's words say how), and never writes. Whether the records
follow one another is not judged here: a reader may want to show a log with a gap.
"""

import io
import os
import re
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import BinaryIO, NamedTuple

from exo_cli.engine.core.errors import BadDataError, NotFoundError, UsageError
from exo_cli.engine.core.events import Record
from exo_cli.engine.core.protocol.log_format import (
    LINE_LIMIT_BYTES,
    BadLineError,
    Closing,
    Header,
    Line,
    NewerFormatError,
    UnknownEventError,
    decode_line,
    decode_lines,
)
from exo_cli.engine.log.sources import PACKED, open_source, reading
from exo_cli.engine.system.files import shown, unwritable
from exo_cli.engine.system.installation import upgrade_command

_BEGINNINGS = (b'{"index":', b'{"kind":"')
_HEADER_BEGINNING = b'{"kind":"exo-log"'
# No text in a record can look like this: JSON escapes its quotes.
_SEAL = re.compile(rb',"crc":"[0-9a-f]{8}"\}')
_NEWLINE = 10
_HOLE = b"\0" * 8
_PIECE_BYTES = 1 << 20
_LINES_AT_ONCE = 32
# What has no header or record among so many lines, or so many bytes, is no log, and may be a device without an end.
_SKIPPED_LINES, _SKIPPED_BYTES = 100_000, LINE_LIMIT_BYTES


class Entry(NamedTuple):
    """A line of the log and where it stands: line numbers count from 1, offsets in bytes from the file's start."""

    line: Line
    number: int
    offset: int
    path: str
    size: int


class Skipped(NamedTuple):
    """A line that was passed over because the caller asked for it. `unknown`: whole, but of an unknown event type."""

    path: str
    number: int
    offset: int
    reason: str
    unknown: bool


class Torn(NamedTuple):
    """What a crash left at the end: `bytes` from `offset` on are no record (none when just a newline is missing)."""

    path: str
    offset: int
    bytes: int

    def __str__(self) -> str:
        """The warning, in one line."""
        if self.bytes:
            return f"the end of {self.path} is torn: {self.bytes} bytes from byte {self.offset} on are no whole record"
        return f"the end of {self.path} is torn: something is missing at byte {self.offset}"


Seen = Entry | Skipped | Torn


class Start(NamedTuple):
    """Where a pass begins that does not begin at the beginning: behind a line, whose number and record are these."""

    path: str
    offset: int
    number: int
    record: int


def segments_of(folder: Path) -> list[Path]:
    """The segments in a folder, oldest first, packed ones (`.log.zst`) among them; of two of one name the plain one."""
    found = (path for path in folder.iterdir() if re.fullmatch(r"[0-9]{20}\.log(\.zst)?", path.name))
    return list({path.name[:20]: path for path in sorted(found, reverse=True)}.values())[::-1]


def size_bytes(folder: Path) -> int:
    """What the segments in a folder take. One that goes away meanwhile takes nothing."""
    sizes = 0
    for path in segments_of(folder):
        with suppress(FileNotFoundError):
            sizes += path.stat().st_size
    return sizes


def refuse_beside_segments(target: Path) -> None:
    """Raises UsageError where a file would lie among the segments of a log, FailedError where nobody may look."""
    folder = target.absolute().parent
    try:
        is_log = folder.is_dir() and bool(segments_of(folder))
    except OSError as error:
        raise unwritable(target, error.strerror or str(error)) from None
    if is_log:
        raise UsageError(
            f"{shown(folder)} is the folder of an event log, and nothing else belongs there", "exo replay --help"
        )


def scan(
    source: Path | BinaryIO,
    name: str = "<stdin>",
    *,
    skip_bad: bool = False,
    skip_unknown: bool = False,
    start: Start | None = None,
) -> Iterator[Seen]:
    """Headers, records and closings in order; `Torn` at the end if there is a torn tail; `Skipped` if asked to skip.

    `source` is a file, a folder of segments (a header for each), or a binary stream, called `name`. Files may be zstd.
    Of files, what is before `start` is passed over unseen.

    Raises:
        NotFoundError: no such file, or a folder without segments.
        BadDataError: damage, an unknown event, a newer format, no log at all; what came before has been yielded.
    """
    if not isinstance(source, Path):
        with reading(name):
            yield from _Scan(source, name, skip_bad=skip_bad, skip_unknown=skip_unknown).run()
        return
    paths = segments_of(source) if source.is_dir() else [source]
    if not paths:
        raise NotFoundError(f"there is no log in {source}", f"ls {shown(source)}")
    for path in paths if start is None else paths[paths.index(Path(start.path)) :]:
        with _opened(path) as file:
            newest = path == paths[-1]
            one = _Scan(file, str(path), newest=newest, skip_bad=skip_bad, skip_unknown=skip_unknown)
            one.is_file = True
            if start is not None and start.path == str(path):
                one.begin_at(start)
            with reading(str(path)):
                yield from one.run()


def _opened(path: Path) -> io.BufferedReader:
    packed = path.with_name(path.name + PACKED)
    try:
        return open_source(path)
    except NotFoundError:
        if not packed.exists():
            raise
        return open_source(packed)  # it was packed since somebody looked


class _Scan:
    """One pass over one segment."""

    def __init__(
        self, stream: BinaryIO, path: str, *, newest: bool = True, skip_bad: bool = False, skip_unknown: bool = False
    ) -> None:
        self.stream = stream
        self.path = path
        self.newest = newest
        self.skip_bad = skip_bad
        self.skip_unknown = skip_unknown
        self.is_file = False
        self.is_over = False
        self.fault: Exception | None = None
        self.number = 0
        self.offset = 0
        self.last: Line | None = None

    def begin_at(self, start: Start) -> None:
        """Pass over what is before."""
        passed = self.stream.seek(start.offset) if self.stream.seekable() else 0
        while passed < start.offset and (piece := self.stream.read(min(_PIECE_BYTES, start.offset - passed))):
            passed += len(piece)
        self.offset, self.number = start.offset, start.number
        self.last = Closing(index=start.record, term=0, state_hash="")

    def run(self) -> Iterator[Seen]:
        """The segment's lines."""
        # A log has a million of them, so where it is, is put down only for those that need a closer look.
        path, new, number, offset, last = self.path, tuple.__new__, self.number, self.offset, self.last
        raws, tail = self._read(), b"" if last is None else b"\n"
        while raws:
            following: list[bytes] | None = None
            for left, raw, line in zip(range(len(raws) - 1, -1, -1), raws, decode_lines(raws), strict=True):
                number += 1
                if last is None or isinstance(line, BadLineError):
                    self.number, self.offset = number, offset
                    following = self._read() if not left and isinstance(line, BadLineError) else None
                    yield from self._look_at(raw, line, is_last=following == [])
                    last = self.last
                else:
                    last = self.last = line
                    yield new(Entry, (line, number, offset, path, len(raw)))
                tail = b"\n" if isinstance(line, BadLineError) else raw
                offset += len(raw)
            raws = self._read() if following is None else following
        if not tail.endswith(b"\n") and (self.newest or not tail):
            yield Torn(path, offset, 0)

    def _read(self) -> list[bytes]:
        """The next lines: of a file several, unless they are long; of a stream, which may keep one waiting, one."""
        if self.fault is not None:
            raise self.fault
        lines, room = list[bytes](), _PIECE_BYTES if self.is_file else 1
        try:
            while room > 0 and len(lines) < _LINES_AT_ONCE and not self.is_over:
                if not (raw := self.stream.readline(LINE_LIMIT_BYTES)):
                    break
                lines.append(raw)
                room -= len(raw)
                # A line without an end is the last, also when the rest of it is written a moment later.
                self.is_over = raw[-1] != _NEWLINE and len(raw) < LINE_LIMIT_BYTES
        except (OSError, BadDataError) as error:
            if not lines:
                raise
            self.fault = error  # what came before it comes first
        return lines

    def _look_at(self, raw: bytes, line: Line | BadLineError, *, is_last: bool) -> Iterator[Seen]:
        """A line that is the first, or a bad one."""
        if not isinstance(line, BadLineError) and (isinstance(line, Header) or self.skip_bad):
            self.last = line
            yield Entry(line, self.number, self.offset, self.path, len(raw))
            return
        none = BadLineError("a segment begins with a header, and this is none")
        yield from self._bad(raw, line if isinstance(line, BadLineError) else none, is_last=is_last)

    def _bad(self, raw: bytes, error: BadLineError, *, is_last: bool) -> Iterator[Seen]:
        if isinstance(error, UnknownEventError):
            if not self.skip_unknown:
                raise self._refusal(
                    f"cannot be used: {error}", f"exo replay --skip-unknown {shown(self.path)}"
                ) from None
            yield Skipped(self.path, self.number, self.offset, str(error), unknown=True)
            return
        if isinstance(error, NewerFormatError):
            raise self._refusal(f"cannot be used: {error}", upgrade_command()) from None
        written = raw.rstrip(b"\0")
        if is_last and self.newest:
            if len(written) < len(raw) and (whole := self._whole(written)):
                self.last = whole
                yield Entry(whole, self.number, self.offset, self.path, len(written))
                yield self._torn(len(written), len(raw) - len(written))
                return
            if self._is_torn(raw, written):
                yield self._torn(0, len(raw))
                return
        if self.last is None and (self.number > _SKIPPED_LINES or self.offset > _SKIPPED_BYTES):
            raise BadDataError(
                f"{self.path} holds no event log: nothing in {self.number} lines is one", "exo replay --help"
            )
        if not self.skip_bad:
            raise self._refusal(f"is damaged: {error}", f"exo replay --skip-bad {shown(self.path)}") from None
        yield Skipped(self.path, self.number, self.offset, str(error), unknown=False)

    def _whole(self, written: bytes) -> Line | None:
        """The line in front of zeros, if it is whole and its newline may be what became the first zero."""
        try:
            line = decode_line(written)
        except BadLineError:
            return None
        return line if self.last or isinstance(line, Header) else None

    def _is_torn(self, raw: bytes, written: bytes) -> bool:
        beginnings = _BEGINNINGS if self.last else (_HEADER_BEGINNING,)
        start = written[: len(_HEADER_BEGINNING)].split(b"\0", 1)[0]
        if not any(start.startswith(beginning[: len(start)]) for beginning in beginnings):
            return False
        seal = _SEAL.search(written)
        if raw[-1] != _NEWLINE:
            return seal is None
        return _HOLE in raw and (seal is None or seal.end() == len(raw) - 1)

    def _torn(self, kept: int, lost: int = 0) -> Torn:
        return Torn(self.path, self.offset + kept, lost)

    def _refusal(self, verdict: str, *hints: str) -> BadDataError:
        details: dict[str, object] = {"path": self.path, "line": self.number, "byte": self.offset}
        match self.last:
            case None:
                what = "the header"
            case Header(base_index=index) | Record(index=index) | Closing(index=index):
                what = f"record {index + 1}"
                details["record"] = index + 1
        place = f"{self.path}: {what} (line {self.number}, byte {self.offset})"
        return BadDataError(f"{place} {verdict}", *hints, details=details)


_TAIL_CHUNK_BYTES = 1 << 16


def growing(path: Path, folder: Path | None, idle: Callable[[], None]) -> Iterator[tuple[Line, int]]:
    """Each line from the beginning of a segment on, with its bytes; then those of the next ones. `idle` waits for more
    and is called between two looks. A single file (no `folder`) ends when it is gone.

    Raises:
        BadDataError: a line that is whole and none of ours.
        OSError: it cannot be read.
    """
    current: Path | None = path
    while current is not None:
        raws = _packed(current) if current.suffix == PACKED else _lines(current, folder, idle)
        for number, raw in enumerate(raws, 1):
            try:
                yield decode_line(raw), len(raw)
            except BadLineError as error:
                place = f"{current}: line {number}"
                raise BadDataError(f"{place} is damaged: {error}", f"exo replay --skip-bad {shown(current)}") from None
        current = None if folder is None else _next(current, folder, idle)


def _next(current: Path, folder: Path, idle: Callable[[], None]) -> Path:
    """The segment after one; after a restart of the log, the only one."""
    while not (found := segments_of(folder)):
        idle()
    return next((each for each in found if _is_newer(each, current)), found[-1])


def _is_newer(segment: Path, than: Path) -> bool:
    """By what they begin with: one may have been packed meanwhile."""
    return segment.name[:20] > than.name[:20]


def _packed(path: Path) -> Iterator[bytes]:
    """The lines of a closed segment."""
    with open_source(path) as file:
        while line := file.readline(LINE_LIMIT_BYTES + 1):
            yield line


def _lines(path: Path, folder: Path | None, idle: Callable[[], None]) -> Iterator[bytes]:
    """Whole lines; what is longer than a line may be comes as it is."""
    with path.open("rb", buffering=0) as file:
        offset, begun, is_last_look = 0, b"", False
        while True:
            piece = os.pread(file.fileno(), _TAIL_CHUNK_BYTES, offset + len(begun))
            begun += piece
            *whole, begun = begun.split(b"\n")
            for line in whole:
                offset += len(line) + 1
                yield line + b"\n"
            if len(begun) > LINE_LIMIT_BYTES:
                yield begun
            if piece:
                continue
            if is_last_look:
                return
            # It is read again: a node cuts off what is no whole line when it starts.
            begun, is_last_look = b"", _is_over(path, folder, os.fstat(file.fileno()).st_ino)
            if not is_last_look:
                idle()


def _is_over(path: Path, folder: Path | None, inode: int) -> bool:
    """Whether nothing more comes to a file: it is no longer there, or a newer one is."""
    with suppress(OSError):
        newer = folder is not None and any(_is_newer(each, path) for each in segments_of(folder))
        return newer or path.stat().st_ino != inode
    return True
