"""The idle instances to evict so that a model fits."""

from bisect import bisect_left
from collections.abc import Callable, Collection, Sequence

from exo_cli.engine.core.errors import Rejection
from exo_cli.engine.core.instance import Instance
from exo_cli.engine.core.lib.frozen import copy_with
from exo_cli.engine.core.placement.eligibility import least_recently_used
from exo_cli.engine.core.placement.ledger import without_instances
from exo_cli.engine.core.placement.pipeline import can_fit, choose_unfinished_plan, finish_plan, list_context_lengths
from exo_cli.engine.core.placement.plan import Plan, Scope
from exo_cli.engine.core.placement.score import is_nearly_as_good
from exo_cli.engine.core.protocol.commands import PlaceInstance
from exo_cli.engine.core.state import State


def choose_plan_with_evictions(
    state: State, command: PlaceInstance, busy: Collection[str] = ()
) -> tuple[tuple[Instance, ...], Plan | Rejection]:
    """Return the idle instances to evict, least recently used first, and the best plan once they are evicted.

    If the model would not fit even with all idle instances evicted, no instance is evicted. The plan's `missing_bytes`
    then count the idle instances' memory as free, unless the command has `--force`.
    """
    idle = least_recently_used(state, busy) if command.evict else []
    scope = Scope(memo={})  # The command is planned many times, and `memo` caches partial results between those runs.
    evicted, outcome = _select_evictions(state, command, idle, scope)
    final_outcome = finish_plan(outcome) if isinstance(outcome, Plan) else outcome  # Puts spare memory to use.
    return evicted, final_outcome


def _select_evictions(
    state: State, command: PlaceInstance, idle: Sequence[Instance], scope: Scope
) -> tuple[tuple[Instance, ...], Plan | Rejection]:
    """Return the idle instances whose eviction clearly improves the plan, and the resulting plan.

    A plan with `missing_bytes` needs more memory, whereas a `Rejection` means that more memory would not help.
    The plan is "unfinished": the caller must still pass it to `finish_plan`, which puts its spare memory to use.
    """
    plan_now = choose_unfinished_plan(state, command, scope)
    if not idle or isinstance(plan_now, Rejection) or (_is_ideal(plan_now) and not command.overcommit):
        return (), plan_now
    plan_without_idle = choose_unfinished_plan(without_instances(state, idle), command, scope)
    if isinstance(plan_without_idle, Rejection) or plan_without_idle.missing_bytes:
        # Evicting all is not enough. A forced placement goes ahead as it is; any other reports what is still missing.
        return (), (plan_now if command.force else plan_without_idle)
    if command.overcommit:  # Idle models make room before other programs do.
        ledger = plan_without_idle.problem.ledger
        neighbors = {other for node_id in plan_without_idle.node_ids for other in ledger.neighbors(node_id)}
        evicted = tuple(instance for instance in idle if not neighbors.isdisjoint(instance.node_ids))
        return evicted, choose_unfinished_plan(without_instances(state, evicted), command, scope)
    # Keep the idle instances if the model already fits, unless evicting them gives it much more GPU memory or context.
    if is_nearly_as_good(plan_now, plan_without_idle):
        return (), plan_now
    evicted = _find_needed_evictions(state, idle, plan_without_idle)
    return evicted, choose_unfinished_plan(without_instances(state, evicted), command, scope)


def _is_ideal(plan: Plan) -> bool:
    """Return whether a plan fits wholly on GPUs with the longest context, so that no eviction could improve it."""
    has_longest_context = plan.context_tokens == list_context_lengths(plan.problem.command)[-1]
    return has_longest_context and plan.gpu_fraction == 1 and not plan.missing_bytes


def _find_needed_evictions(state: State, idle: Sequence[Instance], best: Plan) -> tuple[Instance, ...]:
    """Return a minimal set of idle instances to evict for a plan that is nearly as good as `best`.

    `best` is the plan that results from evicting all idle instances.
    """
    command, scope = best.problem.command, best.problem.scope
    candidates = idle
    if len(best.shards) > 1:  # Searching all splits for every set of evictions is slow, so keep the split of `best`.
        if not command.layers:  # Explicit layer counts already fix the nodes.
            command = copy_with(command, {"nodes": best.node_ids})
        scope = scope._replace(strategy=best.problem.strategy, n_nodes=len(best.shards))
        nodes_on_same_hosts = {other for node_id in best.node_ids for other in best.problem.ledger.neighbors(node_id)}
        candidates = [instance for instance in idle if not nodes_on_same_hosts.isdisjoint(instance.node_ids)]

    def is_enough(evicted: Sequence[Instance]) -> bool:
        if not evicted:  # The caller has already found that this is not enough.
            return False
        if len(evicted) == len(candidates):  # The caller found `best` with all candidates evicted.
            return True
        # An unfinished plan leaves its spare memory unused, which does not affect the comparison.
        plan = choose_unfinished_plan(without_instances(state, evicted), command, scope)
        return isinstance(plan, Plan) and is_nearly_as_good(plan, best)

    return find_minimal_evictions(candidates, is_enough) or ()  # The search returns None if there are no candidates.


def find_minimal_evictions(
    candidates: Sequence[Instance], is_enough: Callable[[Sequence[Instance]], bool]
) -> tuple[Instance, ...] | None:
    """Return a minimal set of candidates that `is_enough`, preferring earlier ones, or None if there is none."""
    if is_enough(()):
        return ()
    # Evicting more never hurts, so bisect for the first prefix length at which `is_enough` turns True.
    lengths = range(len(candidates) + 1)
    count = bisect_left(lengths, True, lo=1, key=lambda length: is_enough(candidates[:length]))
    if count > len(candidates):
        return None

    # The prefix's last instance is needed. Spare each earlier one that turns out not to be.
    evicted = list(candidates[:count])
    for instance in reversed(candidates[: count - 1]):
        remaining = [other for other in evicted if other is not instance]
        if is_enough(remaining):
            evicted = remaining
    return tuple(evicted)


def find_blocking_instances(state: State, command: PlaceInstance, busy: Collection[str]) -> tuple[Instance, ...]:
    """Return the instances in use that would have to be evicted, besides all idle ones, for the model to fit."""
    idle = least_recently_used(state, busy)
    state = without_instances(state, idle)
    in_use = [instance for instance in state.instances.values() if instance.is_evictable]
    scope = Scope(memo={})

    def is_enough(evicted: Sequence[Instance]) -> bool:
        return bool(evicted) and can_fit(without_instances(state, evicted), command, scope)

    if not is_enough(in_use):
        return ()
    return find_minimal_evictions(in_use, is_enough) or ()
