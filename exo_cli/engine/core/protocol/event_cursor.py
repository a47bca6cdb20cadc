"""The position of a client in the event log."""

import re
from typing import NamedTuple

CURSOR_PATTERN = r"^(-1|[0-9]{1,18}):([0-9]{1,20}):([A-Za-z][A-Za-z0-9_.-]{0,127})?$"
CURSOR_EXPIRED = "cursor_expired"


class EventCursor(NamedTuple):
    """Identifies a history: logs of one cluster that share a record's index and term are identical up to it."""

    last_index: int
    term: int
    cluster_id: str

    def __str__(self) -> str:
        return f"{self.last_index}:{self.term}:{self.cluster_id}"


def parse_cursor(text: str) -> EventCursor | None:
    """Parse `INDEX:TERM:CLUSTER_ID`, or return None. An empty log has no cluster ID yet."""
    match = re.fullmatch(CURSOR_PATTERN, text)
    return EventCursor(int(match[1]), int(match[2]), match[3] or "") if match else None
