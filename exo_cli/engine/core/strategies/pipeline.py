"""Pipeline parallelism: each rank holds consecutive layers, in proportion to its memory or speed."""

from collections.abc import Iterable, Sequence

from exo_cli.engine.core.cards import ModelCard
from exo_cli.engine.core.models.architectures import ARCHITECTURES

architectures = frozenset(ARCHITECTURES)


def validate(card: ModelCard, n_nodes: int) -> str | None:
    """Return an error message if the model has fewer layers than `n_nodes`, otherwise None."""
    if n_nodes > card.n_layers:
        return f"{card.model_id} has {card.n_layers} layers, too few for {n_nodes} nodes"
    return None


def tensor_parallel_size(_n_nodes: int) -> int:
    """Return 1, because pipeline stages hold whole layers."""
    return 1


def total_layer_capacity(capacities: Iterable[int]) -> int:
    """Return the sum of the nodes' layer capacities."""
    return sum(capacities)


def split(n_layers: int, weights: Sequence[float], capacities: Sequence[int]) -> list[range] | None:
    """Partition the layers in proportion to `weights`, giving rank i between 1 and `capacities[i]` layers.

    Use the largest remainder (Hamilton) method among ranks with spare capacity. Return None if infeasible.
    """
    n, total = len(weights), sum(weights)
    if n == 0 or n > n_layers or total <= 0 or min(capacities) < 1 or sum(capacities) < n_layers:
        return None
    shares = [n_layers * weight / total for weight in weights]
    counts = [min(limit, max(1, int(share))) for share, limit in zip(shares, capacities, strict=True)]
    while sum(counts) < n_layers:
        growable = [rank for rank in range(n) if counts[rank] < capacities[rank]]
        counts[max(growable, key=lambda rank: (shares[rank] - counts[rank], -rank))] += 1
    while sum(counts) > n_layers:
        shrinkable = [rank for rank in range(n) if counts[rank] > 1]
        counts[max(shrinkable, key=lambda rank: (counts[rank] - shares[rank], -rank))] -= 1
    ends = [sum(counts[: rank + 1]) for rank in range(n)]
    return [range(end - count, end) for end, count in zip(ends, counts, strict=True)]
