"""Fit a pipeline to a model that can be cut only before some layers, because the others share state."""

from collections.abc import Iterator, Sequence
from itertools import islice, pairwise, permutations

from exo_cli.engine.core.placement.feasibility import NodeCapacity, PlacementProblem, layer_limits

_MAX_ORDERS = 120


def align_to_cuts(layers: Sequence[range], cuts: Sequence[int] | None, limits: Sequence[int]) -> list[range] | None:
    """Move the boundaries of a split to the nearest `cuts` that keep each rank within its limit, or return None."""
    if cuts is None:
        return list(layers)
    best: dict[int, tuple[int, list[int]]] = {0: (0, [0])}  # By last boundary: squared distance, all boundaries.
    for rank, (wanted, limit) in enumerate(zip(layers, limits, strict=True)):
        previous, best = best, {}
        for end in cuts if rank < len(layers) - 1 else [wanted.stop]:
            if options := [option for start, option in previous.items() if 0 < end - start <= limit]:
                distance, boundaries = min(options)
                best[end] = distance + (end - wanted.stop) ** 2, [*boundaries, end]
    return next(([range(*pair) for pair in pairwise(boundaries)] for _, boundaries in best.values()), None)


def order_for_cuts(
    problem: PlacementProblem, ranks: Sequence[NodeCapacity], *, is_ring: bool
) -> list[NodeCapacity] | None:
    """Return the order of the ranks, preferably the given one, in which they can hold the uncut blocks of layers."""
    if (cuts := problem.cuts) is None:
        return list(ranks)
    whole = [range(problem.card.n_layers)] * len(ranks)
    orders = _iter_orders(list(ranks), is_ring=is_ring)
    return next((order for order in orders if align_to_cuts(whole, cuts, layer_limits(order))), None)


def _iter_orders(ranks: list[NodeCapacity], *, is_ring: bool) -> Iterator[list[NodeCapacity]]:
    yield from (ranks[index:] + ranks[:index] for index in range(len(ranks)))
    if not is_ring:
        yield from map(list, islice(permutations(ranks), 1, _MAX_ORDERS))
