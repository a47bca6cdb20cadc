"""The line that says what a command is waiting for, once the terminal has been silent for too long."""

import threading
import time
from collections.abc import Callable
from contextlib import suppress
from typing import TextIO

from exo_cli.ui.table import truncate

SILENCE_SECONDS = 1.5
"""With the start-up of a command, this keeps a silence under two seconds."""
_POLL_SECONDS = 0.1
_MIN_WAIT_SECONDS = 3 * _POLL_SECONDS  # A shorter wait gets no notice, however long the silence.


class WaitNotice:
    """Draws `waiting for SUBJECT (N s)` from a thread, and erases it when the wait ends or other output follows."""

    def __init__(self, stream: TextIO, get_free_width: Callable[[], int]) -> None:
        """`get_free_width` returns the width of the cursor's line, or 0 while other output occupies it."""
        self._stream = stream
        self._get_free_width = get_free_width
        self._lock = threading.Lock()
        self._subject: str | None = None
        self._line = ""
        self._is_polling = False
        self._started_at = self._silent_since = time.monotonic()

    def set_subject(self, subject: str | None) -> None:
        """Start waiting for `subject`, or end the wait with None."""
        with self._lock:
            self._draw("")  # Erase the previous notice.
            self._subject = subject
            self._started_at = time.monotonic()  # This times the wait. The terminal's silence is timed separately.
            if subject is not None and not self._is_polling:
                self._is_polling = True
                threading.Thread(target=self._poll, daemon=True).start()

    def erase(self) -> None:
        """Erase the notice before other output, and restart the silence timer."""
        with self._lock:
            self._draw("")
            self._silent_since = time.monotonic()

    def _poll(self) -> None:
        """Redraw the notice once the terminal has been silent for long enough. Return when the wait ends."""
        while True:
            time.sleep(_POLL_SECONDS)
            with self._lock:
                now = time.monotonic()
                if self._subject is None:
                    self._is_polling = False
                    return
                waited_seconds = now - self._started_at
                is_due = now - self._silent_since >= SILENCE_SECONDS and waited_seconds >= _MIN_WAIT_SECONDS
                if not is_due:
                    continue
                if width := self._get_free_width():
                    line = f"waiting for {self._subject}"
                    if waited_seconds >= 1:
                        line += f" ({int(waited_seconds)} s)"
                    self._draw(truncate(line, width - 3))  # The echo of Ctrl-C must not wrap.

    def _draw(self, line: str) -> None:
        if line != self._line:
            self._line = line
            with suppress(OSError, ValueError):  # The terminal may have been closed.
                self._stream.write(f"\r\x1b[K{line}")
                self._stream.flush()
