"""The shares of tensor-parallel ranks: in proportion to their speed, within their memory."""

import math
from collections.abc import Sequence

from exo_cli.engine.core.lib.apportionment import apportion
from exo_cli.engine.core.placement.feasibility import MIN_SPEED_RATIO, NodeCapacity, PlacementProblem, water_fill


def split_shares(problem: PlacementProblem, ranks: Sequence[NodeCapacity]) -> tuple[int, ...]:
    """Return each rank's share, or nothing for a pipeline.

    Ranks that are unmeasured or of similar speed count as equally fast. If the model does not fit, memory decides.
    """
    if not problem.is_sliced(len(ranks)):
        return ()
    even = (1,) * len(ranks)
    if (units := problem.card.tensor_units) is None:
        return even
    total = units.total_share
    limits = [int(total * each.share_limit(is_first=rank == 0)) for rank, each in enumerate(ranks)]
    weights = [capacity.speed for capacity in ranks]
    if min(limits) < 1 or sum(limits) < total:
        weights = [max(1, each.spare_bytes - (rank == 0) * each.embedding_bytes) for rank, each in enumerate(ranks)]
        limits = [total] * len(ranks)
    elif not 0 < MIN_SPEED_RATIO * min(weights) <= max(weights):
        if min(limits) * len(ranks) >= total:
            return even
        weights = [1.0] * len(ranks)
    if (parts := apportion(total, water_fill(total, weights, limits), limits)) is None:
        return even
    divisor = math.gcd(*map(len, parts))
    return tuple(len(part) // divisor for part in parts)
