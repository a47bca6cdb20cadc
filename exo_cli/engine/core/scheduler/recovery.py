"""The recovery policy: what the master does about a runner's failure, according to its cause.

After a failure with a known cause, an instance is held: it cannot restart until the master has logged a
`RecoveryDecided`. It then restarts, stops, or is replaced: by a smaller plan if it ran out of memory, and otherwise by
one on other nodes. `Failures.n_own` counts its consecutive failures other than network errors. A pool is a node's RAM
or one of its GPUs. docs/reference/recovery.md has the rules.
"""

from collections.abc import Callable, Collection, Sequence
from dataclasses import replace
from typing import NamedTuple

from exo_cli.engine.core.errors import ExitCode
from exo_cli.engine.core.events import RecoveryAction, RecoveryDecided
from exo_cli.engine.core.failure_causes import FILE_CAUSES, MEMORY_CAUSES, PASSING_CAUSES, FailureCause
from exo_cli.engine.core.instance import Instance, Shard
from exo_cli.engine.core.memory_limits import MemoryLimit
from exo_cli.engine.core.placement import Plan, check_restart_memory, without_instances
from exo_cli.engine.core.placement.context_length import AGENT_CONTEXT_TOKENS
from exo_cli.engine.core.placement.eligibility import find_replacement
from exo_cli.engine.core.placement.ledger import RAM, Ledger, count_excess_bytes, find_overcommitments
from exo_cli.engine.core.placement.score import LARGE_DOWNLOAD_BYTES
from exo_cli.engine.core.protocol.self_test import MODEL_PREFIX as SELF_TEST_PREFIX
from exo_cli.engine.core.reducer import FAILURES_MAX
from exo_cli.engine.core.runners import SERVING, RunnerFailed
from exo_cli.engine.core.state import Failures, State

FAILURES_BEFORE_MOVE = 3
MAX_FAILED_PLANS = 6
"""How many instances of a placement are replaced in a row without having served."""
_MAX_LOADS_OUT_OF_MEMORY = 2
_FIRST_RETRY_SECONDS, _MAX_RETRY_SECONDS = 15.0, 300.0
_FIRST_FRACTIONS = (0.8, 0.8, 0.5, 0.0)
"""The part of its reservation that a model keeps after its first, second, third and any later shortage in a row."""
_LARGER_FRACTIONS = (0.5, 0.8, 0.9, 0.95, 0.98)
"""What it keeps instead if that leaves too little, as when the weights take most of the reservation."""
_MAX_CONTEXT_CUT = 4

Replanner = Callable[[State, Instance, Collection[str]], Plan | None]
"""Returns a plan that fits a state and avoids some nodes, to replace an instance that the state no longer has."""
_Pool = tuple[Shard, str]


class Recovery(NamedTuple):
    """A decision, and the plan of the replacement if it calls for one."""

    event: RecoveryDecided
    plan: Plan | None = None


def needs_recovery(state: State, instance: Instance) -> bool:
    """Return whether an instance is held or stopped by a failure with a cause, or has outgrown its reservation."""
    failures = state.failures.get(instance.instance_id)
    if failures is not None and failures.blocks_restart:
        return failures.cause is not None and instance.placement is not None
    return any(any(count_excess_bytes(state, shard)) for shard in instance.shards)


def may_be_replaced(failures: Failures) -> bool:
    """Return whether an instance has failed often enough, for its cause, that another plan is worth trying."""
    return failures.cause in MEMORY_CAUSES or failures.n_own >= FAILURES_BEFORE_MOVE


def count_retry_seconds(failures: Failures) -> float:
    """Return how long a stopped instance waits for its next restart, if its cause may pass."""
    n_retries = min(max(0, failures.n_own - FAILURES_MAX), 10)
    return min(_MAX_RETRY_SECONDS, _FIRST_RETRY_SECONDS * 2.0**n_retries)


