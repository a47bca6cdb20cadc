"""Find records by time, although the clock that stamped them may have jumped.

A range of times selects every record that may lie in it. A stamp counts as evidence of a record's time only if it is
in order with the stamps around it, and not in the future.
"""

import re
from collections.abc import Iterable, Iterator
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from typing import NamedTuple

CLOCK_SKEW = timedelta(seconds=10)
"""How far apart the clocks of two machines may be before one of them counts as wrong."""
_STAMP = re.compile(rb'\{"index":(\d{1,20}),"term":\d+,"at":"([^"]{1,40})"')
_SAMPLE_STRIDE = 64

Stamp = tuple[int, datetime]
"""A record's index and time."""


class TimeBoundary(NamedTuple):
    """Where a time falls in a log: after the record `last_index`, or before all records if that is None.

    `is_last` says whether no record follows. If the clock leaves the place in doubt, `doubt` says why.
    """

    last_index: int | None
    is_last: bool
    doubt: str | None


def read_stamps(lines: bytes) -> Iterator[Stamp]:
    """Yield the stamp of each record in encoded log lines, without decoding or verifying the records."""
    for index, text in _STAMP.findall(lines):
        with suppress(ValueError):
            at = datetime.fromisoformat(text.decode())
            yield int(index), at if at.tzinfo else at.replace(tzinfo=UTC)


def find_start(stamps: Iterable[Stamp], since: datetime, now: datetime) -> TimeBoundary:
    """Return the boundary after the last record that is certain to be earlier than `since`."""
    horizon = now + CLOCK_SKEW if since <= now else None
    last_earlier: int | None = None
    latest: datetime | None = None  # The latest stamp so far that is not in the future.
    has_reached = False
    is_last = True
    doubt = None
    for index, at in stamps:
        if horizon is not None and at > horizon:
            if is_last and not has_reached:
                doubt = _describe_future(index, at)
            is_last = False
        elif at >= since:
            has_reached = True
            is_last = False
            latest = max(at, latest or at)
        elif not has_reached and (latest is None or at >= latest):
            last_earlier, latest, is_last, doubt = index, at, True, None
        else:
            is_last = False
            if doubt is None and latest is not None and latest - at > CLOCK_SKEW:
                doubt = _describe_setback(index, latest, at)
    return TimeBoundary(last_earlier, is_last, doubt)


def find_end(stamps: Iterable[Stamp], until: datetime, now: datetime) -> TimeBoundary:
    """Return the boundary before the first record that is certain to be later than `until`.

    A stamp before the log's first one comes from a clock that was reset, and does not pull the boundary along.
    """
    horizon = max(now + CLOCK_SKEW, until)
    origin: datetime | None = None  # The first stamp that is not in the future.
    last_included: int | None = None
    first_excluded_at: datetime | None = None
    previous: Stamp | None = None
    doubt = future = None
    for index, at in stamps:
        if origin is None and at <= horizon:
            origin = at
        if previous and first_excluded_at and at < first_excluded_at:
            is_jump = first_excluded_at - at > CLOCK_SKEW
            was_reset = origin is not None and origin <= until and origin - at > CLOCK_SKEW
            if (is_jump or at <= until) and not was_reset:  # The excluded records were dated too late.
                doubt = _describe_setback(index, previous[1], at) if is_jump else doubt
                last_included, first_excluded_at = previous[0], None
        if first_excluded_at is None:
            if at <= until:
                last_included, future = index, None
            elif at > horizon and last_included is not None:
                last_included = index
                future = future or _describe_future(index, at)
            else:
                first_excluded_at = at
        previous = index, at
    return TimeBoundary(last_included, first_excluded_at is None, doubt or future)


def _describe_future(index: int, at: datetime) -> str:
    return f"record {index} is dated {_format(at)}, in the future, so the range may have too many records"


def _describe_setback(index: int, before: datetime, after: datetime) -> str:
    jump = f"the clock was set back from {_format(before)} to {_format(after)} by record {index}"
    return f"{jump}, so the range may have too many records"


def _format(at: datetime) -> str:
    return at.isoformat(timespec="seconds").replace("+00:00", "Z")


class StampSample:
    """Every 64th stamp of a log, and both stamps of each backward step. Time only rises between two of them."""

    def __init__(self) -> None:
        self._stamps: list[Stamp] = []
        self._last: Stamp | None = None

    def add(self, index: int, at: datetime) -> None:
        """Take note of the next record."""
        at = at.replace(microsecond=at.microsecond // 1000 * 1000)  # A log stores milliseconds.
        if self._last is not None and at < self._last[1]:
            self._stamps += [self._last, (index, at)]
        elif self._last is None or index % _SAMPLE_STRIDE == 0:
            self._stamps.append((index, at))
        self._last = index, at

    def list_stamps(self) -> list[Stamp]:
        """Return the sample, which ends with the last record."""
        return [] if self._last is None else [*self._stamps, self._last]
