"""Rollout planning for `exo apply`: whether a set of new instances fits, and which old ones must go first.

The plan is a simulation of the `place` and `delete` commands that the client then submits.
"""

from collections.abc import Sequence
from dataclasses import dataclass, replace

from exo_cli.engine.core.errors import Rejection
from exo_cli.engine.core.instance import Instance
from exo_cli.engine.core.placement import Plan, choose_plan, plan_placement, without_instances
from exo_cli.engine.core.placement.eligibility import is_in_use
from exo_cli.engine.core.placement.feasibility import CONTEXT_DEFAULT
from exo_cli.engine.core.placement.replicas import measure_sharing
from exo_cli.engine.core.placement.selection import MIN_GPU_FRACTION, find_minimal_evictions
from exo_cli.engine.core.protocol.commands import PlaceInstance
from exo_cli.engine.core.scheduler.instances import select_context
from exo_cli.engine.core.state import State, is_serving


@dataclass(frozen=True, slots=True)
class RolloutStep:
    """The plan of one new instance, and the instances to delete before it is placed."""

    plan: Plan
    evicted: tuple[Instance, ...] = ()


@dataclass(frozen=True, slots=True)
class RolloutFailure:
    """The position of the first command that cannot be placed even without the obsolete instances, and why."""

    position: int
    rejection: Rejection


def plan_rollout(
    state: State, commands: Sequence[PlaceInstance], obsolete: Sequence[Instance]
) -> list[RolloutStep] | RolloutFailure:
    """Return a step for each command, in order, that deletes `obsolete` instances as late as memory allows.

    The target is the outcome of deleting all of them first. An obsolete instance stays until the end if the commands
    can still be placed about as well as in the target.
    """
    target = _simulate(without_instances(state, obsolete), commands)
    if isinstance(target, RolloutFailure) or not obsolete:
        return target
    ordered = _sort_for_eviction(state, commands, obsolete)
    # A step that avoids an eviction may take the node that a later one needs. Then more must be deleted at the start.
    for n_first in range(len(ordered)):
        steps = _simulate(without_instances(state, ordered[:n_first]), commands, ordered[n_first:], target)
        if not isinstance(steps, RolloutFailure):
            return _evict_first(steps, ordered[:n_first])
    return _evict_first(target, ordered)


def _sort_for_eviction(state: State, commands: Sequence[PlaceInstance], obsolete: Sequence[Instance]) -> list[Instance]:
    """Order instances by what their early deletion costs: an outage of a model that is to stay costs most."""
    wanted = {(command.adapter or command.model_card).model_id for command in commands}
    return sorted(
        obsolete,
        key=lambda each: (is_serving(state, each), each.served_card.model_id in wanted, is_in_use(state, each, ())),
    )


def _evict_first(steps: list[RolloutStep], evicted: Sequence[Instance]) -> list[RolloutStep]:
    return [*(replace(step, evicted=(*evicted, *step.evicted)) for step in steps[:1]), *steps[1:]]


def _simulate(
    state: State,
    commands: Sequence[PlaceInstance],
    obsolete: Sequence[Instance] = (),
    target: Sequence[RolloutStep] = (),
) -> list[RolloutStep] | RolloutFailure:
    """Place the commands in turn. With a `target`, first evict what keeps each from matching its step there."""
    steps, planned_ids = list[RolloutStep](), list[str]()
    for position, command in enumerate(commands):
        evicted = _select_evictions(state, command, obsolete, target[position].plan) if obsolete else ()
        state, obsolete = without_instances(state, evicted), [each for each in obsolete if each not in evicted]
        plan = plan_placement(state, select_context(state, command))
        if isinstance(plan, Rejection):
            return RolloutFailure(position, _omit_advice_about(planned_ids, plan))
        steps.append(RolloutStep(plan, evicted))
        instance = plan.to_instance(f"rollout-{position}")
        state = replace(state, instances=state.instances | {instance.instance_id: instance})
        planned_ids.append(instance.instance_id)
    return steps


def _omit_advice_about(planned_ids: Sequence[str], rejection: Rejection) -> Rejection:
    """Drop a rejection's suggestion if it is to delete an instance that exists only in the simulation."""

    def names_planned(text: str) -> bool:
        return any(instance_id in text for instance_id in planned_ids)

    if not names_planned(rejection.reason):
        return rejection
    reason = "\n".join(line for line in rejection.reason.splitlines() if not names_planned(line))
    return replace(rejection, reason=reason, hint=None, details={**rejection.details, "nearest": None})


def _select_evictions(
    state: State, command: PlaceInstance, obsolete: Sequence[Instance], target: Plan
) -> tuple[Instance, ...]:
    """Return the fewest evictions for a plan that is not lastingly worse than `target`, or else for any that fits."""
    target_sharing = measure_sharing(target.problem.state, command, target.node_ids) if command.new else None

    def plan_without(evicted: Sequence[Instance]) -> Plan | None:
        plan = choose_plan(without_instances(state, evicted), command)
        return plan if isinstance(plan, Plan) and not plan.missing_bytes else None

    def matches_target(evicted: Sequence[Instance]) -> bool:
        plan = plan_without(evicted)
        return (
            plan is not None
            and plan.context_tokens >= min(target.context_tokens, CONTEXT_DEFAULT)
            and len(plan.shards) <= len(target.shards)
            and sum(plan.shards[0].gpu_weight_bytes) >= MIN_GPU_FRACTION * sum(target.shards[0].gpu_weight_bytes)
            and (
                not target_sharing or measure_sharing(state, command, plan.node_ids).matching <= target_sharing.matching
            )
        )

    if (evicted := find_minimal_evictions(obsolete, matches_target)) is None:
        evicted = find_minimal_evictions(obsolete, lambda each: plan_without(each) is not None)
    return evicted or ()
