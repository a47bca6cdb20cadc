"""The memory that a shard costs, in bytes. `gguf_memory` has the costs on llama.cpp, and `ledger` the budgets.

A card is a model's metadata. Its layout lists the distinct layer types (`specs`), and each layer's index into them
(`pattern`). A `TensorSlice` has the fractions of the attention, recurrent and MLP weights that a rank holds, and is
`WHOLE` without tensor parallelism. A runner is the process that runs a shard. An engine's profile has its overheads.
"""

import math
from bisect import bisect_right
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import accumulate
from operator import sub
from typing import NamedTuple

from exo_cli.engine.core.cards import ModelCard
from exo_cli.engine.core.engines import EngineProfile, engine_profile
from exo_cli.engine.core.instance import Instance, Precision, Shard
from exo_cli.engine.core.models.diffusion import diffusion_workspace_bytes
from exo_cli.engine.core.models.layout import LayerSpec
from exo_cli.engine.core.models.tensor_split import WHOLE, TensorSlice
from exo_cli.engine.core.models.vision import LIBRARY_BYTES, VISION_FAMILIES
from exo_cli.engine.core.placement.engines import EMBEDDING_CPU_BATCH_TOKENS
from exo_cli.engine.core.placement.runtime_memory import (
    FLOAT16_BYTES,
    FLOAT32_BYTES,
    FusedPrefill,
    RuntimeMemory,
    count_cpu_workspace_tokens,
)
from exo_cli.engine.core.placement_options import EngineOptions
from exo_cli.engine.core.topology import NodeFacts

RUNNER_MARGIN_BYTES = 64 << 20
"""Added to an MLX runner's expected peak. Its process overhead varies by 40 MiB between models and placements."""
MLX_CUDA_LIBRARY_BYTES = 192 << 20
"""An allowance for what MLX takes of a card outside its allocator: cuBLAS, cuDNN, kernels and CUDA graphs."""


