"""Name what the main thread is waiting for, so that the CLI can show it on a terminal if the wait is long."""

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager

_listener: Callable[[str | None], None] | None = None
_is_waiting = False


def set_wait_listener(listener: Callable[[str | None], None] | None) -> None:
    """Call `listener` with the subject of each wait when it starts, and with None when it ends."""
    global _listener
    _listener = listener


@contextmanager
def waiting_for(subject: str) -> Iterator[None]:
    """Tell the wait listener that the main thread waits for `subject` while the block or decorated function runs.

    Nested waits and those of other threads are not reported. The block must not read from the terminal.
    """
    global _is_waiting
    listener = _listener
    if listener is None or _is_waiting or threading.current_thread() is not threading.main_thread():
        yield
        return
    _is_waiting = True
    try:
        listener(subject)
        yield
    finally:
        _is_waiting = False
        listener(None)
