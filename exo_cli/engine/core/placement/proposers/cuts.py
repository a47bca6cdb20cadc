"""Fit a pipeline to a model that can be cut only before some layers, because the others share state."""

from collections.abc import Sequence
from itertools import pairwise


def align_to_cuts(layers: Sequence[range], cuts: Sequence[int] | None, limits: Sequence[int]) -> list[range] | None:
    """Move the boundaries of a split to the nearest `cuts` that keep each rank within its limit, or return None."""
    if cuts is None:
        return list(layers)
    # Dynamic programming over the ranks. By last boundary: the least squared distance, and all boundaries so far.
    best: dict[int, tuple[int, list[int]]] = {0: (0, [0])}
    for rank, (wanted, limit) in enumerate(zip(layers, limits, strict=True)):
        previous = best
        best = {}
        is_last = rank == len(layers) - 1
        ends = [wanted.stop] if is_last else cuts
        for end in ends:
            options = [option for start, option in previous.items() if 0 < end - start <= limit]
            if options:
                distance, boundaries = min(options)
                best[end] = distance + (end - wanted.stop) ** 2, [*boundaries, end]
    if not best:
        return None
    [(_, boundaries)] = best.values()  # The last rank has only one possible end.
    return [range(start, end) for start, end in pairwise(boundaries)]
