"""Request migration policy: whether, when and where an interrupted request resumes."""

from collections.abc import Collection, Mapping
from dataclasses import dataclass

from exo_cli.engine.core.desired_state import describe_pending, placement_status
from exo_cli.engine.core.events import DeleteReason, PendingReason
from exo_cli.engine.core.instance import Instance
from exo_cli.engine.core.protocol.instance_json import instance_status
from exo_cli.engine.core.state import State
from exo_cli.engine.core.tasks import MigrationCause

MAX_MIGRATIONS = 3
"""How often a request resumes in a row without getting any further."""
MAX_WAIT_SECONDS = 300.0
SETTLE_SECONDS = 3.0
"""How long the local state and failure detector may lag behind an interruption."""
CRASH_REPORT_SECONDS = 30.0
"""How long a runner failure may take to reach the state, which can include an election."""
QUORUM_WAIT_SECONDS = 10.0

CAUSE_BY_ERROR_CODE: Mapping[str, MigrationCause | None] = {
    "node_lost": "node_lost",
    "node_stopping": "node_lost",
    "runner_failed": "runner_failed",
    "group_lost": "runner_failed",
    "instance_deleted": "instance_deleted",
    "not_ready": None,
}
"""The errors that a request can survive. None means that it was not admitted, which does not count as an attempt."""


@dataclass(frozen=True, slots=True)
class Resume:
    """Continue on any of these ready instances."""

    instances: tuple[Instance, ...]


@dataclass(frozen=True, slots=True)
class Wait:
    """Decide again later."""

    reason: str


@dataclass(frozen=True, slots=True)
class Abort:
    """Fail the request. `is_deleted`: a user deleted its placement. `is_unplaced`: no equivalent instance is left."""

    reason: str
    is_deleted: bool = False
    is_unplaced: bool = False


