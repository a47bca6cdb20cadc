"""Placement: choose a model's nodes and layer split, deterministically and in polynomial time. See README.md."""

from exo_cli.engine.core.errors import Rejection
from exo_cli.engine.core.placement.command_line import format_place_command
from exo_cli.engine.core.placement.ledger import without_instances
from exo_cli.engine.core.placement.pipeline import choose_plan
from exo_cli.engine.core.placement.plan import Plan, Scope
from exo_cli.engine.core.placement.refusal import check_restart_memory, require_fit
from exo_cli.engine.core.placement.reports import Fit, explain_instance, explain_plan
from exo_cli.engine.core.protocol.commands import PlaceInstance
from exo_cli.engine.core.state import State

__all__ = [
    "Fit",
    "Plan",
    "Scope",
    "check_restart_memory",
    "choose_plan",
    "explain_instance",
    "explain_plan",
    "format_place_command",
    "plan_placement",
    "without_instances",
]


def plan_placement(state: State, command: PlaceInstance) -> Plan | Rejection:
    """Return the plan for a placement command, or a rejection that explains why the model does not fit."""
    return require_fit(choose_plan(state, command), command)
