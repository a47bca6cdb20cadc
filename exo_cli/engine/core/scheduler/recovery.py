"""The recovery policy: what the master does about a runner's failure, according to its cause.

After a failure with a known cause, an instance is *held*: it cannot restart until the master has logged a
`RecoveryDecided`. The instance then restarts, stops, or is replaced: by a smaller plan if it ran out of memory, by
one with a float32 KV cache if float16 overflowed, by one without its default MTP head if it has one, and otherwise by
a plan on other nodes. docs/reference/recovery.md has the rules.

- An instance's `placement` has the options with which it is planned again.
- `Failures.n_own` counts an instance's consecutive failures other than network errors.
- A *pool* is a node's RAM or one of its GPUs. A pool is *exhausted* if it ran out of memory in this failure.
- A *memory limit* caps how much later plans may reserve in a pool.
"""

from collections.abc import Callable, Collection, Sequence
from dataclasses import replace
from typing import NamedTuple

from exo_cli.engine.core.events import RecoveryAction, RecoveryDecided
from exo_cli.engine.core.failure_causes import FILE_CAUSES, MEMORY_CAUSES, PASSING_CAUSES, Defect, FailureCause
from exo_cli.engine.core.fallbacks import MAX_CAUSE_CHARS, Fallback, FallbackKind
from exo_cli.engine.core.instance import Instance, Shard
from exo_cli.engine.core.lib.frozen import copy_with
from exo_cli.engine.core.memory_limits import MemoryLimit
from exo_cli.engine.core.placement import Plan, check_restart_memory, without_instances
from exo_cli.engine.core.placement.eligibility import find_replacement, is_rebalancing
from exo_cli.engine.core.placement.ledger import RAM, Ledger, count_excess_bytes, find_overcommitments
from exo_cli.engine.core.placement.score import LARGE_DOWNLOAD_BYTES
from exo_cli.engine.core.placement.workloads import AGENT_CONTEXT_TOKENS
from exo_cli.engine.core.protocol.self_test import MODEL_PREFIX as SELF_TEST_PREFIX
from exo_cli.engine.core.reducer import FAILURES_MAX
from exo_cli.engine.core.runners import SERVING, RunnerFailed, RunnerReady
from exo_cli.engine.core.state import Failures, State

FAILURES_BEFORE_MOVE = 3
MAX_FAILED_PLANS = 6
"""How many instances of a placement are replaced in a row without having served."""
_MAX_LOADS_OUT_OF_MEMORY = 2
_FIRST_RETRY_SECONDS, _MAX_RETRY_SECONDS = 15.0, 300.0
_MAX_SERVER_RETRY_SECONDS = 60.0
_FIRST_FRACTIONS = (0.8, 0.8, 0.5, 0.0)
"""The part of its reservation that a model keeps after its first, second, third and any later shortage in a row."""
_LARGER_FRACTIONS = (0.5, 0.8, 0.9, 0.95, 0.98)
"""What it keeps instead if that leaves too little, as when the weights take most of the reservation."""
_USEFUL_CONTEXT_TOKENS = AGENT_CONTEXT_TOKENS // 4
_HEAD_CAUSES = frozenset({FailureCause.ENGINE_ERROR, FailureCause.STALL, FailureCause.HEALTH_CHECK})
"""The failures for which a default MTP head is the first suspect. They include a build that cannot run it."""

Replanner = Callable[[State, Instance, Collection[str]], Plan | None]
"""Returns a plan that fits a state and avoids some nodes, to replace an instance that the state no longer has."""
_Pool = tuple[Shard, str]


class Recovery(NamedTuple):
    """A decision, and the plan of the replacement if it calls for one."""

    event: RecoveryDecided
    plan: Plan | None = None


def needs_recovery(state: State, instance: Instance) -> bool:
    """Return whether an instance is blocked by a known cause, is slowed by drafts, or exceeds a GPU reservation."""
    failures = state.failures.get(instance.instance_id)
    if failures is not None and failures.blocks_restart:
        return failures.cause is not None
    if _find_draft_loss(state, instance):
        return True
    return any(excess_bytes > 0 for shard in instance.shards for excess_bytes in count_excess_bytes(state, shard))


def may_be_replaced(failures: Failures) -> bool:
    """Return whether an instance has failed often enough, for its cause, that another plan is worth trying."""
    return failures.cause in MEMORY_CAUSES or failures.n_own >= FAILURES_BEFORE_MOVE


