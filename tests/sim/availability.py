"""The invariant that a loaded, reachable model answers."""

from exo_cli.engine.core.placement.eligibility import is_closed
from exo_cli.engine.core.state import is_serving
from tests.sim.world import World

MAX_REFUSAL_SECONDS = 40
"""Time for an election, for the last request to end, and for the lease of a client that left."""


def watch_availability(world: World, refused_since: dict[tuple[str, str], float] | None = None) -> None:
    """Check every second that no node has been refusing a serving instance for too long."""
    still_refused = {}
    for node in world.nodes.values():
        if not node.is_alive or node.is_frozen:
            continue
        state = node.replica.state
        for instance in state.instances.values():
            if not is_closed(state, instance) or not node.replica.has_working_master(node.now().seconds):
                continue
            host = world.nodes[instance.node_ids[0]]
            if is_serving(state, instance) and host.is_alive and world.can_connect(node.name, host.name):
                key = node.name, instance.instance_id
                still_refused[key] = (refused_since or {}).get(key, world.now)
                if world.now - still_refused[key] > MAX_REFUSAL_SECONDS:
                    world.fail(f"{node.name} sends no requests to {instance.instance_id}, which is loaded")
    world.call_later(1, lambda: watch_availability(world, still_refused))
