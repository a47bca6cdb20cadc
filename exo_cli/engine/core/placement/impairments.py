"""The logged conditions that placement avoids. A model that fits nowhere else still uses an impaired node or link."""

from collections.abc import Collection

from exo_cli.engine.core.health import Condition, Impact, impact_of
from exo_cli.engine.core.state import State


def list_impairments(state: State, node_ids: Collection[str]) -> list[Condition]:
    """Return the logged conditions that would slow or break an instance on these nodes."""
    return [
        condition
        for condition in state.conditions
        if impact_of(condition) is not Impact.NONE
        and condition.node_id in node_ids
        and (condition.peer_id is None or condition.peer_id in node_ids)
    ]
