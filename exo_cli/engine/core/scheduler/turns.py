"""Time sharing among models that do not fit in memory together.

A client repeats its `PlaceInstance` while instances in use block it. The master queues those models in order of
arrival. After `TURN_SECONDS`, it logs that the blockers are *yielding*: routers send them no new requests, so they
become idle, and the next repeat evicts them. The queue is not replicated, so a failover restarts its timers.
"""

from dataclasses import dataclass, field
from datetime import datetime
from typing import cast

from exo_cli.engine.core.errors import ExitCode, Rejection
from exo_cli.engine.core.events import InstanceDeleted
from exo_cli.engine.core.placement.eligibility import idle_since
from exo_cli.engine.core.placement.refusal import add_blocking_instances
from exo_cli.engine.core.protocol.commands import PlaceInstance
from exo_cli.engine.core.scheduler.instances import Decision
from exo_cli.engine.core.state import State, is_serving

TURN_SECONDS = 30.0
GRACE_SECONDS = 2.0
"""A shorter pause between requests does not end a turn, or two sequential clients would swap on every request."""
LEASE_SECONDS = 15.0
"""A model leaves the queue if no client has asked for it for this long."""


@dataclass(slots=True)
class _Waiter:
    asked_at: float
    turn_started_at: float
    blocker_ids: set[str] = field(default_factory=set[str])


class TurnQueue:
    """The models that wait for memory, oldest first. `now` is monotonic, and `at` is the master's wall clock."""

    def __init__(self) -> None:
        self._waiters = dict[str, _Waiter]()

    def admit(self, state: State, command: PlaceInstance, decision: Decision, now: float, at: datetime) -> Decision:
        """Return the decision about a placement, or a rejection if it evicts out of turn. Queue a blocked model."""
        model_id = command.served_card.model_id
        if isinstance(decision, Rejection):
            blocker_ids = cast("list[str]", decision.details.get("in_use", []))
        else:
            blocker_ids = [event.instance_id for event in decision if isinstance(event, InstanceDeleted)]
            if all(self._may_evict(state, model_id, instance_id, at) for instance_id in blocker_ids):
                self._waiters.pop(model_id, None)
                return decision
            rejection = Rejection("infeasible", f"{model_id} is waiting for its turn", None, ExitCode.INFEASIBLE)
            decision = add_blocking_instances(rejection, [state.instances[key] for key in blocker_ids])
        if blocker_ids:
            waiter = self._waiters.setdefault(model_id, _Waiter(now, now))
            waiter.asked_at = now
            if not waiter.blocker_ids.issuperset(blocker_ids):
                waiter.turn_started_at = now
            waiter.blocker_ids.update(blocker_ids)  # One that is idle now must keep yielding until the others are.
        return decision

    def _may_evict(self, state: State, model_id: str, instance_id: str, at: datetime) -> bool:
        claimants = (name for name, waiter in self._waiters.items() if instance_id in waiter.blocker_ids)
        if next(claimants, model_id) != model_id:
            return False
        since = idle_since(state, state.instances[instance_id])
        return instance_id in state.yielding or since is None or (at - since).total_seconds() >= GRACE_SECONDS

    def select_yielding(self, state: State, now: float) -> tuple[str, ...]:
        """Drop the models whose clients have left, and return the IDs of the instances whose turn is over."""
        self._waiters = {name: each for name, each in self._waiters.items() if now - each.asked_at < LEASE_SECONDS}
        claimed_ids = set[str]()
        yielding_ids = set[str]()
        for waiter in self._waiters.values():
            waiter.blocker_ids &= {key for key, instance in state.instances.items() if instance.is_evictable}
            is_next = claimed_ids.isdisjoint(waiter.blocker_ids)
            if not is_next or not all(is_serving(state, state.instances[key]) for key in waiter.blocker_ids):
                waiter.turn_started_at = now
            elif now - waiter.turn_started_at >= TURN_SECONDS:
                yielding_ids |= waiter.blocker_ids
            claimed_ids |= waiter.blocker_ids
        return tuple(sorted(yielding_ids))
