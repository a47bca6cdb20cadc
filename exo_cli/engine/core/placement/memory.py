"""The memory that a shard costs, in bytes. `gguf_memory` has the costs on llama.cpp, and `ledger` the budgets."""

import math
from bisect import bisect_right
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import accumulate
from operator import sub

from exo_cli.engine.core.cards import ModelCard
from exo_cli.engine.core.instance import Instance, Precision, Shard
from exo_cli.engine.core.models.diffusion import diffusion_workspace_bytes
from exo_cli.engine.core.models.tensor_split import WHOLE, TensorSlice
from exo_cli.engine.core.models.vision import LIBRARY_BYTES, VISION_FAMILIES
from exo_cli.engine.core.placement.engines import EMBEDDING_CPU_BATCH_TOKENS, EngineProfile, engine_profile
from exo_cli.engine.core.placement.runtime_memory import MIN_CPU_WORKSPACE_TOKENS, RuntimeMemory
from exo_cli.engine.core.placement_options import EngineOptions

RUNNER_MARGIN_BYTES = 64 << 20
"""Added to an MLX runner's expected peak. Its process overhead varies by 40 MiB between models and placements."""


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
        spare_bytes = capacity_bytes - self.runner_bytes - is_first * self.embedding_bytes
        prefix_sums = self.cumulative_bytes
        if not prefix_sums:  # All layers cost the same.
            return max(0, spare_bytes // max(1, self.layer_bytes))

        def worst_range_bytes(n_layers: int) -> int:
            if is_first:
                return prefix_sums[n_layers]
            # The range from layer i costs `prefix_sums[i + n_layers] - prefix_sums[i]`.
            range_bytes: Iterator[int] = map(sub, prefix_sums[n_layers:], prefix_sums)
            return max(range_bytes)

        layer_counts = range(1, len(prefix_sums))  # They start at 1, so the number that fit is also the largest one.
        return bisect_right(layer_counts, spare_bytes, key=worst_range_bytes)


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
) -> MemoryCost:
    """Estimate a model's memory cost on a rank that holds `tensor_slice` of its layers."""
    if engine == "mlx" and card.layout is not None:
        runtime = RuntimeMemory(
            card,
            context_tokens,
            on_cpu=on_cpu,
            tensor_slice=tensor_slice,
            options=options,
            fast_kernels=fast_kernels,
        )
        keeps_gguf_blocks = gguf_kernels and on_cpu and tensor_slice == WHOLE
        return _estimate_from_layout(card, runtime, on_cpu=on_cpu, precision=precision, is_native=keeps_gguf_blocks)
    if engine == "mlx-embedding":
        return _estimate_embedding(card, context_tokens, on_cpu=on_cpu)
    if engine == "mlx-diffusion" and card.supports("image"):
        return _estimate_diffusion(card, context_tokens, on_cpu=on_cpu)
    return _estimate_uniform(card, engine, context_tokens, tensor_slice, on_cpu=on_cpu, precision=precision)


