"""Avoidance of impaired nodes and links. A model that fits nowhere else still uses them."""

from collections.abc import Callable, Collection
from dataclasses import replace

from exo_cli.engine.core.errors import Rejection
from exo_cli.engine.core.health import Condition, Impact, impact_of
from exo_cli.engine.core.lib.frozen import copy_with
from exo_cli.engine.core.placement.plan import Plan
from exo_cli.engine.core.protocol.commands import PlaceInstance
from exo_cli.engine.core.state import State

Planner = Callable[[State, PlaceInstance], Plan | Rejection]


def list_impairments(state: State, node_ids: Collection[str]) -> list[Condition]:
    """Return the logged conditions that would slow or break an instance on these nodes."""
    return [
        condition
        for condition in state.conditions
        if impact_of(condition) is not Impact.NONE
        and condition.node_id in node_ids
        and (condition.peer_id is None or condition.peer_id in node_ids)
    ]


def avoid_impairments(state: State, command: PlaceInstance, choose: Planner) -> Plan | Rejection:
    """Return the plan of `choose` without impaired nodes or links, if one fits with the same context."""
    best = plan = choose(state, command)
    if not isinstance(best, Plan) or best.missing_bytes or command.layers is not None:
        return best
    while isinstance(plan, Plan) and not plan.missing_bytes and plan.context_tokens >= best.context_tokens:
        if not (impairments := list_impairments(state, plan.node_ids)):
            return plan
        # Of a link's two ends, leave out the one that the condition blames.
        excluded = impairments[0].node_id
        allowed = tuple(node_id for node_id in command.nodes if node_id != excluded)
        if command.nodes and not allowed:
            break
        state = replace(state, nodes={key: node for key, node in state.nodes.items() if key != excluded})
        command = copy_with(command, {"nodes": allowed})
        plan = choose(state, command)
    return best
