"""Fit a pipeline to a model that can be cut only before some layers, because the others share state."""

from collections.abc import Sequence
from itertools import pairwise


def align_to_cuts(layers: Sequence[range], cuts: Sequence[int] | None, limits: Sequence[int]) -> list[range] | None:
    """Move the boundaries of a split to the nearest `cuts` that keep each rank within its limit, or return None."""
    if cuts is None:
        return list(layers)
    best: dict[int, tuple[int, list[int]]] = {0: (0, [0])}  # By last boundary: squared distance, all boundaries.
    for rank, (wanted, limit) in enumerate(zip(layers, limits, strict=True)):
        previous = best
        best = {}
        for end in cuts if rank < len(layers) - 1 else [wanted.stop]:
            if options := [option for start, option in previous.items() if 0 < end - start <= limit]:
                distance, boundaries = min(options)
                best[end] = distance + (end - wanted.stop) ** 2, [*boundaries, end]
    return next(([range(*pair) for pair in pairwise(boundaries)] for _, boundaries in best.values()), None)
