"""Each engine's proposals: how it would lay a model out on some nodes, and what that takes from each memory pool."""

from exo_cli.engine.core.placement.plan import PlacementProblem
from exo_cli.engine.core.placement.proposers.contract import Proposer
from exo_cli.engine.core.placement.proposers.llamacpp import LlamaCppProposer
from exo_cli.engine.core.placement.proposers.single_pool import SinglePoolProposer


def create_proposer(problem: PlacementProblem) -> Proposer:
    """Return the proposer of a problem's engine."""
    return LlamaCppProposer(problem) if problem.is_offloaded else SinglePoolProposer(problem)
