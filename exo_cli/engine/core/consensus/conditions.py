"""The conditions that a node knows of: its own, those in its peers' heartbeats, and those in the log."""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass

from exo_cli.engine.core.consensus.effects import Now
from exo_cli.engine.core.consensus.failure_detector import LOST_SECONDS, FailureDetector
from exo_cli.engine.core.events import ConditionCleared, ConditionRaised, Event
from exo_cli.engine.core.health import MAX_CONDITIONS, Condition, ConditionKind, Impact, impact_of
from exo_cli.engine.core.lib.frozen import copy_with
from exo_cli.engine.core.lib.units import format_count
from exo_cli.engine.core.state import State

LAG_SECONDS = 15.0
"""How long a follower that is behind may apply no record. This exceeds two timeouts of a request for the log's tail."""


@dataclass(frozen=True, slots=True)
class _Lag:
    """The log position at which a follower has stayed since `since`, although the master has later records."""

    position: tuple[int, int, int]
    since: float


class ConditionTracker:
    """Holds the conditions that this node observes, and merges them with those of its peers.

    `own` is published in each heartbeat. It has what the node's monitors report and, on the master, lagging followers.
    """

    def __init__(self, node_id: str, membership: FailureDetector) -> None:
        self._node_id, self._membership = node_id, membership
        self.own: tuple[Condition, ...] = ()
        self._reported: tuple[Condition, ...] = ()
        self._lagging: tuple[Condition, ...] = ()
        self._lags: dict[str, _Lag] = {}
        self._unlogged: dict[tuple[str, ...], Condition] = {}

    def set_reported(self, conditions: Iterable[Condition], state: State, now: Now) -> None:
        """Replace the conditions that the node's monitors report."""
        self._reported = tuple(conditions)
        self._update_own(state, now)

    def check_followers(self, state: State, now: Now, *, is_master: bool) -> None:
        """As master, find the live followers that are behind and apply nothing."""
        previous, self._lags = self._lags, {}
        lagging: list[Condition] = []
        for node_id, peer in self._membership.peers.items() if is_master else ():
            is_behind = (peer.term, peer.head) < (state.term, state.index)
            is_known = node_id in state.nodes or any(condition.node_id == node_id for condition in self._lagging)
            is_following = self._membership.is_alive(node_id, now.seconds) and not peer.follower_count
            if not (is_behind and is_known and is_following) or _is_disabled_by(peer.conditions or (), node_id):
                continue
            position, lag = (peer.incarnation, peer.term, peer.head), previous.get(node_id)
            lag = self._lags[node_id] = lag if lag and lag.position == position else _Lag(position, now.seconds)
            if now.seconds - lag.since >= LAG_SECONDS:
                detail = f"it is {format_count(max(1, state.index - peer.head), 'record')} behind"
                lagging.append(
                    Condition(kind=ConditionKind.LOG_LAGGING, node_id=node_id, observer_id=self._node_id, detail=detail)
                )
        if lagging or self._lagging:
            self._lagging = tuple(lagging)
            self._update_own(state, now)

    def _update_own(self, state: State, now: Now) -> None:
        """Give each new condition its host names and start time, and keep them for the others."""
        previous = {condition.key: condition for condition in self.own}
        current = {condition.key: condition for condition in (*self._lagging, *self._reported)}
        own = [
            copy_with(previous[key], {"detail": condition.detail})
            if key in previous
            else copy_with(name_hosts(condition, state), {"since": now.at})
            for key, condition in current.items()
        ]
        self.own = tuple(sorted(own, key=lambda condition: impact_of(condition) is not Impact.DISABLE))[:MAX_CONDITIONS]
        if state.is_sole_member(self._node_id):
            # No peer can log it for this node, so it is logged once the disk works again.
            unwritable = (condition for condition in self.own if condition.kind is ConditionKind.LOG_UNWRITABLE)
            self._unlogged |= {condition.key: condition for condition in unwritable}

    def list_current(self, state: State, now: float) -> list[Condition]:
        """Return the conditions that hold now. The log speaks only for the nodes whose heartbeats do not arrive."""
        observed = {self._node_id: self.own}
        for node_id, peer in self._membership.peers.items():
            if peer.conditions is not None and now - peer.seen_at <= LOST_SECONDS:
                observed[node_id] = peer.conditions
        logged = (
            condition
            for condition in state.conditions
            if condition.observer_id not in observed and condition.observer_id in state.nodes
        )
        return self.without_clients(
            [*(each for conditions in observed.values() for each in conditions), *logged], state
        )

    def without_clients(self, conditions: Iterable[Condition], state: State) -> list[Condition]:
        """Drop the reasons to avoid another node that is a client. It holds no models, so they concern only itself."""

        def is_other_client(node_id: str | None) -> bool:
            return node_id != self._node_id and node_id in state.nodes and state.nodes[node_id].facts.is_client

        return [
            condition
            for condition in conditions
            if impact_of(condition) is not Impact.AVOID
            or not (is_other_client(condition.node_id) or is_other_client(condition.peer_id))
        ]

    def is_disabled(self, node_id: str, state: State, now: float) -> bool:
        """Return whether a node has a condition for which it counts as lost."""
        return _is_disabled_by(self.list_current(state, now), node_id)

    def is_firewalled(self, state: State, now: float) -> bool:
        """Return whether the master and every other live member report that they cannot connect to this node."""
        observers = {
            condition.observer_id
            for condition in self.list_current(state, now)
            if condition.kind is ConditionKind.LINK_REFUSED and condition.node_id == self._node_id
        }
        live = (node_id for node_id in state.nodes if self._membership.is_alive(node_id, now))
        return state.master in observers and observers.issuperset(live)

    def take_events(self, state: State, now: float) -> Iterator[Event]:
        """As master, yield the events that bring the logged conditions up to date."""
        current = {condition.key: condition for condition in self.list_current(state, now)}
        logged = {condition.key: condition for condition in state.conditions}
        for key in [key for key in self._unlogged if key in logged or key not in current]:
            condition = self._unlogged.pop(key)
            if key not in logged:
                yield ConditionRaised(condition=condition)
                yield ConditionCleared(condition=condition)
        yield from (ConditionRaised(condition=condition) for key, condition in current.items() if key not in logged)
        yield from (ConditionCleared(condition=condition) for key, condition in logged.items() if key not in current)


def name_hosts(condition: Condition, state: State) -> Condition:
    """Fill in the host names that a condition lacks."""
    names = {node_id: node.facts.name for node_id, node in state.nodes.items()}
    host = condition.host or names.get(condition.node_id, "")
    return copy_with(
        condition, {"host": host, "peer_host": condition.peer_host or names.get(condition.peer_id or "", "")}
    )


def _is_disabled_by(conditions: Iterable[Condition], node_id: str) -> bool:
    return any(condition.node_id == node_id and impact_of(condition) is Impact.DISABLE for condition in conditions)
