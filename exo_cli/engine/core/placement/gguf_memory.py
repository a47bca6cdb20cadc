"""The sizes of the buffers that llama.cpp allocates for a GGUF model, with flash attention and a unified KV cache.

tests/engine/core/placement/test_gguf_memory.py compares them with what llama.cpp reports.
"""

from collections import Counter
from dataclasses import dataclass
from functools import lru_cache

from exo_cli.engine.core.cards import ModelCard
from exo_cli.engine.core.devices import Backend, OffloadPlan
from exo_cli.engine.core.instance import Instance, Shard
from exo_cli.engine.core.models.layout import DraftHead, GgufLayer, GgufLayout
from exo_cli.engine.core.placement.runtime_memory import FLOAT32_BYTES

_KV_BLOCK_VALUES, _KV_BLOCK_BYTES = 32, {None: 64, 8: 34, 4: 18}
_FLOAT16_BYTES = 2
_CACHE_ALIGNMENT_TOKENS = 256
_MASK_BYTES = 6
"""Per batch token and cache position: the attention mask in float32 and a float16 copy."""
_PIPELINE_COPIES = 4
"""With several GPUs, llama.cpp keeps each one's inputs for this many batches."""
_ENCODER_MASK_BYTES = 16
"""Per pair of batch tokens: masks with and without a sliding window, and the weights of mean pooling."""
_VECTOR_BYTES = 64 << 20
"""NumPy, and the vectors of running requests."""
_RPC_GRAPHS = 1024
"""The graphs that an RPC server keeps before it drops them all. Each new batch shape or cache length adds one."""
_GRAPH_LAYER_BYTES, _GRAPH_EXPERT_BYTES, _GRAPH_RECURRENT_BYTES = 44 << 10, 28 << 10, 36 << 10
"""A layer's part of one graph, and what experts and a recurrent state add to it."""


