"""Desired-state invariants, checked after faults stop and the cluster settles."""

from collections import Counter

from exo_cli.engine.core.desired_state import desired_instances, placement_instances
from exo_cli.engine.core.events import Event, InstanceCreated
from exo_cli.engine.core.placement import Plan, plan_placement
from exo_cli.engine.core.scheduler.model_specs import widen_spec
from exo_cli.engine.core.state import State, is_serving
from tests.sim.world import World
from tests.support.builders import make_place_command


def check_placements(world: World, state: State, events: list[Event]) -> None:
    check_fitting_placements_are_scheduled(world, state)
    check_no_duplicates(world, state)
    check_deleted_never_return(world, state)
    check_options_are_kept(world, events)
    check_node_limits(world, state)


def check_node_limits(world: World, state: State) -> None:
    unforced = [instance for instance in state.instances.values() if not instance.placement.force]
    loaded = [shard for instance in unforced if is_serving(state, instance) for shard in instance.shards]
    for name, node in world.nodes.items():
        limit_bytes = 0 if node.facts.is_client else node.facts.max_memory_bytes
        if limit_bytes is not None and sum(each.memory_bytes for each in loaded if each.node_id == name) > limit_bytes:
            world.fail(f"{name} holds more than its options allow")


def check_fitting_placements_are_scheduled(world: World, state: State) -> None:
    """Check that `exo place` would reject each pending placement. `check_instances_settled` covers the others."""
    for placement_id, pending in state.pending_placements.items():
        lost = pending.instance
        spec = widen_spec(state, lost)
        if not spec.reschedule:
            continue
        command = make_place_command(
            lost.model_card, engine=lost.engine, min_nodes=spec.min_nodes, context_tokens=lost.context_tokens
        )
        if pending.holds_requests or isinstance(plan_placement(state, command), Plan):
            world.fail(f"placement {placement_id} fits but is pending: {pending.reason}")


def check_no_duplicates(world: World, state: State) -> None:
    """Check that each placement has one instance, apart from drain replacements that cannot start."""
    for placement_id, count in Counter(instance.placement_id for instance in desired_instances(state)).items():
        extras = placement_instances(state, placement_id)[1:]
        if count > 1 + sum(bool(extra.replaces) and not is_serving(state, extra) for extra in extras):
            world.fail(f"placement {placement_id} is duplicated")


def check_deleted_never_return(world: World, state: State) -> None:
    """Check that no placement exists whose deletion reached the disk of any node that was not wiped since."""
    deleted = {placement_id for node in world.nodes.values() for placement_id in node.deleted_placements}
    if returned := deleted & {instance.placement_id for instance in desired_instances(state)}:
        world.fail(f"deleted placements returned: {sorted(returned)}")


def check_options_are_kept(world: World, events: list[Event]) -> None:
    """Check that all instances of a placement differ only in identity, layout and what recovery must change."""
    first_options: dict[str, dict[str, object]] = {}
    auto_ids, trial_ids = set(), set()
    for event in (event for event in events if isinstance(event, InstanceCreated)):
        instance = event.instance
        if event.spec and event.spec.strategy == "auto":
            auto_ids.add(instance.placement_id)
        options = instance.model_dump(exclude={"instance_id", "shards", "replaces", "placement", "is_resumed"})
        if instance.engine == "mlx" and instance.transport is None and not instance.prefers_tls:
            world.fail(f"instance {instance.instance_id} is not encrypted, although its placement did not ask for that")
        if instance.placement and (default_tokens := instance.placement.default_context_tokens):
            options["context_tokens"] = max(default_tokens, instance.context_tokens)
        if instance.placement_id in auto_ids:
            del options["strategy"]
        if instance.has_float32_cache:
            first_options.get(instance.placement_id, {}).pop("kv_bits", None)
            options.pop("kv_bits", None)
        is_reconfigured = instance.replaces and instance.placement_id in world.tuned_placements
        if is_reconfigured or instance.placement_id in trial_ids:
            first_options[instance.placement_id] = options
        trial_ids.discard(instance.placement_id)
        if instance.placement.before_trial:  # Its successor gets the former options back, even after a node loss.
            trial_ids.add(instance.placement_id)
        if first_options.setdefault(instance.placement_id, options) != options:
            world.fail(f"instance {instance.instance_id} changed the options of its placement")
