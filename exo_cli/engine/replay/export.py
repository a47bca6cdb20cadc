"""Export all or part of a log to one file in the native format, optionally redacted.

Native lines are copied unchanged, and skipped records leave a gap. Upstream events get a placeholder time and author.
Those without an equivalent become a no-op VotersChanged record, which preserves the indexes.
"""

import sys
from collections.abc import Iterator
from compression import zstd
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import BinaryIO, cast

from exo_cli import __version__
from exo_cli.engine.core.errors import BadDataError, UsageError
from exo_cli.engine.core.events import Record, VotersChanged
from exo_cli.engine.core.hints import quote
from exo_cli.engine.core.protocol.log_format import (
    SegmentFooter,
    SegmentHeader,
    SegmentLine,
    encode_footer,
    encode_header,
    encode_record,
)
from exo_cli.engine.core.replay.fold import LogFold, UpstreamFold
from exo_cli.engine.core.replay.history import UNKNOWN_AUTHOR, IndexedEvent
from exo_cli.engine.core.replay.log_redaction import LogRedactor
from exo_cli.engine.core.replay.redaction import Redactor
from exo_cli.engine.core.replay.reports import TornTail
from exo_cli.engine.core.state import State
from exo_cli.engine.log.reader import check_outside_log_dir
from exo_cli.engine.log.sources import ZSTD_SUFFIX
from exo_cli.engine.replay.query import resolve_negative_indexes
from exo_cli.engine.replay.source import STANDARD_OUTPUT, LogSource, SkipPolicy, fold_source, iter_upstream_warnings
from exo_cli.engine.replay.time_range import Warn
from exo_cli.engine.store.catalogue import load_builtin_catalog
from exo_cli.engine.system.filesystem.files import check_new_file, open_atomic, quote_path
from exo_cli.engine.system.software.vocabulary import load_vocabulary

_MISMATCHED_HASH = "0" * 64
_DEFAULT_HEADER = SegmentHeader(
    version=__version__, cluster_id="", node_id=UNKNOWN_AUTHOR.node, base_index=-1, base_term=0, state_hash="", state={}
)


def create_redactor(alias_key: str = "") -> Redactor:
    """Return a redactor that keeps the names of models from the catalog's publishers."""
    public_entries = load_builtin_catalog().values()
    public_owners = {model_id.partition("/")[0] for entry in public_entries for model_id in entry.model_ids}
    return Redactor(load_vocabulary(), public_owners, alias_key)


def export_log(
    path: str,
    file: str,
    *,
    redact: bool,
    first: int | None = None,
    last: int | None = None,
    skip_policy: SkipPolicy,
    warn: Warn = lambda _message: None,
) -> tuple[int, TornTail | None]:
    """Write records `first` to `last` (negative counts from the end) to a new file.

    Return the number of events written and the omitted torn tail, if any. `warn` learns what an upstream log lacks.

    Raises:
        UsageError: the file already exists.
        FailedError: the file cannot be written.
        NotFoundError, BadDataError, UnavailableError: see `replay`.
    """
    if not file:
        raise UsageError("--export requires a file name", "exo replay LOG --export log.exo")
    _, first, last = resolve_negative_indexes(path, None, first, last)
    with LogSource(path) as source, _open_output(file) as stream:
        writer = ExportWriter(stream, LogRedactor(create_redactor()) if redact else None, first)
        fold = UpstreamExportFold(writer) if source.is_upstream else ExportFold(writer)
        if last is not None:
            fold.stop_at(last)
        fold_source(fold, source, skip_policy)
        if not writer.n_records:
            raise BadDataError(f"{path} has no records in the requested range", f"exo replay {quote(path)}")
    for warning in iter_upstream_warnings(fold, source):
        warn(warning)
    return writer.n_records, fold.torn_tail


@contextmanager
def _open_output(file: str) -> Iterator[BinaryIO]:
    """Open stdout for "-", or create a file, compressed if its name ends in .zst."""
    if file == STANDARD_OUTPUT:
        yield sys.stdout.buffer
        sys.stdout.buffer.flush()
        return
    path = Path(file)
    check_new_file(path, f"ls -l {quote_path(path)}")
    check_outside_log_dir(path)
    with open_atomic(path) as stream:
        if path.suffix != ZSTD_SUFFIX:
            yield stream
            return
        with zstd.ZstdFile(stream, "w", options={zstd.CompressionParameter.checksum_flag: 1}) as compressed_stream:
            yield cast("BinaryIO", compressed_stream)


