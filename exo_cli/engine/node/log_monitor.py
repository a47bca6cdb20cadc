"""Detection of a full, read-only or hung disk under the event log, even while nothing is appended."""

import errno
import os
import tempfile
from pathlib import Path

import trio

from exo_cli.engine.core.health import ConditionKind
from exo_cli.engine.node.conditions import ConditionBoard
from exo_cli.engine.node.event_loop import EventLoop

PROBE_INTERVAL_SECONDS = 5.0
HUNG_AFTER_INTERVALS = 3
PROBE_BYTES = 16 << 10
RECOVERY_PROBE_BYTES = 1 << 20
"""A full disk must have this much room again, so that the condition does not flap."""
WRITE_ERROR_SECONDS = 10.0
"""How long a failed append counts although the probe succeeds. A node that is behind retries much more often."""
_MONITOR = "log"
_UNRELATED_ERRORS = frozenset({errno.EMFILE, errno.ENFILE, errno.ENOMEM})
"""These say nothing about the disk, and the log's own file is already open."""


def probe_directory(directory: Path, size_bytes: int) -> str:
    """Write an unsynced temporary file, which need not reach the disk. Return the error as text, or "" on success."""
    try:
        with tempfile.TemporaryFile(dir=directory) as file:
            file.write(os.urandom(size_bytes))  # A compressing file system would store zeros in no space.
    except OSError as error:
        if error.errno not in _UNRELATED_ERRORS:
            return error.strerror or str(error)
    return ""


class LogMonitor:
    """Reports `LOG_UNWRITABLE` while writes to the log's directory fail or hang."""

    def __init__(self, directory: Path, event_loop: EventLoop, board: ConditionBoard) -> None:
        self._directory = directory
        self._event_loop = event_loop
        self._board = board
        self._problem = ""

    async def run(self) -> None:
        """Probe the directory periodically, and report a probe that fails or hangs, or a recent failed append."""
        while True:
            await trio.sleep(PROBE_INTERVAL_SECONDS)
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._report_hang)
                size_bytes = RECOVERY_PROBE_BYTES if self._problem else PROBE_BYTES
                probe_error = await trio.to_thread.run_sync(
                    probe_directory, self._directory, size_bytes, abandon_on_cancel=True
                )
                nursery.cancel_scope.cancel()  # The probe has returned, so stop `_report_hang`.
            is_recent = trio.current_time() - self._event_loop.write_failed_at <= WRITE_ERROR_SECONDS
            append_error = self._event_loop.write_error if is_recent else ""
            self._report(probe_error or append_error)

    async def _report_hang(self) -> None:
        """Report the disk as hung, unless the probe returns and cancels this task first."""
        # With separate sleeps, a suspension of this process counts as only one interval.
        for _ in range(HUNG_AFTER_INTERVALS):
            await trio.sleep(PROBE_INTERVAL_SECONDS)
        self._report("the disk does not respond")

    def _report(self, problem: str) -> None:
        self._problem = problem
        detail = f"{problem} ({self._directory})"
        subject = "deleted" if problem == os.strerror(errno.ENOENT) else ""
        conditions = [self._board.build(ConditionKind.LOG_UNWRITABLE, detail, subject=subject)] if problem else []
        self._board.report(_MONITOR, *conditions)
