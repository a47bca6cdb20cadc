"""Fit a pipeline to a model that can be cut only before some layers, because the others share state."""

from collections.abc import Sequence
from itertools import pairwise


def align_to_cuts(layers: Sequence[range], cuts: Sequence[int] | None, limits: Sequence[int]) -> list[range] | None:
    """Move the ranks' layer boundaries to the nearest `cuts`, where a stage may start (None: anywhere).

    Return None if no choice of cuts gives each rank between one layer and its limit.
    """
    if cuts is None:
        return list(layers)
    # Dynamic programming over the ranks. `best[end]` is the (cost, boundaries) of the cheapest way for the ranks so far
    # to end at that layer. The cost is the sum of the squared shifts from the wanted boundaries.
    best: dict[int, tuple[int, list[int]]] = {0: (0, [0])}
    for rank, (wanted, limit) in enumerate(zip(layers, limits, strict=True)):
        best_before_rank = best
        best = {}
        is_last = rank == len(layers) - 1
        ends = [wanted.stop] if is_last else cuts
        for end in ends:
            # This rank starts where the earlier ones ended, and must get between one layer and its limit.
            predecessors = [option for start, option in best_before_rank.items() if 0 < end - start <= limit]
            if predecessors:
                cost, boundaries = min(predecessors)
                shift = end - wanted.stop
                best[end] = (cost + shift**2, [*boundaries, end])
    if not best:
        return None
    [(_, boundaries)] = best.values()  # The last rank has only one possible end.
    return [range(start, end) for start, end in pairwise(boundaries)]
