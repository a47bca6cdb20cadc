"""The master's memory between passes of the reconciler. It is not replicated, so a failover restarts every timer."""

from collections.abc import Collection, Hashable
from datetime import UTC, datetime

from exo_cli.engine.core.declaration import PendingPlacement
from exo_cli.engine.core.runners import SERVING
from exo_cli.engine.core.scheduler.marks import Mark, Need
from exo_cli.engine.core.state import State

SETTLE_SECONDS = 30.0
"""How long no node may have joined, left or been cordoned before a replica moves to a better place."""
_MAX_SETTLE_SECONDS = 3600.0
_REPLAN_SECONDS = 0.5
"""The least time between two plans for rollouts, which hold up the master."""


class Timers:
    """How long each condition has held, and which marks have led to nothing.

    Attributes:
        at: The master's wall clock.
        busy: The instances whose nodes report running requests, which may not be in the log yet.
        moved_ids: The replicas that have moved to a better place. Each does so once for each membership.
    """

    def __init__(self) -> None:
        self.at = datetime.min.replace(tzinfo=UTC)
        self.busy: Collection[str] = ()
        self.moved_ids = set[str]()
        self._now = 0.0
        self._since, self._earlier_since = dict[Hashable, float](), dict[Hashable, float]()
        self._futile, self._earlier_futile = dict[Mark, object](), dict[Mark, object]()
        self._next_rollout_at = float("-inf")
        self._members = dict[str, tuple[int, bool]]()  # The index of each node's join, and whether it is cordoned.
        self._returns = dict[str, tuple[float, float]]()  # When each node last returned, and how long it had to settle.
        self._changed_at = 0.0

    def begin_pass(self, state: State, now: float, at: datetime, busy: Collection[str]) -> None:
        """Advance the clocks. `now` is monotonic. What the last pass did not ask about is forgotten."""
        self._now, self.at, self.busy = now, at, busy
        self._earlier_since, self._since = self._since, {}
        self._earlier_futile, self._futile = self._futile, {}
        self._track_members(state)

    def count_seconds(self, *condition: Hashable) -> float:
        """Return for how long every pass has asked about a condition."""
        return self._now - self._since.setdefault(condition, self._earlier_since.get(condition, self._now))

    def count_pending_seconds(self, pending: PendingPlacement) -> float:
        return self.count_seconds("pending", pending.instance.instance_id, pending.since)

    def is_due(self, state: State, mark: Mark) -> bool:
        """Return whether a mark is worth planning, because something has changed since it last led to nothing."""
        if mark in self._earlier_futile:
            self._futile[mark] = self._earlier_futile[mark]
        if mark.need is Need.ROLLOUT and self._now < self._next_rollout_at:
            return False
        return mark not in self._futile or self._futile[mark] != _list_planning_inputs(state)

    def record(self, state: State, mark: Mark, *, has_acted: bool) -> None:
        """Remember the outcome of a mark, before its events are applied."""
        if mark.need is Need.ROLLOUT:
            self._next_rollout_at = self._now + _REPLAN_SECONDS
        if not has_acted:
            self._futile[mark] = _list_planning_inputs(state)
        elif mark.need is Need.SPREAD:
            self.moved_ids.add(mark.placement_id)

    @property
    def unchanged_seconds(self) -> float:
        """For how long no node has joined, left or been cordoned."""
        return self._now - self._changed_at

    @property
    def has_settled(self) -> bool:
        """Whether the membership has been steady for long enough to move replicas.

        The wait doubles with every return of a node within an hour of the last, so a laptop that keeps dozing off stops
        attracting replicas.
        """
        deadlines = (sum(self._returns[node_id]) for node_id in self._members)
        return self.unchanged_seconds >= SETTLE_SECONDS and all(self._now >= deadline for deadline in deadlines)

    def _track_members(self, state: State) -> None:
        members = {key: (node.since_index, key in state.cordons) for key, node in state.nodes.items()}
        if members == self._members:
            return
        for node_id in members.keys() - self._members.keys():
            if node_id not in self._returns:  # Its first join is no return.
                self._returns[node_id] = (float("-inf"), 0.0)
                continue
            joined_at, settle_seconds = self._returns[node_id]
            is_flapping = self._now - joined_at < _MAX_SETTLE_SECONDS
            settle_seconds = min(2 * settle_seconds, _MAX_SETTLE_SECONDS) if is_flapping else SETTLE_SECONDS
            self._returns[node_id] = (self._now, settle_seconds)
        self._members = members
        self._changed_at = self._now
        self.moved_ids.clear()


def _list_planning_inputs(state: State) -> object:
    """Return the parts of a state that decide whether a plan exists. A request changes none of them."""
    runners = [
        (key, each.status.type in SERVING or each.status.type, each.attempt) for key, each in state.runners.items()
    ]
    downloads = [progress for by_model in state.downloads.values() for progress in by_model.values()]
    tables = state.nodes, state.edges, state.instances, state.failures, state.cordons, state.roster, state.declarations
    others = state.term, state.conditions, state.memory_limits, state.tunings, state.yielding
    return runners, downloads, [dict(table) for table in tables], others
