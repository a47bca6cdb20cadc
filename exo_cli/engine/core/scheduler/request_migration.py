"""Request migration policy: whether, when and where an interrupted request resumes."""

from collections.abc import Collection, Mapping
from dataclasses import dataclass
from typing import NamedTuple

from exo_cli.engine.core.adoption import find_unsupported_feature
from exo_cli.engine.core.declaration import PendingReason
from exo_cli.engine.core.desired_state import describe_pending, placement_status
from exo_cli.engine.core.events import DeleteReason
from exo_cli.engine.core.instance import Instance
from exo_cli.engine.core.protocol.instance_json import instance_status
from exo_cli.engine.core.runners import RunnerLoading
from exo_cli.engine.core.scheduler.reverts import will_revert
from exo_cli.engine.core.state import State, is_serving
from exo_cli.engine.core.tasks import ChatParams, GenerationParams, MigrationCause

MAX_MIGRATIONS = 3
"""How often a request resumes in a row without getting any further."""
MAX_WAIT_SECONDS = 300.0
"""How long a request waits for an instance whose download or load makes no progress."""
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
    """Decide again later. Meanwhile, the node places `model_to_load`."""

    reason: str
    model_to_load: str | None = None


@dataclass(frozen=True, slots=True)
class Abort:
    """Fail the request. `is_deleted`: a user deleted its placement. `is_unplaced`: no equivalent instance is left."""

    reason: str
    is_deleted: bool = False
    is_unplaced: bool = False


class _Candidate(NamedTuple):
    instance: Instance
    wait_reason: str  # Why the instance cannot take the request yet, or "" if it can.


