"""Evenly: consecutive layers, as many for each node, however much memory it has."""

from collections.abc import Iterable, Sequence

from exo_cli.engine.core.strategies.pipeline import families, fault, parts

__all__ = ["families", "fault", "parts", "split", "together"]


def together(counts: Iterable[int]) -> int:
    """What the smallest holds, from everybody."""
    rooms = list(counts)
    return len(rooms) * min(rooms)


def split(n_layers: int, weights: Sequence[float], most: Sequence[int]) -> list[range] | None:
    """Runs of layers that differ by one at most."""
    n = len(weights)
    if together(most) < n_layers or n_layers < n:
        return None
    return [range(n_layers * rank // n, n_layers * (rank + 1) // n) for rank in range(n)]
