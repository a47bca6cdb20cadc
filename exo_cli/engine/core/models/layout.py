"""The per-layer dimensions on a model card. Sizes count elements unless their name says bytes."""

import math
from typing import Annotated, Literal, Self

from pydantic import Field, model_validator

from exo_cli.engine.core.lib.frozen import FrozenModel, is_none
from exo_cli.engine.core.models.tensor_split import TensorSlice

Size = Annotated[int, Field(ge=0, lt=1 << 60)]
Pooling = Literal["mean", "cls", "last", "rank"]
"""How llama.cpp reduces an input's hidden states to a vector, or with `rank` to a score."""
BlockSelection = Literal["list", "mask"]
KV_GROUP_SIZE = 32
"""The features of a quantized key or value that share a 16-bit scale."""


class AttentionSpec(FrozenModel):
    """An attention layer, which caches `kv_size` elements per KV head and position, up to `window` positions.

    Attributes:
        expanded_size: With latent attention, the keys and values that prefill rebuilds per head and position.
        is_fused: Whether GPU prefill avoids materializing the attention scores.
        kv_group_size: The quantization group size of the cache, or None if it cannot be quantized.
    """

    n_heads: Size
    n_kv_heads: Size
    kv_size: Size
    window: Size | None = None
    expanded_size: Size = 0
    is_fused: bool = False
    kv_group_size: int | None = Field(default=None, ge=1, le=1024)


class LayerSpec(FrozenModel):
    """One type of layer.

    Attributes:
        replicated_bytes: The part of `weight_bytes` that every tensor-parallel rank holds in full.
        mixer_bytes: The part of `weight_bytes` in attention or recurrent heads, which tensor parallelism divides.
        inactive_bytes: The part of `weight_bytes` in experts that a token is not routed to.
        activation_size: Intermediate values per token of a forward pass.
        conv_size: The convolution state of a recurrent layer.
        state_size: Its recurrent state, which is always float32.
        scan_size: The float32 values per token that the chunked gated delta rule adds to `activation_size`.
    """

    weight_bytes: Size
    replicated_bytes: Size = 0
    mixer_bytes: Size = 0
    inactive_bytes: Size = 0
    activation_size: Size = 0
    attention: AttentionSpec | None = None
    conv_size: Size = 0
    state_size: Size = 0
    scan_size: Size = 0

    @property
    def active_bytes(self) -> int:
        """The size of the weights that one token reads."""
        return max(0, self.weight_bytes - self.inactive_bytes)

    def sliced_bytes(self, tensor_slice: TensorSlice) -> int:
        """Return the size of the weights on a rank that holds `tensor_slice`."""
        mixer = tensor_slice.attention if self.attention else tensor_slice.recurrent
        mlp_bytes = self.weight_bytes - self.replicated_bytes - self.mixer_bytes
        return self.replicated_bytes + math.ceil(self.mixer_bytes * mixer + mlp_bytes * tensor_slice.mlp)


class ModelLayout(FrozenModel):
    """A model's distinct layer types, and for each layer an index into them."""

    specs: tuple[LayerSpec, ...] = Field(min_length=1, max_length=10_000)
    pattern: tuple[Size, ...] = Field(min_length=1, max_length=10_000)

    @model_validator(mode="after")
    def _check_pattern(self) -> Self:
        _check_indexes(self.pattern, len(self.specs))
        return self

    @classmethod
    def from_layers(cls, layers: list[LayerSpec]) -> Self:
        """Build a layout from one spec per layer."""
        indexes: dict[LayerSpec, int] = {}
        pattern = tuple(indexes.setdefault(layer, len(indexes)) for layer in layers)
        return cls(specs=tuple(indexes), pattern=pattern)

    @property
    def layers(self) -> list[LayerSpec]:
        """One spec per layer."""
        return [self.specs[index] for index in self.pattern]

    @property
    def kv_group_size(self) -> int | None:
        """The group size for a quantized KV cache, or None if no layer supports one."""
        sizes = (spec.attention.kv_group_size for spec in self.specs if spec.attention)
        return min(filter(None, sizes), default=None)

    def count_block_bytes(self) -> tuple[int, int, int]:
        """Return the attention, recurrent and MLP bytes that a token reads and that tensor parallelism divides."""
        specs = self.layers
        attention = sum(spec.mixer_bytes for spec in specs if spec.attention)
        recurrent = sum(spec.mixer_bytes for spec in specs if not spec.attention)
        mlp = sum(spec.active_bytes - spec.replicated_bytes - spec.mixer_bytes for spec in specs)
        return attention, recurrent, mlp


