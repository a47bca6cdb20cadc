"""The shares of tensor-parallel ranks: in proportion to their speed, within their memory, aligned for GPU kernels."""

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
    if not problem.is_sliced(len(ranks)):
        return ()
    equal_shares = (1,) * len(ranks)
    if (units := problem.card.tensor_units) is None:  # The model can only be divided equally.
        return equal_shares
    total = units.total_share
    max_fractions = [rank.max_share for rank in ranks]  # of a layer, as limited by each rank's memory
    max_shares = [int(total * fraction) for fraction in max_fractions]
    fits = min(max_shares) >= 1 and sum(max_shares) >= total
    if not fits:
        spare_bytes = [max(1, rank.spare_bytes) for rank in ranks]
        return _to_lowest_terms(_divide(total, weights=spare_bytes, limits=[total] * len(ranks)))

    node_ids = [rank.node_id for rank in ranks]
    speed_weights = _weigh_by_speed(problem, node_ids, total)
    are_equally_fast = len(set(speed_weights)) == 1
    equal_shares_fit = min(max_shares) * len(ranks) >= total
    shares = equal_shares if are_equally_fast and equal_shares_fit else _divide(total, speed_weights, max_shares)
    # A GPU's kernels are slower for some slice widths, so coarser shares may be faster.
    penalties = [list_penalties(problem.card, problem.state.nodes[node_id].facts.backends) for node_id in node_ids]
    return _to_lowest_terms(align_shares(problem.card, shares, speed_weights, max_fractions, penalties))


def _weigh_by_speed(problem: PlacementProblem, node_ids: Sequence[str], total: int) -> list[float]:
    """Return the relative shares with which all ranks finish together. Ranks of similar speed count as equal."""
    if (speeds := problem.speed.list_distinct_speeds(node_ids)) is None:
        return [1.0] * len(node_ids)
    on_cpu = runs_on_cpu(problem.command.engine, problem.state.nodes[node_ids[0]].facts)
    fixed_work = _estimate_fixed_work(problem.card, on_cpu=on_cpu)
    all_work = 1 + len(node_ids) * fixed_work  # The divided work counts as 1, and every rank adds the fixed work.
    work_by_rank = [all_work * speed / sum(speeds) for speed in speeds]
    smallest_share = 1 / total
    return [max(smallest_share, work - fixed_work) for work in work_by_rank]


def _divide(total: int, weights: Sequence[float], limits: Sequence[int]) -> tuple[int, ...]:
    """Divide `total` by `weights` within `limits`. If that is infeasible, the shares are equal."""
    parts = apportion(total, water_fill(total, weights, limits), limits)
    return tuple(map(len, parts)) if parts else (1,) * len(weights)


def _to_lowest_terms(shares: Sequence[int]) -> tuple[int, ...]:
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