def count_retry_seconds(failures: Failures) -> float:
    """Return how long a stopped instance waits for its next restart, if its cause may pass."""
    n_retries = min(max(0, failures.n_own - FAILURES_MAX), 10)
    max_seconds = _MAX_SERVER_RETRY_SECONDS if failures.cause is FailureCause.SERVER else _MAX_RETRY_SECONDS
    return min(max_seconds, _FIRST_RETRY_SECONDS * 2.0**n_retries)


def decide_recovery(state: State, instance: Instance, replan: Replanner, *, is_retry_due: bool) -> Recovery | None:
    """Decide how to recover an instance that `needs_recovery`. Return None if nothing changes.

    A failure blocks restarts in two cases: it is new and awaits this decision (held), or it is terminal (stopped).
    """
    if not needs_recovery(state, instance):
        return None
    failures = state.failures.get(instance.instance_id)
    if failures is None or not failures.blocks_restart:
        if loss := _find_draft_loss(state, instance):
            return _drop_drafts(state, instance, replan, loss.cause)
        return _replace_if_gpu_overflows(state, instance, replan)
    runner = state.runners.get(failures.runner_id)
    shard = instance.shard_for_runner(failures.runner_id)
    if runner is None or shard is None or not isinstance(runner.status, RunnerFailed):
        return None  # The state no longer has the failed runner.
    if failures.cause in _HEAD_CAUSES and instance.defaults_to_mtp:
        reason = f"it failed with the head: {failures.last_error}"
        if recovery := _drop_drafts(state, instance, replan, reason, failures.cause):
            return recovery
    if failures.cause is FailureCause.KV_OVERFLOW and (recovery := _widen_cache(state, instance, shard, replan)):
        return recovery
    handler = _FailureHandler(state, instance, shard, runner.status, failures, replan)
    if failures.is_held:
        return handler.decide()
    return handler.reconsider(is_retry_due=is_retry_due)  # The instance is stopped.


def _find_draft_loss(state: State, instance: Instance) -> Fallback | None:
    """Return a runner's report that its drafts slow it down, once a reload would interrupt no request."""
    runner = state.runners.get(instance.shards[0].runner_id)
    if runner is None or not isinstance(runner.status, RunnerReady):
        return None
    return next((each for each in runner.status.fallbacks if each.kind is FallbackKind.DRAFT_SPEEDUP), None)


def _drop_drafts(
    state: State, instance: Instance, replan: Replanner, reason: str, cause: FailureCause | None = None
) -> Recovery | None:
    """Plan an instance again on its nodes without its default MTP head or, if it has none, its default prompt lookup.

    Return None if nothing fits. This applies even with `--force`, because the drafts were not the user's choice.
    """
    placement = instance.placement
    has_default_drafts = instance.draft is None and instance.effective_draft != "none"
    if not has_default_drafts or placement.is_trial:
        return None
    if find_replacement(state, instance.instance_id) is not None:
        return None
    kind = FallbackKind.DRAFT_HEAD if instance.defaults_to_mtp else FallbackKind.DRAFTS
    fallback = Fallback(kind=kind, cause=reason[:MAX_CAUSE_CHARS])
    if cause is None:  # It still serves, and its speed is not worth any of its context.
        placement = copy_with(placement, {"min_context_tokens": instance.context_tokens})
    reduced = copy_with(instance, {"placement": copy_with(placement, {"dropped_drafts": fallback})})
    plan = replan(without_instances(state, [instance]), reduced, state.nodes.keys() - instance.node_ids)
    if plan is None:
        return None
    event = RecoveryDecided(
        instance_id=instance.instance_id,
        node_id=instance.node_ids[0],
        cause=cause,
        action=RecoveryAction.REPLACE,
        dropped_drafts=fallback,
    )
    return Recovery(event, plan)


def _widen_cache(state: State, instance: Instance, shard: Shard, replan: Replanner) -> Recovery | None:
    """Plan an instance again with a float32 KV cache. Return None if it has one, or nothing fits.

    A quantized cache has float16 scales, so the replacement is not quantized. This applies even with `--force`.
    """
    placement = instance.placement
    if placement.is_trial or (placement.has_float32_cache and not instance.kv_bits):
        return None
    if find_replacement(state, instance.instance_id) is not None:
        return None
    widened = copy_with(instance, {"kv_bits": None, "placement": copy_with(placement, {"has_float32_cache": True})})
    plan = replan(without_instances(state, [instance]), widened, _list_failed_nodes(instance))
    if plan is None:
        return None
    event = RecoveryDecided(
        instance_id=instance.instance_id,
        node_id=shard.node_id,
        cause=FailureCause.KV_OVERFLOW,
        action=RecoveryAction.REPLACE,
    )
    return Recovery(event, plan)


