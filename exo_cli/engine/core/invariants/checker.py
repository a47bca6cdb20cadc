"""Incremental invariant checking, at a cost per event that is independent of the state size.

The exception is the creation of an instance, which is checked against all reservations.
"""

from array import array
from collections import Counter, deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Any, Final, NamedTuple, get_args

from exo_cli.engine.core.diagnostics import Diagnostic
from exo_cli.engine.core.events import (
    ConditionCleared,
    ConditionRaised,
    Event,
    InstanceCreated,
    InstanceDeleted,
    InstanceTerminating,
    KeepAliveChanged,
    NodeCordoned,
    NodeDownloadProgress,
    NodeGatheredInfo,
    NodeJoined,
    NodeTimedOut,
    NodeUncordoned,
    RecoveryDecided,
    RunnerStatusUpdated,
    TaskCreated,
    TaskDeleted,
    TaskStatusUpdated,
    TermStarted,
    TopologyEdgeCreated,
    TopologyEdgeDeleted,
)
from exo_cli.engine.core.health import ConditionKind
from exo_cli.engine.core.hints import quote
from exo_cli.engine.core.instance import Instance
from exo_cli.engine.core.invariants.convergence import (
    CONVERGENCE_RULES,
    INDEX_UPDATERS,
    RESTART_NODE_REMEDY,
    AffectedIdsFn,
    ConvergenceRule,
    MembershipEvent,
    ReverseIndex,
    ViolationContext,
    explain_ghost_node_facts,
    scan_violations,
)
from exo_cli.engine.core.invariants.failure_streaks import FailureStreaks
from exo_cli.engine.core.invariants.findings import Finding, Findings, Key
from exo_cli.engine.core.invariants.safety import SAFETY_CHECKS, SafetyViolation
from exo_cli.engine.core.invariants.view import PartialView
from exo_cli.engine.core.runners import RunnerFailed, RunnerShutdown, RunnerShuttingDown
from exo_cli.engine.core.state import State
from exo_cli.engine.core.tasks import get_task_runner_id

# A corrupt log may contain any index, but traces store 64-bit integers.
_INDEX_MAX = (1 << 64) - 1
MAX_TRACE_EVENTS = 128
MAX_REMOVED_TRACES = 1000
# A late report can revive these entities, so their removal index is recorded.
_REVIVABLE_ENTITY_TYPES = frozenset({"runner", "node"})


