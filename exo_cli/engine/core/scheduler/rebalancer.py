"""Move replicas apart, and back to their declared nodes, once the cluster's membership has settled.

The replacement loads beside the original, which goes once it is idle. Nothing is evicted.
"""

from collections import Counter

from exo_cli.engine.core.desired_state import (
    DOWNLOAD_GRACE_SECONDS,
    ReplicaView,
    placement_instances,
    replica_of,
    spec_of,
)
from exo_cli.engine.core.instance import Instance
from exo_cli.engine.core.lib.frozen import copy_with
from exo_cli.engine.core.placement import Plan, without_instances
from exo_cli.engine.core.placement.eligibility import is_closed, is_draining
from exo_cli.engine.core.scheduler.marks import Mark, Need, Step
from exo_cli.engine.core.scheduler.model_specs import is_misplaced, spec_command
from exo_cli.engine.core.scheduler.rescheduler import plan_rescheduling, succeed
from exo_cli.engine.core.scheduler.timers import Timers
from exo_cli.engine.core.state import State, is_serving


def mark_replicas(state: State, timers: Timers) -> list[Mark]:
    """Mark the replicas that may gain from a move, newest first."""
    if len(state.nodes) < 2 or not timers.has_settled:
        return []
    n_replicas = Counter(instance.served_card.model_id for instance in state.instances.values())
    movable_ids = dict[object, str]()  # Of the replicas that are alike and on the same nodes, one stands for all.
    for instance in reversed(state.instances.values()):
        view = replica_of(state, instance)
        if view is None or not _is_movable(view, instance) or instance.placement_id in timers.moved_ids:
            continue
        if n_replicas[view.spec.model_id] > 1 or is_misplaced(state, instance, view.spec):
            movable_ids.setdefault((view.spec.model_id, instance.node_ids, view.spec.nodes), instance.placement_id)
    allow_download = timers.unchanged_seconds >= DOWNLOAD_GRACE_SECONDS
    return [Mark(Need.SPREAD, placement_id, allow_download) for placement_id in movable_ids.values()]


def plan_spread(state: State, mark: Mark) -> Step:
    """Replace an instance by one on its declared nodes, or by one that shares fewer hosts with the other replicas."""
    instance = placement_instances(state, mark.placement_id)[0]
    if not _is_settled(state, instance.served_card.model_id):
        return ()
    spec = spec_of(state, instance)
    declared = copy_with(spec, {"nodes": spec_command(state, spec).nodes})
    plan = plan_rescheduling(state, instance, allow_download=mark.allow_download, spec=declared)
    if not isinstance(plan, Plan) or plan.shards_without_disk:
        return ()
    is_better = is_misplaced(state, instance, spec) or _spreads(state, instance, plan)
    return (succeed(instance, plan),) if is_better else ()


def _is_movable(view: ReplicaView, instance: Instance) -> bool:
    """Return whether an instance is an owner's, and may run elsewhere."""
    placement = instance.placement
    if not view.is_declared or not view.spec.reschedule or view.spec.layers:
        return False
    return not (placement.force or placement.is_trial or placement.failed_plans)


def _is_settled(state: State, model_id: str) -> bool:
    """Return whether nothing is changing a model's instances."""
    if state.declarations[model_id].is_rolling:
        return False
    replicas = [each for each in state.instances.values() if each.served_card.model_id == model_id]
    return all(
        is_serving(state, each) and not is_draining(state, each) and not is_closed(state, each) for each in replicas
    )


def _spreads(state: State, instance: Instance, plan: Plan) -> bool:
    """Return whether a plan shares fewer hosts with the other replicas. Such moves cannot go on for ever."""
    # `plan` may avoid the instance's host only for lack of memory, so the plan without the instance must agree.
    vacated = plan_rescheduling(without_instances(state, [instance]), instance, allow_download=True)
    if not isinstance(vacated, Plan):
        return False
    measure = vacated.problem.measure_sharing
    return max(measure(plan.node_ids), measure(vacated.node_ids)) < measure(instance.node_ids)
