"""Find the records that begin and end a range of time in a log file."""

import time
from collections.abc import Callable, Iterator
from datetime import UTC, datetime

from exo_cli.engine.core.errors import NotFoundError, UsageError
from exo_cli.engine.core.protocol.log_format import SegmentHeader
from exo_cli.engine.log.reader import ScannedLine, read_blocks
from exo_cli.engine.log.times import Stamp, TimeBoundary, find_end, find_start, read_stamps
from exo_cli.engine.replay.source import LogSource, SkipPolicy, is_pipe
from exo_cli.engine.system.filesystem.files import quote_path

_BLOCK_BYTES = 1 << 20

Warn = Callable[[str], None]
"""Receives a warning that the log's clock leaves a boundary in doubt."""


def locate_start(path: str, since: datetime, warn: Warn) -> TimeBoundary:
    """Return where the records from a time onward begin. Raises UsageError for a pipe or a log without times."""
    boundary = find_start(_iter_stamps(path), since, read_clock())
    if boundary.doubt:
        warn(boundary.doubt)
    return boundary


def locate_end(path: str, until: datetime, warn: Warn) -> TimeBoundary:
    """Return where the records up to a time end. Raises UsageError for a pipe or a log without times."""
    boundary = find_end(_iter_stamps(path), until, read_clock())
    if boundary.doubt:
        warn(boundary.doubt)
    return boundary


def find_last_index(path: str, until: datetime, warn: Warn) -> int:
    """Like `locate_end`, but return the index of the last record. Raises NotFoundError if the log begins later."""
    index = locate_end(path, until, warn).last_index
    if index is None:
        message = f"the log {path} has no record up to {until.isoformat(timespec='seconds')}"
        raise NotFoundError(message, f"exo replay {quote_path(path)} --events")
    return index


def read_clock() -> datetime:
    """Return the current time, which tells the records that are dated in the future."""
    return datetime.fromtimestamp(time.time(), UTC)  # noqa: TID251 - the records have wall-clock times


def make_no_timestamps_error() -> UsageError:
    """Build the error for a time in a query about a log without timestamps."""
    return UsageError("upstream exo logs have no timestamps: use a record index", "exo replay --help")


def _iter_stamps(path: str) -> Iterator[Stamp]:
    if is_pipe(path):
        raise UsageError("a range of times requires a file, not a pipe", "exo replay --help")
    with LogSource(path) as source:
        if source.is_upstream:
            raise make_no_timestamps_error()
        entries = source.iter_lines(SkipPolicy(skip_bad=True, skip_unknown=True))
        first_line = next((entry.line for entry in entries if isinstance(entry, ScannedLine)), None)
        if isinstance(first_line, SegmentHeader) and not first_line.timed:  # The times are only placeholders.
            raise make_no_timestamps_error()
        for file in source.files:
            for block in read_blocks(file, _BLOCK_BYTES):
                yield from read_stamps(block)