class EventTraces:
    """The indexes of the events that reference each entity, used to explain findings.

    A trace longer than MAX_TRACE_EVENTS is truncated in the middle. The traces of the last MAX_REMOVED_TRACES removed
    entities are retained so that a revived entity keeps its history.
    """

    def __init__(self) -> None:
        self._active: dict[Key, array[int]] = {}
        self._removed: dict[Key, array[int]] = {}
        self._truncations: Counter[Key] = Counter()
        self._removal_indexes: dict[Key, int] = {}

    def add(self, key: Key, index: int) -> None:
        """Append a record index to an entity's trace. An entity that was removed continues its former trace."""
        trace = self._active.get(key)
        if trace is None:
            trace = self._removed.pop(key) if key in self._removed else array("Q")
            self._active[key] = trace
        try:
            trace.append(index)
        except OverflowError:  # The log is corrupt.
            trace.append(_INDEX_MAX)
        if len(trace) > MAX_TRACE_EVENTS:  # Drop the second quarter, which keeps the earliest and the latest events.
            del trace[MAX_TRACE_EVENTS // 4 : MAX_TRACE_EVENTS // 2]
            self._truncations[key] += 1

    def find_longest(self) -> tuple[Key, int] | None:
        """Return the entity with the longest trace and its event count, or None if no trace was truncated."""
        if not self._truncations:
            return None
        [(key, n_truncations)] = self._truncations.most_common(1)
        # Each time a trace grows too long, `add` drops the events between its quarter mark and its halfway mark.
        n_dropped_per_truncation = MAX_TRACE_EVENTS // 2 - MAX_TRACE_EVENTS // 4
        return key, n_truncations * n_dropped_per_truncation + len(self.get_trace(key))

    def get_trace(self, key: Key) -> list[int]:
        """Return the indexes of the events that reference an entity, in log order."""
        return list(self._active.get(key) or self._removed.get(key) or ())

    def mark_removed(self, keys: Sequence[Key], index: int) -> None:
        """Move the traces of the entities that the event at `index` removed to the bounded archive.

        The first key is the event's subject. If a late report could bring it back, its removal index is stored too.
        """
        for key in keys:
            if (trace := self._active.pop(key, None)) is not None:
                self._removed[key] = trace
                if len(self._removed) > MAX_REMOVED_TRACES:
                    del self._removed[next(iter(self._removed))]  # Evict the oldest.
        subject = keys[0]
        entity_type, _ = subject
        if entity_type in _REVIVABLE_ENTITY_TYPES:
            self._removal_indexes.pop(subject, None)  # Reinserting it makes it the newest entry.
            self._removal_indexes[subject] = index
            if len(self._removal_indexes) > MAX_REMOVED_TRACES:
                del self._removal_indexes[next(iter(self._removal_indexes))]  # Evict the oldest.

    def get_removal_index(self, key: Key) -> int | None:
        """Return the index at which a runner or node was last removed, if it is still retained."""
        return self._removal_indexes.get(key)


# Entities referenced by an event, as (entity type, ID)


def _get_task_keys(event: TaskCreated) -> tuple[Key, ...]:
    runner_id = get_task_runner_id(event.task)
    return (("task", event.task_id),) if runner_id is None else (("task", event.task_id), ("runner", runner_id))


def _get_instance_keys(event: InstanceCreated) -> tuple[Key, ...]:
    instance = event.instance
    return (("instance", instance.instance_id), *(("runner", runner_id) for runner_id in instance.runner_ids))


def _get_node_keys(
    event: NodeJoined | NodeGatheredInfo | NodeTimedOut | NodeCordoned | NodeUncordoned,
) -> tuple[Key, ...]:
    return (("node", event.node_id),)


def _get_edge_keys(event: TopologyEdgeCreated | TopologyEdgeDeleted) -> tuple[Key, ...]:
    return (("node", event.edge.source), ("node", event.edge.sink))


def _get_condition_keys(event: ConditionRaised | ConditionCleared) -> tuple[Key, ...]:
    is_process = event.condition.kind in {ConditionKind.RUNNER_UNTRACKED, ConditionKind.RUNNER_MISSING}
    return (("runner", event.condition.subject),) if is_process else ()


REFERENCED_ENTITIES: Final[Mapping[type, Callable[[Any], tuple[Key, ...]]]] = {
    RunnerStatusUpdated: lambda event: (("runner", event.runner_id),),
    TaskCreated: _get_task_keys,
    TaskStatusUpdated: lambda event: (("task", event.task_id),),
    TaskDeleted: lambda event: (("task", event.task_id),),
    NodeDownloadProgress: lambda event: (("download", event.download_progress.name),),
    InstanceCreated: _get_instance_keys,
    InstanceDeleted: lambda event: (("instance", event.instance_id),),
    InstanceTerminating: lambda event: (("instance", event.instance_id),),
    KeepAliveChanged: lambda event: (("instance", event.instance_id),),
    RecoveryDecided: lambda event: (("instance", event.instance_id),),
    NodeJoined: _get_node_keys,
    NodeGatheredInfo: _get_node_keys,
    NodeTimedOut: _get_node_keys,
    NodeCordoned: _get_node_keys,
    NodeUncordoned: _get_node_keys,
    TopologyEdgeCreated: _get_edge_keys,
    TopologyEdgeDeleted: _get_edge_keys,
    ConditionRaised: _get_condition_keys,
    ConditionCleared: _get_condition_keys,
}


# Entities removed by an event, computed before it is applied


def _list_entities_ended_with_instance(state: State, event: InstanceDeleted) -> tuple[Key, ...]:
    """Return the entities whose traces end with this event: the instance, and its runners that are not running."""
    instance = state.instances.get(event.instance_id)
    runner_ids = instance.runner_ids if instance else ()
    # `state.runners` has only the runners that have started and not yet shut down. Their traces end at shutdown.
    not_running_ids = (runner_id for runner_id in runner_ids if runner_id not in state.runners)
    return (("instance", event.instance_id), *(("runner", runner_id) for runner_id in not_running_ids))


def _list_removed_with_node(state: State, event: NodeTimedOut) -> tuple[Key, ...]:
    downloads = (f"{event.node_id}/{model_id}" for model_id in state.downloads.get(event.node_id, ()))
    return (("node", event.node_id), *(("download", name) for name in downloads))


def _list_removed_by_runner_status(state: State, event: RunnerStatusUpdated) -> tuple[Key, ...]:
    return (("runner", event.runner_id),) if type(event.runner_status) is RunnerShutdown else ()


REMOVED_ENTITIES: Final[Mapping[type, Callable[[State, Any], tuple[Key, ...]]]] = {
    RunnerStatusUpdated: _list_removed_by_runner_status,
    TaskDeleted: lambda state, event: (("task", event.task_id),),
    InstanceDeleted: _list_entities_ended_with_instance,
    NodeTimedOut: _list_removed_with_node,
}


# The master reports on behalf of a silent runner after half this time. Anything still unconverged by then is stuck.
CONVERGENCE_TIMEOUT = timedelta(seconds=60)
_GHOST_NODE, _STALE_RUNNER = "ghost_node", "stale_runner"


class _EventHooks(NamedTuple):
    """The checker's callbacks for one event type. None means not applicable."""

    referenced_entities: Callable[[Any], tuple[Key, ...]]
    safety_check: Callable[[State, Any], SafetyViolation | None] | None
    rules: tuple[tuple[ConvergenceRule, AffectedIdsFn], ...]
    update_index: Callable[[ReverseIndex, State, Any], None] | None
    removed_entities: Callable[[State, Any], tuple[Key, ...]] | None


_EVENT_HOOKS: dict[type[Event], _EventHooks] = {
    kind: _EventHooks(
        REFERENCED_ENTITIES.get(kind, lambda _: ()),
        SAFETY_CHECKS.get(kind),
        tuple((rule, rule.affected_ids[kind]) for rule in CONVERGENCE_RULES if kind in rule.affected_ids),
        INDEX_UPDATERS.get(kind),
        REMOVED_ENTITIES.get(kind),
    )
    for kind in get_args(get_args(Event)[0])
}
# Only these statuses affect a convergence rule or remove a runner.
_TERMINATING_STATUSES = frozenset({RunnerShuttingDown, RunnerShutdown, RunnerFailed})


def is_routine_status_update(state: State, event: RunnerStatusUpdated) -> bool:
    """Return whether a known runner moves between healthy statuses, which needs no convergence check."""
    runner = state.runners.get(event.runner_id)
    return (
        runner is not None
        and type(runner.status) not in _TERMINATING_STATUSES
        and type(event.runner_status) not in _TERMINATING_STATUSES
    )


def _is_shutting_down(state: State, runner_id: str) -> bool:
    runner = state.runners.get(runner_id)
    return runner is not None and type(runner.status) is RunnerShuttingDown


@dataclass(slots=True)
class _Violation:
    """A convergence rule violated by one entity.

    `event` caused the violation, or is None if the violation predates the log. `reported` means a finding exists;
    `resolving` means the runner is already shutting down. `is_proven` means that its cause is in view.
    """

    rule: ConvergenceRule
    id: str
    since_index: int
    event: Event | None
    deadline: datetime | None = None
    reported: bool = False
    resolving: bool = False
    is_proven: bool = True

    @property
    def key(self) -> Key:
        return (self.rule.kind, self.id)

    @property
    def entity(self) -> Key:
        return (self.rule.entity_type, self.id)


# The IDs to recheck for each rule after an event, and the entities the event removes.
AffectedEntities = tuple[Sequence[tuple[ConvergenceRule, Iterable[str]]], Sequence[Key]]
NO_AFFECTED_ENTITIES: AffectedEntities = ((), ())


class InvariantChecker:
    """Check invariants while a log is replayed.

    Call `before_apply` and `after_apply` around each event. For a log without timestamps, pass `timed=False` and
    `at=None`. Such logs come from upstream exo, a separate project whose logs this one can read.

    A safety check judges a single event. A convergence rule must hold eventually: its violation is "open" until the
    rule holds again, and is reported as a finding if it is still open at its deadline. A log without timestamps has no
    deadlines. An entity's "trace" lists the events that mention it. A "ghost node" is in the state without having
    joined. A "failure streak" is a run of consecutive requests that one runner has failed.

    After `limit_view`, nothing is reported whose cause lies before the view; see `view`.
    """

    def __init__(self, state: State, findings: Findings, *, timed: bool = True) -> None:
        self.findings = findings
        self._timed = timed
        self._traces = EventTraces()
        self._violations: dict[Key, _Violation] = {}
        self._deadline_queue: deque[_Violation] = deque()
        self._ghost_nodes: set[str] = set()
        self._view: PartialView | None = None  # None while the state is complete.
        self._failure_streaks = FailureStreaks(findings)
        self.install_snapshot(state)

    def install_snapshot(self, state: State) -> None:
        """Continue from a snapshot: open new violations, and resolve violations and ghost nodes that are gone."""
        self._reverse_index = ReverseIndex(state)
        self._is_first_timestamp_after_snapshot = True  # The next timestamp restarts all deadlines.
        self._failure_streaks.install_snapshot(state)
        snapshot_violations = scan_violations(state)
        for key, violation in list(self._violations.items()):
            if key not in snapshot_violations:
                self._resolve_violation(violation, state.index)
            elif not violation.is_proven:
                self._seek_proof(state, violation, is_log_end=False)  # This dates it, if its cause is in view.
                violation.is_proven = True
                violation.resolving = _is_shutting_down(state, violation.id)
        self._view = None
        new_keys = snapshot_violations - self._violations.keys()
        # Violations are reported in the order in which they were opened, so use a fixed order: by rule, then by ID.
        for rule in CONVERGENCE_RULES:
            for entity_id in sorted(new_id for kind, new_id in new_keys if kind == rule.kind):
                self._violations[rule.kind, entity_id] = _Violation(rule, entity_id, max(0, state.index), event=None)
        departed_ghost_nodes = self._ghost_nodes - state.nodes.keys()
        for node_id in sorted(departed_ghost_nodes):
            self._resolve_ghost_node(node_id, state.index)

    def limit_view(self, state: State, start: int, *, is_state_accurate: bool = False) -> None:
        """Declare that records before index `start` are missing, until the next snapshot.

        `is_state_accurate` means that none of the missing records can have resolved a violation that is open.
        """
        self._view = PartialView(state, start)
        if not is_state_accurate:
            for violation in self._violations.values():
                violation.is_proven = False

    def shows_instance(self, state: State, instance: Instance) -> bool:
        """Return whether enough is in view to judge an instance's progress."""
        if self._view is None:
            return True
        creation = self._traces.get_trace(("instance", instance.instance_id))[:1]
        return self._view.is_current(creation) and state.nodes.keys() >= set(instance.node_ids)

    @property
    def violations(self) -> set[Key]:
        """The kind and entity ID of every current violation, including those not yet reported."""
        return set(self._violations)

    def find_longest_trace(self) -> tuple[Key, int] | None:
        return self._traces.find_longest()

    def before_apply(self, state: State, event: Event, index: int, at: datetime | None) -> AffectedEntities:
        """Run the checks that need the state from before the event at log position `index`.

        Return the input of `after_apply`: the IDs to recheck for each convergence rule, and the removed entities.
        """
        hooks = _EVENT_HOOKS[type(event)]  # A hook is None if this type of event does not need it.
        # Advance the clock. After an election or a snapshot, the timestamps may come from another machine.
        if at is not None:
            if type(event) is TermStarted or self._is_first_timestamp_after_snapshot:
                self._reset_deadlines(at)
            elif self._deadline_queue:
                self.advance_time(state, at)

        # Trace and check the event itself.
        for key in hooks.referenced_entities(event):
            self._traces.add(key, index)
        violation = None if hooks.safety_check is None else hooks.safety_check(state, event)
        if violation is not None:
            self._report_safety_violation(violation, index)
        self._failure_streaks.observe(state, event, index, at)

        # Collect what the event affects and removes, while the state still has it.
        if type(event) is RunnerStatusUpdated and is_routine_status_update(state, event):
            return NO_AFFECTED_ENTITIES  # A change between healthy statuses concerns none of the hooks below.
        if self._view is not None:
            self._view.observe(state, event)
        ids_to_recheck: list[tuple[ConvergenceRule, Iterable[str]]] = []
        for rule, get_affected_ids in hooks.rules:
            if entity_ids := get_affected_ids(self._reverse_index, state, event):
                ids_to_recheck.append((rule, entity_ids))
        if hooks.update_index is not None:  # This hook maintains lookup tables, such as the runners of each node.
            hooks.update_index(self._reverse_index, state, event)
        removed_entities = () if hooks.removed_entities is None else hooks.removed_entities(state, event)
        return ids_to_recheck, removed_entities

    def after_apply(
        self, state: State, affected: AffectedEntities, event: Event, index: int, at: datetime | None
    ) -> None:
        """Open or resolve the violations of the `affected` entities, now that `state` includes the event.

        Also check for a stale runner or a ghost node, and archive the traces of the entities that the event removed.
        """
        has_timestamps = at is not None
        if not has_timestamps and type(event) is RunnerStatusUpdated:
            # No deadline can expire, so a runner that has outlived its instance or node is judged by its next status.
            self._check_for_stale_runner(state, event)
        if affected is NO_AFFECTED_ENTITIES:
            return
        ids_to_recheck, removed_entities = affected
        if removed_entities:
            self._traces.mark_removed(removed_entities, index)
        for rule, entity_ids in ids_to_recheck:
            for entity_id in entity_ids:
                # Usually no violation is open, and skipping the lookup then saves time on every event.
                violation = self._violations.get((rule.kind, entity_id)) if self._violations else None
                holds = rule.holds(state, entity_id)
                if holds and violation is not None:
                    self._resolve_violation(violation, index)
                elif not holds and violation is None:
                    self._open_violation(state, rule, entity_id, event, index, at)
        if has_timestamps and isinstance(event, MembershipEvent):  # A log without timestamps records no joins either.
            self._check_for_ghost_node(state, event, index)

    def _report_safety_violation(self, violation: SafetyViolation, index: int) -> None:
        kind, entity, diagnostic = violation
        trace = self._traces.get_trace(entity)
        if self._view is not None and not self._view.is_current(trace[:-1]):
            return  # The event may follow one that is missing.
        self.findings.add(Finding.from_diagnostic((kind, entity[1]), diagnostic, index, index, trace))

    def advance_time(self, state: State, at: datetime) -> None:
        """Advance the clock to `at` and report violations whose deadline has passed."""
        self._failure_streaks.report_due(at)
        while self._deadline_queue:
            deadline = self._deadline_queue[0].deadline
            if deadline is None or deadline >= at:
                break
            violation = self._deadline_queue.popleft()
            is_still_open = self._violations.get(violation.key) is violation  # Resolved ones stay in the queue.
            if is_still_open and not violation.reported:
                self._report_violation(state, violation)

    def finish(self, state: State) -> None:
        """At the end of the log, report what is still due, and attach a trace to each unresolved finding."""
        self._failure_streaks.report_due()  # Report each streak that is long enough, without waiting for its deadline.
        for violation in self._violations.values():
            if self._is_due_at_end_of_log(violation):
                self._report_violation(state, violation, is_log_end=True)
            if violation.reported:
                self.findings.active[violation.key].events = self._traces.get_trace(violation.entity)
        for node_id in self._ghost_nodes:
            self.findings.active[_GHOST_NODE, node_id].events = self._traces.get_trace(("node", node_id))

    def _is_due_at_end_of_log(self, violation: _Violation) -> bool:
        """Return whether to report an open violation because the log has ended, and had no timestamps for deadlines."""
        if self._timed or not violation.rule.report_at_end:
            return False
        return not violation.reported and not violation.resolving

    def _open_violation(
        self, state: State, rule: ConvergenceRule, entity_id: str, event: Event, index: int, at: datetime | None
    ) -> None:
        """Track a new violation. Report it now if no healthy cluster produces it, and otherwise set its deadline."""
        violation = _Violation(rule, entity_id, index, event)
        self._violations[violation.key] = violation
        if self._view is not None:
            violation.is_proven = False
            self._seek_proof(state, violation, is_log_end=False)  # Only recent removals are remembered.
        if rule.is_immediate(state, event) and violation.is_proven:
            self._report_violation(state, violation)
        elif at is not None:
            violation.deadline = at + CONVERGENCE_TIMEOUT
            self._deadline_queue.append(violation)

    def _resolve_violation(self, violation: _Violation, index: int) -> None:
        del self._violations[violation.key]
        if violation.reported:
            self.findings.resolve(violation.key, index, self._traces.get_trace(violation.entity))

    def _make_context(self, state: State, violation: _Violation) -> ViolationContext:
        return ViolationContext(
            state, violation.id, violation.event, violation.since_index, self._traces.get_removal_index
        )

    def _seek_proof(self, state: State, violation: _Violation, *, is_log_end: bool) -> None:
        """Mark a violation as proven if both its entity and its cause are in view."""
        if violation.is_proven or self._view is None:
            return
        if not self._view.is_current(self._traces.get_trace(violation.entity)):
            return
        context = self._make_context(state, violation)
        cause_index = self._view.find_cause(violation.rule.kind, context, is_log_end=is_log_end)
        if cause_index is None:
            return
        violation.is_proven = True
        if cause_index > violation.since_index:  # Until then, the state only lacked what is out of view.
            violation.since_index = cause_index
            violation.event = None

    def _report_violation(self, state: State, violation: _Violation, *, is_log_end: bool = False) -> None:
        """Add a finding for a violation, with its rule's explanation and remedy, unless its cause is out of view."""
        self._seek_proof(state, violation, is_log_end=is_log_end)
        if not violation.is_proven:
            return
        violation.reported = True
        rule = violation.rule
        context = self._make_context(state, violation)
        remedy = rule.remedy(context) if callable(rule.remedy) else rule.remedy.replace("{id}", quote(context.id))
        diagnostic = Diagnostic(rule.explain(context), remedy)
        self.findings.add(Finding.from_diagnostic(violation.key, diagnostic, violation.since_index))

    def _check_for_stale_runner(self, state: State, event: RunnerStatusUpdated) -> None:
        """Report a runner that has outlived its instance or node, unless its new status shows it shutting down."""
        violation = self._violations.get((_STALE_RUNNER, event.runner_id))
        if violation is None or violation.reported:
            return
        if event.runner_id not in state.runners:
            return  # The runner has completed its shutdown, which removed it from the state.
        is_shutting_down = isinstance(event.runner_status, RunnerShuttingDown)
        violation.resolving = is_shutting_down  # The shutdown will resolve the violation once it completes.
        if not is_shutting_down:
            self._report_violation(state, violation)

    def _reset_deadlines(self, at: datetime) -> None:
        """Restart all deadlines for a new master, which has its own clock and has had no time to reconcile."""
        self._is_first_timestamp_after_snapshot = False
        self._deadline_queue = deque(violation for violation in self._violations.values() if not violation.reported)
        for violation in self._deadline_queue:
            violation.deadline = at + CONVERGENCE_TIMEOUT

    def _check_for_ghost_node(self, state: State, event: MembershipEvent, index: int) -> None:
        """Report a "ghost" node, which entered the state through its facts without a join."""
        node_id = event.node_id
        if not isinstance(event, NodeGatheredInfo):  # A join or a timeout resolves the finding.
            if node_id in self._ghost_nodes:
                self._resolve_ghost_node(node_id, index)
            return
        has_created_node = state.nodes[node_id].since_index == index
        if not has_created_node:
            return
        context = ViolationContext(state, node_id, event, index, self._traces.get_removal_index)
        if self._view is not None and self._view.find_cause(_GHOST_NODE, context, is_log_end=False) is None:
            return  # It may have joined out of view.
        self._ghost_nodes.add(node_id)
        diagnostic = Diagnostic(explain_ghost_node_facts(context), RESTART_NODE_REMEDY)
        self.findings.add(Finding.from_diagnostic((_GHOST_NODE, node_id), diagnostic, index))

    def _resolve_ghost_node(self, node_id: str, index: int) -> None:
        self._ghost_nodes.discard(node_id)
        self.findings.resolve((_GHOST_NODE, node_id), index, self._traces.get_trace(("node", node_id)))
