"""Placement: choose a model's nodes and layer split, deterministically and in polynomial time.

Reading order: `memory` (costs and reservations), `feasibility` (candidate nodes), `plan`, `selection` (the best plan
and evictions), `explain` (reports and suggestions).
"""

from dataclasses import replace

from exo_cli.engine.core.errors import ExitCode, Refused
from exo_cli.engine.core.placement.explain import Fit, command_of, displaced, fit_of, fit_of_placed, kinds, nearest
from exo_cli.engine.core.placement.feasibility import left_out
from exo_cli.engine.core.placement.plan import Plan, tokens_per_second
from exo_cli.engine.core.placement.selection import choose, in_the_way, with_those_in_use, without
from exo_cli.engine.core.protocol.commands import PlaceInstance
from exo_cli.engine.core.state import State

__all__ = [
    "Fit", "Plan", "choose", "command_of", "displaced", "fit_of", "fit_of_placed", "in_the_way", "kinds",
    "outdated", "plan_for", "tokens_per_second", "with_those_in_use", "without",
]  # fmt: skip


def plan_for(state: State, wish: PlaceInstance) -> Plan | Refused:
    """Return the plan for a placement command, or a rejection that explains why the model does not fit."""
    plan = choose(state, wish)
    if isinstance(plan, Plan) and (wish.force or not plan.missing_bytes):
        return plan
    rejection = _too_large(state, wish, plan) if isinstance(plan, Plan) else _impossible(state, wish, plan)
    return rejection if wish.planned_at is None else outdated(wish, rejection)


def outdated(wish: PlaceInstance, refusal: Refused) -> Refused:
    """Turn the rejection of a previously computed plan into a conflict that suggests planning again."""
    reason = f"the plan from revision {wish.planned_at} is no longer valid: {refusal.reason}"
    retry_command = command_of(wish.model_copy(update={"nodes": (), "layers": None}))
    return Refused("conflict", reason, f"{retry_command} --dry-run", ExitCode.CONFLICT, refusal.details)


def _too_large(state: State, wish: PlaceInstance, plan: Plan) -> Refused:
    fit = fit_of(plan, nearest(state, wish))
    # Suggest --force only if freeing memory could make the model fit.
    fits_total_memory = all(state.nodes[shard.node_id].facts.memory_bytes >= shard.memory_bytes for shard in plan.parts)
    fallback_hint = f"{command_of(wish)} --force" if fits_total_memory else "exo node list"
    hint = fit.nearest.command if fit.nearest else fallback_hint
    lines = [fit.lines[0] + left_out(state, wish), *fit.lines[1:]]
    return Refused("infeasible", "\n".join(lines), hint, ExitCode.INFEASIBLE, fit.figures)


def _impossible(state: State, wish: PlaceInstance, refusal: Refused) -> Refused:
    """Add the nearest feasible placement, if any, to a rejection that is unrelated to memory."""
    suggestion = nearest(state, wish) if refusal.code == "infeasible" else None
    if suggestion is None:
        return refusal
    details: dict[str, object] = {**refusal.details, "nearest": suggestion.model_dump()}
    return replace(refusal, reason=f"{refusal.reason}\n{suggestion.what}", hint=suggestion.command, details=details)
