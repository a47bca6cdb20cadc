"""The memory that the MLX engine needs besides weights: KV caches, checkpoints and prefill workspace.

Placement reserves these amounts, and the runner's scheduler uses the same functions to stay within them.
"""

import math
from collections import Counter
from collections.abc import Iterable, Sequence
from enum import IntEnum
from functools import lru_cache
from itertools import cycle, zip_longest

from exo_cli.engine.core.cards import ModelCard
from exo_cli.engine.core.devices import ComputeCapability
from exo_cli.engine.core.models.architectures import ARCHITECTURES
from exo_cli.engine.core.models.layout import KV_GROUP_SIZE, LayerSpec, ModelLayout, grouped_query_attention
from exo_cli.engine.core.models.tensor_split import WHOLE, TensorSlice
from exo_cli.engine.core.placement_options import EngineOptions

CACHE_GROWTH_TOKENS = 256
"""The allocation step of mlx-lm's KV caches, and so the most unused positions that a sequence can have."""
MAX_CHECKPOINTS = 3
"""Copies of its sliding windows and recurrent states that a sequence keeps for the prefix cache."""
MIN_CHUNK_TOKENS, MAX_CHUNK_TOKENS = 64, 2048
"""Prefill chunk sizes. A CPU without the fast kernels always uses the smallest."""
DENSE_CPU_CHUNK_TOKENS, MOE_CPU_CHUNK_TOKENS = 256, 512
"""Chunk sizes of the fast kernels. A mixture of experts divides each chunk among its experts."""
MIN_CPU_WORKSPACE_TOKENS = 4096
FLOAT32_BYTES, FLOAT16_BYTES = 4, 2
# On a GPU, chunks above the minimum may add a fraction of the weights to the workspace, within these bounds.
_WEIGHT_BYTES_PER_EXTRA_BYTE, _MIN_EXTRA_BYTES, _MAX_EXTRA_BYTES = 16, 1 << 30, 8 << 30
_CONV_STATE_POSITIONS = 3
_LATENT_BYTES_PER_ELEMENT = 16
"""The allowance for a head's query and result in latent attention, per element of the latent vector."""
_CPU_SCORE_COPIES, _GPU_SCORE_COPIES = 5, 2
_QUANTIZATION_COPIES = 10
"""Float32 copies of new keys and values while four candidate scales are tried."""


class FusedPrefill(IntEnum):
    """When a GPU can prefill without storing attention scores. The lowest value among its ranks holds for a split."""

    NEVER = 0
    IN_16_BITS = 1
    ALWAYS = 2

    @classmethod
    def for_gpu(cls, compute_capability: ComputeCapability | None) -> FusedPrefill:
        """Metal, which has no compute capability, has its own kernel. CUDA uses cuDNN's, which needs Ampere."""
        if compute_capability is None:
            return cls.ALWAYS
        return cls.IN_16_BITS if compute_capability >= (8, 0) else cls.NEVER