def decide_recovery(state: State, instance: Instance, replan: Replanner, *, is_retry_due: bool) -> Recovery | None:
    """Decide how to recover an instance that has failed or overflows a GPU. Return None if nothing changes.

    A failure blocks restarts in two cases: it is new and awaits this decision (held), or it is terminal (stopped).
    """
    if not needs_recovery(state, instance):
        return None
    failures = state.failures.get(instance.instance_id)
    if failures is None or not failures.blocks_restart:
        # Without such a failure, `needs_recovery` is true only if a shard uses more memory than it reserved.
        return _replace_if_gpu_overflows(state, instance, replan)
    runner = state.runners.get(failures.runner_id)
    shard = instance.shard_for_runner(failures.runner_id)
    if runner is None or shard is None or not isinstance(runner.status, RunnerFailed):
        return None  # The state no longer has the failed runner.
    handler = _FailureHandler(state, instance, shard, runner.status, failures, replan)
    if failures.is_held:
        return handler.decide()
    return handler.reconsider(is_retry_due=is_retry_due)  # The instance is stopped.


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
        self._failures = failures
        self._cause = status.cause or FailureCause.ENGINE_ERROR
        self._exhausted_pools = _list_exhausted_pools(state, instance, shard, status)
        # Another node may have a working engine, but it would find the same fault in the model.
        is_model_fault = status.is_permanent and status.exit_code != ExitCode.UNAVAILABLE
        self._is_replaceable = _is_replaceable(state, instance) and not is_model_fault

    def decide(self) -> Recovery:
        """Decide about a new failure: replace the instance, else stop it after its last try, else restart it."""
        is_oom_at_load = bool(self._exhausted_pools) and self._status.phase not in SERVING
        max_failures = _MAX_LOADS_OUT_OF_MEMORY if is_oom_at_load else FAILURES_MAX
        is_last_try = bool(self._status.is_permanent) or self._failures.n_own >= max_failures
        limits, plan = self._plan_replacement(is_last_try=is_last_try)
        # A large download is worthwhile only if the instance would otherwise stop.
        if plan is not None and (is_last_try or plan.download_bytes <= LARGE_DOWNLOAD_BYTES):
            return self._conclude(RecoveryAction.REPLACE, limits, plan)
        if is_last_try:
            return self._conclude(RecoveryAction.STOP, limits)
        return self._conclude(RecoveryAction.RESTART)

    def reconsider(self, *, is_retry_due: bool) -> Recovery | None:
        """Replace a stopped instance once there is room, or restart it if its cause may have passed, or return None."""
        plan = self._plan_elsewhere() if self._is_replaceable else None
        if plan:
            return self._conclude(RecoveryAction.REPLACE, plan=plan)
        may_have_passed = is_retry_due and self._cause in PASSING_CAUSES
        if may_have_passed and check_restart_memory(self._state, self._instance) is None:
            return self._conclude(RecoveryAction.RESTART)
        return None

    def _conclude(
        self, action: RecoveryAction, limits: Sequence[MemoryLimit] = (), plan: Plan | None = None
    ) -> Recovery:
        instance_id = self._instance.instance_id
        node_id = self._shard.node_id
        cause = self._cause
        event = RecoveryDecided(instance_id=instance_id, node_id=node_id, cause=cause, action=action, limits=(*limits,))
        return Recovery(event, plan)

    def _may_be_collateral_oom_kill(self) -> bool:
        """Return whether another program may be to blame: this is the first OOM kill of a serving runner that fits."""
        is_first_kill = self._cause is FailureCause.HOST_MEMORY and self._failures.n_own == 1
        if not is_first_kill or self._status.phase not in SERVING:
            return False
        return not find_overcommitments(without_instances(self._state, [self._instance]), self._instance)

    def _plan_replacement(self, *, is_last_try: bool) -> tuple[tuple[MemoryLimit, ...], Plan | None]:
        """Return any new memory limits and plan: a smaller one after a shortage, else one elsewhere if that is due."""
        if not self._is_replaceable:
            return (), None
        if self._exhausted_pools and not self._may_be_collateral_oom_kill():
            return self._plan_smaller()
        if is_last_try or self._failures.n_own >= FAILURES_BEFORE_MOVE:
            return (), self._plan_elsewhere()
        return (), None

    def _plan_elsewhere(self) -> Plan | None:
        """Plan without the nodes on which the placement has failed, except those that only ran out of memory."""
        avoided = _list_failed_nodes(self._instance)
        if not self._exhausted_pools:  # A node that ran out of memory has a memory limit instead.
            avoided.add(self._shard.node_id)
        plan = self._replan(without_instances(self._state, [self._instance]), self._instance, avoided)
        if plan is not None and self._cause in FILE_CAUSES and plan.download_bytes:
            return None  # The other node would have to fetch the files from the one that cannot read them.
        return plan

    def _plan_smaller(self) -> tuple[tuple[MemoryLimit, ...], Plan | None]:
        """Return new memory limits for the exhausted pools, and the plan within them, if any.

        Try ever larger fractions of the instance's reservation until a plan keeps a useful context. If none does,
        return the result for the largest.
        """
        instance = self._instance
        min_tokens = min(instance.context_tokens, AGENT_CONTEXT_TOKENS) // _MAX_CONTEXT_CUT
        for fraction in _list_fractions(instance):
            limits = tuple(_derive_limit(self._state, instance, pool, fraction) for pool in self._exhausted_pools)
            plan = _plan_within(self._state, instance, limits, self._replan)
            if plan is not None and plan.context_tokens >= min_tokens:
                break
        return limits, plan


