"""Each engine's proposals: how it would lay a model out on some nodes, and what that takes from each memory pool."""

from exo_cli.engine.core.engines import engine_profile
from exo_cli.engine.core.placement.plan import PlacementProblem
from exo_cli.engine.core.placement.proposers.budget import BudgetProposer
from exo_cli.engine.core.placement.proposers.contract import Proposer
from exo_cli.engine.core.placement.proposers.llamacpp import LlamaCppProposer
from exo_cli.engine.core.placement.proposers.single_pool import SinglePoolProposer


def create_proposer(problem: PlacementProblem) -> Proposer:
    """Return the proposer of a problem's engine."""
    if engine_profile(problem.command.engine).memory == "budget":
        return BudgetProposer(problem)
    return LlamaCppProposer(problem) if problem.is_offloaded else SinglePoolProposer(problem)
