"""A trio clock that a test can speed up while it waits for a cluster timer.

All timers keep their production values and their ratios. Outside those waits they run in real time, so a loaded machine
has as long as ever to deliver a heartbeat or start a runner.
"""

import signal
import time

import trio

FAST_SIGNAL, NORMAL_SIGNAL = signal.SIGUSR1, signal.SIGUSR2
SPEEDUP = 4.0
"""A tick that was scheduled in real time must not arrive late enough to look like a suspend."""


class FastForwardClock(trio.abc.Clock):
    """Runs `SPEEDUP` times faster between `FAST_SIGNAL` and `NORMAL_SIGNAL`."""

    def __init__(self):
        self._rate = self._requested_rate = 1.0
        self._offset = 0.0
        # A handler can interrupt `current_time`, so it only leaves a request.
        signal.signal(FAST_SIGNAL, lambda *_: setattr(self, "_requested_rate", SPEEDUP))
        signal.signal(NORMAL_SIGNAL, lambda *_: setattr(self, "_requested_rate", 1.0))

    def start_clock(self):
        pass

    def current_time(self):
        real, rate = time.monotonic(), self._requested_rate
        now = self._offset + self._rate * real
        if rate != self._rate:
            self._rate, self._offset = rate, now - rate * real
        return now

    def deadline_to_sleep_time(self, deadline):
        return (deadline - self.current_time()) / self._rate
