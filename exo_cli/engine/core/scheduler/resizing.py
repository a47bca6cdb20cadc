"""Return a replica to the owner's spec, once the requests that needed a longer context have stopped."""

from collections.abc import Iterator

from exo_cli.engine.core.desired_state import placement_instances, spec_of
from exo_cli.engine.core.events import PlacementAdopted
from exo_cli.engine.core.instance import Instance
from exo_cli.engine.core.lib.frozen import copy_with
from exo_cli.engine.core.placement import Plan, without_instances
from exo_cli.engine.core.placement.eligibility import idle_since, is_idle
from exo_cli.engine.core.scheduler.instances import select_context
from exo_cli.engine.core.scheduler.marks import Mark, Need, Step
from exo_cli.engine.core.scheduler.model_specs import has_same_size, is_broken, restore_command, undo_resize
from exo_cli.engine.core.scheduler.rescheduler import plan_to_fit, succeed
from exo_cli.engine.core.scheduler.reverts import has_failed_resize
from exo_cli.engine.core.scheduler.timers import Timers
from exo_cli.engine.core.state import State

RETURN_SECONDS = 900.0
"""How long a resized instance must be idle. A reload empties the prefix cache, so a short pause must cause none."""


def mark_replicas(state: State, timers: Timers) -> Iterator[Mark]:
    """Mark the resized replicas that have been idle for long, or have failed."""
    for instance in state.instances.values():
        if not instance.placement.is_resized:
            continue
        since = idle_since(state, instance) if is_idle(state, instance, timers.busy) else None
        if has_failed_resize(state, instance) or (since and (timers.at - since).total_seconds() >= RETURN_SECONDS):
            yield Mark(Need.SPEC, instance.placement_id)


def plan_return(state: State, mark: Mark) -> Step:
    """Replace a resized instance by one with its spec's context, unless it has what the spec states."""
    instances = placement_instances(state, mark.placement_id)
    if len(instances) != 1 or instances[0].is_terminating:
        return ()
    [instance] = instances
    declared = undo_resize(state, instance)
    vacated_state = without_instances(state, [instance])
    if not spec_of(state, instance).context_tokens:
        declared = _shorten_to_default(vacated_state, declared)
    if has_same_size(declared, instance) and not is_broken(state, instance):
        return (PlacementAdopted(instance_id=instance.instance_id, placement=declared.placement),)
    plan = plan_to_fit(vacated_state, declared, allow_download=False, may_shorten_context=True)
    return (succeed(declared, plan),) if isinstance(plan, Plan) else ()


def _shorten_to_default(state: State, instance: Instance) -> Instance:
    """Return an instance with the context that exo would choose for it."""
    command = copy_with(restore_command(state, instance), {"context_tokens": None, "new": True})
    n_tokens = min(select_context(state, command).context_tokens or instance.context_tokens, instance.context_tokens)
    placement = copy_with(instance.placement, {"default_context_tokens": n_tokens})
    return copy_with(instance, {"context_tokens": n_tokens, "placement": placement})
