"""The shares of tensor-parallel ranks: in proportion to their speed, within their memory, aligned for GPU kernels."""

import math
from collections.abc import Sequence

from exo_cli.engine.core.cards import ModelCard
from exo_cli.engine.core.lib.apportionment import apportion
from exo_cli.engine.core.placement.feasibility import MIN_SPEED_RATIO, NodeCapacity, PlacementProblem, water_fill
from exo_cli.engine.core.placement.kernel_alignment import align_shares, list_penalties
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
    fractions = [each.share_limit(is_first=rank == 0) for rank, each in enumerate(ranks)]
    limits = [int(total * fraction) for fraction in fractions]
    if min(limits) < 1 or sum(limits) < total:
        first, *others = ranks
        spare = [max(1, first.spare_bytes - first.embedding_bytes), *(max(1, each.spare_bytes) for each in others)]
        return _reduce(_divide(total, spare, [total] * len(ranks)))
    speeds = [capacity.speed for capacity in ranks]
    if not 0 < MIN_SPEED_RATIO * min(speeds) <= max(speeds):
        weights = [1.0] * len(ranks)
        shares = even if min(limits) * len(ranks) >= total else _divide(total, weights, limits)
    else:
        fixed = _estimate_fixed_work(problem.card, on_cpu=problem.on_cpu(ranks[0].node_id))
        # All ranks finish together if share plus fixed work is proportional to speed.
        weights = [max(1 / total, (1 + len(ranks) * fixed) * speed / sum(speeds) - fixed) for speed in speeds]
        shares = _divide(total, weights, limits)
    penalties = [list_penalties(problem.card, problem.state.nodes[each.node_id].facts.backends) for each in ranks]
    return _reduce(align_shares(problem.card, shares, weights, fractions, penalties))


def _divide(total: int, weights: Sequence[float], limits: Sequence[int]) -> tuple[int, ...]:
    """Divide `total` by `weights` within `limits`. If that is infeasible, the shares are equal."""
    parts = apportion(total, water_fill(total, weights, limits), limits)
    return tuple(map(len, parts)) if parts else (1,) * len(weights)


def _reduce(shares: Sequence[int]) -> tuple[int, ...]:
    divisor = math.gcd(*shares)
    return tuple(share // divisor for share in shares)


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
