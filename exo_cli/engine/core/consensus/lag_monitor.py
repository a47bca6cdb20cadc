"""The master's check for followers that send heartbeats but apply no records."""

from collections.abc import Iterator
from dataclasses import dataclass

from exo_cli.engine.core.consensus.failure_detector import LOST_SECONDS, SUSPECT_SECONDS, FailureDetector, PeerStatus
from exo_cli.engine.core.health import Condition, ConditionKind
from exo_cli.engine.core.lib.units import format_count
from exo_cli.engine.core.state import State

LAG_SECONDS = 15.0
"""How long a follower that is behind may apply no record. This exceeds two timeouts of a request for the log's tail."""


@dataclass(slots=True)
class _Lag:
    """For how many `seconds` a follower that is behind has been stuck at the same log position."""

    position: tuple[int, int] | None  # None for a rival master, whose own records are no progress
    seconds: float = 0.0
    grace_seconds: float = 0.0

    def add_time(self, seconds: float, is_alive: bool) -> None:
        """Add time without progress to the lag, unless the follower may just be paused.

        `is_alive` is false while the follower misses heartbeats. That time goes into `grace_seconds` instead, until all
        such pauses add up to `LOST_SECONDS`. The cap ensures that a follower that stalls repeatedly is still reported.
        """
        if is_alive or self.grace_seconds >= LOST_SECONDS:
            self.seconds += seconds
        else:
            self.grace_seconds += seconds


class LagMonitor:
    """Watches the peers of a master, including those that it has removed or that have yet to join.

    A peer that acts as a rival master writes its own log. It therefore always counts as behind, and never advances.
    """

    def __init__(self, node_id: str, membership: FailureDetector) -> None:
        self._node_id = node_id
        self._membership = membership
        self._lags: dict[str, _Lag] = {}
        self._checked_at = float("-inf")

    def check(self, state: State, now: float) -> Iterator[Condition]:
        """Yield a condition for each peer that is behind and has not advanced for `LAG_SECONDS`. Call on every tick."""
        elapsed = min(now - self._checked_at, SUSPECT_SECONDS)  # capped, so that this node's pauses are not lag
        self._checked_at = now
        previous_lags = self._lags
        self._lags = {}  # Only the peers that are still behind are added again.
        logged_as_lagging = {item.node_id for item in state.conditions if item.kind is ConditionKind.LOG_LAGGING}
        for node_id, peer in self._membership.peers.items():
            position = None if peer.follower_count else (peer.term, peer.head)
            is_caught_up = position is not None and position >= (state.term, state.index)
            if is_caught_up or not _should_monitor(peer, now):
                continue
            # A lag that a previous master logged stays in force until the follower makes progress.
            initial_seconds = LAG_SECONDS if node_id in logged_as_lagging else 0.0
            lag = previous_lags.get(node_id)
            if lag is None:
                lag = _Lag(position, initial_seconds)
            elif lag.position != position:
                lag = _Lag(position)  # progress restarts the timer
            else:
                has_recent_heartbeat = self._membership.is_alive(node_id, now)
                lag.add_time(elapsed, is_alive=has_recent_heartbeat)  # a short silence does not count as lag
            self._lags[node_id] = lag
            if lag.seconds >= LAG_SECONDS:
                yield Condition(
                    kind=ConditionKind.LOG_LAGGING,
                    node_id=node_id,
                    observer_id=self._node_id,
                    detail=_describe_lag(peer, state),
                    host=peer.name,
                )


def _should_monitor(peer: PeerStatus, now: float) -> bool:
    """Return whether a peer sends heartbeats, and does not already report an unwritable log as the cause of its lag."""
    is_lost = now - peer.seen_at > LOST_SECONDS
    if is_lost or peer.conditions is None:  # They are None until its first heartbeat.
        return False
    return all(condition.kind is not ConditionKind.LOG_UNWRITABLE for condition in peer.conditions)


def _describe_lag(peer: PeerStatus, state: State) -> str:
    if peer.follower_count:
        return "it does not hear the master, and has taken over"
    return f"it is {format_count(max(1, state.index - peer.head), 'record')} behind"
