"""Keep a held Ctrl-C from ending a session."""

import signal
from collections.abc import Iterator
from contextlib import contextmanager


class InterruptGate:
    """A SIGINT handler that raises KeyboardInterrupt only while it is open, and closes when it does.

    Further presses are dropped, so they cannot interrupt the cleanup after the first.
    """

    def __init__(self) -> None:
        self.is_open = False

    @contextmanager
    def install(self) -> Iterator[None]:
        previous_handler = signal.signal(signal.SIGINT, self._handle_signal)
        try:
            yield
        finally:
            self.is_open = False
            signal.signal(signal.SIGINT, previous_handler)

    def _handle_signal(self, _signal_number: int, _frame: object) -> None:
        if self.is_open:
            self.is_open = False
            raise KeyboardInterrupt
