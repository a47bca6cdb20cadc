"""The shares of tensor-parallel ranks: in proportion to their speed, within their memory, aligned for GPU kernels.

Shares are integers of which only the ratio matters: with (2, 1), rank 0 holds two thirds of every layer.
"""

import math
from collections.abc import Sequence

from exo_cli.engine.core.cards import ModelCard
from exo_cli.engine.core.lib.apportionment import apportion, water_fill
from exo_cli.engine.core.placement.engines import runs_on_cpu
from exo_cli.engine.core.placement.memory import bits_per_weight
from exo_cli.engine.core.placement.plan import PlacementProblem
from exo_cli.engine.core.placement.proposers.capacity import RankCapacity
from exo_cli.engine.core.placement.proposers.kernel_alignment import align_shares, list_penalties

_CPU_LAYER_OVERHEAD_WEIGHTS = 5_000_000
"""The weights that a CPU could multiply in the time of a layer's norms and all-reduces."""


def split_shares(problem: PlacementProblem, ranks: Sequence[RankCapacity]) -> tuple[int, ...]:
    """Return each rank's integer share of every layer in a tensor split, or an empty tuple for a pipeline.

    Shares follow the ranks' speeds, within their memory. If the model does not fit, they follow spare memory.
    """
    is_tensor_split = problem.is_sliced(len(ranks))
    if not is_tensor_split:
        return ()
    if (units := problem.card.tensor_units) is None:  # The model can only be divided equally.
        return (1,) * len(ranks)
    total_share = units.total_share
    # `RankCapacity.max_share` is a fraction. A rank with room for 1/4 of each layer may get a share of 16 out of 64.
    max_fractions = [rank.max_share for rank in ranks]
    share_limits = [int(total_share * fraction) for fraction in max_fractions]
    model_fits = min(share_limits) >= 1 and sum(share_limits) >= total_share
    if not model_fits:
        spare_bytes = [max(1, rank.spare_bytes) for rank in ranks]
        return _to_lowest_terms(_divide(total_share, weights=spare_bytes, limits=[total_share] * len(ranks)))

    node_ids = [rank.node_id for rank in ranks]
    speed_weights = _weigh_by_speed(problem, node_ids, min_weight=1 / total_share)
    shares = _divide_by_speed(total_share, speed_weights, share_limits)
    # GPU kernels pay a time penalty if a slice's width is not a multiple of, say, 64. Adjust the shares to avoid that.
    penalties = [list_penalties(problem.card, problem.state.nodes[node_id].facts.backends) for node_id in node_ids]
    aligned_shares = align_shares(problem.card, shares, speeds=speed_weights, limits=max_fractions, penalties=penalties)
    return _to_lowest_terms(aligned_shares)


def _weigh_by_speed(problem: PlacementProblem, node_ids: Sequence[str], min_weight: float) -> list[float]:
    """Return a weight per rank, such that all ranks finish together if a layer is divided in proportion to them."""
    speeds = problem.speed.list_distinct_speeds(node_ids)
    if speeds is None:  # The speeds do not clearly differ.
        return [1.0] * len(node_ids)
    on_cpu = runs_on_cpu(problem.command.engine, problem.state.nodes[node_ids[0]].facts)
    # The work that can be divided counts as 1. Each rank also has fixed work, such as norms, whatever its share is.
    fixed_work = _estimate_fixed_work(problem.card, on_cpu=on_cpu)
    all_work = 1 + len(node_ids) * fixed_work
    work_by_rank = [all_work * speed / sum(speeds) for speed in speeds]
    return [max(min_weight, work - fixed_work) for work in work_by_rank]


def _divide_by_speed(n_parts: int, speed_weights: Sequence[float], max_parts: Sequence[int]) -> tuple[int, ...]:
    """Return shares that follow `speed_weights`. Each rank can hold its `max_parts` of a layer's `n_parts`."""
    n_ranks = len(speed_weights)
    are_equally_fast = len(set(speed_weights)) == 1
    equal_shares_fit = min(max_parts) * n_ranks >= n_parts
    if are_equally_fast and equal_shares_fit:
        return (1,) * n_ranks  # These are exactly equal, even if `n_parts` is not a multiple of `n_ranks`.
    return _divide(n_parts, speed_weights, max_parts)


def _divide(total: int, weights: Sequence[float], limits: Sequence[int]) -> tuple[int, ...]:
    """Divide `total` by `weights` within `limits`. If that is infeasible, the shares are equal."""
    parts = apportion(total, water_fill(total, weights, limits), limits)
    return tuple(map(len, parts)) if parts else (1,) * len(weights)


def _to_lowest_terms(shares: Sequence[int]) -> tuple[int, ...]:
    divisor = math.gcd(*shares)
    return tuple(share // divisor for share in shares)


def _estimate_fixed_work(card: ModelCard, *, on_cpu: bool) -> float:
    """Return the ratio of the bytes per token that every rank reads in full to the bytes that the ranks divide."""
    if card.layout is None:
        return 0.0
    specs = card.layout.layers
    replicated_bytes = sum(spec.replicated_bytes for spec in specs)
    divided_bytes = sum(spec.active_bytes for spec in specs) - replicated_bytes
    # A CPU also spends time on each layer's norms and all-reduces. Count the weights that it could read in that time.
    n_equivalent_weights = card.n_layers * _CPU_LAYER_OVERHEAD_WEIGHTS if on_cpu else 0
    overhead_bytes = n_equivalent_weights * bits_per_weight(card) / 8
    return (replicated_bytes + overhead_bytes) / max(1, divided_bytes)
