"""Evenly: consecutive layers, as many for each node, however much memory it has."""

from collections.abc import Iterable, Sequence

from exo_cli.engine.core.strategies.pipeline import architectures, tensor_parallel_size, validate

__all__ = ["architectures", "split", "tensor_parallel_size", "total_layer_capacity", "validate"]


def total_layer_capacity(counts: Iterable[int]) -> int:
    """What the smallest holds, from everybody."""
    rooms = list(counts)
    return len(rooms) * min(rooms)


def split(n_layers: int, weights: Sequence[float], capacities: Sequence[int]) -> list[range] | None:
    """Runs of layers that differ by one at most."""
    n = len(weights)
    if total_layer_capacity(capacities) < n_layers or n_layers < n:
        return None
    return [range(n_layers * rank // n, n_layers * (rank + 1) // n) for rank in range(n)]
