"""Tail a running node's log, reporting events and findings as they occur."""

import shlex
import time
from collections.abc import Callable
from datetime import UTC, datetime
from pathlib import Path

from exo_cli.engine.core.errors import BadDataError, UsageError
from exo_cli.engine.core.invariants.findings import Finding
from exo_cli.engine.core.protocol.log_format import BadLineError
from exo_cli.engine.core.replay.fold import Fold
from exo_cli.engine.log.reader import growing, segments_of
from exo_cli.engine.replay.query import Questions, Row
from exo_cli.engine.replay.source import Source, is_pipe, is_url, last_index

POLL_SECONDS = 0.1
# The number of existing records to show first, as in `tail -f`.
TOLD_BEFORE = 10


def follow(
    path: str,
    questions: Questions,
    on_finding: Callable[[Row], None],
    *,
    wait: Callable[[], None] = lambda: time.sleep(POLL_SECONDS),
) -> None:
    """Emit the last records (or those from `query.first`), then each new record until interrupted.

    A standalone file is followed until it is deleted. `wait` is called between polls.

    Raises:
        UsageError: the log is an upstream log, a pipe or a compressed segment.
        NotFoundError, BadDataError: see `replay`.
    """
    directory, files = _files_of(path)
    questions.settle(path, None)
    last_record_index = last_index(path)
    head_index = -1 if last_record_index is None else last_record_index
    questions.first = max(0, head_index + 1 - TOLD_BEFORE) if questions.first is None else questions.first
    fold = Fold(check=True)
    questions.begin(fold, None)
    reporter = _News(fold, head_index, on_finding)
    start_file = files[0] if directory is None else _beginning(segments_of(directory), questions.first)
    for line, size in growing(start_file, directory, lambda: _idle(fold, reporter, wait)):
        try:
            fold.feed(line, size)
        except BadLineError as error:
            raise BadDataError(f"{path} is invalid: {error}", f"exo replay {shlex.quote(path)}") from None
        reporter.tell()


def _files_of(path: str) -> tuple[Path | None, list[Path]]:
    if not (is_pipe(path) or is_url(path)):
        with Source(path) as source:
            if source.folder is not None or not (source.is_recording or source.is_packed):
                return source.folder, source.files
    raise UsageError(
        "--follow requires a native log directory or uncompressed log file", f"exo replay {shlex.quote(path)}"
    )


def _beginning(segments: list[Path], first: int) -> Path:
    """Return the newest segment that starts at or before record `first`. Every segment begins with a snapshot."""
    return next((segment for segment in reversed(segments) if int(segment.name[:20]) <= max(0, first)), segments[0])


def _idle(fold: Fold, news: "_News", wait: Callable[[], None]) -> None:
    """Advance the clock to report expired convergence deadlines, then wait for the next poll."""
    # The local wall clock is close enough to the node's for a one-minute deadline.
    fold.pass_time(datetime.fromtimestamp(time.clock_gettime(time.CLOCK_REALTIME), UTC))
    news.tell(is_end=True)
    wait()


class _News:
    """Report each finding when it starts and when it is resolved. Single-record findings are reported once."""

    def __init__(self, fold: Fold, head: int, on_finding: Callable[[Row], None]) -> None:
        """Subscribe to a fold's findings, ignoring those resolved before `head_index`."""
        self._is_caught_up = False
        self._fold, self._head, self._on_finding = fold, head, on_finding
        self._new: list[Row] = []
        fold.findings.on_news = self._hear

    def _hear(self, finding: Finding) -> None:
        self._new.append(finding.item())  # serialize now: the same record may resolve it

    def tell(self, *, is_end: bool = False) -> None:
        """Report pending findings once the replay has reached the head index or the current end of the log."""
        pending, self._new = self._new, []
        if not self._is_caught_up:
            if self._fold.state.index < self._head and not is_end:
                return
            self._is_caught_up = True
            active = [finding.item() for finding in self._fold.findings.lasting.values()]
            pending = [*active, *(finding for finding in pending if finding["until_index"] is not None)]
        for finding in pending:
            self._on_finding(finding)