class _FailureHandler:
    """The decision about one failure. `shard` is that of the runner that failed."""

    def __init__(
        self,
        state: State,
        instance: Instance,
        shard: Shard,
        status: RunnerFailed,
        failures: Failures,
        replan: Replanner,
    ) -> None:
        self._state = state
        self._instance = instance
        self._shard = shard
        self._replan = replan
        self._status = status
        self._n_failures_in_a_row = failures.n_own  # Network errors are not counted.
        self._cause = status.cause or FailureCause.ENGINE_ERROR
        self._exhausted_pools = _list_exhausted_pools(state, instance, shard, status)
        # A permanent failure is the fault of the engine or the model. A faulty model would fail on other nodes too.
        is_engine_unavailable = failures.defect is Defect.NO_BACKEND
        is_model_fault = self._cause is FailureCause.KV_OVERFLOW or (status.is_permanent and not is_engine_unavailable)
        self._is_replaceable = _is_replaceable(state, instance) and not is_model_fault

    def decide(self) -> Recovery:
        """Decide about a new failure: replace the instance, else stop it after its last try, else restart it."""
        was_loading = self._status.phase not in SERVING
        is_oom_at_load = was_loading and bool(self._exhausted_pools)
        max_failures = _MAX_LOADS_OUT_OF_MEMORY if is_oom_at_load else FAILURES_MAX
        is_last_try = bool(self._status.is_permanent) or self._n_failures_in_a_row >= max_failures
        is_last_try = is_last_try or self._needs_consent()
        memory_limits, plan = self._plan_replacement(is_last_try=is_last_try)
        # A large download is worthwhile only if the instance would otherwise stop.
        if plan is not None and (is_last_try or plan.download_bytes <= LARGE_DOWNLOAD_BYTES):
            return self._conclude(RecoveryAction.REPLACE, memory_limits, plan)
        if is_last_try:
            return self._conclude(RecoveryAction.STOP, memory_limits)
        # A restart keeps the instance's current plan, so it needs no new memory limits.
        return self._conclude(RecoveryAction.RESTART)

    def reconsider(self, *, is_retry_due: bool) -> Recovery | None:
        """Decide again about a stopped instance: replace it, else restart it, else return None to leave it stopped."""
        plan = self._plan_elsewhere() if self._is_replaceable else None
        if plan:
            return self._conclude(RecoveryAction.REPLACE, plan=plan)
        is_cause_transient = self._cause in PASSING_CAUSES
        if not (is_retry_due and is_cause_transient) or self._needs_consent():
            return None
        still_fits_in_memory = check_restart_memory(self._state, self._instance) is None
        return self._conclude(RecoveryAction.RESTART) if still_fits_in_memory else None

    def _needs_consent(self) -> bool:
        """Return whether a restart would overcommit again, which `--overcommit` allowed only once."""
        instance = self._instance
        return instance.overcommits and bool(find_overcommitments(without_instances(self._state, [instance]), instance))

    def _conclude(
        self, action: RecoveryAction, limits: Sequence[MemoryLimit] = (), plan: Plan | None = None
    ) -> Recovery:
        instance_id = self._instance.instance_id
        node_id = self._shard.node_id
        cause = self._cause
        event = RecoveryDecided(instance_id=instance_id, node_id=node_id, cause=cause, action=action, limits=(*limits,))
        return Recovery(event, plan)

    def _may_blame_other_program(self) -> bool:
        """Return whether another program, and not the instance, may have used up the node's RAM.

        That is plausible if this is the instance's first failure, it was serving, and its reservation fits its nodes.
        """
        is_first_ram_shortage = self._cause is FailureCause.HOST_MEMORY and self._n_failures_in_a_row == 1
        if not is_first_ram_shortage or self._status.phase not in SERVING:
            return False
        state_without_instance = without_instances(self._state, [self._instance])
        pools_too_small_for_instance = find_overcommitments(state_without_instance, self._instance)
        return not pools_too_small_for_instance

    def _plan_replacement(self, *, is_last_try: bool) -> tuple[tuple[MemoryLimit, ...], Plan | None]:
        """Return any new memory limits, and the plan of a replacement or None.

        An instance that ran out of memory gets a smaller plan. An instance that keeps failing moves to other nodes.
        """
        if not self._is_replaceable:
            return (), None
        if self._exhausted_pools and not self._may_blame_other_program():
            return self._plan_smaller()
        if is_last_try or self._n_failures_in_a_row >= FAILURES_BEFORE_MOVE:
            return (), self._plan_elsewhere()
        return (), None

    def _plan_elsewhere(self) -> Plan | None:
        """Plan a replacement that avoids the nodes on which the model has failed. Return None if no plan is usable.

        A node that only ran out of memory is not avoided, because a smaller plan may still work there.
        """
        avoided = _list_failed_nodes(self._instance)
        ran_out_of_memory = bool(self._exhausted_pools)
        if not ran_out_of_memory:
            avoided.add(self._shard.node_id)
        plan = self._replan(without_instances(self._state, [self._instance]), self._instance, avoided)
        if plan is not None and self._cause in FILE_CAUSES and plan.download_bytes:
            return None  # The new node would have to download the model from the failed node, which cannot read it.
        return plan

    def _plan_smaller(self) -> tuple[tuple[MemoryLimit, ...], Plan | None]:
        """Return new memory limits for the exhausted pools, and the plan within those limits, if any.

        The instance keeps a fraction of its reservation. Use the smallest fraction that leaves a useful context, or
        else the largest. A context is useful if it reaches a quarter of its old length, or `_USEFUL_CONTEXT_TOKENS`.
        """
        min_useful_tokens = min(self._instance.context_tokens // 4, _USEFUL_CONTEXT_TOKENS)
        *smaller_fractions, largest_fraction = _list_fractions(self._instance)
        for fraction in smaller_fractions:
            limits, plan = self._plan_with_fraction(fraction)
            if plan is not None and plan.context_tokens >= min_useful_tokens:
                return limits, plan
        return self._plan_with_fraction(largest_fraction)

    def _plan_with_fraction(self, fraction: float) -> tuple[tuple[MemoryLimit, ...], Plan | None]:
        """Return memory limits that leave the instance `fraction` of its reservation, and any plan within them."""
        limits = tuple(_derive_limit(self._state, self._instance, pool, fraction) for pool in self._exhausted_pools)
        return limits, _plan_within(self._state, self._instance, limits, self._replan)


def _list_fractions(instance: Instance) -> list[float]:
    """Return the fractions of its reservation to try, in rising order. Repeated shortages lower the first."""
    n_earlier_shortages = sum(failed.cause in MEMORY_CAUSES for failed in instance.failed_plans)
    first = _FIRST_FRACTIONS[min(n_earlier_shortages, len(_FIRST_FRACTIONS) - 1)]
    return [first, *(fraction for fraction in _LARGER_FRACTIONS if fraction > first)]


def _is_replaceable(state: State, instance: Instance) -> bool:
    """Return whether recovery may replace an instance with another plan."""
    if instance.model_card.model_id.startswith(SELF_TEST_PREFIX):
        return False  # A self-test must not pass on another device.
    if instance.placement.is_trial:
        return False  # `exo bench --tune` is only trying out options, so their failure is no reason to change the plan.
    if instance.placement.force:
        return False  # `--force` has accepted the risk of running out of memory.
    if is_rebalancing(state, instance):
        return False  # The original serves, so the move is given up rather than made with a lesser plan.
    has_all_nodes = all(node_id in state.nodes for node_id in instance.node_ids)
    has_tries_left = len(instance.failed_plans) < MAX_FAILED_PLANS
    if not (has_all_nodes and has_tries_left):
        return False
    is_already_being_replaced = find_replacement(state, instance.instance_id) is not None
    return not is_already_being_replaced


def _list_failed_nodes(instance: Instance) -> set[str]:
    return {failed.node_id for failed in instance.failed_plans if failed.cause not in MEMORY_CAUSES}


def _list_exhausted_pools(state: State, instance: Instance, shard: Shard, status: RunnerFailed) -> list[_Pool]:
    """Return the (shard, pool name) pairs that may have run out of memory; none for a failure with another cause.

    Pools in which the instance has reserved nothing are left out.
    """
    if status.cause not in MEMORY_CAUSES or instance.is_foreign:  # No plan can make another program's server smaller.
        return []
    message = status.error_message or ""
    pools = list[_Pool]()
    is_remote_failure = "allocate RPC" in message  # In a llama.cpp split, rank 0 allocates for the other ranks too.
    suspects = instance.shards[1:] if is_remote_failure else (shard,)
    for suspect in suspects:
        if status.cause is FailureCause.DEVICE_MEMORY and suspect.devices:
            # Blame the GPUs that the error message names, or else all of the shard's.
            named_gpus = [gpu for gpu in suspect.devices if f"allocate {gpu.llamacpp_name} buffer" in message]
            pools += [(suspect, gpu.device_id) for gpu in named_gpus or suspect.devices]
        else:
            pools.append((suspect, RAM))
    ledger = Ledger(state)
    return [
        (suspect, name)
        for suspect, name in pools
        if suspect.node_id in state.nodes and _count_reserved_bytes(ledger, instance, (suspect, name))
    ]


def _count_reserved_bytes(ledger: Ledger, instance: Instance, pool: _Pool) -> int:
    shard, name = pool
    return ledger.list_charges(ledger.read_claim(instance, shard))[name]


def _derive_limit(state: State, instance: Instance, pool: _Pool, fraction: float) -> MemoryLimit:
    """Return a pool's limit that leaves an instance `fraction` of its reservation, and other instances all of theirs.

    `pool` is a pair: a shard of the instance, and the name of a memory pool on that shard's node.
    """
    ledger = Ledger(without_instances(state, [instance]))
    shard, pool_name = pool
    others_bytes = ledger.count_reserved(shard.node_id, pool_name)
    limit_bytes = others_bytes + int(fraction * _count_reserved_bytes(ledger, instance, pool))
    size_bytes = ledger.measure_pool(shard.node_id, pool_name)
    # A limit below half of the pool's size says more about the model than the pool, so other models are exempt.
    is_model_specific = 2 * limit_bytes < size_bytes
    return MemoryLimit(
        node_id=shard.node_id,
        device_id=None if pool_name == RAM else pool_name,
        model_id=instance.model_card.model_id if is_model_specific else None,
        limit_bytes=limit_bytes,
        size_bytes=size_bytes,
    )


def _plan_within(state: State, instance: Instance, limits: Sequence[MemoryLimit], replan: Replanner) -> Plan | None:
    limited = replace(without_instances(state, [instance]), memory_limits=(*state.memory_limits, *limits))
    return replan(limited, instance, _list_failed_nodes(instance))


def _replace_if_gpu_overflows(state: State, instance: Instance, replan: Replanner) -> Recovery | None:
    """Replace an instance whose reservation fits a GPU, but whose actual buffers do not. Else return None.

    Such an instance has loaded, but some drivers then keep buffers in RAM, and others fail in the middle of a request.
    The replacement is planned under a new memory limit, for this model only, on each GPU that overflows.
    """
    if not _is_replaceable(state, instance):
        return None
    limits = _list_overflow_limits(state, instance)
    plan = _plan_within(state, instance, limits, replan) if limits else None
    if plan is None:
        return None
    event = RecoveryDecided(
        instance_id=instance.instance_id,
        node_id=limits[0].node_id,
        cause=FailureCause.DEVICE_MEMORY,
        action=RecoveryAction.REPLACE,
        limits=tuple(limits),
    )
    return Recovery(event, plan)


def _list_overflow_limits(state: State, instance: Instance) -> list[MemoryLimit]:
    """Return a memory limit for each GPU that has room for an instance's reservation, but not for its actual use.

    The old reservation is known to fit, so the limit makes the next plan's actual use equal to that reservation.
    For example, an instance reserved 10 GB and uses 2 GB more. The next plan may reserve 8 GB, and will then use 10 GB.
    """
    limits = list[MemoryLimit]()
    ledger_without_instance = Ledger(without_instances(state, [instance]))
    for shard in instance.shards:
        available_by_gpu = ledger_without_instance.budget(shard.node_id)
        excess_by_gpu = count_excess_bytes(state, shard)  # Empty if the engine does not report its buffers.
        for reservation, excess_bytes in zip(shard.devices, excess_by_gpu, strict=False):
            used_bytes = reservation.memory_bytes + excess_bytes
            if reservation.memory_bytes <= available_by_gpu.get(reservation.device_id, 0) < used_bytes:
                allowed_bytes = max(0.0, reservation.memory_bytes - excess_bytes)
                gpu_pool = (shard, reservation.device_id)
                # `_derive_limit` takes a fraction of what the ledger counts for the instance, which is `used_bytes`.
                limit = _derive_limit(state, instance, gpu_pool, fraction=allowed_bytes / used_bytes)
                limits.append(limit.model_copy(update={"model_id": instance.model_card.model_id}))
    return limits
