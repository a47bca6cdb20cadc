"""The retry policy for hub requests.

`huggingface_hub` does not retry metadata requests, waits for any Retry-After, and never gives up on a trickling
connection, so its own retries are not used.
"""

import contextlib
import email.utils
import random
import re
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass

from exo_cli.engine.core.errors import UnavailableError


@dataclass(frozen=True, slots=True)
class RetryPolicy:
    """Connection timeouts and retry limits.

    A connection is dropped after `stall_seconds` without data, or if it delivers less than `slow_bytes` in
    `slow_seconds`. Backoff is exponential; a server's Retry-After is honored up to `max_retry_after_seconds`.
    """

    stall_seconds: float = 20.0
    slow_seconds: float = 30.0
    slow_bytes: int = 30_000
    max_attempts: int = 5
    initial_backoff_seconds: float = 0.5
    max_retry_after_seconds: float = 300.0


class TransientError(Exception):
    """A failure that a retry may fix."""

    def __init__(self, reason: str, *, status: int = 0, retry_after_seconds: float = 0.0) -> None:
        super().__init__(reason)
        self.reason = reason
        self.status = status
        self.retry_after_seconds = retry_after_seconds


class Retrier:
    """Retry state of one operation. Only consecutive failures without progress count toward the limit."""

    def __init__(self, subject: str, retry_policy: RetryPolicy, log: Callable[[str], None], hint: str) -> None:
        self._subject = subject
        self._retry_policy = retry_policy
        self._log = log
        self._hint = hint
        self._failures = 0

    def back_off(self, error: TransientError, *, made_progress: bool = False) -> None:
        """Record a failed attempt and sleep until the next one.

        Raises:
            UnavailableError: no attempts remain.
        """
        self._failures = 1 if made_progress else self._failures + 1
        if self._failures >= self._retry_policy.max_attempts:
            details: dict[str, object] = {"permanent": False, "status": error.status or None}
            raise UnavailableError(f"{self._subject}: {error.reason}", self._hint, details=details) from None
        backoff_seconds = self._retry_policy.initial_backoff_seconds * 2 ** (self._failures - 1)
        requested_seconds = min(error.retry_after_seconds, self._retry_policy.max_retry_after_seconds)
        # Jitter keeps rate-limited nodes from retrying in lockstep.
        seconds = random.uniform(1.0, 1.25) * max(backoff_seconds, requested_seconds)
        self._log(f"{self._subject}: {error.reason}; retrying in {seconds:.1f} s")
        time.sleep(seconds)


def parse_retry_after(status: int, headers: Mapping[str, str]) -> float:
    """Return the seconds to wait, from `Retry-After` (seconds or a date) or the `t` field of `RateLimit`; else 0."""
    retry_after = headers.get("Retry-After", "").strip()
    if retry_after.isdecimal():
        return float(retry_after)
    if retry_after:
        with contextlib.suppress(ValueError):
            return email.utils.parsedate_to_datetime(retry_after).timestamp() - time.time()  # noqa: TID251
    if status != 429:  # Other responses have `RateLimit` too, where `t` is only the end of the counting window.
        return 0.0
    match = re.search(r"\bt\s*=\s*(\d+)", headers.get("RateLimit", ""))
    return float(match[1]) if match else 0.0
