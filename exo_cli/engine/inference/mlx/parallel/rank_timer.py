"""Separates this rank's compute time from its waits for other ranks, while `exo bench` runs."""

import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext

_DISABLED = nullcontext()


class RankTimer:
    """A stopwatch that pauses during communication. It reads no clock unless it has been started."""

    def __init__(self, clock: Callable[[], float] = time.perf_counter) -> None:
        self._clock = clock
        self._is_running = False
        self._is_valid = False  # Whether every wait since `start` could be timed.
        self._collectives_timed = False
        self._start_time = self._wait_seconds = 0.0

    def start(self) -> None:
        self._is_running = self._is_valid = True
        self._start_time = self._clock()
        self._wait_seconds = 0.0

    def stop(self) -> float | None:
        """Return the compute time in seconds, or None if it includes a wait that could not be timed."""
        self._is_running = False
        return self._clock() - self._start_time - self._wait_seconds if self._is_valid else None

    def waiting(self) -> AbstractContextManager[None]:
        return self._time_wait() if self._is_running else _DISABLED

    def add_wait(self, seconds: float) -> None:
        """Count a wait that native code has timed."""
        self._wait_seconds += seconds

    def collective_pass(self) -> AbstractContextManager[None]:
        """Return a context manager for a block of code that both computes and waits for all-reduces.

        This timer cannot see the waits inside an MLX graph, so `stop` normally returns None after such a block. To keep
        the measurement valid, the block must time its own waits and then call `mark_collectives_timed`.
        """
        return self._invalidate_unless_collectives_timed() if self._is_running else _DISABLED

    def mark_collectives_timed(self) -> None:
        """Declare that every all-reduce of the current pass was counted as wait time."""
        self._collectives_timed = True

    @contextmanager
    def _time_wait(self) -> Iterator[None]:
        start = self._clock()
        earlier_seconds = self._wait_seconds
        yield
        self._wait_seconds = earlier_seconds + self._clock() - start  # This replaces the waits nested in the block.

    @contextmanager
    def _invalidate_unless_collectives_timed(self) -> Iterator[None]:
        self._collectives_timed = False
        yield
        self._is_valid &= self._collectives_timed


rank_timer = RankTimer()
"""The timer of this process, which runs one rank."""
