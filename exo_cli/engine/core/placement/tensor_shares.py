"""The shares of tensor-parallel ranks: in proportion to their speed, within their memory."""

import math
from collections.abc import Sequence

from exo_cli.engine.core.cards import ModelCard
from exo_cli.engine.core.lib.apportionment import apportion
from exo_cli.engine.core.placement.feasibility import MIN_SPEED_RATIO, NodeCapacity, PlacementProblem, water_fill
from exo_cli.engine.core.placement.memory import bits_per_weight

_CPU_LAYER_OVERHEAD_WEIGHTS = 5_000_000
"""The weights that a CPU could multiply in the time of a layer's norms and all-reduces."""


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
        first, *others = ranks
        weights = [max(1, first.spare_bytes - first.embedding_bytes), *(max(1, each.spare_bytes) for each in others)]
        limits = [total] * len(ranks)
    elif not 0 < MIN_SPEED_RATIO * min(weights) <= max(weights):
        if min(limits) * len(ranks) >= total:
            return even
        weights = [1.0] * len(ranks)
    else:
        fixed = _estimate_fixed_work(problem.card, on_cpu=problem.on_cpu(ranks[0].node_id))
        # All ranks finish together if share plus fixed work is proportional to speed.
        weights = [max(1 / total, (1 + len(ranks) * fixed) * speed / sum(weights) - fixed) for speed in weights]
    if (parts := apportion(total, water_fill(total, weights, limits), limits)) is None:
        return even
    divisor = math.gcd(*map(len, parts))
    return tuple(len(part) // divisor for part in parts)


def _estimate_fixed_work(card: ModelCard, *, on_cpu: bool) -> float:
    """Return the work per token that every rank does whatever its share, relative to the work that is divided."""
    if card.layout is None:
        return 0.0
    specs = card.layout.layers
    replicated_bytes = sum(spec.replicated_bytes for spec in specs)
    divided_bytes = sum(spec.active_bytes for spec in specs) - replicated_bytes
    overhead_weights = card.n_layers * _CPU_LAYER_OVERHEAD_WEIGHTS if on_cpu else 0
    overhead_bytes = overhead_weights * bits_per_weight(card) / 8
    return (replicated_bytes + overhead_bytes) / max(1, divided_bytes)
