"""What the kernel's TCP counters say about the real traffic to one host."""

from collections.abc import Mapping
from dataclasses import dataclass

_MIN_BUSY_SHARE = 0.5
_MIN_PROGRESS_BYTES = 16 << 10
_MIN_RETRANSMITS, _RETRANSMIT_SHARE = 2, 0.1


@dataclass(frozen=True, slots=True)
class TcpCounters:
    """The totals of one connection's sending side.

    Attributes:
        busy_seconds: The time with unacknowledged data, except while the receiver's window was the limit.
        unsent_bytes: What is waiting for the congestion window now.
    """

    acked_bytes: int = 0
    busy_seconds: float = 0.0
    segments: int = 0
    retransmits: int = 0
    unsent_bytes: int = 0


@dataclass(frozen=True, slots=True)
class Traffic:
    """The traffic of an interval. `bytes_per_second` is the link's speed if `is_saturated`, else a lower bound."""

    bytes_per_second: int
    is_saturated: bool = False
    is_retransmitting: bool = False


def summarize_traffic(old: Mapping[int, TcpCounters], new: Mapping[int, TcpCounters], seconds: float) -> Traffic:
    """Summarize the traffic to a host between two snapshots of its TCP counters by socket, taken `seconds` apart."""
    pairs = [(old.get(key, TcpCounters()), after) for key, after in new.items()]
    acked_bytes = sum(after.acked_bytes - before.acked_bytes for before, after in pairs)
    segments = sum(after.segments - before.segments for before, after in pairs)
    retransmits = sum(after.retransmits - before.retransmits for before, after in pairs)
    # Only a connection with a backlog can saturate the link: requests and responses keep it busy without filling it.
    # It must also make progress. Otherwise its peer is gone, or it is waiting to retransmit.
    backlogged_seconds = (
        after.busy_seconds - before.busy_seconds
        for before, after in pairs
        if after.unsent_bytes and after.acked_bytes - before.acked_bytes >= _MIN_PROGRESS_BYTES
    )
    busy_seconds = min(seconds, max(backlogged_seconds, default=0.0))
    is_saturated = busy_seconds >= _MIN_BUSY_SHARE * seconds
    sending_seconds = busy_seconds if is_saturated else seconds  # A saturated link's speed excludes its idle time.
    return Traffic(
        bytes_per_second=round(acked_bytes / sending_seconds),
        is_saturated=is_saturated,
        is_retransmitting=retransmits >= max(_MIN_RETRANSMITS, _RETRANSMIT_SHARE * segments),
    )
