"""Placement: choose a model's nodes and layer split, deterministically and in polynomial time. See README.md.

The exported names are imported on first use, because runners need only the package's memory formulas.
"""

from importlib import import_module
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from exo_cli.engine.core.placement.command_line import format_place_command
    from exo_cli.engine.core.placement.ledger import without_instances
    from exo_cli.engine.core.placement.pipeline import choose_plan, plan_placement
    from exo_cli.engine.core.placement.plan import Plan, Scope
    from exo_cli.engine.core.placement.refusal import check_restart_memory
    from exo_cli.engine.core.placement.reports import Fit, explain_instance, explain_plan
else:

    def __getattr__(name: str) -> object:
        if name not in _MODULE_BY_NAME:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        return getattr(import_module(f"{__name__}.{_MODULE_BY_NAME[name]}"), name)


_MODULE_BY_NAME = {
    "Fit": "reports",
    "Plan": "plan",
    "Scope": "plan",
    "check_restart_memory": "refusal",
    "choose_plan": "pipeline",
    "explain_instance": "reports",
    "explain_plan": "reports",
    "format_place_command": "command_line",
    "plan_placement": "pipeline",
    "without_instances": "ledger",
}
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
