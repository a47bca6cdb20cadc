"""Estimate the card of a model's GGUF file from that of its MLX conversion, to plan without asking the hub."""

from exo_cli.engine.core.cards import ModelCard
from exo_cli.engine.core.models.hub_names import parse_hub_name
from exo_cli.engine.core.models.layout import GgufLayer, GgufLayout, LayerSpec

_K_QUANT_GROWTH = 1.1
"""Q4_K_M and its relatives take about 4.9 bits per weight, and MLX's 4-bit format 4.5. Other types have MLX's size."""
_K_BLOCK_SIZE, _FALLBACK_GROWTH = 256, 1.28
"""Rows that are not whole blocks fall back to Q5_0 and Q8_0."""
_MLX_BITS, _Q6_K_BITS, _Q8_0_BITS = 4.5, 6.5625, 8.5
_MATRICES_PER_MLP = 3


def estimate_gguf_card(card: ModelCard, model_id: str, routed_fraction: float) -> ModelCard:
    """Estimate the card of the GGUF model `model_id` (`org/name:TAG`). The result is only fit for planning.

    Args:
        card: The card of an MLX conversion with as many bits, which must have a layout.
        routed_fraction: The fraction of a layer's experts that a token uses.
    """
    assert card.layout is not None, "every card of a language model has a layout"
    is_k_quant = "_K" in parse_hub_name(model_id).tag
    has_whole_blocks = card.hidden_size % _K_BLOCK_SIZE == 0
    size_ratio = 1.0
    if is_k_quant:
        size_ratio = _K_QUANT_GROWTH if has_whole_blocks else _FALLBACK_GROWTH
    specs = tuple(_convert_layer(spec, size_ratio, routed_fraction) for spec in card.layout.specs)

    storage_bytes = int(card.storage_bytes * size_ratio)
    n_embedding_weights = card.vocab_size * card.hidden_size
    untied_bits = 2 * n_embedding_weights * (card.bits or 16)
    is_tied = 8 * card.embedding_bytes < untied_bits  # These bytes are too few for separate input and output tables.
    if is_tied and is_k_quant:  # The embeddings, which are much of a small model, get an output head's precision.
        head_bits = _Q6_K_BITS if has_whole_blocks else _Q8_0_BITS
        extra_bits_per_weight = head_bits - _MLX_BITS * size_ratio
        storage_bytes += int(n_embedding_weights * extra_bits_per_weight / 8)

    # What the layers leave is one tied table, or an input and an output table of equal size.
    non_layer_bytes = storage_bytes - sum(specs[i].dense_bytes + specs[i].expert_bytes for i in card.layout.pattern)
    embedding_table_bytes = non_layer_bytes if is_tied else non_layer_bytes // 2
    layout = GgufLayout(
        specs=specs,
        pattern=card.layout.pattern,
        input_bytes=embedding_table_bytes,
        output_bytes=embedding_table_bytes,
        largest_tensor_bytes=max(max(spec.dense_bytes, spec.expert_bytes) for spec in specs) // _MATRICES_PER_MLP,
        activation_size=max(spec.activation_size for spec in card.layout.specs),
    )
    size_fields = {"storage_bytes": storage_bytes, "layout": None, "gguf_layout": layout}
    return card.model_copy(update={"model_id": model_id, "source": "gguf", "capabilities": None, **size_fields})


def _convert_layer(spec: LayerSpec, growth: float, routed_fraction: float) -> GgufLayer:
    """Convert an MLX layer to a GGUF layer whose weights are `growth` times as large."""
    # The spec has only the size of the experts that a token skips, from which the size of all follows.
    expert_bytes = spec.inactive_bytes / (1 - routed_fraction) if spec.inactive_bytes else 0
    return GgufLayer(
        dense_bytes=int((spec.weight_bytes - expert_bytes) * growth),
        expert_bytes=int(expert_bytes * growth),
        inactive_bytes=int(spec.inactive_bytes * growth),
        kv_size=spec.attention.n_kv_heads * spec.attention.kv_size if spec.attention else 0,
        window=spec.attention.window if spec.attention else None,
        state_size=spec.conv_size + spec.state_size,
    )
