"""Tail a running node's log, reporting events and findings (violated invariants) as they occur."""

import time
from collections.abc import Callable
from datetime import UTC, datetime
from pathlib import Path

from exo_cli.engine.core.errors import BadDataError, UsageError
from exo_cli.engine.core.hints import quote
from exo_cli.engine.core.invariants.findings import Finding, FindingJson
from exo_cli.engine.core.protocol.log_format import BadLineError
from exo_cli.engine.core.replay.fold import LogFold
from exo_cli.engine.log.reader import list_segments, segment_first_index, tail_log
from exo_cli.engine.replay.query import ReplayQuery
from exo_cli.engine.replay.source import LogSource, is_pipe, is_url, read_last_index

POLL_SECONDS = 0.1
# The number of existing records to show first, as in `tail -f`.
BACKLOG_RECORDS = 10


def follow_log(
    path: str,
    query: ReplayQuery,
    on_finding: Callable[[FindingJson], None],
    *,
    wait: Callable[[], None] = lambda: time.sleep(POLL_SECONDS),
) -> None:
    """Emit the last records (or those from `query.first`), then each new record until interrupted.

    Records go to `query.on_event`. A standalone file is followed until it is deleted. `wait` is called between polls.

    Raises:
        UsageError: the log is an upstream log, a pipe or a compressed segment.
        NotFoundError, BadDataError: see `replay`.
    """
    directory, files = _locate_followable_log(path)
    query.resolve_indexes(path, at=None)
    last_record_index = read_last_index(path)
    head_index = -1 if last_record_index is None else last_record_index
    if query.first is None:
        query.first = max(0, head_index + 1 - BACKLOG_RECORDS)

    fold = LogFold(check=True)
    query.attach(fold, at=None)
    reporter = _FindingReporter(fold, head_index, on_finding)
    # A log without a directory is a single file.
    start_file = files[0] if directory is None else _find_start_segment(list_segments(directory), query.first)
    for line, size in tail_log(start_file, directory, wait=lambda: _on_idle(fold, reporter, wait)):
        try:
            fold.feed(line, size)
        except BadLineError as error:
            raise BadDataError(f"{path} is invalid: {error}", f"exo replay {quote(path)}") from None
        reporter.flush()


def _locate_followable_log(path: str) -> tuple[Path | None, list[Path]]:
    """Return a log's directory, if it has one, and its files. Raises UsageError if it cannot be tailed."""
    if is_pipe(path) or is_url(path):
        raise _cannot_follow_error(path)
    with LogSource(path) as source:
        is_plain_native_log = not source.is_upstream and not source.is_encoded
        if source.directory is not None or is_plain_native_log:
            return source.directory, source.files
    raise _cannot_follow_error(path)


def _cannot_follow_error(path: str) -> UsageError:
    message = "--follow requires a native log directory or uncompressed log file in UTF-8 without a BOM"
    return UsageError(message, f"exo replay {quote(path)}")


def _find_start_segment(segments: list[Path], first: int) -> Path:
    """Return the newest segment that starts at or before record `first`. Every segment begins with a snapshot."""
    for segment in reversed(segments):
        if segment_first_index(segment) <= max(0, first):
            return segment
    return segments[0]


def _on_idle(fold: LogFold, reporter: _FindingReporter, wait: Callable[[], None]) -> None:
    """Advance the clock to report expired convergence deadlines, then wait for the next poll."""
    # The local wall clock is close enough to the node's for a one-minute deadline.
    fold.advance_time(datetime.fromtimestamp(time.clock_gettime(time.CLOCK_REALTIME), UTC))
    reporter.flush(at_eof=True)
    wait()


class _FindingReporter:
    """Report each finding when it starts and when it is resolved. Single-record findings are reported once."""

    def __init__(self, fold: LogFold, head_index: int, on_finding: Callable[[FindingJson], None]) -> None:
        """Subscribe to a fold's findings, ignoring those resolved before `head_index`."""
        self._is_caught_up = False
        self._fold = fold
        self._head_index = head_index
        self._on_finding = on_finding
        self._pending: list[FindingJson] = []
        fold.findings.on_change = self._enqueue_finding

    def _enqueue_finding(self, finding: Finding) -> None:
        self._pending.append(finding.to_dict())  # serialize now: the same record may resolve it

    def flush(self, *, at_eof: bool = False) -> None:
        """Empty the queue of findings. Report them, unless the replay is still catching up on old records."""
        queued = self._pending
        self._pending = []
        if self._is_caught_up:
            to_report = queued
        elif at_eof or self._fold.state.index >= self._head_index:  # The replay has just caught up.
            self._is_caught_up = True
            # Nothing has been reported so far, so include the active findings that began in old records.
            active = [finding.to_dict() for finding in self._fold.findings.active.values()]
            # Only a resolved finding has an `until_index`.
            just_resolved = [finding for finding in queued if finding["until_index"] is not None]
            to_report = active + just_resolved
        else:
            return
        for finding in to_report:
            self._on_finding(finding)