class MigrationPolicy:
    """Tracks the attempts of one request. Call `start`, then after an error `interrupt` and `decide`.

    The request can resume on any *equivalent* instance: one with the same model and engine, and enough context.
    `suspects` are the nodes that have missed heartbeats. The cluster state lags behind the errors that a request sees.

    Any request in a runner may have caused its crash. The request therefore gets one more try, and never on the last
    healthy replica: unless two other replicas are ready, it waits for its own instance to restart.
    """

    def __init__(self, state: State, instance: Instance, timeout_seconds: float | None = None) -> None:
        """`timeout_seconds` limits how long the request waits for a node that may return."""
        self._timeout_seconds = MAX_WAIT_SECONDS if timeout_seconds is None else timeout_seconds
        self.interruptions = 0
        self._interruptions_in_a_row = 0
        self._has_retried_after_crash = False
        self._max_progress = 0
        self.cause: MigrationCause | None = None
        self._last_error_at = 0.0
        self._waiting_since: float | None = None
        self._load_step_times = dict[str, float]()
        self._crashed_placement: str | None = None
        self._first_placement = instance.placement_id
        self.instance = instance
        self.start(state, instance)

    def start(self, state: State, instance: Instance) -> None:
        """Record that the request is being sent to `instance`."""
        if self.cause == "runner_failed" and not self.instance.is_foreign:
            self._has_retried_after_crash = True
        self.instance = instance
        self.cause = None
        self._runner_attempts = state.runner_attempts(instance)
        self._incarnations = _read_incarnations(state, instance)

    def interrupt(self, code: str, now: float, progress: int = 0) -> None:
        """Record that an attempt ended with the error `code`, so that the request now waits for an instance.

        `progress` counts the tokens processed so far. An increase resets the count of interruptions in a row.
        """
        self.cause = CAUSE_BY_ERROR_CODE[code]
        self._last_error_at = now
        if progress > self._max_progress:
            self._max_progress = progress
            self._interruptions_in_a_row = 0
        was_admitted = self.cause is not None  # Only a request that had started running has a cause of interruption.
        if was_admitted:
            self.interruptions += 1
            self._interruptions_in_a_row += 1
        if was_admitted or self._waiting_since is None:  # A request that was refused continues its earlier wait.
            self._waiting_since = now
            self._load_step_times.clear()
        is_first_crash = self.cause == "runner_failed" and not self._has_retried_after_crash
        if is_first_crash:
            self._crashed_placement = self.instance.placement_id

    def decide(
        self,
        state: State,
        now: float,
        suspects: Collection[str],
        *,
        min_context: int = 1,
        has_quorum: bool = True,
        continuation: GenerationParams | None = None,
    ) -> Resume | Wait | Abort:
        """Return whether an interrupted request resumes, waits or fails.

        `suspects` are the nodes that have missed heartbeats, and `min_context` is the context that the request needs.
        `continuation` is the request that another engine would get, if the output so far allows one.
        This also corrects `self.cause` if a runner's crash turns out to be the result of a lost node.
        """
        assert self._waiting_since is not None, "the request was interrupted"
        waited_seconds = now - self._waiting_since
        if abort := self._check_deletion(state, now):
            return abort
        if self._interruptions_in_a_row > MAX_MIGRATIONS:
            return Abort(f"the request was interrupted {self._interruptions_in_a_row} times without progress")
        if now - max(self._load_step_times.values(), default=self._waiting_since) >= MAX_WAIT_SECONDS:
            return Abort(f"no instance became ready within {MAX_WAIT_SECONDS:g} s")
        if self.instance.is_foreign:  # It has no tokens, so it is routed again once routing knows of the outage.
            if self._find_blocker(state, now, self.instance, suspects) == "interrupted":
                return Wait(f"waiting for the status of {self.instance.instance_id}")
            return Abort("no replica can continue a partial reply", is_unplaced=True)
        # When a node is lost, the runners on the instance's other nodes crash before the loss is detected.
        if self.cause == "runner_failed" and _read_incarnations(state, self.instance) != self._incarnations:
            self.cause = "node_lost"  # A changed incarnation means that a node has restarted or left.

        decision: Resume | Wait | Abort | None = self._find_reason_not_to_resume(state, now, suspects)
        if decision is None:
            candidates = self._list_candidates(state, now, suspects, min_context)
            if candidates:
                decision = self._select_instances(candidates)
            elif any(is_serving(state, each) for each in list_stand_ins(state, self.instance, continuation)):
                decision = Abort("no replica can continue a partial reply", is_unplaced=True)
            else:
                decision = self._wait_for_placement(state, min_context, waited_seconds)
        if isinstance(decision, Wait) and not has_quorum and waited_seconds >= QUORUM_WAIT_SECONDS:
            return Abort("the cluster has no quorum")
        return decision

    def _check_deletion(self, state: State, now: float) -> Abort | None:
        """Return `Abort` if a user deleted the instance, or if the state fails to show in time who deleted it."""
        instance_id = self.instance.instance_id
        # An `instance_deleted` error does not say who deleted the instance. The state does, once it confirms the error.
        state_should_have_caught_up = now - self._last_error_at >= SETTLE_SECONDS
        is_confirmation_overdue = self._is_deletion_error_unconfirmed(state) and state_should_have_caught_up
        if is_deleted_by_user(state, instance_id, self.instance.placement_id) or is_confirmation_overdue:
            return Abort(f"instance {instance_id} was deleted", is_deleted=True)
        return None

    def _is_deletion_error_unconfirmed(self, state: State) -> bool:
        """Return whether the error said that the instance was deleted, but the lagging state still lists it."""
        return self.cause == "instance_deleted" and self.instance.instance_id in state.instances

    def _find_reason_not_to_resume(self, state: State, now: float, suspects: Collection[str]) -> Wait | Abort | None:
        """Return `Abort` after a second crash, `Wait` while it is too early to rule out an abort, and else None."""
        wait_for_status = Wait(f"waiting for the status of {self.instance.instance_id}")
        if self._is_deletion_error_unconfirmed(state):
            return wait_for_status  # The attempt ended with `instance_deleted`. The state will show if a user did that.
        is_second_crash = self.cause == "runner_failed" and self._has_retried_after_crash
        if not is_second_crash:
            return None
        # If the model is split across nodes, the crash may still turn out to be the result of a lost node.
        has_suspect_node = any(node_id in suspects for node_id in self.instance.node_ids)
        is_too_early_to_tell = now - self._last_error_at < SETTLE_SECONDS
        if len(self.instance.shards) > 1 and (has_suspect_node or is_too_early_to_tell):
            return wait_for_status
        return Abort("a runner failed twice during this request")

    def _list_candidates(
        self, state: State, now: float, suspects: Collection[str], min_context: int
    ) -> list[_Candidate]:
        """List the equivalent instances on which the request may resume, whether or not they are ready yet."""
        candidates = list[_Candidate]()
        for instance in state.instances.values():
            if not self._is_equivalent(instance, min_context):
                continue
            status, _ = instance_status(state, instance)
            if status != "failed":
                candidates.append(_Candidate(instance, wait_reason=self._find_blocker(state, now, instance, suspects)))
        return self._protect_healthy_replicas(state, candidates) if self._may_have_caused_crash else candidates

    def _select_instances(self, candidates: list[_Candidate]) -> Resume | Wait:
        """Resume on the candidates that are ready. If none is ready, wait for the first candidate."""
        ready = [candidate.instance for candidate in candidates if not candidate.wait_reason]
        if ready:  # Prefer the instances whose context is at least as long as that of the interrupted instance.
            full_length = [instance for instance in ready if instance.context_tokens >= self.instance.context_tokens]
            return Resume(tuple(full_length or ready))
        first = candidates[0]
        return Wait(f"waiting for {first.instance.instance_id}: {first.wait_reason}")

    @property
    def _may_have_caused_crash(self) -> bool:
        """Whether the request was in a runner that crashed."""
        return self.cause == "runner_failed" or self._has_retried_after_crash

    def _protect_healthy_replicas(self, state: State, candidates: list[_Candidate]) -> list[_Candidate]:
        """Keep only the candidates of the replica that crashed, unless two others are ready or it was replaced.

        The request may crash its next runner too. With two other replicas ready, one of them would survive that.
        """
        was_replaced = state.ended_placements.get(self._crashed_placement or "") is DeleteReason.MOVED
        crashed = [each for each in candidates if each.instance.placement_id == self._crashed_placement]
        others = [each for each in candidates if each.instance.placement_id != self._crashed_placement]
        n_others_ready = sum(not other.wait_reason for other in others)
        return candidates if n_others_ready >= 2 or was_replaced else crashed

    def _wait_for_placement(self, state: State, min_context: int, waited_seconds: float) -> Wait | Abort:
        """Wait if an equivalent instance was lost, but may soon be replaced or come back. Otherwise abort.

        A placement is pending while it has no instance. Its `instance` field then describes the instance that was lost.
        """
        all_pending = state.pending_placements.values()
        pending = [placement for placement in all_pending if self._is_equivalent(placement.instance, min_context)]
        if any(placement.reason is PendingReason.RESCHEDULING for placement in pending):
            return Wait(f"rescheduling {self.instance.served_card.model_id}")  # The master will decide in a moment.
        declaration = state.declarations.get(self.instance.served_card.model_id)
        if declaration and not declaration.obstacle and (declaration.unplaced_ids or will_revert(state, declaration)):
            return Wait(f"waiting for the rollout of {declaration.model_id}")
        was_replaced = state.ended_placements.get(self._first_placement) is DeleteReason.MOVED
        if was_replaced and declaration and declaration.unloaded_ids and not declaration.placed_ids:
            return Wait(f"loading {declaration.model_id} again", declaration.model_id)  # Its successor has idled out.
        # A paused placement waits for a lost node. That node may never return, so the request's timeout applies.
        paused = next((placement for placement in pending if placement.is_paused), None)
        if paused and waited_seconds < self._timeout_seconds:
            return Wait(f"waiting for {paused.instance.instance_id}: {describe_pending(state, paused)}")
        reason = describe_pending(state, pending[0]) if pending else "no other instance can take over"
        if self._may_have_caused_crash and not was_replaced:
            return Abort(reason)  # `is_unplaced` would let the request start over and crash a healthy replica.
        return Abort(reason, is_unplaced=self.instance.instance_id not in state.instances)

    def _is_equivalent(self, instance: Instance, min_context: int) -> bool:
        return _model_identity(instance) == _model_identity(self.instance) and instance.context_tokens >= min_context

    def _find_blocker(self, state: State, now: float, instance: Instance, suspects: Collection[str]) -> str:
        """Return why an instance cannot take the request yet, or "" if it can."""
        for node_id in instance.node_ids:
            if node_id not in state.nodes or node_id in suspects:
                return f"node {state.name_of(node_id)} is not responding"
        status, progress = instance_status(state, instance)
        if progress.startswith("downloading"):  # A step that a restart repeats is no progress.
            self._load_step_times.setdefault(progress, now)
        for shard in instance.shards:
            runner = state.runners.get(shard.runner_id)
            if runner is not None and isinstance(runner.status, RunnerLoading):
                self._load_step_times.setdefault(f"layer {runner.status.layers_loaded} on {shard.node_id}", now)
        if status != "ready":
            return progress
        # The runners that interrupted the request may look ready only because the state does not show their failure
        # yet. Trust those runners again once the state has had time to catch up.
        has_runners_of_last_attempt = state.runner_attempts(instance) == self._runner_attempts
        max_lag_seconds = CRASH_REPORT_SECONDS if self.cause == "runner_failed" else SETTLE_SECONDS
        state_may_lag = now - self._last_error_at < max_lag_seconds
        return "interrupted" if has_runners_of_last_attempt and state_may_lag else ""


