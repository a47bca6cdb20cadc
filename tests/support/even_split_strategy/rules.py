"""Placement rules that give each node an equal range of layers, regardless of its memory."""

from collections.abc import Iterable, Sequence

from exo_cli.engine.core.strategies.pipeline import architectures, tensor_parallel_size, validate

__all__ = ["architectures", "split", "tensor_parallel_size", "total_layer_capacity", "validate"]


def total_layer_capacity(counts: Iterable[int]) -> int:
    """Return the smallest node's capacity times the number of nodes."""
    capacities = list(counts)
    return len(capacities) * min(capacities)


def split(n_layers: int, weights: Sequence[float], capacities: Sequence[int]) -> list[range] | None:
    """Return layer ranges whose lengths differ by at most one, or None if they do not fit."""
    n = len(weights)
    if total_layer_capacity(capacities) < n_layers or n_layers < n:
        return None
    return [range(n_layers * rank // n, n_layers * (rank + 1) // n) for rank in range(n)]