def _estimate_uniform(
    card: ModelCard,
    engine: str,
    context_tokens: int,
    tensor_slice: TensorSlice,
    *,
    on_cpu: bool,
    precision: Precision | None,
) -> MemoryCost:
    """Estimate the cost of equal layers with full attention, for a plugin engine or a card that has no layout."""
    profile = engine_profile(engine)
    embedding_bytes = card.embedding_bytes
    all_layers_bytes = card.storage_bytes - card.embedding_bytes
    dequantize_bytes = 0
    if precision == "float32":  # Every weight is expanded to 4 bytes. Dequantizing needs a buffer of one layer.
        embedding_bytes = 4 * _embedding_elements(card)
        n_layer_weights = int(all_layers_bytes * 8 / bits_per_weight(card))
        all_layers_bytes = 4 * n_layer_weights
        dequantize_bytes = all_layers_bytes // card.n_layers if _is_quantized(card) else 0
    is_tied = _embedding_elements(card) == card.vocab_size * card.hidden_size
    if engine == "llamacpp" and is_tied:
        # A tied embedding may be held twice: as stored for lookups, and repacked or on the GPU as the output head.
        embedding_bytes *= 2
    embedding_bytes += profile.vocab_token_bytes * card.vocab_size

    # The runner's process and workspace.
    cache_tokens = profile.n_contexts * context_tokens
    runner_bytes = profile.runner_bytes
    if on_cpu:
        step_tokens = max(context_tokens, min(MIN_CPU_WORKSPACE_TOKENS, card.context_length))
        step_bytes = int(profile.step_bytes * card.n_heads * step_tokens * tensor_slice.attention)
        # The dequantization buffer is freed before the first step, so the two peaks do not add up.
        runner_bytes += profile.cpu_overhead_bytes + max(step_bytes, dequantize_bytes)
    else:
        # Per token of a prefill batch, in float32: logits, three MLP activations and the attention mask.
        activations = card.vocab_size + 3 * (card.inner_size or 4 * card.hidden_size) + cache_tokens
        runner_bytes += dequantize_bytes + 4 * profile.gpu_batch_tokens * activations

    # One layer's weights and KV cache.
    element_bytes = profile.cpu_kv_element_bytes if on_cpu else 2
    cache_bytes = card.kv_bytes(cache_tokens, 1, element_bytes)
    weight_bytes = -(-all_layers_bytes // card.n_layers)  # Rounded up.
    layer_bytes = math.ceil(weight_bytes * tensor_slice.mlp + cache_bytes * tensor_slice.attention)
    return MemoryCost(runner_bytes, embedding_bytes, layer_bytes)


def estimate_draft_bytes(
    card: ModelCard,
    engine: str,
    context_tokens: int,
    *,
    on_cpu: bool,
    precision: Precision | None,
    gguf_kernels: bool = False,
) -> int:
    """Estimate the weights, KV cache and workspace that a draft model adds to a runner process."""
    profile = engine_profile(engine)
    cost = estimate_memory(card, engine, context_tokens, on_cpu=on_cpu, precision=precision, gguf_kernels=gguf_kernels)
    return cost.total_bytes(card.n_layers, is_first=True) - _process_bytes(profile, on_cpu=on_cpu)


def _process_bytes(profile: EngineProfile, *, on_cpu: bool) -> int:
    return profile.runner_bytes + (profile.cpu_overhead_bytes if on_cpu else 0)


def _estimate_embedding(card: ModelCard, context_tokens: int, *, on_cpu: bool) -> MemoryCost:
    """Estimate an embedding model's cost: its weights, and one layer's float32 activations. It has no KV cache."""
    profile = engine_profile("mlx-embedding")
    batch_tokens = max(context_tokens, EMBEDDING_CPU_BATCH_TOKENS if on_cpu else profile.gpu_batch_tokens)
    # Per token: hidden states, MLP activations and attention masks, with their temporary copies.
    activations = 12 * card.hidden_size + 6 * (card.inner_size or 4 * card.hidden_size) + 4 * context_tokens
    runner_bytes = _process_bytes(profile, on_cpu=on_cpu) + 4 * batch_tokens * activations
    embedding_bytes = card.embedding_bytes + profile.vocab_token_bytes * card.vocab_size
    return MemoryCost(runner_bytes, embedding_bytes, card.layer_bytes)


def _estimate_diffusion(card: ModelCard, image_tokens: int, *, on_cpu: bool) -> MemoryCost:
    profile = engine_profile("mlx-diffusion")
    workspace = diffusion_workspace_bytes(card, image_tokens, on_cpu=on_cpu)
    runner_bytes = _process_bytes(profile, on_cpu=on_cpu) + workspace
    return MemoryCost(runner_bytes, profile.vocab_token_bytes * card.vocab_size, card.layer_bytes)


def _estimate_from_layout(
    card: ModelCard, runtime: RuntimeMemory, *, on_cpu: bool, precision: Precision | None, is_native: bool
) -> MemoryCost:
    """Estimate the cost on MLX from the card's distinct layer types (`specs`) and their order (`pattern`).

    With `is_native`, a GGUF file's quantized blocks are used without conversion, and have the card's `native_bytes`.
    """
    profile = engine_profile("mlx")
    # `weight_bytes` has a size for each layer type, and `outer_bytes` covers all weights outside the layers.
    if is_native and card.native_bytes:  # These sizes are per layer, so each layer becomes a type of its own.
        specs = tuple(runtime.layout.layers)
        pattern = tuple(range(card.n_layers))
        *weight_bytes, outer_bytes = card.native_bytes
    else:
        specs = runtime.layout.specs
        pattern = runtime.layout.pattern
        weight_bytes = [spec.sliced_bytes(runtime.tensor_slice) for spec in specs]
        outer_bytes = max(0, card.weight_bytes - sum(specs[index].weight_bytes for index in pattern))

    # Slicing and converting each hold a copy of one whole layer while loading. It is freed before the first step.
    is_sliced = runtime.tensor_slice != WHOLE
    is_converted = bool(card.loaded_bytes)
    n_layer_copies = int(is_sliced) + int(is_converted)
    load_peak_bytes = n_layer_copies * max(spec.weight_bytes for spec in specs)

    vision = VISION_FAMILIES.get(card.family) if card.supports("vision") else None
    if precision == "float32":  # Expand all weights but a vision encoder's. That adds another layer to the peak.
        encoder_bytes = max(0, outer_bytes - card.embedding_bytes) if vision else 0
        outer_bytes = 4 * _embedding_elements(card) + encoder_bytes
        weight_bytes = [int(size * 32 / bits_per_weight(card)) for size in weight_bytes]
        load_peak_bytes += max(weight_bytes)
    if vision:  # Images are encoded between forward passes, so they can use the same workspace.
        outer_bytes += LIBRARY_BYTES + max(0, vision.workspace_bytes - runtime.workspace_bytes)

    process_bytes = _process_bytes(profile, on_cpu=on_cpu) + RUNNER_MARGIN_BYTES
    spec_costs = [size + runtime.reserved_cache_bytes(spec) for size, spec in zip(weight_bytes, specs, strict=True)]
    cumulative_bytes: tuple[int, ...] = ()
    if len(spec_costs) > 1:
        cumulative_bytes = tuple(accumulate((spec_costs[index] for index in pattern), initial=0))
    return MemoryCost(
        runner_bytes=process_bytes + max(runtime.workspace_bytes, load_peak_bytes),
        embedding_bytes=outer_bytes + profile.vocab_token_bytes * card.vocab_size,
        layer_bytes=max(spec_costs),
        cumulative_bytes=cumulative_bytes,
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
    """Return the element count of the embedding and output head. Their size shows if they are tied (one matrix)."""
    matrix_elements = card.vocab_size * card.hidden_size
    if card.source == "gguf" and _is_quantized(card):
        # GGUF quantizes embeddings less than layers: in a 4-bit model, one matrix takes up to 8.5 bits per element.
        min_untied_bits = 9
    elif card.loaded_bytes:  # A model that is converted from another library's quantization has 16-bit embeddings.
        min_untied_bits = 2 * 16
    else:
        min_untied_bits = 2 * (card.bits or 16)
    is_untied = card.embedding_bytes * 8 >= min_untied_bits * matrix_elements
    return 2 * matrix_elements if is_untied else matrix_elements


def shard_bytes(instance: Instance, shard: Shard) -> int:
    """Return a shard's reserved memory, estimating it for old logs that did not record it."""
    if shard.memory_bytes is not None:
        return shard.memory_bytes
    tensor_slice = instance.tensor_slices[shard.rank]
    cost = estimate_memory(instance.model_card, instance.engine, instance.context_tokens, tensor_slice=tensor_slice)
    return cost.total_bytes(len(shard.layers), is_first=shard.rank == 0)
