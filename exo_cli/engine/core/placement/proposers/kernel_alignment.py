"""Round tensor shares so that the slices keep MLX's fast quantized GPU kernels.

Only the shares change. Runners divide layers by them as always, so a logged instance keeps its slices.
"""

import math
from collections.abc import Mapping, Sequence
from fractions import Fraction

from exo_cli.engine.core.cards import ModelCard
from exo_cli.engine.core.lib.apportionment import apportion, water_fill
from exo_cli.engine.core.models.tensor_split import MAX_SHARE

Penalties = Mapping[int, float]
"""By alignment, the relative time that a block loses if its width is not a multiple of that."""


def list_penalties(card: ModelCard, backends: Sequence[str]) -> Penalties:
    """Return a node's penalties for a model.

    The alignments are those of MLX 0.32's `backend/metal/quantized.cpp` and `backend/cuda/quantized/qmm/qmm.cu`. The
    penalties are unmeasured estimates.
    """
    if card.bits is None or card.bits > 8:
        return {}
    if "mlx_metal" in backends:
        # Decode's `qmv_fast`, and the tiles of prefill.
        decode_alignment = 256 if card.bits in (6, 8) else 512
        return {decode_alignment: 0.1, 64: 0.1}
    if "mlx_cuda" in backends:
        # The fastest prefill kernel exists for two bit widths. Without any tiled kernel, prefill uses that of decode.
        return {128: 0.2, 64: 1.0} if card.bits in (4, 8) else {64: 1.0}
    return {}


def align_shares(
    card: ModelCard,
    shares: Sequence[int],
    speeds: Sequence[float],
    limits: Sequence[Fraction | int],
    penalties: Sequence[Penalties],
) -> Sequence[int]:
    """Return coarser shares that miss fewer kernels, if they fit and gain more than their imbalance costs.

    Otherwise return `shares`. `limits` has the fraction of a layer that each rank can hold.
    """
    units = card.tensor_units
    layout = card.layout
    if units is None or units.widths is None or layout is None or not any(penalties):
        return shares
    widths = units.widths
    block_bytes = layout.count_block_bytes()

    def estimate(candidate: Sequence[int]) -> tuple[float, float]:
        """Return the relative time of a layer, in which each block waits for its slowest rank, and the penalties."""
        time = 0.0
        total_penalty = 0.0
        for width, size_bytes, *fractions in zip(widths, block_bytes, *units.split(candidate), strict=True):
            losses = [
                _sum_penalties(width * fraction, rank_penalties)
                for fraction, rank_penalties in zip(fractions, penalties, strict=True)
            ]
            ranks = zip(fractions, losses, speeds, strict=True)
            time += size_bytes * max(fraction * (1 + loss) / speed for fraction, loss, speed in ranks)
            total_penalty += size_bytes * sum(losses)
        return time, total_penalty

    best = shares
    best_time, unaligned_penalty = estimate(shares)
    alignments = {alignment for rank_penalties in penalties for alignment in rank_penalties}
    for total in _list_totals(widths, (units.attention, units.recurrent, units.mlp), alignments, len(shares)):
        capacities = [int(total * limit) for limit in limits]
        parts = apportion(total, water_fill(total, speeds, capacities), capacities)
        if not parts:
            continue
        candidate = [len(part) for part in parts]
        time, penalty = estimate(candidate)
        if penalty < unaligned_penalty and time < best_time:
            best = candidate
            best_time = time
    return best


def _sum_penalties(width: Fraction | int, penalties: Penalties) -> float:
    """Add up the penalties of the alignments that a slice of this width misses."""
    return sum(penalty for alignment, penalty in penalties.items() if width % alignment != 0)


def _list_totals(widths: Sequence[int], n_units: Sequence[int], alignments: set[int], n_ranks: int) -> list[int]:
    """Return the sums of shares that align the slices of one kind of block, or of all that are wide enough."""
    totals = set[int]()
    for alignment in alignments:
        counts = list[int]()
        for block_units, width in zip(n_units, widths, strict=True):
            n_aligned_parts = math.gcd(block_units, width // alignment)
            if width % alignment == 0 and n_aligned_parts >= n_ranks:
                counts.append(n_aligned_parts)
        totals.update(counts)
        totals.add(math.gcd(*counts))
    return sorted(total for total in totals if n_ranks <= total <= MAX_SHARE)