def list_stand_ins(state: State, interrupted: Instance, continuation: GenerationParams | None) -> list[Instance]:
    """Return the replicas that can continue an answer from its text.

    exo's own engines resume from tokens, which is exact. Text is for a handover to or from another program's server.
    """
    if not isinstance(continuation, ChatParams):
        return []
    model_id = interrupted.served_card.model_id
    stand_ins = list[Instance]()
    for instance in state.instances.values():
        server = instance.model_card.server
        can_take_over = not find_unsupported_feature(server, continuation) if server else interrupted.is_foreign
        if can_take_over and instance.served_card.model_id == model_id:
            stand_ins.append(instance)
    return stand_ins


def is_deleted_by_user(state: State, instance_id: str, placement_id: str | None = None) -> bool:
    """Return whether a user deleted or stopped an instance, its replacement or its pending placement.

    Pass `placement_id` if it is known: the state cannot look it up for an instance from the losing side of a partition.
    """
    tombstone = state.endings.get(instance_id)
    status = placement_status(state, placement_id or instance_id)
    is_instance_deleted = tombstone is not None and tombstone.reason.cancels_requests
    return is_instance_deleted or (status.ended is not None and status.ended.cancels_requests)


def _model_identity(instance: Instance) -> tuple[object, ...]:
    """Return what an equivalent instance has in common with this one: the model, any adapter, and the engine."""
    base, served = instance.model_card, instance.served_card
    return base.model_id, base.version, served.model_id, served.version, instance.engine


def _read_incarnations(state: State, instance: Instance) -> dict[str, int] | None:
    """Return the incarnations of an instance's nodes, or None once it has lost one."""
    tombstone = state.endings.get(instance.instance_id)
    if tombstone is not None and tombstone.reason is DeleteReason.NODE_LOST:
        return None
    return {key: state.nodes[key].incarnation for key in instance.node_ids if key in state.nodes}
