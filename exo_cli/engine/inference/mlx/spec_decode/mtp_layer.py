"""Run a multi-token prediction head that is stored as an extra decoder layer (DeepSeek-V3, arXiv:2412.19437).

The layer, its cache and its weight conversion come from the target's own architecture, built with one layer. The
drafting loop is mlx-vlm's, so importing this module raises EngineError without that library.
"""

from typing import Any

import mlx.core as mx
import mlx.nn

from exo_cli.engine.core.models.quantization import read_foreign_quantization
from exo_cli.engine.inference.mlx.loading.checkpoint import Weights, open_checkpoint
from exo_cli.engine.inference.mlx.loading.foreign_weights import check_decoded, prepare_foreign_weights
from exo_cli.engine.inference.mlx.loading.loader import ModelDirectory, quantize_modules
from exo_cli.engine.inference.mlx_lm_imports import build_model, import_model_module
from exo_cli.engine.inference.mlx_vlm_imports import import_mlx_vlm

nn: Any = mlx.nn  # mlx.nn is untyped.
_DraftLoop: Any = import_mlx_vlm("speculative.drafters.mtp_base").AutoregressiveMTPDraftModel
_ONE_MOE_LAYER = {
    "num_hidden_layers": 1,
    "first_k_dense_replace": 0,
    "mlp_layer_types": ["sparse"],
    "indexer_types": ["full"],
}
_SHARED_WITH_TARGET = (".embed_tokens.", ".shared_head.head.")


class MtpLayerHead(_DraftLoop):  # type: ignore[misc]  # the base class is untyped
    """A one-layer model whose input is a projection of a token's embedding and the previous hidden state."""

    def __init__(self, config: dict[str, Any]) -> None:
        super().__init__(None)
        decoder = build_model(config | _ONE_MOE_LAYER)
        self.decoder = decoder
        # The target supplies the LM head and the embedding.
        del decoder.lm_head
        decoder.model.embed_tokens = nn.Identity()
        [layer] = decoder.layers
        size = decoder.args.hidden_size
        layer.enorm = nn.RMSNorm(size, decoder.args.rms_norm_eps)
        layer.hnorm = nn.RMSNorm(size, decoder.args.rms_norm_eps)
        layer.eh_proj = nn.Linear(2 * size, size, bias=False)

    def make_cache(self) -> Any:
        return import_model_module("cache").make_prompt_cache(self.decoder)

    def _forward_hidden(
        self, embeddings: mx.array, hidden: mx.array, _tokens: mx.array, cache: Any
    ) -> tuple[mx.array, mx.array]:
        """Return the input of the LM head and the hidden state for the next draft token, both [1, L, D]."""
        [layer] = self.decoder.layers
        x = layer.eh_proj(mx.concatenate([layer.enorm(embeddings), layer.hnorm(hidden)], axis=-1))
        out = self.decoder.model(x, cache)
        return out, out


def load_mtp_layer(folder: ModelDirectory) -> MtpLayerHead:
    """Load the MTP head stored after the last decoder layer. Raises ValueError or LookupError for wrong weights."""
    head = MtpLayerHead(folder.config)
    n_layers = folder.config["num_hidden_layers"]
    head_layers = range(n_layers, n_layers + 1)
    # The head is a one-layer model, so its tensors are renamed to those of layer 0.
    stored = _rename_weights(open_checkpoint(folder.path, head_layers, n_layers).tensors, index=n_layers)
    if foreign := read_foreign_quantization(folder.config):  # This is a format other than MLX's own, such as FP8.
        prepare_foreign_weights(head.decoder, foreign)
    weights = head.decoder.sanitize(stored)  # This lazily converts to mlx-lm's layout, which stacks the experts.
    # Infer the quantization from the tensors' shapes. The config's entries for layer 0 describe the target model.
    quantize_modules(head.decoder, {"group_size": None, "bits": None}, weights)
    head.decoder.load_weights(list(weights.items()))
    check_decoded(head)  # This raises EngineError if any weight is still raw FP8.
    # Read the files before the conversion runs, because Metal aborts GPU work that waits for the disk.
    mx.eval(stored)
    # Run the conversion now, while the target is not yet loaded. Stacking the experts briefly doubles their memory.
    mx.eval(head.parameters())
    head.eval()
    return head


def _rename_weights(tensors: Weights, index: int) -> Weights:
    """Give the tensors of layer `index` their names in a one-layer model."""
    prefix = f"model.layers.{index}."
    return {
        name.replace(f"{prefix}shared_head.", "model.").replace(prefix, "model.layers.0."): value
        for name, value in tensors.items()
        if not any(part in name for part in _SHARED_WITH_TARGET)
    }
