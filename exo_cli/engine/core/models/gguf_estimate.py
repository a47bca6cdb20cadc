"""Estimate the card of a model's GGUF file from that of its MLX conversion, to plan without asking the hub."""

from collections.abc import Mapping

from exo_cli.engine.core.cards import ModelCard
from exo_cli.engine.core.models.config_layout import CardDimensions, count_activations
from exo_cli.engine.core.models.gguf_sizes import GgufSizes
from exo_cli.engine.core.models.hub_names import parse_hub_name
from exo_cli.engine.core.models.layout import DraftHead, GgufLayer, GgufLayout, LayerSpec

_K_QUANT_GROWTH = 1.1
"""Q4_K_M and its relatives take about 4.9 bits per weight, and MLX's 4-bit format 4.5. Other types have MLX's size."""
_K_BLOCK_SIZE, _FALLBACK_GROWTH = 256, 1.28
"""Rows that are not whole blocks fall back to Q5_0 and Q8_0."""
_MLX_4BIT_BITS, _Q6_K_BITS, _Q8_0_BITS = 4.5, 6.5625, 8.5
_MATRICES_PER_MLP = 3


def estimate_gguf_card(
    card: ModelCard,
    fields: Mapping[str, object],
    model_id: str,
    routed_fraction: float,
    sizes: GgufSizes | None,
    *,
    has_mtp_head: bool,
) -> ModelCard:
    """Estimate the card of the GGUF model `model_id` (`org/name:TAG`). The result is only fit for planning.

    Args:
        card: The card of the same model in MLX format, without a lookup table, and with as many bits as TAG.
        fields: The config of its language model.
        routed_fraction: The fraction of a layer's experts that a token uses.
        sizes: The published sizes. Without them, the sizes follow from the tag.
        has_mtp_head: Whether the file keeps its MTP head, which caches as much as one attention layer.
    """
    assert card.layout is not None, "every card of a language model has a layout"
    mlx_expert_bytes = sum(_count_expert_bytes(spec, routed_fraction) for spec in card.layout.layers)
    if sizes:
        storage_bytes, lazy_bytes = sizes.weight_bytes, sizes.lazy_bytes
        expert_growth = sizes.expert_bytes / max(1, mlx_expert_bytes)
        dense_growth = (storage_bytes - sizes.expert_bytes) / (card.storage_bytes - mlx_expert_bytes)
    else:
        is_k_quant = "_K" in parse_hub_name(model_id).tag  # Such as Q4_K_M. Other types are as large as in MLX.
        dense_growth = expert_growth = _estimate_k_quant_growth(card) if is_k_quant else 1.0
        storage_bytes, lazy_bytes = int(card.storage_bytes * dense_growth), 0
        if card.is_tied and is_k_quant:
            storage_bytes += _count_extra_embedding_bytes(card, dense_growth)
    specs = tuple(_convert_layer(spec, dense_growth, expert_growth, routed_fraction) for spec in card.layout.specs)

    # The bytes outside the layers belong to the input and output embeddings, which share one table if they are tied.
    layer_bytes = sum(specs[i].dense_bytes + specs[i].expert_bytes for i in card.layout.pattern)
    n_embedding_tables = 1 if card.is_tied else 2
    embedding_table_bytes = (storage_bytes - layer_bytes) // n_embedding_tables
    # Most of a layer is its MLP, so the largest tensor is about one of the MLP's equally large matrices.
    largest_mlp_bytes = max(max(spec.dense_bytes, spec.expert_bytes) for spec in specs)
    head_kv_size = max(spec.kv_size for spec in specs)
    head = DraftHead(kind="mtp", hidden_size=card.hidden_size, kv_size=head_kv_size, is_whole_file=False)
    dimensions = CardDimensions(*(getattr(card, name) for name in CardDimensions._fields))
    layout = GgufLayout(
        specs=specs,
        pattern=card.layout.pattern,
        input_bytes=embedding_table_bytes,
        lazy_bytes=lazy_bytes,
        output_bytes=embedding_table_bytes,
        largest_tensor_bytes=largest_mlp_bytes // _MATRICES_PER_MLP,
        activation_size=count_activations(dimensions, fields),
        draft_head=head if has_mtp_head else None,
    )
    size_fields = {"storage_bytes": storage_bytes + lazy_bytes, "layout": None, "gguf_layout": layout}
    return card.model_copy(update={"model_id": model_id, "source": "gguf", "capabilities": None, **size_fields})


def _estimate_k_quant_growth(card: ModelCard) -> float:
    """Return the size of a model's K-quant file as a multiple of the model's size in MLX format."""
    # K-quants need rows that consist of whole blocks. For other rows, llama.cpp falls back to larger types.
    return _K_QUANT_GROWTH if card.hidden_size % _K_BLOCK_SIZE == 0 else _FALLBACK_GROWTH


def _count_extra_embedding_bytes(card: ModelCard, growth: float) -> int:
    """Return the bytes to add for tied embeddings, which a 4-bit K-quant file stores more precisely than its layers.

    The caller has already counted the embeddings as `growth` times their size in MLX format.
    """
    counted_bits_per_weight = _MLX_4BIT_BITS * growth
    # Q6_K needs rows that consist of whole blocks. For other rows, llama.cpp falls back to Q8_0.
    stored_bits_per_weight = _Q6_K_BITS if card.hidden_size % _K_BLOCK_SIZE == 0 else _Q8_0_BITS
    n_weights = card.vocab_size * card.hidden_size
    return int(n_weights * (stored_bits_per_weight - counted_bits_per_weight) / 8)


def _count_expert_bytes(spec: LayerSpec, routed_fraction: float) -> float:
    """Return the size of all of a layer's experts. The spec has only that of those that a token skips."""
    return spec.inactive_bytes / (1 - routed_fraction) if spec.inactive_bytes else 0


def _convert_layer(spec: LayerSpec, dense_growth: float, expert_growth: float, routed_fraction: float) -> GgufLayer:
    """Convert an MLX layer to a GGUF layer, given the ratios of their weights' sizes."""
    expert_bytes = _count_expert_bytes(spec, routed_fraction)
    return GgufLayer(
        dense_bytes=int((spec.weight_bytes - expert_bytes) * dense_growth),
        expert_bytes=int(expert_bytes * expert_growth),
        inactive_bytes=int(spec.inactive_bytes * expert_growth),
        kv_size=spec.attention.n_kv_heads * spec.attention.kv_size if spec.attention else 0,
        window=spec.attention.window if spec.attention else None,
        state_size=spec.conv_size + spec.state_size,
    )