@dataclass(frozen=True, slots=True)
class MemoryCost:
    """The memory cost of a rank: fixed overhead, embeddings (rank 0 only), and weights plus KV cache per layer.

    `embedding_bytes` includes any draft model, which is also on rank 0.
    If layers differ, `layer_bytes` is the largest and `cumulative_bytes[n]` is the cost of the first n.
    """

    runner_bytes: int
    embedding_bytes: int
    layer_bytes: int
    cumulative_bytes: tuple[int, ...] = ()

    def total_bytes(self, n_layers: int, *, is_first: bool, start: int = 0) -> int:
        """Return the memory needed by a rank with `n_layers` from layer `start`. `is_first` means rank 0."""
        sums = self.cumulative_bytes
        layers_bytes = sums[start + n_layers] - sums[start] if sums else n_layers * self.layer_bytes
        return self.runner_bytes + is_first * self.embedding_bytes + layers_bytes

    def max_layers(self, capacity_bytes: int, *, is_first: bool) -> int:
        """Return how many consecutive layers fit in `capacity_bytes`.

        Rank 0 (`is_first`) starts at layer 0. Any other rank is assumed to get the most expensive range of layers,
        which makes its capacity independent of the other nodes.
        """
        spare_bytes = capacity_bytes - self.runner_bytes - (self.embedding_bytes if is_first else 0)
        prefix_sums = self.cumulative_bytes
        if not prefix_sums:  # All layers cost the same.
            return max(0, spare_bytes // self.layer_bytes) if self.layer_bytes else 1  # The model takes no memory.

        def worst_range_bytes(n_layers: int) -> int:
            if is_first:
                return prefix_sums[n_layers]
            sums_at_start, sums_at_end = prefix_sums, prefix_sums[n_layers:]
            range_bytes: Iterator[int] = map(sub, sums_at_end, sums_at_start)  # `end - start` for every possible range.
            return max(range_bytes)

        # Binary search for how many of the layer counts 1, 2, 3, ... fit. If the counts 1 to 5 fit, the result is 5.
        return bisect_right(range(1, len(prefix_sums)), spare_bytes, key=worst_range_bytes)


def estimate_memory(
    card: ModelCard,
    engine: str,
    context_tokens: int,
    *,
    tensor_slice: TensorSlice = WHOLE,
    on_cpu: bool = True,
    precision: Precision | None = None,
    options: EngineOptions | None = None,
    fast_kernels: bool = False,
    gguf_kernels: bool = False,
    fused_prefill: FusedPrefill = FusedPrefill.ALWAYS,
    nodes: Iterable[NodeFacts] = (),
) -> MemoryCost:
    """Estimate a model's memory cost on a rank that holds `tensor_slice` of its layers.

    `fast_kernels` means that the rank has exo's JIT kernels for CPUs. `gguf_kernels` means that those kernels also read
    GGUF's quantized blocks, so that a GGUF file needs no conversion unless tensor parallelism slices its weights.
    `nodes` have the descriptor of a plugin.
    """
    profile = engine_profile(engine, nodes)
    if profile.memory == "none":
        return MemoryCost(runner_bytes=0, embedding_bytes=0, layer_bytes=0)
    if profile.architectures == "decoder" and card.layout is not None:
        runtime = RuntimeMemory(
            card,
            context_tokens,
            on_cpu=on_cpu,
            tensor_slice=tensor_slice,
            options=options,
            fast_kernels=fast_kernels,
            fused_prefill=fused_prefill,
        )
        keeps_gguf_blocks = gguf_kernels and on_cpu and tensor_slice == WHOLE
        return _estimate_from_layout(
            card, profile, runtime, on_cpu=on_cpu, precision=precision, keeps_gguf_blocks=keeps_gguf_blocks
        )
    if profile.architectures == "embedding":
        return _estimate_embedding(card, profile, context_tokens, on_cpu=on_cpu)
    if profile.architectures == "diffusion" and card.supports("image"):
        return _estimate_diffusion(card, profile, context_tokens, on_cpu=on_cpu)
    return _estimate_identical_layers(card, profile, context_tokens, tensor_slice, on_cpu=on_cpu, precision=precision)


def _estimate_identical_layers(
    card: ModelCard,
    profile: EngineProfile,
    context_tokens: int,
    tensor_slice: TensorSlice,
    *,
    on_cpu: bool,
    precision: Precision | None,
) -> MemoryCost:
    """Estimate the cost for a plugin engine or a card without a layout, assuming identical full-attention layers."""
    loaded_layers_bytes = stored_layers_bytes = card.storage_bytes - card.embedding_bytes
    dequantize_bytes = 0
    if precision == "float32":
        n_parameters = int(stored_layers_bytes * 8 / bits_per_weight(card))
        loaded_layers_bytes = FLOAT32_BYTES * n_parameters
        if _is_quantized(card):  # Dequantizing needs a buffer of one layer.
            dequantize_bytes = loaded_layers_bytes // card.n_layers

    if on_cpu:  # The dequantization buffer is freed before the first step, so the two peaks do not add up.
        workspace_bytes = max(_cpu_workspace_bytes(card, profile, context_tokens, tensor_slice), dequantize_bytes)
    else:  # On a GPU, count both peaks as an upper bound.
        workspace_bytes = _gpu_workspace_bytes(card, profile, context_tokens) + dequantize_bytes

    cache_tokens = profile.n_contexts * context_tokens
    kv_element_bytes = profile.cpu_kv_element_bytes if on_cpu else FLOAT16_BYTES
    layer_cache_bytes = card.kv_bytes(cache_tokens, n_layers=1, bytes_per_number=kv_element_bytes)
    layer_weight_bytes = -(-loaded_layers_bytes // card.n_layers)  # Rounded up.
    return MemoryCost(
        runner_bytes=_process_bytes(profile, on_cpu=on_cpu) + workspace_bytes,
        embedding_bytes=_embedding_weight_bytes(card, profile, precision) + _vocabulary_bytes(card, profile),
        # Without a layout, the size of the attention weights is unknown, so all weights count as MLP weights.
        layer_bytes=math.ceil(layer_weight_bytes * tensor_slice.mlp + layer_cache_bytes * tensor_slice.attention),
    )


def _cpu_workspace_bytes(card: ModelCard, profile: EngineProfile, n_tokens: int, tensor_slice: TensorSlice) -> int:
    """Return the temporary memory of a forward pass on a CPU, with a context of `n_tokens`."""
    bytes_per_head_and_position = profile.step_bytes
    n_positions = count_cpu_workspace_tokens(card, n_tokens)
    return int(bytes_per_head_and_position * card.n_heads * n_positions * tensor_slice.attention)


def _gpu_workspace_bytes(card: ModelCard, profile: EngineProfile, context_tokens: int) -> int:
    """Return the temporary memory of a prefill batch on a GPU."""
    # Each token has its logits, three MLP activations and one row of the attention mask over all cached contexts.
    values_per_token = card.vocab_size + 3 * _mlp_width(card) + profile.n_contexts * context_tokens
    return FLOAT32_BYTES * profile.gpu_batch_tokens * values_per_token


def _embedding_weight_bytes(card: ModelCard, profile: EngineProfile, precision: Precision | None) -> int:
    """Return the loaded size of the embedding and the output head."""
    size_bytes = FLOAT32_BYTES * _embedding_elements(card) if precision == "float32" else card.embedding_bytes
    if profile.memory == "offload" and _has_tied_embedding(card):
        # A tied embedding may be held twice: as stored for lookups, and repacked or on the GPU as the output head.
        return 2 * size_bytes
    return size_bytes


def _mlp_width(card: ModelCard) -> int:
    """Return the MLP's intermediate size. If the card lacks that size, assume the usual four times the hidden size."""
    return card.inner_size or 4 * card.hidden_size


def _vocabulary_bytes(card: ModelCard, profile: EngineProfile) -> int:
    """Return the overhead on rank 0 that grows with the vocabulary, such as the tokenizer."""
    return profile.vocab_token_bytes * card.vocab_size


def estimate_draft_bytes(
    card: ModelCard,
    engine: str,
    context_tokens: int,
    *,
    on_cpu: bool,
    precision: Precision | None,
    gguf_kernels: bool = False,
    fused_prefill: FusedPrefill = FusedPrefill.ALWAYS,
) -> int:
    """Estimate the weights, KV cache and workspace that a draft model adds to a runner process."""
    profile = engine_profile(engine)
    cost = estimate_memory(
        card,
        engine,
        context_tokens,
        on_cpu=on_cpu,
        precision=precision,
        gguf_kernels=gguf_kernels,
        fused_prefill=fused_prefill,
    )
    return cost.total_bytes(card.n_layers, is_first=True) - _process_bytes(profile, on_cpu=on_cpu)


def count_cuda_bytes(profile: EngineProfile, facts: NodeFacts) -> int:
    """Return what an MLX runner takes of a node's NVIDIA card before it has any array, or 0 for any other runner."""
    gpu = next((device for device in facts.devices if device.runs_mlx), None)
    if gpu is None or "mlx_cuda" not in profile.backends or "mlx_cuda" not in facts.backends:
        return 0
    return gpu.driver_bytes + MLX_CUDA_LIBRARY_BYTES


def _process_bytes(profile: EngineProfile, *, on_cpu: bool) -> int:
    return profile.runner_bytes + (profile.cpu_overhead_bytes if on_cpu else 0)


def embedding_workspace_bytes(card: ModelCard, profile: EngineProfile, context_tokens: int, *, on_cpu: bool) -> int:
    """Return the size of one layer's float32 activations for a full batch."""
    batch_tokens = max(context_tokens, EMBEDDING_CPU_BATCH_TOKENS if on_cpu else profile.gpu_batch_tokens)
    # With temporary copies, allow each token 12 hidden states, 6 MLP activations and 4 rows of the attention mask.
    values_per_token = 12 * card.hidden_size + 6 * _mlp_width(card) + 4 * context_tokens
    return FLOAT32_BYTES * batch_tokens * values_per_token


def _estimate_embedding(card: ModelCard, profile: EngineProfile, context_tokens: int, *, on_cpu: bool) -> MemoryCost:
    """Estimate an embedding model's cost: its weights and its workspace. It has no KV cache."""
    workspace_bytes = embedding_workspace_bytes(card, profile, context_tokens, on_cpu=on_cpu)
    runner_bytes = _process_bytes(profile, on_cpu=on_cpu) + workspace_bytes
    return MemoryCost(runner_bytes, card.embedding_bytes + _vocabulary_bytes(card, profile), card.layer_bytes)


def _estimate_diffusion(card: ModelCard, profile: EngineProfile, image_tokens: int, *, on_cpu: bool) -> MemoryCost:
    workspace = diffusion_workspace_bytes(card, image_tokens, on_cpu=on_cpu)
    runner_bytes = _process_bytes(profile, on_cpu=on_cpu) + workspace
    return MemoryCost(runner_bytes, profile.vocab_token_bytes * card.vocab_size, card.layer_bytes)


class _Weights(NamedTuple):
    """The size of a rank's weights. Layer i has the type `specs[pattern[i]]`, and takes `bytes_by_spec[pattern[i]]`."""

    specs: Sequence[LayerSpec]
    pattern: Sequence[int]
    bytes_by_spec: Sequence[int]
    non_layer_bytes: int


def _estimate_from_layout(
    card: ModelCard,
    profile: EngineProfile,
    runtime: RuntimeMemory,
    *,
    on_cpu: bool,
    precision: Precision | None,
    keeps_gguf_blocks: bool,
) -> MemoryCost:
    """Estimate the cost on MLX of a model whose card describes each layer."""
    vision = VISION_FAMILIES.get(card.family) if card.supports("vision") else None
    weights = _size_weights(card, runtime, keeps_gguf_blocks=keeps_gguf_blocks)

    # Slicing, converting and upcasting each need a temporary copy of one layer, which is freed once the model loads.
    is_sliced = runtime.tensor_slice != WHOLE
    is_converted = bool(card.loaded_bytes)  # The card has this size if loading converts another library's quantization.
    load_peak_bytes = (int(is_sliced) + int(is_converted)) * max(spec.weight_bytes for spec in weights.specs)
    if precision == "float32":
        weights = _upcast_to_float32(card, weights, has_image_encoder=bool(vision))
        load_peak_bytes += max(weights.bytes_by_spec)

    rank0_bytes = weights.non_layer_bytes + _vocabulary_bytes(card, profile)
    if vision:  # Images are encoded between forward passes, so they can use the same workspace.
        rank0_bytes += LIBRARY_BYTES + max(0, vision.workspace_bytes - runtime.workspace_bytes)

    sizes_and_specs = zip(weights.bytes_by_spec, weights.specs, strict=True)
    cost_by_spec = [size + runtime.reserved_cache_bytes(spec) for size, spec in sizes_and_specs]
    cumulative_bytes: tuple[int, ...] = ()
    if len(cost_by_spec) > 1:  # `MemoryCost` needs the running total only if the layers differ.
        cumulative_bytes = tuple(accumulate((cost_by_spec[index] for index in weights.pattern), initial=0))
    process_bytes = _process_bytes(profile, on_cpu=on_cpu) + RUNNER_MARGIN_BYTES
    return MemoryCost(
        runner_bytes=process_bytes + max(runtime.workspace_bytes, load_peak_bytes),
        embedding_bytes=rank0_bytes,  # This field covers everything that only rank 0 holds.
        layer_bytes=max(cost_by_spec),
        cumulative_bytes=cumulative_bytes,
    )


def _size_weights(card: ModelCard, runtime: RuntimeMemory, *, keeps_gguf_blocks: bool) -> _Weights:
    """Return the size of a rank's weights. `keeps_gguf_blocks` means that a GGUF model is loaded without conversion."""
    layout = runtime.layout  # `layout.specs` has the distinct layer types, and `layout.pattern` each layer's type.
    unconverted_sizes = card.native_bytes  # The size of each layer, followed by the size of all other weights.
    if keeps_gguf_blocks and unconverted_sizes:
        *bytes_by_spec, non_layer_bytes = unconverted_sizes  # Treat each layer as a separate type, with its own size.
        one_type_per_layer = range(card.n_layers)
        return _Weights(layout.layers, one_type_per_layer, bytes_by_spec, non_layer_bytes)
    bytes_by_spec = [spec.sliced_bytes(runtime.tensor_slice) for spec in layout.specs]
    all_layers_bytes = sum(layout.specs[index].weight_bytes for index in layout.pattern)
    non_layer_bytes = max(0, card.weight_bytes - all_layers_bytes)
    return _Weights(layout.specs, layout.pattern, bytes_by_spec, non_layer_bytes)


def _upcast_to_float32(card: ModelCard, weights: _Weights, *, has_image_encoder: bool) -> _Weights:
    """Return the sizes after upcasting the layers and embeddings to float32. An image encoder keeps its size."""
    encoder_bytes = max(0, weights.non_layer_bytes - card.embedding_bytes) if has_image_encoder else 0
    return weights._replace(
        non_layer_bytes=FLOAT32_BYTES * _embedding_elements(card) + encoder_bytes,
        bytes_by_spec=[int(size * 32 / bits_per_weight(card)) for size in weights.bytes_by_spec],
    )


def estimate_parameter_count(card: ModelCard) -> int:
    """Estimate the number of weights from their stored size."""
    return _embedding_elements(card) + int((card.weight_bytes - card.embedding_bytes) * 8 / bits_per_weight(card))


def _is_quantized(card: ModelCard) -> bool:
    return card.bits is not None and card.bits < 16


def bits_per_weight(card: ModelCard) -> float:
    """Return the bits per layer weight. A scale and bias per group of 64 add half a bit."""
    return (card.bits or 16) + 0.5 * _is_quantized(card)


def _embedding_elements(card: ModelCard) -> int:
    """Return the combined element count of the embedding and the output head."""
    n_matrices = 1 if _has_tied_embedding(card) else 2
    return n_matrices * card.vocab_size * card.hidden_size


def _has_tied_embedding(card: ModelCard) -> bool:
    """Return whether the embedding is also the output head. If the card does not say, guess from its size."""
    if card.is_tied is not None:
        return card.is_tied
    if card.source == "gguf" and _is_quantized(card):
        # The GGUF type is unknown, so assume Q4_K. Even one Q8_0 matrix (8.5 bits) is smaller than two Q4_K matrices.
        bits_per_element = 4.5
    elif card.loaded_bytes:  # This is set for formats that are converted on load, such as AWQ, with 16-bit embeddings.
        bits_per_element = 16
    else:
        bits_per_element = card.bits or 16
    one_matrix_bits = bits_per_element * card.vocab_size * card.hidden_size
    return card.embedding_bytes * 8 < 2 * one_matrix_bits


def shard_bytes(instance: Instance, shard: Shard) -> int:
    """Return a shard's reserved memory, estimating it for old logs that did not record it."""
    if shard.memory_bytes is not None:
        return shard.memory_bytes
    tensor_slice = instance.tensor_slices[shard.rank]
    cost = estimate_memory(instance.model_card, instance.engine, instance.context_tokens, tensor_slice=tensor_slice)
    return cost.total_bytes(len(shard.layers), is_first=shard.rank == 0)
