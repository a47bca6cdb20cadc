"""GLM-5: mlx-lm gives every layer its own sparse attention indexer, although some share one."""

from typing import Any

import mlx.core as mx

from exo_cli.engine.core.models.model_config import Config
from exo_cli.engine.inference import patches
from exo_cli.engine.inference.mlx_lm_fixes.family_fixes import FamilyFixes
from exo_cli.engine.inference.mlx_lm_fixes.layers import override_forward


class _SharedSelection:
    """The indexer of a layer that attends to the positions that an earlier layer selected (arXiv:2603.12201)."""

    def __init__(self) -> None:
        self.indices: mx.array | None = None

    def __call__(self, x: mx.array, *_args: Any, cache: Any = None) -> mx.array | None:
        if cache is not None:  # The indexer's cache must advance in step with the layer's KV cache.
            unused = mx.zeros((x.shape[0], 1, x.shape[1], 1), x.dtype)
            cache.update_and_fetch(unused, unused)
        return self.indices


def _share_indexers(model: Any, fields: Config) -> None:
    """Make each layer of type `shared` reuse the positions selected by the last layer that has a real indexer."""
    indexer_types = fields.get("indexer_types", ())
    if "shared" not in indexer_types:
        return
    selection = _SharedSelection()
    for layer, indexer_type in zip(model.layers, indexer_types, strict=False):
        if indexer_type == "shared":
            layer.self_attn.indexer = selection
        else:
            override_forward(layer.self_attn.indexer, _select_and_share, selection=selection)


def _select_and_share(indexer: Any, inner: patches.Method, *args: Any, **kwargs: Any) -> Any:
    indexer.selection.indices = inner(*args, **kwargs)
    return indexer.selection.indices


FIXES = FamilyFixes(fix_layers=_share_indexers)
