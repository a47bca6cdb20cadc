"""Placement: which nodes carry a model, and how it is cut. Polynomial, deterministic, explained.

In reading order: `memory` (what a shard takes, what a node has), `groups` (who can work with whom), `search` (which of
many rooms), `offer`, `plan`, `choosing`, `evicting`, and for people `fit`, `nearest`, `kinds` and `speed`.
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
    """The plan that carries out the wish, or why nothing fits, with the figures."""
    plan = choose(state, wish)
    if isinstance(plan, Plan) and (wish.force or not plan.missing_bytes):
        return plan
    refusal = _too_large(state, wish, plan) if isinstance(plan, Plan) else _impossible(state, wish, plan)
    return refusal if wish.planned_at is None else outdated(wish, refusal)


def outdated(wish: PlaceInstance, refusal: Refused) -> Refused:
    """A refusal of a plan that was made earlier."""
    reason = f"the plan of revision {wish.planned_at} no longer holds: {refusal.reason}"
    again = command_of(wish.model_copy(update={"nodes": (), "layers": None}))
    return Refused("conflict", reason, f"{again} --dry-run", ExitCode.CONFLICT, refusal.details)


def _too_large(state: State, wish: PlaceInstance, plan: Plan) -> Refused:
    fit = fit_of(plan, nearest(state, wish))
    # What is taken now may be given back; a machine that is too small stays so.
    could = all(state.nodes[part.node_id].facts.memory_bytes >= part.memory_bytes for part in plan.parts)
    otherwise = f"{command_of(wish)} --force" if could else "exo node list"
    hint = fit.nearest.command if fit.nearest else otherwise
    lines = [fit.lines[0] + left_out(state, wish), *fit.lines[1:]]
    return Refused("infeasible", "\n".join(lines), hint, ExitCode.INFEASIBLE, fit.figures)


def _impossible(state: State, wish: PlaceInstance, refusal: Refused) -> Refused:
    """A refusal that no memory would change, with what would."""
    near = nearest(state, wish) if refusal.code == "infeasible" else None
    if near is None:
        return refusal
    details: dict[str, object] = {**refusal.details, "nearest": near.model_dump()}
    return replace(refusal, reason=f"{refusal.reason}\n{near.what}", hint=near.command, details=details)
