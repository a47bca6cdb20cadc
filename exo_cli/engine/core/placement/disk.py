"""The disk model: how much of a model a node has, and how many layers it has room for.

Nodes report only the models that are placed, so one may have files that the state does not show. Disk space therefore
steers a placement but never rejects it; the download finds out whether the files fit.
"""

from exo_cli.engine.core.cards import ModelCard
from exo_cli.engine.core.events import DownloadKind
from exo_cli.engine.core.state import State


def downloaded_fraction(state: State, node_id: str, card: ModelCard) -> float:
    """Return the fraction of a model that a node has downloaded. A failed download counts as 0."""
    progress = state.downloads.get(node_id, {}).get(card.model_id)
    if progress is None and node_id == card.origin:  # The node that supplied a local model has all of it.
        return 1.0
    if progress is None or progress.kind == DownloadKind.FAILED:
        return 0.0
    if progress.kind == DownloadKind.COMPLETED:
        if progress.layers is None:
            return 1.0
        n_downloaded = sum(end - start for start, end in progress.layers)
        return n_downloaded / card.n_layers
    return progress.downloaded_bytes / progress.total_bytes if progress.total_bytes else 0.0


def has_full_disk(state: State, node_id: str, card: ModelCard) -> bool:
    """Return whether a node's last download of the model failed for lack of space."""
    progress = state.downloads.get(node_id, {}).get(card.model_id)
    return progress is not None and progress.missing_disk_bytes > 0


def storable_layers(state: State, node_id: str, card: ModelCard) -> int:
    """Return how many of a model's layers a node has or can download."""
    free_bytes = state.nodes[node_id].facts.free_disk_bytes
    if has_full_disk(state, node_id, card):
        return 0
    if free_bytes is None:
        return card.n_layers
    model_bytes = max(1, card.storage_bytes + (card.projector_bytes or 0))
    storable_fraction = downloaded_fraction(state, node_id, card) + free_bytes / model_bytes
    return min(card.n_layers, int(storable_fraction * card.n_layers + 1e-9))  # 1e-9 absorbs rounding.
