"""Tensor: every rank has a part of each layer, so all parts have to be alike.

Attention is cut by heads, what follows it by the numbers between its matrices; packed weights only between groups.
"""

from collections.abc import Iterable, Sequence

from exo_cli.engine.core.cards import ModelCard
from exo_cli.engine.core.models.architectures import FAMILIES

families = frozenset(name for name, family in FAMILIES.items() if family.has_shard)


def fault(card: ModelCard, n_nodes: int) -> str | None:
    """Why the layers of the card cannot be cut into `n_nodes` equal parts, or None."""
    if n_nodes < 2:
        return "tensor splits a model over two nodes or more"
    sizes = {
        "a hidden size": card.hidden_size,
        "attention heads": card.n_heads,
        "key and value heads": card.n_kv_heads,
        "an inner size": card.inner_size or 0,
    }
    for what, size in sizes.items():
        if size % n_nodes:
            count = f"{what} of {size}" if what.startswith(("a ", "an ")) else f"{size} {what}"
            return f"{card.model_id} has {count}, which {n_nodes} nodes cannot share equally"
    if group := card.group_size:
        for row in (card.n_heads * card.head_dim, card.inner_size or 0):
            if row % (group * n_nodes):
                return (
                    f"{card.model_id} has {row} packed weights in groups of {group}, which {n_nodes} nodes cannot share"
                )
    return None


def parts(n_nodes: int) -> int:
    """One for each."""
    return n_nodes


def together(counts: Iterable[int]) -> int:
    """What everybody can hold its part of."""
    return min(counts)


def split(n_layers: int, weights: Sequence[float], most: Sequence[int]) -> list[range] | None:
    """All layers for everybody, if everybody has room for its part of them."""
    if len(weights) < 2 or n_layers < 1 or min(most) < n_layers:
        return None
    return [range(n_layers)] * len(weights)
