"""Find the records that begin and end a range of time."""

from datetime import UTC, datetime

from exo_cli.engine.core.errors import NotFoundError, UsageError
from exo_cli.engine.core.events import Record
from exo_cli.engine.core.protocol.log_format import SegmentHeader
from exo_cli.engine.log.reader import ScannedLine
from exo_cli.engine.replay.query import make_no_timestamps_error
from exo_cli.engine.replay.source import LogSource, SkipPolicy, is_pipe
from exo_cli.engine.system.filesystem.files import quote_path


def find_first_index(path: str, since: datetime) -> int | None:
    """Return the index of the first record at or after a time, or None if the log ends before it.

    Raises:
        UsageError: the log is a pipe, or has no timestamps.
    """
    _index_before, index_after = _find_boundary(path, since, equal_counts_as_after=True)
    return index_after


def find_last_index(path: str, until: datetime) -> int:
    """Return the index of the last record before the log's time first passes `until`.

    Raises:
        UsageError: the log is a pipe, or has no timestamps.
        NotFoundError: the log begins later.
    """
    index, _ = _find_boundary(path, until, equal_counts_as_after=False)
    if index is None:
        message = f"the log {path} has no record up to {until.isoformat(timespec='seconds')}"
        raise NotFoundError(message, f"exo replay {quote_path(path)} --events")
    return index


def _find_boundary(path: str, at: datetime, *, equal_counts_as_after: bool) -> tuple[int | None, int | None]:
    """Return the indexes of the records just before and just after a time, or None where there is no such record.

    `equal_counts_as_after` decides the side of a record at exactly that time. Unreadable lines are skipped.
    """
    if is_pipe(path):
        raise UsageError("a range of times requires a file, not a pipe", "exo replay --help")
    previous_index = None
    with LogSource(path) as source:
        if source.is_upstream:
            raise make_no_timestamps_error()
        for entry in source.iter_lines(SkipPolicy(skip_bad=True, skip_unknown=True)):
            line = entry.line if isinstance(entry, ScannedLine) else None
            if isinstance(line, Record):
                record_at = line.at if line.at.tzinfo else line.at.replace(tzinfo=UTC)
                is_after = record_at >= at if equal_counts_as_after else record_at > at
                if is_after:
                    return previous_index, line.index
                previous_index = line.index
            elif isinstance(line, SegmentHeader) and not line.timed:  # The records have only placeholder times.
                raise make_no_timestamps_error()
    return previous_index, None