@dataclass
class ExportWriter:
    """Write log lines from record `first` onward, optionally redacted.

    A line has `diverged` if its state hash differs from the replayed state's. A redacted export must show that too.
    """

    file: BinaryIO
    redaction: LogRedactor | None
    first: int | None
    n_records: int = 0
    has_header: bool = False

    @property
    def has_reached_range(self) -> bool:
        """Whether the export has begun. If `first` is set, not even a header is written until that record arrives."""
        return self.first is None or self.has_header

    def write_header(self, header: SegmentHeader, state: State, *, diverged: bool, is_replaced: bool) -> None:
        """Write a segment header, redacted if required.

        `diverged` means that the header's state hash does not match the replayed `state`, and `is_replaced` that the
        replay has taken the header's snapshot for its state.
        """
        if self.redaction is not None:
            header = self.redaction.redact_header(header, state, is_continued=self.has_header and not is_replaced)
            update = {"version": __version__}
            if diverged:  # A valid hash would hide the mismatch when the export is replayed.
                update["state_hash"] = _MISMATCHED_HASH
            header = header.model_copy(update=update)
        self.has_header = True
        self.file.write(encode_header(header))

    def write_closing(self, closing: SegmentFooter, *, diverged: bool) -> None:
        """Write a segment footer. If redacting, rehash the state, but write a wrong hash if the original `diverged`."""
        if self.redaction is not None:
            closing = self.redaction.redact_footer(closing)
            if diverged:
                closing = closing.model_copy(update={"state_hash": _MISMATCHED_HASH})
        self.file.write(encode_footer(closing))

    def write_record(self, record: Record, state: State, header_template: SegmentHeader) -> None:
        """Write a record unless it precedes `first`. An export without a header first gets a snapshot of `state`."""
        if self.first is not None and record.index < self.first:
            return
        if not self.has_header:
            snapshot = {"base_index": state.index, "base_term": state.term, "state": state.dump()}
            header = header_template.model_copy(update={**snapshot, "state_hash": state.hash(), "adopted_from": None})
            self.write_header(header, state, diverged=False, is_replaced=True)
        self.n_records += 1
        if self.redaction is not None:
            record = self.redaction.redact_record(record)
        self.file.write(encode_record(record))


class ExportFold(LogFold):
    """Replay a native log and copy its lines to an export."""

    def __init__(self, writer: ExportWriter) -> None:
        super().__init__()
        self._writer = writer
        self._last_header = _DEFAULT_HEADER

    def feed(self, line: SegmentLine, size: int = 0) -> None:
        """Apply a log line and export it if it is in range."""
        if isinstance(line, Record):
            # A record is written before it is applied, because a snapshot header needs the state that precedes it.
            if not self.is_done and line.index <= self._stop_index:
                self._writer.write_record(line, self.state, self._last_header)
            super().feed(line, size)
            if self._writer.redaction is not None and self._writer.has_header:
                self._writer.redaction.alias_derived_ids(line, self.state)
        else:
            self._feed_header_or_footer(line, size)

    def _feed_header_or_footer(self, line: SegmentHeader | SegmentFooter, size: int) -> None:
        """Apply a segment's header or footer (its closing line), and export the line if it is in range."""
        is_past_range = self.is_done  # An earlier line has reached the last index to export.
        is_in_range = self._writer.has_reached_range and not is_past_range
        had_hash_mismatch = self.diverged
        previous_hash = self.state.hash()
        super().feed(line, size)  # This sets `diverged` permanently if the line's state hash is wrong.
        is_first_hash_mismatch = self.diverged and not had_hash_mismatch
        if isinstance(line, SegmentHeader):
            self._last_header = line
            if is_in_range:
                is_replaced = self.state.hash() != previous_hash
                self._writer.write_header(line, self.state, diverged=is_first_hash_mismatch, is_replaced=is_replaced)
        elif is_in_range:
            self._writer.write_closing(line, diverged=is_first_hash_mismatch)


class UpstreamExportFold(UpstreamFold):
    """Replay an upstream log and export its events as native records."""

    def __init__(self, writer: ExportWriter) -> None:
        super().__init__()
        self._writer = writer
        self._header_template = _DEFAULT_HEADER.model_copy(update={"timed": False})
        self.add_observer(self._write_event)
        self.on_ignored_event = lambda _kind, _index, _size: self._write_noop()

    def skip_event(self, kind: str, *, unknown: bool) -> None:
        """Skip an unusable event and export a no-op record in its place."""
        self._write_noop()
        super().skip_event(kind, unknown=unknown)

    def _write_noop(self) -> None:
        noop = VotersChanged(voters=self.state.voters)
        self._write_event(self.state, IndexedEvent(self.state.index + 1, noop), 0)

    def _write_event(self, state: State, entry: IndexedEvent, _size: int) -> None:
        if self.is_window and not self._header_template.is_window:
            self._header_template = self._header_template.model_copy(update={"is_window": True})
        self._writer.write_record(entry.to_record(), state, self._header_template)