class RuntimeMemory:
    """The cache and workspace sizes on one rank of an instance.

    `tensor_slice` has the fractions of the attention heads and recurrent heads that the rank holds. A `LayerSpec`
    describes one type of layer, and its sizes count elements. A checkpoint is a saved copy of a sequence's sliding
    windows and recurrent states. Prefill runs in chunks of at most `chunk_tokens`. `fast_kernels` means that a CPU has
    exo's JIT kernels, which keep keys and values in float16 and do not store attention scores.
    """

    def __init__(
        self,
        card: ModelCard,
        context_tokens: int,
        *,
        on_cpu: bool,
        tensor_slice: TensorSlice = WHOLE,
        options: EngineOptions | None = None,
        fast_kernels: bool = False,
        fused_prefill: FusedPrefill = FusedPrefill.ALWAYS,
    ) -> None:
        self.layout = card.layout or _uniform_layout(card)
        self._context_tokens = context_tokens
        self._on_cpu = on_cpu
        self.tensor_slice = tensor_slice
        self._kv_bits = options.kv_bits if options else None
        self._n_checkpoints = _count_checkpoints(self.layout, options)

        # A CPU computes in float32. In a tensor split of a GGUF model, a GPU does too, so that all ranks sum one type.
        is_gguf_tensor_split = card.source == "gguf" and tensor_slice != WHOLE
        computes_in_float32 = on_cpu or card.bits == 32 or is_gguf_tensor_split
        self._element_bytes = FLOAT32_BYTES if computes_in_float32 else FLOAT16_BYTES
        required_level = FusedPrefill.ALWAYS if computes_in_float32 else FusedPrefill.IN_16_BITS
        self._has_fused_prefill = fused_prefill >= required_level

        # A model whose card has no per-layer layout is sized without the savings of the fast kernels.
        uses_fast_kernels = on_cpu and fast_kernels and card.layout is not None
        self._kv_element_bytes = FLOAT16_BYTES if uses_fast_kernels else self._element_bytes
        # A model family that is not in `ARCHITECTURES` may have its own attention code, which bypasses the kernels.
        self._uses_fast_cpu_attention = uses_fast_kernels and card.family in ARCHITECTURES

        self.chunk_tokens = self._choose_chunk_tokens()
        self._retained_bytes_per_token = sum(
            count * self._layer_retained_bytes(self.layout.specs[index])
            for index, count in Counter(self.layout.pattern).items()
        )
        self.workspace_bytes = self._size_workspace(card)

    def _choose_chunk_tokens(self) -> int:
        if not self._uses_fast_cpu_attention:
            return MIN_CHUNK_TOKENS if self._on_cpu else MAX_CHUNK_TOKENS
        has_experts = any(spec.inactive_bytes for spec in self.layout.specs)
        return MOE_CPU_CHUNK_TOKENS if has_experts else DENSE_CPU_CHUNK_TOKENS

    def _size_workspace(self, card: ModelCard) -> int:
        """Return the memory to reserve for prefill: enough for the largest chunk at the end of the context.

        On a GPU, the reservation is capped at what the smallest chunk needs, plus an extra that grows with the model.
        """
        context_tokens = self._context_tokens
        if self._on_cpu:
            return self.prefill_bytes(self.chunk_tokens, kv_len=count_cpu_workspace_tokens(card, context_tokens))
        proportional_bytes = card.storage_bytes // _WEIGHT_BYTES_PER_EXTRA_BYTE
        extra_bytes = min(max(proportional_bytes, _MIN_EXTRA_BYTES), _MAX_EXTRA_BYTES)
        largest_chunk_bytes = self.prefill_bytes(min(MAX_CHUNK_TOKENS, context_tokens), context_tokens)
        smallest_chunk_bytes = self.prefill_bytes(MIN_CHUNK_TOKENS, context_tokens)
        return min(largest_chunk_bytes, smallest_chunk_bytes + extra_bytes)

    def cache_bytes(self, spec: LayerSpec, positions: int) -> int:
        """Return the size of a layer's cache for one sequence, with room for `positions`."""
        if spec.attention and spec.attention.window:
            positions = min(positions, spec.attention.window)
        # A recurrent layer has a convolution state and a float32 recurrent state, whose sizes are fixed.
        state_bytes = self._element_bytes * spec.conv_size + FLOAT32_BYTES * spec.state_size
        rank_fraction = self.tensor_slice.recurrent
        return positions * self._position_bytes(spec) + int(state_bytes * rank_fraction)

    def checkpoint_bytes(self, spec: LayerSpec) -> int:
        """Return the size of a layer's checkpoint. Full attention needs none, because its cache can be trimmed."""
        return self.cache_bytes(spec, self._context_tokens if spec.attention and spec.attention.window else 0)

    def reserved_cache_bytes(self, spec: LayerSpec) -> int:
        """Return a layer's reservation: one full sequence, whose last allocation may overshoot, and its checkpoints."""
        sequence_bytes = self.cache_bytes(spec, self._context_tokens + CACHE_GROWTH_TOKENS)
        return sequence_bytes + self._n_checkpoints * self.checkpoint_bytes(spec)

    def prefill_bytes(self, chunk_tokens: int, kv_len: int) -> int:
        """Return the temporary memory to prefill one chunk that ends at position `kv_len`."""
        # The costliest layer sets the peak. Activations count twice, as the previous layer's may not be freed yet.
        layer_bytes = max(
            2 * self._element_bytes * spec.activation_size * chunk_tokens
            + self._attention_bytes(spec, chunk_tokens, kv_len)
            + self._quantization_bytes(spec, chunk_tokens, kv_len)
            + self._scan_bytes(spec) * chunk_tokens
            + 2 * self.cache_bytes(spec, kv_len)  # Growing a cache copies it.
            for spec in self.layout.specs
        )
        return layer_bytes + chunk_tokens * self._retained_bytes_per_token

    def fits_workspace(self, rows: int, chunk_tokens: int, kv_len: int) -> bool:
        return rows * self.prefill_bytes(chunk_tokens, kv_len) <= self.workspace_bytes

    def fit_chunk(self, chunk_tokens: int, position: int) -> int:
        """Halve a prefill chunk that starts at `position` until it fits in the workspace."""
        while chunk_tokens > MIN_CHUNK_TOKENS and not self.fits_workspace(1, chunk_tokens, position + chunk_tokens):
            chunk_tokens = max(MIN_CHUNK_TOKENS, chunk_tokens // 2)
        return chunk_tokens

    def _position_bytes(self, spec: LayerSpec) -> int:
        """Return the size of one position in a layer's KV cache, with its scales if it is quantized."""
        if (attention := spec.attention) is None:
            return 0
        rank_fraction = self.tensor_slice.attention
        n_kv_heads = math.ceil(attention.n_kv_heads * rank_fraction)  # A rank holds only whole heads.
        n_elements = n_kv_heads * attention.kv_size
        can_quantize = attention.kv_group_size is not None
        if self._kv_bits and can_quantize:
            scale_bytes = FLOAT16_BYTES * n_elements // KV_GROUP_SIZE  # Each group of elements has one 16-bit scale.
            return n_elements * self._kv_bits // 8 + scale_bytes
        return n_elements * self._kv_element_bytes

    def _layer_retained_bytes(self, spec: LayerSpec) -> int:
        """Return the extra bytes that a layer still holds after a prefill chunk, per token of the chunk.

        A sliding-window cache or a convolution state needs only the latest positions, but holds on to all positions of
        the chunk until the next step.
        """
        if spec.attention and spec.attention.window:
            return self._position_bytes(spec)
        conv_state_bytes = self._element_bytes * spec.conv_size  # This is 0 unless the layer is recurrent.
        bytes_per_position = conv_state_bytes // _CONV_STATE_POSITIONS
        return int(bytes_per_position * self.tensor_slice.recurrent)

    def _scan_bytes(self, spec: LayerSpec) -> int:
        """Return the bytes per token of a recurrent layer's chunked scan. A CPU has a kernel, or tiny chunks."""
        return 0 if self._on_cpu else math.ceil(4 * spec.scan_size * self.tensor_slice.recurrent)

    def _attention_bytes(self, spec: LayerSpec, chunk_tokens: int, kv_len: int) -> int:
        """Return the temporary memory of a layer's attention over one chunk: mask, scores and any MLA buffers."""
        if (attention := spec.attention) is None:
            return 0
        if attention.window:
            kv_len = min(kv_len, attention.window + chunk_tokens)
        n_heads = math.ceil(attention.n_heads * self.tensor_slice.attention)
        is_mla = bool(attention.expanded_size)  # Multi-head latent attention, which caches compressed keys and values.
        mask_bytes = chunk_tokens * kv_len  # The mask has one boolean per query and key.
        if self._uses_fast_cpu_attention:  # exo's own CPU kernels store no scores.
            # With MLA, each head's query and result are buffered at the size of one cache entry.
            n_latent_elements = chunk_tokens * n_heads * attention.kv_size if is_mla else 0
            n_mask_copies = 3  # The mask is built in three steps, each of which allocates an array.
            return _LATENT_BYTES_PER_ELEMENT * n_latent_elements + n_mask_copies * mask_bytes

        # Otherwise MLX's kernels run. They store the scores, unless the layer has a fused kernel on the GPU.
        score_copies = _CPU_SCORE_COPIES
        if not self._on_cpu:
            score_copies = 0 if attention.is_fused and self._has_fused_prefill else _GPU_SCORE_COPIES
        if is_mla:  # The scores of the rotary dimensions are computed separately.
            score_copies += 1
        n_scores = score_copies * n_heads * chunk_tokens * kv_len
        n_expanded = n_heads * kv_len * attention.expanded_size  # The keys and values that MLA rebuilds from its cache.
        return self._element_bytes * (n_scores + n_expanded) + mask_bytes

    def _quantization_bytes(self, spec: LayerSpec, chunk_tokens: int, kv_len: int) -> int:
        """Return the temporary memory to quantize a chunk's keys and values, and to dequantize the layer's cache."""
        if self._uses_fast_cpu_attention:  # The fast kernels work on the quantized cache directly.
            return 0
        if not (self._kv_bits and spec.attention and spec.attention.kv_group_size):  # The cache is not quantized.
            return 0
        rank_fraction = self.tensor_slice.attention
        elements_per_position = math.ceil(spec.attention.n_kv_heads * rank_fraction) * spec.attention.kv_size
        quantize_bytes = _QUANTIZATION_COPIES * FLOAT32_BYTES * elements_per_position * chunk_tokens
        dequantize_bytes = self._element_bytes * elements_per_position * kv_len
        return quantize_bytes + dequantize_bytes


class CacheBudget:
    """The cache reservations of all ranks. Their layers differ, so any of them may fill up first."""

    def __init__(self, memory: RuntimeMemory, shards: Iterable[range], followers: Sequence[RuntimeMemory] = ()) -> None:
        """Rank i holds the layers `shards[i]`. `memory` describes rank 0, or all ranks if `followers` is empty."""
        self.memory = memory
        self._memories = (memory, *followers)
        layers = memory.layout.layers
        self._ranks = list[tuple[RuntimeMemory, Counter[LayerSpec]]]()
        self.reserved_bytes = list[int]()
        self._checkpoint_bytes = list[int]()
        for shard, rank_memory in zip(shards, cycle(self._memories)):
            specs = layers[shard.start : shard.stop]
            self._ranks.append((rank_memory, Counter(specs)))
            self.reserved_bytes.append(sum(map(rank_memory.reserved_cache_bytes, specs)))
            self._checkpoint_bytes.append(sum(map(rank_memory.checkpoint_bytes, specs)))
        self._cached_sequence_bytes = lru_cache(maxsize=1024)(self.sequence_bytes)

    def fits_workspace(self, rows: int, chunk_tokens: int, kv_len: int) -> bool:
        return all(memory.fits_workspace(rows, chunk_tokens, kv_len) for memory in self._memories)

    def fit_chunk(self, chunk_tokens: int, position: int) -> int:
        """Shorten a prefill chunk that starts at `position` until it fits in the workspace of every rank."""
        return min(memory.fit_chunk(chunk_tokens, position) for memory in self._memories)

    def sequence_bytes(self, tokens: int) -> list[int]:
        """Return the size of one sequence's cache on each rank."""
        return [sum(n * memory.cache_bytes(spec, tokens) for spec, n in specs.items()) for memory, specs in self._ranks]

    def excess_bytes(self, lengths: Iterable[int], n_checkpoints: int, spare_bytes: Sequence[int] = ()) -> int:
        """Return by how much these sequences and checkpoints exceed the memory of the fullest rank, or 0.

        Each rank has its reservation and, if given, its `spare_bytes`.
        """
        sequence_sizes = [self._cached_sequence_bytes(length + CACHE_GROWTH_TOKENS) for length in lengths]
        excess = 0
        for rank, (reserved, spare) in enumerate(zip_longest(self.reserved_bytes, spare_bytes, fillvalue=0)):
            cache_bytes = sum(bytes_by_rank[rank] for bytes_by_rank in sequence_sizes)
            used_bytes = cache_bytes + n_checkpoints * self._checkpoint_bytes[rank]
            excess = max(excess, used_bytes - (reserved + spare))
        return excess


def count_cpu_workspace_tokens(card: ModelCard, context_tokens: int) -> int:
    """Return the context length for which to size a CPU's workspace."""
    # BLAS buffers and allocator slack do not shrink with the context, so a short context counts as this minimum.
    min_tokens = min(MIN_CPU_WORKSPACE_TOKENS, card.context_length)
    return max(context_tokens, min_tokens)


def _count_checkpoints(layout: ModelLayout, options: EngineOptions | None) -> int:
    """Return how many saved copies of its sliding windows and recurrent states a sequence may have at once."""
    is_speculation_off = options is not None and options.draft == "none"
    # With speculative decoding, a recurrent model needs one more copy to return to when a draft is rejected.
    needs_rollback_copy = not is_speculation_off and any(spec.state_size for spec in layout.specs)
    return MAX_CHECKPOINTS + int(needs_rollback_copy)


def _uniform_layout(card: ModelCard) -> ModelLayout:
    """Assume full attention in every layer, for a card that has no layout."""
    attention = grouped_query_attention(card.n_heads, card.n_kv_heads, card.head_dim)
    return ModelLayout(specs=(LayerSpec(weight_bytes=0, attention=attention),), pattern=(0,) * card.n_layers)
