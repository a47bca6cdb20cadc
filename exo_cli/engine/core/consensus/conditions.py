"""The conditions that a node knows of: its own, those in its peers' heartbeats, and those in the log.

A condition is an impairment of a node, link or runner, as seen by an observer node. Its impact is either none, that
placement avoids the node (`AVOID`), or that the master removes the node as if it were lost (`DISABLE`).
"""

from collections.abc import Iterable, Iterator
from itertools import filterfalse

from exo_cli.engine.core.consensus.effects import Now
from exo_cli.engine.core.consensus.failure_detector import LOST_SECONDS, FailureDetector
from exo_cli.engine.core.events import ConditionCleared, ConditionRaised, Event
from exo_cli.engine.core.health import MAX_CONDITIONS, Condition, ConditionKind, Impact, impact_of
from exo_cli.engine.core.lib.frozen import copy_with
from exo_cli.engine.core.state import State


class ConditionTracker:
    """Holds the conditions that this node observes, and merges them with those of its peers.

    Each node publishes the conditions that it observes (`own`) in its heartbeats, and the master copies them into the
    log. A lag condition is the master's observation that a follower has fallen behind the master's log.

    A master cannot log the failure of its own disk right away. It keeps the failure in `_unlogged_disk_failure`, and
    logs it once the disk works again.
    """

    def __init__(self, node_id: str, name: str, membership: FailureDetector) -> None:
        self._node_id = node_id
        self._name = name
        self._membership = membership
        self._reported: tuple[Condition, ...] = ()  # found by this node's local monitors
        self._lag_conditions: tuple[Condition, ...] = ()  # one per lagging follower, while this node is master
        self.own: tuple[Condition, ...] = ()  # both of the above, as published in this node's heartbeats
        self._is_master = False
        self._unlogged_disk_failure: Condition | None = None

    def set_reported(self, conditions: Iterable[Condition], state: State, now: Now) -> None:
        """Replace the conditions that the node's monitors report."""
        self._reported = tuple(conditions)
        self._update_own(state, now)

    def tick(self, lagging: tuple[Condition, ...] | None, state: State, now: Now) -> None:
        """Update this node's role, its lag conditions and its unlogged disk failure.

        `lagging` is None if this node is a follower. A master passes one condition per lagging follower, if any.
        """
        self._is_master = lagging is not None
        lag_conditions = lagging or ()
        if lag_conditions != self._lag_conditions:
            self._lag_conditions = lag_conditions
            self._update_own(state, now)
        self._expire_unlogged_disk_failure(state)

    def _expire_unlogged_disk_failure(self, state: State) -> None:
        """Forget this node's disk failure once it is logged, or once writing the log is another master's job."""
        is_disk_failure_logged = any(map(self._is_own_disk, state.conditions))
        # Check the log rather than `_is_master`: a master that steps down can return until the log names a successor.
        has_other_master = state.master != self._node_id
        if is_disk_failure_logged or has_other_master:
            self._unlogged_disk_failure = None

    def _update_own(self, state: State, now: Now) -> None:
        """Rebuild `own` from the lag conditions and the monitors' reports, and remember any disk failure among them."""
        known_by_key = {condition.key: condition for condition in self.own}
        observed_by_key = {condition.key: condition for condition in (*self._lag_conditions, *self._reported)}
        updated: list[Condition] = []
        for key, condition in observed_by_key.items():
            if key in known_by_key:  # A known condition keeps its host names and start time.
                changes: dict[str, object] = {"detail": condition.detail, "is_mutual": condition.is_mutual}
                updated.append(copy_with(known_by_key[key], changes))
            else:
                named = name_hosts(condition, state, {self._node_id: self._name})
                updated.append(copy_with(named, {"since": now.at}))
        # Disabling conditions sort first (as False), so that `MAX_CONDITIONS` drops the others.
        updated.sort(key=lambda condition: impact_of(condition) is not Impact.DISABLE)
        self.own = tuple(updated[:MAX_CONDITIONS])
        if self._unlogged_disk_failure is None:
            disk_failures = filter(self._is_own_disk, self.own)
            self._unlogged_disk_failure = next(disk_failures, None)

    def _is_own_disk(self, condition: Condition) -> bool:
        return condition.kind is ConditionKind.LOG_UNWRITABLE and condition.node_id == self._node_id

    def list_current(self, state: State, now: float) -> list[Condition]:
        """Return the current conditions: from each observer's recent heartbeat, or else from the log."""
        by_observer = {self._node_id: self.own}
        for node_id, peer in self._membership.peers.items():
            if peer.conditions is not None and now - peer.seen_at <= LOST_SECONDS:
                by_observer[node_id] = peer.conditions
        from_heartbeats = [condition for conditions in by_observer.values() for condition in conditions]
        from_log = [condition for condition in state.conditions if condition.observer_id not in by_observer]
        # Drop the conditions of silent observers that have left the cluster. A follower keeps those conditions,
        # because the master may still receive the observer's heartbeats.
        if self._is_master:
            from_log = [condition for condition in from_log if condition.observer_id in state.nodes]
        current = filterfalse(self._is_lag_behind_other_master, from_heartbeats + from_log)
        return self.without_clients(current, state)  # Client nodes run no models, so drop their `AVOID` conditions.

    def _is_lag_behind_other_master(self, condition: Condition) -> bool:
        """Return whether a condition measures lag behind the log of a rival or predecessor of this master."""
        is_lag = condition.kind is ConditionKind.LOG_LAGGING
        return self._is_master and is_lag and condition.observer_id != self._node_id

    def without_clients(self, conditions: Iterable[Condition], state: State) -> list[Condition]:
        """Drop the `AVOID` conditions that involve another client node. Placement never uses a client anyway."""

        def is_other_client(node_id: str | None) -> bool:
            return node_id != self._node_id and node_id in state.nodes and state.nodes[node_id].facts.is_client

        def is_irrelevant(condition: Condition) -> bool:
            is_avoid = impact_of(condition) is Impact.AVOID
            return is_avoid and (is_other_client(condition.node_id) or is_other_client(condition.peer_id))

        return [condition for condition in conditions if not is_irrelevant(condition)]

    def is_disabled(self, node_id: str, state: State, now: float) -> bool:
        """Return whether a node has a condition for which it counts as lost."""
        return any(
            condition.node_id == node_id and impact_of(condition) is Impact.DISABLE
            for condition in self.list_current(state, now)
        )

    def is_firewalled(self, state: State, now: float) -> bool:
        """Return whether the master and every other live member report that they cannot connect to this node."""
        observers = {
            condition.observer_id
            for condition in self.list_current(state, now)
            if condition.kind is ConditionKind.LINK_REFUSED and condition.node_id == self._node_id
        }
        live = (node_id for node_id in state.nodes if self._membership.is_alive(node_id, now))
        return state.master in observers and observers.issuperset(live)

    def can_write(self, node_id: str) -> bool:
        """Return whether this node, or a peer as of its last heartbeat, can write its log."""
        return not any(condition.kind is ConditionKind.LOG_UNWRITABLE for condition in self._list_observed_by(node_id))

    def can_lead(self, node_id: str, state: State) -> bool:
        """Return whether a node is fit to be master: it can write its log, and its large packets reach a member."""
        members = {key for key, node in state.nodes.items() if not node.facts.is_client}
        others = members - {node_id}
        if not self.can_write(node_id):
            return False
        if len(others) <= 1:  # Of two nodes, neither is better off.
            return True
        if not self._loses_all_large_packets(node_id, members):
            return True
        # As master, it would remove healthy followers for lagging. It is excused if another member has the same fault.
        return any(self._loses_all_large_packets(other, members) for other in others)

    def _loses_all_large_packets(self, sender: str, members: set[str]) -> bool:
        conditions = self._list_observed_by(sender)
        unreached = {condition.node_id for condition in conditions if condition.kind is ConditionKind.LINK_MTU}
        return unreached.issuperset(members - {sender})

    def _list_observed_by(self, node_id: str) -> tuple[Condition, ...]:
        if node_id == self._node_id:
            return self.own
        peer = self._membership.peers.get(node_id)
        return peer.conditions if peer and peer.conditions else ()

    def list_events(self, state: State, now: float) -> Iterator[Event]:
        """As master, yield the events that bring the logged conditions up to date."""
        unlogged = [self._unlogged_disk_failure] if self._unlogged_disk_failure else []
        current = {condition.key: condition for condition in (*self.list_current(state, now), *unlogged)}
        logged = {condition.key: condition for condition in state.conditions}
        yield from (ConditionRaised(condition=condition) for key, condition in current.items() if key not in logged)
        yield from (ConditionCleared(condition=condition) for key, condition in logged.items() if key not in current)


def name_hosts(condition: Condition, state: State, known: dict[str, str] | None = None) -> Condition:
    """Fill in a condition's missing host names from `known` (by node ID), else the members, else logged conditions."""
    names = {logged.node_id: logged.host for logged in state.conditions}
    names |= {node_id: node.facts.name for node_id, node in state.nodes.items()} | (known or {})
    host = condition.host or names.get(condition.node_id, "")
    peer_host = condition.peer_host or names.get(condition.peer_id or "", "")
    return copy_with(condition, {"host": host, "peer_host": peer_host})