class MigrationPolicy:
    """Tracks the attempts of one request. Call `start`, then after an error `interrupt` and `decide`.

    Any request in a runner may have caused its crash. It therefore gets one more try, and never on the last healthy
    replica: unless two other replicas are ready, it waits for its own instance to restart.
    """

    def __init__(self, state: State, instance: Instance, timeout_seconds: float | None = None) -> None:
        """`timeout_seconds` limits how long the request waits for a node that may return."""
        self._timeout_seconds = MAX_WAIT_SECONDS if timeout_seconds is None else timeout_seconds
        self.interruptions = 0
        self._interruptions_in_a_row = 0
        self._n_crash_retries = 0
        self._n_tokens = 0
        self.cause: MigrationCause | None = None
        self._interrupted_at = 0.0
        self._waiting_since: float | None = None
        self._crashed_placement: str | None = None
        self.start(state, instance)

    def start(self, state: State, instance: Instance) -> None:
        """Record that the request is being sent to `instance`."""
        if self.cause == "runner_failed":
            self._n_crash_retries += 1
        self.instance = instance
        self.cause = None
        self._runner_attempts = _runner_attempts(state, instance)
        self._incarnations = _incarnations(state, instance)

    def interrupt(self, code: str, now: float, progress: int = 0) -> None:
        """Record that the attempt ended with an error in `CAUSE_BY_ERROR_CODE`, after `progress` tokens in all."""
        self.cause = CAUSE_BY_ERROR_CODE[code]
        self._interrupted_at = now
        if progress > self._n_tokens:
            self._n_tokens = progress
            self._interruptions_in_a_row = 0
        was_admitted = self.cause is not None
        if was_admitted:
            self.interruptions += 1
            self._interruptions_in_a_row += 1
            self._waiting_since = now
        elif self._waiting_since is None:  # A refused admission starts the wait, but does not restart it.
            self._waiting_since = now
        is_first_crash = self.cause == "runner_failed" and self._n_crash_retries == 0
        if is_first_crash:
            self._crashed_placement = self.instance.placement_id

    def decide(
        self, state: State, now: float, suspects: Collection[str], *, min_context: int = 1, has_quorum: bool = True
    ) -> Resume | Wait | Abort:
        """Return whether an interrupted request resumes, waits or fails.

        `suspects` are the members that have missed heartbeats, and `min_context` is the context that the request needs.
        """
        assert self._waiting_since is not None, "the request was interrupted"
        waited_seconds = now - self._waiting_since
        seconds_since_error = now - self._interrupted_at
        has_settled = seconds_since_error >= SETTLE_SECONDS
        if abort := self._check_limits(state, waited_seconds, has_settled=has_settled):
            return abort

        if self.cause == "runner_failed" and _incarnations(state, self.instance) != self._incarnations:
            self.cause = "node_lost"  # The surviving ranks fail before a lost node is detected.
        decision: Resume | Wait | Abort | None = self._confirm_cause(state, suspects, has_settled=has_settled)
        if decision is None:
            max_lag_seconds = CRASH_REPORT_SECONDS if self.cause == "runner_failed" else SETTLE_SECONDS
            is_up_to_date = seconds_since_error >= max_lag_seconds
            may_await_node = waited_seconds < self._timeout_seconds
            decision = self._select_instances(
                state, suspects, min_context, is_up_to_date=is_up_to_date, may_await_node=may_await_node
            )
        if isinstance(decision, Wait) and not has_quorum and waited_seconds >= QUORUM_WAIT_SECONDS:
            return Abort("the cluster has no quorum")
        return decision

    def _check_limits(self, state: State, waited_seconds: float, *, has_settled: bool) -> Abort | None:
        """Return `Abort` if the instance was deleted, or if the request has used up its attempts or its time."""
        instance_id = self.instance.instance_id
        # If the state still shows no reason for a reported deletion, stop waiting for one and assume a user's request.
        is_unexplained_deletion = self.cause == "instance_deleted" and has_settled and instance_id in state.instances
        if is_deleted_by_user(state, instance_id, self.instance.placement_id) or is_unexplained_deletion:
            return Abort(f"instance {instance_id} was deleted", is_deleted=True)
        if self._interruptions_in_a_row > MAX_MIGRATIONS:
            return Abort(f"the request was interrupted {self._interruptions_in_a_row} times without progress")
        if waited_seconds >= MAX_WAIT_SECONDS:
            return Abort(f"no instance became ready within {MAX_WAIT_SECONDS:g} s")
        return None

    def _confirm_cause(self, state: State, suspects: Collection[str], *, has_settled: bool) -> Wait | Abort | None:
        """Return `Wait` while the cause is unconfirmed, `Abort` after a second crash, or None to go on."""
        wait_for_status = Wait(f"waiting for the status of {self.instance.instance_id}")
        if self.cause == "instance_deleted" and self.instance.instance_id in state.instances:
            return wait_for_status  # The state does not show the deletion yet.
        is_second_crash = self.cause == "runner_failed" and self._n_crash_retries > 0
        if not is_second_crash:
            return None
        has_suspect_node = any(node_id in suspects for node_id in self.instance.node_ids)
        if len(self.instance.shards) > 1 and (has_suspect_node or not has_settled):
            return wait_for_status  # The crash of a split model may yet turn out to be a lost node.
        return Abort("a runner failed twice during this request")

    def _select_instances(
        self, state: State, suspects: Collection[str], min_context: int, *, is_up_to_date: bool, may_await_node: bool
    ) -> Resume | Wait | Abort:
        """Resume on the equivalent instances that are ready, or else wait for an instance or a pending placement."""
        blockers: dict[str, str] = {}  # For each candidate's ID, why it cannot take the request yet, or "" if it can.
        for instance_id, instance in state.instances.items():
            if not self._is_equivalent(instance, min_context):
                continue
            status, _ = instance_status(state, instance)
            if status != "failed":
                blockers[instance_id] = self._find_blocker(state, instance, suspects, is_up_to_date=is_up_to_date)
        if self._may_have_caused_crash:
            blockers = self._protect_healthy_replicas(state, blockers)
        if not blockers:  # There is no candidate at all.
            return self._wait_for_placement(state, min_context, may_await_node=may_await_node)
        ready = [state.instances[ready_id] for ready_id, blocker in blockers.items() if not blocker]
        if ready:  # Prefer the instances whose context is at least as long as the original's.
            full_length = [instance for instance in ready if instance.context_tokens >= self.instance.context_tokens]
            return Resume(tuple(full_length or ready))
        instance_id, blocker = next(iter(blockers.items()))
        return Wait(f"waiting for {instance_id}: {blocker}")

    @property
    def _may_have_caused_crash(self) -> bool:
        """Whether the request was in a runner that crashed."""
        return self.cause == "runner_failed" or self._n_crash_retries > 0

    def _protect_healthy_replicas(self, state: State, blockers: dict[str, str]) -> dict[str, str]:
        """Restrict the candidates in `blockers` to the placement that crashed, unless two other replicas are ready."""
        crashed = {
            instance_id: blocker
            for instance_id, blocker in blockers.items()
            if state.instances[instance_id].placement_id == self._crashed_placement
        }
        other_ready = [key for key, blocker in blockers.items() if key not in crashed and not blocker]
        return blockers if len(other_ready) >= 2 else crashed

    def _wait_for_placement(self, state: State, min_context: int, *, may_await_node: bool) -> Wait | Abort:
        """Wait for an equivalent placement that is being rescheduled or is paused. Abort if there is none."""
        pending = [
            placement
            for placement in state.pending_placements.values()
            if self._is_equivalent(placement.instance, min_context)
        ]
        if any(placement.reason is PendingReason.RESCHEDULING for placement in pending):
            return Wait(f"rescheduling {self.instance.served_card.model_id}")
        paused = next((placement for placement in pending if placement.is_paused), None)
        if may_await_node and paused:
            return Wait(f"waiting for {paused.instance.instance_id}: {describe_pending(state, paused)}")
        reason = describe_pending(state, pending[0]) if pending else "no other instance can take over"
        # After a crash, equivalent instances may be left that the request was kept away from.
        is_unplaced = not self._may_have_caused_crash and self.instance.instance_id not in state.instances
        return Abort(reason, is_unplaced=is_unplaced)

    def _is_equivalent(self, instance: Instance, min_context: int) -> bool:
        return _model_identity(instance) == _model_identity(self.instance) and instance.context_tokens >= min_context

    def _find_blocker(self, state: State, instance: Instance, suspects: Collection[str], *, is_up_to_date: bool) -> str:
        """Return why an instance cannot take the request yet, or "" if it can."""
        for node_id in instance.node_ids:
            node = state.nodes.get(node_id)
            if node is None or node_id in suspects:
                return f"node {node.facts.name if node else node_id} is not responding"
        status, progress = instance_status(state, instance)
        if status != "ready":
            return progress
        # The state may not show the failure yet. If it never does, the same processes are still usable.
        has_same_processes = _runner_attempts(state, instance) == self._runner_attempts
        return "interrupted" if has_same_processes and not is_up_to_date else ""


