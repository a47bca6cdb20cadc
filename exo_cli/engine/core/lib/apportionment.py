"""Divide a number of indivisible items in proportion to weights."""

from collections.abc import Sequence
from itertools import accumulate, pairwise


def apportion(n_items: int, weights: Sequence[float], capacities: Sequence[int]) -> list[range] | None:
    """Give part i between 1 and `capacities[i]` consecutive items, or return None if that is infeasible.

    This is the largest remainder (Hamilton) method. Unless a capacity binds, no part exceeds its quota rounded up.
    """
    n_parts = len(weights)
    total_weight = sum(weights)
    if n_parts == 0 or n_parts > n_items or total_weight <= 0 or min(capacities) < 1 or sum(capacities) < n_items:
        return None
    quotas = [n_items * weight / total_weight for weight in weights]
    counts = [min(limit, max(1, int(quota))) for quota, limit in zip(quotas, capacities, strict=True)]
    # Correct the rounded counts one item at a time. In both loops, `-part` makes the earliest part win a tie.
    while sum(counts) < n_items:
        growable = [part for part in range(n_parts) if counts[part] < capacities[part]]
        most_underserved = max(growable, key=lambda part: (quotas[part] - counts[part], -part))
        counts[most_underserved] += 1
    while sum(counts) > n_items:
        shrinkable = [part for part in range(n_parts) if counts[part] > 1]
        most_overserved = max(shrinkable, key=lambda part: (counts[part] - quotas[part], -part))
        counts[most_overserved] -= 1
    return to_ranges(counts)


def water_fill(total: float, weights: Sequence[float], limits: Sequence[int]) -> list[float]:
    """Divide `total` in proportion to `weights`, passing what exceeds a limit on to the others in proportion."""
    shares = [0.0] * len(weights)
    remaining = total
    remaining_weight = sum(weights)
    # The parts that reach their limits go first, so that the later ones divide the excess.
    tightest_first = sorted(range(len(weights)), key=lambda index: limits[index] / weights[index])
    for index in tightest_first:
        # Rounding errors can leave `remaining_weight` below this part's own weight.
        proportional_share = remaining * weights[index] / max(remaining_weight, weights[index])
        shares[index] = min(limits[index], proportional_share)
        remaining -= shares[index]
        remaining_weight -= weights[index]
    return shares


def to_ranges(counts: Sequence[int]) -> list[range]:
    """Return consecutive ranges of these lengths, starting at 0."""
    return [range(start, end) for start, end in pairwise(accumulate(counts, initial=0))]
