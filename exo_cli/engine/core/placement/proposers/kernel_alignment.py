"""Round tensor shares so that the slices keep MLX's fast quantized GPU kernels.

Only the shares change. Runners divide layers by them as always, so a logged instance keeps its slices.

Shares are relative integers: with (2, 1), rank 0 holds two thirds of every layer. A layer has three kinds of block:
attention, recurrent and MLP. A block's width is the number of input features of its output projection. A block consists
of indivisible units, such as groups of heads, and a rank's slice is the units that it holds. A slice is aligned to 64
if its width is a multiple of 64. `Penalties` maps an alignment to the slowdown of a slice that lacks that alignment.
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
    """Return a map from each alignment that a node's GPU kernels need to the slowdown without that alignment.

    For example, `{64: 0.1}` means that a quantized slice takes 10% longer if its width is not a multiple of 64.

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
        # The fastest prefill kernel exists only for 4-bit and 8-bit weights, and needs a multiple of 128.
        # If the width is not even a multiple of 64, prefill falls back to the decode kernel.
        return {128: 0.2, 64: 1.0} if card.bits in (4, 8) else {64: 1.0}
    return {}


def align_shares(
    card: ModelCard,
    shares: Sequence[int],
    speeds: Sequence[float],
    limits: Sequence[Fraction | int],
    penalties: Sequence[Penalties],
) -> Sequence[int]:
    """Return the fastest tensor shares that fit and are better aligned than `shares`, or `shares` if none are faster.

    Each candidate cuts a layer into a few equal parts, and a rank's share is the number of parts that the rank gets.
    `speeds`, `limits` and `penalties` have one entry per rank. A rank's limit is the fraction of a layer it can hold.
    """
    units = card.tensor_units
    layout = card.layout
    if units is None or units.widths is None or layout is None or not any(penalties):
        return shares
    # These three tuples each have an entry for attention, for recurrent blocks and for MLPs, in that order.
    widths = units.widths
    unit_counts = (units.attention, units.recurrent, units.mlp)
    block_bytes = layout.count_block_bytes()

    def estimate_time_and_penalty(candidate: Sequence[int]) -> tuple[float, float]:
        """Return the relative time of a layer with these shares, and the total penalty for unaligned slices."""
        slices = units.split(candidate)  # `slices[rank][block]` is the fraction of a block that a rank holds.
        time = 0.0
        penalty = 0.0
        for block, width in enumerate(widths):
            fractions = [rank_slice[block] for rank_slice in slices]
            time_per_byte, block_penalty = _estimate_block(width, fractions, speeds, penalties)
            time += block_bytes[block] * time_per_byte
            penalty += block_bytes[block] * block_penalty
        return time, penalty

    best = shares
    best_time, original_penalty = estimate_time_and_penalty(shares)
    alignments = {alignment for rank_penalties in penalties for alignment in rank_penalties}
    for n_parts in _list_aligned_part_counts(widths, unit_counts, alignments, n_ranks=len(shares)):
        candidate = _distribute_parts(n_parts, speeds, limits)
        if candidate is None:
            continue
        time, penalty = estimate_time_and_penalty(candidate)
        is_better_aligned = penalty < original_penalty
        if is_better_aligned and time < best_time:
            best = candidate
            best_time = time
    return best


def _estimate_block(
    width: int, fractions: Sequence[Fraction | int], speeds: Sequence[float], penalties: Sequence[Penalties]
) -> tuple[float, float]:
    """Return the slowest rank's relative time on a block, and the sum of all ranks' penalties.

    Rank i holds `fractions[i]` of the block.
    """
    times = list[float]()
    slice_penalties = list[float]()
    for fraction, speed, rank_penalties in zip(fractions, speeds, penalties, strict=True):
        penalty = _sum_penalties(width * fraction, rank_penalties)
        slice_penalties.append(penalty)
        times.append(fraction * (1 + penalty) / speed)
    return max(times), sum(slice_penalties)


def _distribute_parts(n_parts: int, speeds: Sequence[float], limits: Sequence[Fraction | int]) -> list[int] | None:
    """Return how many of a layer's `n_parts` each rank gets, in proportion to speed, or None if they do not fit.

    `limits` has the fraction of a layer that each rank can hold.
    """
    max_parts = [int(n_parts * limit) for limit in limits]
    fractional_parts = water_fill(n_parts, speeds, max_parts)
    part_ranges = apportion(n_parts, fractional_parts, max_parts)  # Round to whole parts.
    return [len(part_range) for part_range in part_ranges] if part_ranges else None


def _sum_penalties(width: Fraction | int, penalties: Penalties) -> float:
    """Add up the penalties of the alignments that a slice of this width misses."""
    return sum(penalty for alignment, penalty in penalties.items() if width % alignment != 0)


def _list_aligned_part_counts(
    widths: Sequence[int], unit_counts: Sequence[int], alignments: set[int], n_ranks: int
) -> list[int]:
    """Return numbers of equal parts to cut a layer into, such that the parts are aligned in at least one kind of block.

    `widths` and `unit_counts` have one entry per kind of block. Each rank needs a part, so no count is below `n_ranks`.
    """
    part_counts = set[int]()
    for alignment in alignments:
        blocks = zip(widths, unit_counts, strict=True)
        counts = [_count_aligned_parts(width, n_units, alignment) for width, n_units in blocks]
        usable_counts = [count for count in counts if count >= n_ranks]  # Each of these suits one kind of block.
        part_counts.update(usable_counts)
        common_count = math.gcd(*usable_counts)  # This suits all of those kinds at once.
        if common_count >= n_ranks:
            part_counts.add(common_count)
    return sorted(count for count in part_counts if count <= MAX_SHARE)  # A rank's share is its number of parts.


def _count_aligned_parts(width: int, n_units: int, alignment: int) -> int:
    """Return the most equal parts of a block that each have whole units and an aligned width, or 0 if there are none.

    For example, a block of width 4096 with 32 units can be cut into 8 parts that are aligned to 512.
    """
    return math.gcd(n_units, width // alignment) if width % alignment == 0 else 0