def is_deleted_by_user(state: State, instance_id: str, placement_id: str | None = None) -> bool:
    """Return whether a user deleted an instance, its replacement or its pending placement.

    Pass `placement_id` if it is known: the state cannot look it up for an instance from the losing side of a partition.
    """
    tombstone = state.endings.get(instance_id)
    status = placement_status(state, placement_id or instance_id)
    is_instance_deleted = tombstone is not None and tombstone.reason == DeleteReason.REQUESTED
    return is_instance_deleted or status.ended == DeleteReason.REQUESTED


def _model_identity(instance: Instance) -> tuple[object, ...]:
    """Return what an equivalent instance has in common with this one: the model, any adapter, and the engine."""
    base, served = instance.model_card, instance.served_card
    return base.model_id, base.revision, served.model_id, served.revision, instance.engine


def _runner_attempts(state: State, instance: Instance) -> dict[str, int | None]:
    return {key: state.runners[key].attempt for key in instance.runner_ids if key in state.runners}


def _incarnations(state: State, instance: Instance) -> dict[str, int] | None:
    """Return the incarnations of an instance's nodes, or None once it has lost one."""
    tombstone = state.endings.get(instance.instance_id)
    if tombstone is not None and tombstone.reason is DeleteReason.NODE_LOST:
        return None
    return {key: state.nodes[key].incarnation for key in instance.node_ids if key in state.nodes}