@dataclass(frozen=True, slots=True)
class GgufMemory:
    """The memory of a model whose card has a `gguf_layout`, at one configuration of the server.

    `n_snapshots` is how many earlier recurrent states each slot keeps, in order to reject the drafts of a head.
    `max_logit_rows` is the most positions of a batch that get logits.
    `has_single_mask` says that the attention mask exists only once, in float16.
    `is_pipelined` says that several local GPUs work on successive batches.
    """

    card: ModelCard
    cache_tokens: int
    n_slots: int
    batch_tokens: int
    kv_bits: int | None = None
    n_snapshots: int = 0
    max_logit_rows: int | None = None
    has_single_mask: bool = False
    is_pipelined: bool = False

    @classmethod
    def for_plan(cls, instance: Instance, card: ModelCard, plan: OffloadPlan) -> GgufMemory:
        """Return the memory of an instance's server. An older instance's own card may lack the layout of `card`."""
        return cls(card, plan.cache_tokens, plan.n_slots, plan.batch_tokens, instance.kv_bits)

    @property
    def layout(self) -> GgufLayout:
        assert self.card.gguf_layout is not None, "only a card with a GGUF layout can be sized for llama.cpp"
        return self.card.gguf_layout

    def cache_bytes(self, layer: GgufLayer) -> int:
        """Return the size of a layer's KV cache and recurrent state, for all slots."""
        n_states = self.n_slots * (1 + self.n_snapshots)
        return self._kv_bytes(layer, self._count_cells(layer)) + FLOAT32_BYTES * n_states * layer.state_size

    def _count_cells(self, layer: GgufLayer) -> int:
        n_tokens = self.cache_tokens
        if layer.window is not None:
            n_tokens = min(n_tokens, self.n_slots * layer.window + self.batch_tokens)
        return n_tokens + -n_tokens % _CACHE_ALIGNMENT_TOKENS  # Round up.

    def attention_scratch_bytes(self, backend: Backend) -> int:
        """Return the size of the float16 copy of one layer's whole cache that a GPU adds to its compute buffer.

        CUDA and ROCm copy only a quantized cache. Metal copies any, in builds before b13057.
        """
        is_copied = backend == "metal" or (backend in {"cuda", "rocm"} and self.kv_bits is not None)
        if not is_copied:
            return 0
        sizes = (self._count_cells(layer) * layer.kv_size for layer in self.layout.specs)
        return _FLOAT16_BYTES * max(sizes)

    def _kv_bytes(self, layer: GgufLayer, n_tokens: int) -> int:
        return n_tokens * layer.kv_size * _KV_BLOCK_BYTES[self.kv_bits] // _KV_BLOCK_VALUES

    def checkpoint_bytes(self, context_tokens: int) -> int:
        """Return a checkpoint's size: one sequence's sliding windows and recurrent states, which cannot be rewound."""
        size = 0
        for layer, count in self._count_layers():
            window_tokens = min(context_tokens, layer.window or 0)
            size += count * (self._kv_bytes(layer, window_tokens) + FLOAT32_BYTES * layer.state_size)
        return size

    def sequence_bytes(self, context_tokens: int, head: DraftHead | None) -> int:
        """Return the size of one sequence's KV caches and recurrent states, in all layers and any draft head."""
        size = self.checkpoint_bytes(context_tokens)  # This covers the sliding-window caches and recurrent states.
        for layer, count in self._count_layers():
            if layer.window is None:  # Add the caches of the full attention layers.
                size += count * self._kv_bytes(layer, context_tokens)
        if head:  # Its cache is always float16.
            size += 2 * head.kv_size * context_tokens
        return size

    def _count_layers(self) -> list[tuple[GgufLayer, int]]:
        return [(self.layout.specs[index], count) for index, count in _count_pattern(self.layout.pattern)]

    def compute_bytes(self, *, has_head: bool) -> int:
        """Return the size of a device's compute buffer: a batch's float32 activations and attention mask.

        With `has_head`, the device also computes the logits, which reuse the space of the layers' activations.
        """
        values_per_token = self.layout.activation_size
        if self.layout.pooling and not self.layout.has_cache:  # An encoder attends only within its batch.
            return self.batch_tokens * (FLOAT32_BYTES * values_per_token + _ENCODER_MASK_BYTES * self.batch_tokens)
        if has_head:
            n_rows = min(self.batch_tokens, self.max_logit_rows or self.batch_tokens)
            logit_values = -(-self.card.vocab_size * n_rows // self.batch_tokens)  # Per batch token, rounded up.
            values_per_token = max(values_per_token, logit_values + 2 * self.card.hidden_size)  # Two hidden states.
        mask_bytes = _FLOAT16_BYTES if self.has_single_mask else _MASK_BYTES
        if self.is_pipelined:  # The inputs are the float16 masks and two hidden states.
            mask_bytes = _PIPELINE_COPIES * _FLOAT16_BYTES
            values_per_token += _PIPELINE_COPIES * 2 * self.card.hidden_size
        if self.layout.has_index_scores:
            mask_bytes += FLOAT32_BYTES
        if self.layout.has_head_masks:  # Two copies of each head's bias, and of the distances in both kinds of cache.
            mask_bytes += 2 * FLOAT32_BYTES * (self.card.n_heads + 2)
        return self.batch_tokens * (FLOAT32_BYTES * values_per_token + mask_bytes * self._count_mask_columns())

    def _count_mask_columns(self) -> int:
        """Return the cache positions in the masks. That of sliding windows fits in the slack of `_MASK_BYTES`."""
        if not self.has_single_mask and not self.is_pipelined:
            return self.cache_tokens
        window_cells = (self._count_cells(layer) for layer in self.layout.specs if layer.window is not None)
        return self.cache_tokens + max(window_cells, default=0)

    def pooling_bytes(self) -> int:
        """Return the RAM for the outputs of an embedding or reranking model, with unused logits for every token."""
        if self.layout.pooling is None:
            return 0
        return _VECTOR_BYTES + FLOAT32_BYTES * self.batch_tokens * (self.card.vocab_size + self.card.hidden_size)

    def resident_bytes(self) -> int:
        """Return the size of all but the embeddings, if one device holds the whole model."""
        layers = (layer.dense_bytes + layer.expert_bytes + self.cache_bytes(layer) for layer in self.layout.layers)
        return sum(layers) + self.layout.output_bytes + self.compute_bytes(has_head=True)


@lru_cache(maxsize=16)
def _count_pattern(pattern: tuple[int, ...]) -> tuple[tuple[int, int], ...]:
    return tuple(Counter(pattern).items())


def count_weight_bytes(card: ModelCard, layers: range) -> int:
    """Return the size of some layers' weights."""
    specs = GgufMemory(card, 1, 1, 1).layout.layers
    return sum(spec.dense_bytes + spec.expert_bytes for spec in specs[layers.start : layers.stop])


def count_rpc_graph_bytes(layer: GgufLayer) -> int:
    """Return the RAM that an RPC server comes to need for a layer's graphs, whatever the layer's width and device."""
    extra_bytes = _GRAPH_EXPERT_BYTES * bool(layer.expert_bytes) + _GRAPH_RECURRENT_BYTES * bool(layer.state_size)
    return _RPC_GRAPHS * (_GRAPH_LAYER_BYTES + extra_bytes)


def count_cache_bytes(instance: Instance, shard: Shard, plan: OffloadPlan) -> int:
    """Return the size of a shard's KV caches and recurrent states."""
    memory = GgufMemory.for_plan(instance, instance.model_card, plan)
    return sum(map(memory.cache_bytes, memory.layout.layers[shard.start_layer : shard.end_layer]))