def grouped_query_attention(
    n_heads: int, n_kv_heads: int, head_dim: int, window: int | None = None, *, can_quantize: bool = True
) -> AttentionSpec:
    """Describe grouped-query attention. MLX fuses prefill for three head sizes. A sliding window is not quantized."""
    is_quantizable = can_quantize and window is None and head_dim % KV_GROUP_SIZE == 0
    return AttentionSpec(
        n_heads=n_heads,
        n_kv_heads=n_kv_heads,
        kv_size=2 * head_dim,  # a key and a value
        window=window,
        is_fused=head_dim in (64, 80, 128),
        kv_group_size=KV_GROUP_SIZE if is_quantizable else None,
    )


def mlp_activation_size(hidden_size: int, inner_size: int) -> int:
    """Count the intermediate values per token of a gated MLP, including its input and output."""
    return 3 * inner_size + 2 * hidden_size


class GgufLayer(FrozenModel):
    """One type of layer, as llama.cpp holds it.

    Attributes:
        dense_bytes: The weights that every token reads.
        expert_bytes: The routed experts.
        inactive_bytes: The part of `expert_bytes` that a token is not routed to. Absent before format 6.
        kv_size: The cache elements per position.
        window: The sliding window, if the cache holds only that.
        state_size: The float32 convolution and recurrent state per sequence.
        n_passes: How often a token passes through these weights. Absent before format 7.
    """

    dense_bytes: Size
    expert_bytes: Size = 0
    inactive_bytes: Size = 0
    kv_size: Size = 0
    window: Size | None = None
    state_size: Size = 0
    n_passes: int = Field(default=1, ge=1, le=10_000)


class DraftHead(FrozenModel):
    """Layers that draft tokens from a model's hidden states.

    Attributes:
        hidden_size: The width of the model that it was trained for.
        n_inputs: How many of that model's layers it reads.
        last_input_layer: The last of them, unless it reads the final hidden state.
        kv_size: The cache elements per position of its MTP layers, which have a cache only while they draft.
        is_whole_file: Whether the file holds only the head, and no model.
        n_layers: How many of a model's last layers it is, unless it is the whole file. Absent before format 12.
    """

    kind: Literal["mtp", "eagle3", "dflash", "dspark"]
    hidden_size: Size
    n_inputs: Size = 1
    last_input_layer: Size = 0
    kv_size: Size = 0
    is_whole_file: bool = True
    n_layers: Size = 1


class GgufLayout(FrozenModel):
    """A GGUF model's distinct layer types, for each layer an index into them, and its other weights.

    Attributes:
        input_bytes: The embeddings, which always stay in RAM.
        lazy_bytes: A lookup table that stays on disk, from which each token reads a few rows. Absent before format 7.
        output_bytes: The output head, which may be a second copy of the embeddings.
        largest_tensor_bytes: The largest tensor of any layer. During prefill, a GPU copies such tensors from RAM.
        activation_size: The most intermediate values per token that any layer needs.
        has_head_masks: Whether a position bias gives each attention head its own mask. Absent before format 7.
        has_index_scores: Whether an indexer scores every cached position for each token. Absent before format 11.
        block_selection: If an indexer scores blocks of positions, whether attention can take the best as a `list` of
            rows, or only as a `mask` of its own. Absent before format 12.
        is_tied: Whether the output head is that second copy.
        draft_head: The head that the file is or contains. Absent before format 6.
        pooling: Set for an embedding or reranking model. Absent before format 6.
    """

    specs: tuple[GgufLayer, ...] = Field(min_length=1, max_length=10_000)
    pattern: tuple[Size, ...] = Field(min_length=1, max_length=10_000)
    input_bytes: Size
    lazy_bytes: Size = 0
    output_bytes: Size
    largest_tensor_bytes: Size
    activation_size: Size
    has_head_masks: bool = False
    has_index_scores: bool = False
    block_selection: BlockSelection | None = Field(default=None, exclude_if=is_none)
    is_tied: bool = False
    draft_head: DraftHead | None = None
    pooling: Pooling | None = None

    @model_validator(mode="after")
    def _check_pattern(self) -> Self:
        _check_indexes(self.pattern, len(self.specs))
        return self

    @property
    def has_cache(self) -> bool:
        """False for an encoder."""
        return any(spec.kv_size or spec.state_size for spec in self.specs)

    @property
    def is_trimmable(self) -> bool:
        """Whether a cache can be cut to any prefix, which sliding windows and recurrent states cannot."""
        return not any(spec.window or spec.state_size for spec in self.specs)

    @property
    def is_looped(self) -> bool:
        return any(spec.n_passes > 1 for spec in self.specs)

    @property
    def has_experts(self) -> bool:
        return any(spec.expert_bytes for spec in self.specs)

    @property
    def layers(self) -> list[GgufLayer]:
        """One spec per layer."""
        return [self.specs[index] for index in self.pattern]


def _check_indexes(pattern: tuple[int, ...], n_specs: int) -> None:
    if max(pattern) >= n_specs:
        raise ValueError("the pattern refers to an undefined layer type")
