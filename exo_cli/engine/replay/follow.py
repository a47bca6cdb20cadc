"""Following: the log of a running node, told as it grows, and what goes wrong in it as soon as that can be said."""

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
# As `tail -f`: so much of what was there before.
TOLD_BEFORE = 10


def follow(
    path: str,
    questions: Questions,
    on_finding: Callable[[Row], None],
    *,
    wait: Callable[[], None] = lambda: time.sleep(POLL_SECONDS),
) -> None:
    """Tell of the last records (or those from `questions.first` on), then of each that comes, until interrupted. Of a
    file that is no node's: until it is gone. `wait` passes the time between two looks.

    Raises:
        UsageError: what does not grow: a recording, a pipe, a packed segment.
        NotFoundError, BadDataError: see `replay`.
    """
    folder, files = _files_of(path)
    questions.settle(path, None)
    known = last_index(path)
    head = -1 if known is None else known
    questions.first = max(0, head + 1 - TOLD_BEFORE) if questions.first is None else questions.first
    fold = Fold(check=True)
    questions.begin(fold, None)
    news = _News(fold, head, on_finding)
    begin = files[0] if folder is None else _beginning(segments_of(folder), questions.first)
    for line, size in growing(begin, folder, lambda: _idle(fold, news, wait)):
        try:
            fold.feed(line, size)
        except BadLineError as error:
            raise BadDataError(f"{path} cannot be used: {error}", f"exo replay {shlex.quote(path)}") from None
        news.tell()


def _files_of(path: str) -> tuple[Path | None, list[Path]]:
    if not (is_pipe(path) or is_url(path)):
        with Source(path) as source:
            if source.folder is not None or not (source.is_recording or source.is_packed):
                return source.folder, source.files
    raise UsageError("only the log that a node of exo writes can be followed", f"exo replay {shlex.quote(path)}")


def _beginning(segments: list[Path], first: int) -> Path:
    """The newest segment whose first record is not behind this one: each begins with a whole state."""
    return next((each for each in reversed(segments) if int(each.name[:20]) <= max(0, first)), segments[0])


def _idle(fold: Fold, news: "_News", wait: Callable[[], None]) -> None:
    """Nothing came: time has passed all the same, and what had to settle in it has not."""
    # The node's clock, or nearly: it says when a deadline of a minute is over.
    fold.pass_time(datetime.fromtimestamp(time.clock_gettime(time.CLOCK_REALTIME), UTC))
    news.tell(is_end=True)
    wait()


class _News:
    """Findings, told once when they begin and once when they end; what is wrong at one point alone, once."""

    def __init__(self, fold: Fold, head: int, on_finding: Callable[[Row], None]) -> None:
        """What was over before `head` is not told."""
        self._is_caught_up = False
        self._fold, self._head, self._on_finding = fold, head, on_finding
        self._new: list[Row] = []
        fold.findings.on_news = self._hear

    def _hear(self, finding: Finding) -> None:
        self._new.append(finding.item())  # as it is now: it may be over with the same record

    def tell(self, *, is_end: bool = False) -> None:
        """What is new since the last time. `is_end`: there is no more at the moment."""
        new, self._new = self._new, []
        if not self._is_caught_up:
            if self._fold.state.index < self._head and not is_end:
                return
            self._is_caught_up = True
            lasting = [each.item() for each in self._fold.findings.lasting.values()]
            new = [*lasting, *(each for each in new if each["until_index"] is not None)]
        for each in new:
            self._on_finding(each)
