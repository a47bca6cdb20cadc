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
    """Return by alignment the relative time that a node's GPU loses on a quantized slice that is not so aligned.

    The alignments are those of MLX 0.32's `backend/metal/quantized.cpp` and `backend/cuda/quantized/qmm/qmm.cu`. The
    penalties are unmeasured estimates.
    """
    if card.bits is None or card.bits > 8:
        return {}
    if "mlx_metal" in backends:
        # Decode needs its alignment for the `qmv_fast` kernel, and prefill needs 64 for its tiles.
        decode_alignment = 256 if card.bits in (6, 8) else 512
        return {decode_alignment: 0.1, 64: 0.1}
    if "mlx_cuda" in backends:
        # The fastest prefill kernel needs 128, and 4 or 8 bits. Without 64, prefill falls back to the decode kernel.
        return {128: 0.2, 64: 1.0} if card.bits in (4, 8) else {64: 1.0}
    return {}


def align_shares(
    card: ModelCard,
    shares: Sequence[int],
    speeds: Sequence[float],
    limits: Sequence[Fraction | int],
    penalties: Sequence[Penalties],
) -> Sequence[int]:
    """Return coarser tensor shares whose slices suit more fast kernels, if they fit and are predicted to be faster.

    Otherwise return `shares`. `limits` has the fraction of a layer that each rank can hold.
    """
    units = card.tensor_units
    layout = card.layout
    if units is None or units.widths is None or layout is None or not any(penalties):
        return shares
    widths = units.widths
    block_bytes = layout.count_block_bytes()

    def estimate_time_and_penalty(candidate: Sequence[int]) -> tuple[float, float]:
        """Return the relative time of a layer, in which each block waits for its slowest rank, and the penalties."""
        time = 0.0
        total_penalty = 0.0
        fractions_by_block = zip(*units.split(candidate), strict=True)  # Each rank's fraction of each kind of block.
        for width, size_bytes, fractions in zip(widths, block_bytes, fractions_by_block, strict=True):
            slice_penalties = [
                _sum_penalties(width * fraction, rank_penalties)
                for fraction, rank_penalties in zip(fractions, penalties, strict=True)
            ]
            ranks = zip(fractions, slice_penalties, speeds, strict=True)
            time += size_bytes * max(fraction * (1 + penalty) / speed for fraction, penalty, speed in ranks)
            total_penalty += size_bytes * sum(slice_penalties)
        return time, total_penalty

    best = shares
    best_time, unaligned_penalty = estimate_time_and_penalty(shares)
    alignments = {alignment for rank_penalties in penalties for alignment in rank_penalties}
    n_units = (units.attention, units.recurrent, units.mlp)
    for share_total in _list_share_totals(widths, n_units, alignments, len(shares)):
        # Divide the total among the ranks in proportion to their speeds, within what each can hold.
        capacities = [int(share_total * limit) for limit in limits]
        ideal_shares = water_fill(share_total, speeds, capacities)
        unit_ranges = apportion(share_total, ideal_shares, capacities)  # Each rank gets a range of whole units.
        if not unit_ranges:
            continue  # The ranks cannot hold whole shares of this size.
        candidate = [len(unit_range) for unit_range in unit_ranges]  # A rank's share is its number of units.
        time, penalty = estimate_time_and_penalty(candidate)
        if penalty < unaligned_penalty and time < best_time:
            best = candidate
            best_time = time
    return best


def _sum_penalties(width: Fraction | int, penalties: Penalties) -> float:
    """Add up the penalties of the alignments that a slice of this width misses."""
    return sum(penalty for alignment, penalty in penalties.items() if width % alignment != 0)


def _list_share_totals(widths: Sequence[int], n_units: Sequence[int], alignments: set[int], n_ranks: int) -> list[int]:
    """Return the sums of shares to try: numbers of equal parts into which a block divides with aligned widths."""
    totals = set[int]()
    for alignment in alignments:
        part_counts = list[int]()
        for block_units, width in zip(n_units, widths, strict=True):
            # A part must consist of whole units, and its width must be a multiple of the alignment.
            n_aligned_parts = math.gcd(block_units, width // alignment)
            if width % alignment == 0 and n_aligned_parts >= n_ranks:
                part_counts.append(n_aligned_parts)
        totals.update(part_counts)  # Each of these suits one kind of block.
        totals.add(math.gcd(*part_counts))  # This suits all of those kinds at once.
    return sorted(total for total in totals if n_ranks <= total <= MAX_SHARE)
