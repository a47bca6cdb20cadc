"""Pipeline parallelism: each rank holds consecutive layers, in proportion to its memory or speed."""

from collections.abc import Iterable, Sequence

from exo_cli.engine.core.cards import ModelCard
from exo_cli.engine.core.lib.apportionment import apportion
from exo_cli.engine.core.models.architectures import ARCHITECTURES

architectures = frozenset(ARCHITECTURES)


def validate(card: ModelCard, n_nodes: int) -> str | None:
    """Return an error message if the model cannot be cut into `n_nodes` stages, otherwise None."""
    if n_nodes > card.n_layers:
        return f"{card.model_id} has {card.n_layers} layers, too few for {n_nodes} nodes"
    if card.cuts is not None and n_nodes > len(card.cuts) + 1:
        return f"{card.model_id} can be split over at most {len(card.cuts) + 1} nodes, because its layers share state"
    return None


def tensor_parallel_size(_n_nodes: int) -> int:
    """Return 1, because pipeline stages hold whole layers."""
    return 1


def total_layer_capacity(capacities: Iterable[int]) -> int:
    """Return the sum of the nodes' layer capacities."""
    return sum(capacities)


def split(n_layers: int, weights: Sequence[float], capacities: Sequence[int]) -> list[range] | None:
    """Partition the layers in proportion to `weights`, with 1 to `capacities[i]` on rank i. None if infeasible."""
    return apportion(n_layers, weights, capacities)
