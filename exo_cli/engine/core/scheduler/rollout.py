"""Rollout planning: whether a set of new instances fits, and which old ones must go first."""

from collections.abc import Sequence
from dataclasses import dataclass, replace

from exo_cli.engine.core.errors import ExoError
from exo_cli.engine.core.instance import Instance
from exo_cli.engine.core.placement import Plan, without_instances
from exo_cli.engine.core.placement.context_length import default_context_plan
from exo_cli.engine.core.placement.eligibility import is_in_use
from exo_cli.engine.core.placement.evictions import find_minimal_evictions
from exo_cli.engine.core.placement.proposers.contract import CONTEXT_DEFAULT
from exo_cli.engine.core.placement.score import is_nearly_as_good
from exo_cli.engine.core.scheduler.placement_advice import add_advice
from exo_cli.engine.core.scheduler.placement_request import (
    PlacementRequest,
    plan_request,
    refuse_request,
)
from exo_cli.engine.core.state import State, is_serving


@dataclass(frozen=True, slots=True)
class RolloutStep:
    """The plan of one new instance, and the instances to delete before it is placed."""

    plan: Plan
    evicted: tuple[Instance, ...] = ()


@dataclass(frozen=True, slots=True)
class RolloutFailure:
    """The position of the first request that cannot be placed even without the obsolete instances."""

    position: int
    state: State
    """The simulated state in which it does not fit."""
    planned_ids: Sequence[str]
    """The instances that exist only in that state."""

    def to_error(self, request: PlacementRequest) -> ExoError:
        """Return the refusal of the request, without advice to delete an instance that was only simulated."""
        error = refuse_request(self.state, request)
        advised = add_advice(error, self.state, request)
        names_simulated_instance = any(instance_id in advised.message for instance_id in self.planned_ids)
        return error if names_simulated_instance else advised


def plan_rollout(
    state: State, requests: Sequence[PlacementRequest], obsolete: Sequence[Instance]
) -> list[RolloutStep] | RolloutFailure:
    """Return a step for each request, or the first failure. Delete `obsolete` instances as late as memory allows.

    The baseline is the outcome of deleting all of them first. An obsolete instance stays until the end if the requests
    can still be placed about as well as in the baseline.
    """
    baseline = _simulate(without_instances(state, obsolete), requests)
    if isinstance(baseline, RolloutFailure) or not obsolete:
        return baseline
    eviction_order = _sort_for_eviction(state, requests, obsolete)
    # A step that avoids an eviction may take the node that a later one needs. Then more must be deleted at the start.
    for n_upfront in range(len(eviction_order)):
        upfront, deferred = eviction_order[:n_upfront], eviction_order[n_upfront:]
        steps = _simulate(without_instances(state, upfront), requests, obsolete=deferred, baseline=baseline)
        if not isinstance(steps, RolloutFailure):
            return _evict_first(steps, upfront)
    return _evict_first(baseline, eviction_order)  # No deletion can wait.


def _sort_for_eviction(
    state: State, requests: Sequence[PlacementRequest], obsolete: Sequence[Instance]
) -> list[Instance]:
    """Sort the `obsolete` instances by the harm of deleting them early, least harmful first.

    Deleting a serving instance harms most, especially if the rollout places its model again.
    """
    rollout_model_ids = set[str]()
    for request in requests:
        for model_format in request.formats:
            served_card = request.command.adapter or model_format.card  # An adapter is served under its own ID.
            rollout_model_ids.add(served_card.model_id)

    def eviction_cost(instance: Instance) -> tuple[bool, bool, bool, bool]:
        is_model_in_rollout = instance.served_card.model_id in rollout_model_ids
        has_active_tasks = is_in_use(state, instance, busy=())  # Count only the tasks that the state shows.
        return not instance.is_terminating, is_serving(state, instance), is_model_in_rollout, has_active_tasks

    return sorted(obsolete, key=eviction_cost)


def _evict_first(steps: list[RolloutStep], evicted: Sequence[Instance]) -> list[RolloutStep]:
    if not steps:
        return []
    first, *later = steps
    return [replace(first, evicted=(*evicted, *first.evicted)), *later]


def _simulate(
    state: State,
    requests: Sequence[PlacementRequest],
    obsolete: Sequence[Instance] = (),
    baseline: Sequence[RolloutStep] = (),
) -> list[RolloutStep] | RolloutFailure:
    """Place the requests in turn, each in the state that the earlier ones leave.

    Pass `obsolete` and `baseline` together. `baseline` has a step per request, from a simulation without any obsolete
    instances. Before each request, enough obsolete instances are evicted to get a plan about as good as the baseline's.
    """
    steps = list[RolloutStep]()
    planned_ids = list[str]()
    for position, request in enumerate(requests):
        evicted = _select_evictions(state, request, obsolete, baseline[position].plan) if obsolete else ()
        state = without_instances(state, evicted)
        obsolete = [instance for instance in obsolete if instance not in evicted]
        if (plan := plan_request(state, request)) is None:
            return RolloutFailure(position, state, planned_ids)
        plan = default_context_plan(plan)
        steps.append(RolloutStep(plan, evicted))
        # Add a simulated instance, so that the later requests see its reservation.
        instance = plan.to_instance(f"rollout-{position}")
        state = replace(state, instances=state.instances | {instance.instance_id: instance})
        planned_ids.append(instance.instance_id)
    return steps


def _select_evictions(
    state: State, request: PlacementRequest, obsolete: Sequence[Instance], baseline: Plan
) -> tuple[Instance, ...]:
    """Return a minimal set of the `obsolete` instances to evict before a request is placed.

    Aim for a plan about as good as `baseline`. Failing that, aim for any plan that fits. If none fits, evict nothing.
    """

    def allows_good_plan(evicted: Sequence[Instance]) -> bool:
        plan = plan_request(without_instances(state, evicted), request)
        return plan is not None and matches_baseline(plan, baseline)

    def allows_any_plan(evicted: Sequence[Instance]) -> bool:
        return plan_request(without_instances(state, evicted), request) is not None

    for is_enough in (allows_good_plan, allows_any_plan):
        if (evictions := find_minimal_evictions(obsolete, is_enough)) is not None:
            return evictions
    return ()


def matches_baseline(plan: Plan, baseline: Plan) -> bool:
    """Return whether a plan matches `baseline` in its model, context, node count, GPU use and spread of replicas."""
    has_same_model = plan.problem.card.model_id == baseline.problem.card.model_id
    # A default context starts at `CONTEXT_DEFAULT` tokens and is extended later. Only `baseline` has been extended yet.
    has_enough_context = plan.context_tokens >= min(baseline.context_tokens, CONTEXT_DEFAULT)
    has_no_more_nodes = len(plan.shards) <= len(baseline.shards)
    if not (has_same_model and has_enough_context and has_no_more_nodes and is_nearly_as_good(plan, baseline)):
        return False  # `is_nearly_as_good` compares how much of the model is on GPUs.
    n_replicas_on_plan_hosts = plan.problem.measure_sharing(plan.node_ids).matching
    n_replicas_on_baseline_hosts = baseline.problem.measure_sharing(baseline.node_ids).matching
    return n_replicas_on_plan_hosts <= n_replicas_on_baseline_hosts