def _list_fractions(instance: Instance) -> list[float]:
    """Return the fractions of its reservation to try, in rising order. Repeated shortages lower the first."""
    n_earlier_shortages = sum(failed.cause in MEMORY_CAUSES for failed in instance.failed_plans)
    first = _FIRST_FRACTIONS[min(n_earlier_shortages, len(_FIRST_FRACTIONS) - 1)]
    return [first, *(fraction for fraction in _LARGER_FRACTIONS if fraction > first)]


def _is_replaceable(state: State, instance: Instance) -> bool:
    """Return whether recovery may replace an instance with another plan."""
    if instance.model_card.model_id.startswith(SELF_TEST_PREFIX):
        return False  # A self-test must not pass on another device.
    if instance.placement is None or instance.placement.is_trial:
        return False  # A tuning trial that fails says nothing about the options that worked.
    if instance.placement.force:
        return False  # `--force` has accepted the risk of running out of memory.
    has_all_nodes = all(node_id in state.nodes for node_id in instance.node_ids)
    has_tries_left = len(instance.failed_plans) < MAX_FAILED_PLANS
    return has_all_nodes and has_tries_left and find_replacement(state, instance.instance_id) is None


def _list_failed_nodes(instance: Instance) -> set[str]:
    return {failed.node_id for failed in instance.failed_plans if failed.cause not in MEMORY_CAUSES}


def _list_exhausted_pools(state: State, instance: Instance, shard: Shard, status: RunnerFailed) -> list[_Pool]:
    """Return the (shard, pool name) pairs that may have run out of memory; none for a failure with another cause.

    Pools in which the instance has reserved nothing are left out.
    """
    if status.cause not in MEMORY_CAUSES:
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
    """Replace an instance whose buffers exceed its reservation by more than a GPU has free. Else return None.

    The load has succeeded, but some drivers then keep buffers in RAM, and others fail in the middle of a request. The
    replacement is planned under a new limit for this model on each such GPU.
    """
    if not _is_replaceable(state, instance):
        return None
    vacated_state = without_instances(state, [instance])
    limits = list[MemoryLimit]()
    ledger = Ledger(vacated_state)
    for shard in instance.shards:
        budget = ledger.budget(shard.node_id)
        for device, excess_bytes in zip(shard.devices, count_excess_bytes(state, shard), strict=False):
            actual_bytes = device.memory_bytes + excess_bytes
            available_bytes = budget.get(device.device_id, 0)
            if device.memory_bytes <= available_bytes < actual_bytes:  # The reservation fits, but the buffers do not.
                # Reserve less by the excess, to leave room for it in the next plan.
                target_bytes = max(0.0, device.memory_bytes - excess_bytes)
                fraction = target_bytes / actual_bytes  # The ledger counts the excess as reserved too.
                limit = _derive_limit(state, instance, (shard, device.device_id), fraction)
                limits.append(limit.model_copy(update={"model_id": instance.model_card.model_id}))
    if not limits:
        return None
    plan = _plan_within(state, instance, limits, replan)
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
