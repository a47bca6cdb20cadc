"""Tensor parallelism: each rank holds a slice of every layer, by the rules of `models.tensor_split`."""

from collections.abc import Iterable, Sequence

from exo_cli.engine.core.cards import ModelCard
from exo_cli.engine.core.models.architectures import ARCHITECTURES

architectures = frozenset(name for name, architecture in ARCHITECTURES.items() if architecture.supports_tensor_parallel)


def validate(card: ModelCard, n_nodes: int) -> str | None:
    """Return an error message if the model's layers cannot be split across `n_nodes`, otherwise None."""
    if n_nodes < 2:
        return "tensor parallelism requires at least two nodes"
    possible_node_counts = card.tensor_sizes
    if possible_node_counts is None:  # The counts are unknown, so check that the dimensions divide evenly.
        return _find_uneven_dimension(card, n_nodes)
    if n_nodes in possible_node_counts:
        return None
    allows_uneven_shares = bool(card.tensor_units)
    if allows_uneven_shares:  # Divisibility does not matter, so the model must be too small for this many nodes.
        limit = max(possible_node_counts, default=1)
        return f"{card.model_id} has too few heads or quantization groups for {n_nodes} nodes (at most {limit})"
    reason = _find_uneven_dimension(card, n_nodes) or f"{card.model_id} cannot be split evenly across {n_nodes} nodes"
    if possible_node_counts:  # The list is empty if no node count works.
        reason += f" (possible node counts: {', '.join(map(str, possible_node_counts))})"
    return reason


def _find_uneven_dimension(card: ModelCard, n_nodes: int) -> str | None:
    """Return an error message for the first dimension that `n_nodes` does not divide into whole units, or None."""
    sizes = {
        "a hidden size": card.hidden_size,
        "attention heads": card.n_heads,
        "KV heads": card.n_kv_heads,
        "an intermediate size": card.inner_size or 0,
    }
    for dimension, size in sizes.items():
        if size % n_nodes:
            description = f"{dimension} of {size}" if dimension.startswith(("a ", "an ")) else f"{size} {dimension}"
            return f"{card.model_id} has {description}, which cannot be split evenly across {n_nodes} nodes"

    # A matrix that is split along its input dimension must be cut between quantization groups.
    if group_size := card.group_size:
        for input_dim in (card.n_heads * card.head_dim, card.inner_size or 0):
            if input_dim % (group_size * n_nodes):
                return (
                    f"{card.model_id} has a dimension of {input_dim} quantized in groups of {group_size}, "
                    f"which cannot be split evenly across {n_nodes} nodes"
                )
    return None


def tensor_parallel_size(n_nodes: int) -> int:
    """Return `n_nodes`, because each node holds one slice of every layer."""
    return n_nodes


def total_layer_capacity(capacities: Iterable[int]) -> int:
    """Return the smallest layer capacity, because each node holds a slice of every layer."""
    return min(capacities)


def split(n_layers: int, weights: Sequence[float], capacities: Sequence[int]) -> list[range] | None:
    """Assign all layers to every rank. Return None if there are fewer than two ranks or one lacks capacity."""
    if len(weights) < 2 or n_layers < 1 or min(capacities) < n_layers:
        return None
    return [range(n_layers)] * len(weights)
