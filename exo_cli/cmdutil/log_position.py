"""Parse the options that name a point in the event log: an index, a timestamp, a local time or a duration."""

import re
import time
from datetime import UTC, datetime, timedelta
from datetime import time as time_type

from exo_cli.engine.core.errors import UsageError
from exo_cli.engine.core.lib.units import parse_duration

POSITION_HELP = "an index, an RFC 3339 time, a local time such as 20:21, or a duration ago such as 10m"
_TIME_OF_DAY = re.compile(r"([0-9]{1,2}):([0-9]{2})(?::([0-9]{2}))?")


def parse_position(text: str, option: str, *, after: int | datetime | None = None) -> int | datetime:
    """Parse the value of `option` into a log index or a timezone-aware time. Raises UsageError.

    A time of day such as 20:21 is local, and means its most recent occurrence. If `after`, the start of a range, is a
    time, it means the first occurrence from then on. A timestamp without an offset is in UTC.
    """
    try:
        return int(text)
    except ValueError:  # not a number, or over Python's digit limit
        pass
    now = datetime.fromtimestamp(time.time(), UTC)  # noqa: TID251 - relative times need the wall clock
    try:
        if seconds := parse_duration(text.removeprefix("-")):  # Both 10m and -10m mean ten minutes ago.
            return now - timedelta(seconds=seconds)
        if match := _TIME_OF_DAY.fullmatch(text):
            hour, minute, second = match.groups(default="0")
            time_of_day = time_type(int(hour), int(minute), int(second))
            if isinstance(after, datetime):
                return min(at for at in _list_occurrences(time_of_day, after) if at >= after)
            return max(at for at in _list_occurrences(time_of_day, now) if at <= now)
        timestamp = datetime.fromisoformat(text)
    except ValueError, OverflowError:
        message = f"{option}: invalid index or timestamp: {text!a} (expected {POSITION_HELP})"
        raise UsageError(message, "exo replay --events --from 10m") from None
    return timestamp if timestamp.tzinfo is not None else timestamp.replace(tzinfo=UTC)


def parse_stop_point(text: str, option: str) -> int | str:
    """Return an index, or a timestamp as `replay` takes it. Raises UsageError."""
    position = parse_position(text, option)
    return position if isinstance(position, int) else position.isoformat()


def _list_occurrences(time_of_day: time_type, near: datetime) -> list[datetime]:
    """Return the local `time_of_day` on the day of `near` and on both adjacent days, with each day's UTC offset."""
    day = near.astimezone().date()
    return [datetime.combine(day + timedelta(days=days), time_of_day).astimezone() for days in (-1, 0, 1)]
