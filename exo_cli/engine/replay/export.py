"""Export all or part of a log to one file in the native format, optionally redacted.

Native lines are copied unchanged, and skipped records leave a gap. Upstream events get a placeholder time and author.
Those without an equivalent become a no-op VotersChanged record, which preserves the indexes.
"""

import shlex
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import BinaryIO, cast

import zstandard

from exo_cli import __version__
from exo_cli.engine.core.errors import BadDataError, UsageError
from exo_cli.engine.core.events import Record, VotersChanged
from exo_cli.engine.core.history import NOBODY, Placed
from exo_cli.engine.core.protocol.log_format import Closing, Header, Line, encode_closing, encode_header, encode_record
from exo_cli.engine.core.replay.fold import Fold, RecordingFold
from exo_cli.engine.core.replay.redaction import Redaction
from exo_cli.engine.core.state import State
from exo_cli.engine.log.reader import refuse_beside_segments
from exo_cli.engine.log.sources import PACKED
from exo_cli.engine.replay.query import from_the_end
from exo_cli.engine.replay.source import STANDARD_INPUT, Lenient, Source, fold_source
from exo_cli.engine.system.files import refuse_existing, shown, whole_file

_OTHER_HASH = "0" * 64
_NO_HEADER = Header(
    version=__version__, cluster_id="", node_id=NOBODY.node, base_index=-1, base_term=0, state_hash="", state={}
)


def export(
    path: str, file: str, *, redact: bool, first: int | None = None, last: int | None = None, lenient: Lenient
) -> dict[str, object]:
    """Write records `first` to `last` (negative counts from the end) to a new file.

    Return the number of "events" written and the omitted "torn_tail", if any.

    Raises:
        UsageError: the file already exists.
        FailedError: the file cannot be written.
        NotFoundError, BadDataError, UnavailableError: see `replay`.
    """
    if not file:
        raise UsageError("--export requires a file name", "exo replay LOG --export log.exo")
    _, first, last = from_the_end(path, None, first, last)
    with Source(path) as source, _opened(file) as stream:
        writer = Lines(stream, Redaction() if redact else None, first)
        fold = CopyingRecordingFold(writer) if source.is_recording else CopyingFold(writer)
        if last is not None:
            fold.stop_at(last)
        fold_source(fold, source, lenient)
        if not writer.records:
            raise BadDataError(f"{path} has no records in the requested range", f"exo replay {shlex.quote(path)}")
    return {"events": writer.records, "torn_tail": fold.torn_tail}


@contextmanager
def _opened(file: str) -> Iterator[BinaryIO]:
    """Open stdout for "-", or create a file, compressed if its name ends in .zst."""
    if file == STANDARD_INPUT:
        yield sys.stdout.buffer
        sys.stdout.buffer.flush()
        return
    path = Path(file)
    refuse_existing(path, f"ls -l {shown(path)}")
    refuse_beside_segments(path)
    with whole_file(path) as stream:
        if path.suffix != PACKED:
            yield stream
            return
        with zstandard.ZstdCompressor(write_checksum=True).stream_writer(stream, closefd=False) as compressed_stream:
            yield cast("BinaryIO", compressed_stream)


@dataclass
class Lines:
    """Write log lines from record `first` onward, optionally redacted."""

    file: BinaryIO
    redaction: Redaction | None
    first: int | None
    records: int = 0
    has_begun: bool = False

    def header(self, header: Header, state: State, *, diverged: bool) -> None:
        """Write a segment header. Redaction recomputes the state hash but preserves a mismatch."""
        if self.redaction is not None:
            header = self.redaction.header(header, state)
            header = header.model_copy(
                update={"version": __version__, **({"state_hash": _OTHER_HASH} if diverged else {})}
            )
        self.has_begun = True
        self.file.write(encode_header(header))

    def closing(self, closing: Closing, state: State, *, diverged: bool) -> None:
        """Write a segment's closing line. Redaction recomputes the state hash but preserves a mismatch."""
        if self.redaction is not None:
            state_hash = _OTHER_HASH if diverged else self.redaction.state(state).hash()
            closing = closing.model_copy(update={"state_hash": state_hash})
        self.file.write(encode_closing(closing))

    def record(self, record: Record, state: State, like: Header) -> None:
        """Write a record if it is in range, preceded by a header with `state` if none was written yet."""
        if self.first is not None and record.index < self.first:
            return
        if not self.has_begun:
            base = {"base_index": state.index, "base_term": state.term, "state": state.dump()}
            base_header = like.model_copy(update={**base, "state_hash": state.hash(), "adopted_from": None})
            self.header(base_header, state, diverged=False)
        self.records += 1
        self.file.write(encode_record(record if self.redaction is None else self.redaction.record(record)))


class CopyingFold(Fold):
    """Replay a native log and copy its lines to an export."""

    def __init__(self, lines: Lines) -> None:
        """Start from an empty state and export to `writer`."""
        super().__init__()
        self._lines, self._header_before = lines, _NO_HEADER

    def feed(self, line: Line, size: int = 0) -> None:
        """Apply a log line and export it if it is in range."""
        if isinstance(line, Record):
            if not self.is_done and line.index <= self._stop_index:
                self._lines.record(line, self.state, self._header_before)
            super().feed(line, size)
            return
        was_done, had_diverged = self.is_done, self.diverged
        super().feed(line, size)
        diverged = self.diverged and not had_diverged
        if isinstance(line, Header):
            self._header_before = line
        if was_done or not (self._lines.has_begun or self._lines.first is None):
            return
        if isinstance(line, Header):
            self._lines.header(line, self.state, diverged=diverged)
        else:
            self._lines.closing(line, self.state, diverged=diverged)


class CopyingRecordingFold(RecordingFold):
    """Replay an upstream log and export its events as native records."""

    def __init__(self, lines: Lines) -> None:
        """Start from an empty state and export to `writer`."""
        super().__init__()
        self._lines, self._like = lines, _NO_HEADER.model_copy(update={"timed": False})
        self.watch(self._put)
        self.on_counted = lambda _kind, _index, _size: self._fill()

    def pass_over(self, *, unknown: bool) -> None:
        """Skip an unusable event and export a no-op record in its place."""
        self._fill()
        super().pass_over(unknown=unknown)

    def _fill(self) -> None:
        noop = VotersChanged(voters=self.state.voters)
        self._put(self.state, Placed(self.state.index + 1, noop), 0)

    def _put(self, state: State, placed: Placed, _size: int) -> None:
        self._lines.record(placed.record(), state, self._like)
