"""The scheduler's interface for forward passes, its single-rank implementation, and pipeline stages.

Shapes: B = batch size, L = sequence length of the call, D = hidden size, V = vocabulary size. A detached cache is a KV
cache outside any decode batch, stored by ID. A frame packs the activations that cross a stage boundary into one array.
"""

import math
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Protocol

import mlx.core as mx

from exo_cli.engine.core.placement.runtime_memory import MAX_CHUNK_TOKENS
from exo_cli.engine.inference.mlx import device
from exo_cli.engine.inference.mlx.allocator import limit_memory
from exo_cli.engine.inference.mlx.caches.kv_cache import KVCacheStore, PromptCache, cache_state
from exo_cli.engine.inference.mlx.caches.rank_cache import RankCache, RankMethod
from exo_cli.engine.inference.mlx.emulated_gpu import enforcing_cuda_rules
from exo_cli.engine.inference.mlx.stages.dataflow import get_dataflow
from exo_cli.engine.inference.mlx.stages.frames import pack_frame, unpack_frame
from exo_cli.engine.inference.mlx.stages.partial_pass import Arrays, PartialPass
from exo_cli.engine.inference.mlx.stages.pruning import list_outer_stand_ins, prune_layers, prune_outer_modules
from exo_cli.engine.inference.mlx.vision.inputs import ImageInputs
from exo_cli.engine.inference.mlx_lm_imports import get_model_parts, import_model_module, is_listed

LogitsFuture = Callable[[], mx.array]
"""Blocks until a forward pass's logits [B, V] are available."""
_EVALUATE_CACHE_EVERY_STEPS = 32


class ModelRunner(Protocol):
    """Runs forward passes from rank 0 and keeps the KV caches of all ranks in sync.

    Each parallelism strategy implements this. `kv_caches` is the local store; modify it only through these methods.
    """

    kv_caches: KVCacheStore
    rank_cache: RankCache
    num_microbatches: int
    """Maximum number of decode batches in flight: one per pipeline stage."""
    max_chunk_tokens: int
    """The longest prefill chunk that the link between the ranks allows."""
    stage_seconds: float
    """The time of the slowest pipeline stage in the last pass that returned; infinite without a pipeline."""
    step_overhead_tokens: float
    """The fixed cost of a decode step, in prefill tokens. Only a pipeline measures it; it is 0 until then."""

    @property
    def is_lazy(self) -> bool:
        """Whether `decode` takes tokens that are still being sampled, so that it can start before they are emitted."""

    def fork(self, cache_id: int, source: int, length: int) -> None:
        """Fork a cache from a prefix of `source` on every rank; see `KVCacheStore.fork`."""

    def save_checkpoint(self, checkpoint_id: int, source: int) -> None:
        """Save a detached cache's untrimmable layers on every rank."""

    def restore_checkpoint(self, cache_id: int, checkpoint_id: int) -> None:
        """Restore the untrimmable layers of a forked cache on every rank."""

    def broadcast(self, method: RankMethod, *args: Any) -> None:
        """Call a method of every rank's `RankCache`, without waiting for the other ranks."""

    def gather(self, method: RankMethod, *args: Any) -> list[Any]:
        """Like `broadcast`, but return the results in rank order, with None for a failed rank. It stalls a pipeline."""

    def available_bytes(self) -> int:
        """Return the free device memory of the rank that has least."""

    def set_image_inputs(self, inputs: ImageInputs | None) -> None:
        """Set what images add to the `prefill` or `decode` that follows immediately, on every rank."""

    def prefill(self, cache_id: int, tokens: mx.array, return_logits: bool) -> LogitsFuture | None:
        """Start to prefill a chunk [B, L] into a detached cache. Any logits are those of the last position."""

    def prefill_hidden(self, cache_id: int, tokens: mx.array) -> mx.array:
        """Prefill a chunk [1, L] and return the input of `compute_logits` for every position, as [L, 1, D]."""

    def compute_logits(self, hidden: mx.array) -> mx.array:
        """Return the logits [N, V] for N rows of the result of `prefill_hidden`."""

    def add_to_batch(self, cache_id: int, count: int, batch: int) -> None:
        """Move the `count` rows of a detached cache into a batch with no step in flight."""

    def decode(self, tokens: mx.array, batch: int, n_tentative: int = 0, n_recomputed: int = 0) -> LogitsFuture:
        """Start a decode step with tokens [B, 1] or [1, L], after which `trim` may discard `n_tentative` positions.

        Its logits are [B * L, V], less the first `n_recomputed` positions. If that leaves none, do not ask for them.
        """

    def trim(self, count: int, batch: int) -> int:
        """Discard at least `count` positions on every rank, and return their number; see `BatchRunner`."""

    def remove_from_batch(self, row: int, cache_id: int, batch: int) -> None:
        """Detach a row as `cache_id` (0 discards it) from a batch with no step in flight."""

    def drop(self, cache_id: int) -> None:
        """Free a detached cache on every rank."""

    def clear(self) -> None:
        """Free all caches on every rank, which also recovers a rank from a failed forward pass."""

    def finish_tasks(self, tasks: int) -> None:
        """Notify all ranks that the engine is idle and that their first `tasks` tasks have finished."""


class ModelAdapter(Protocol):
    """The forward-pass interface shared by `Stage` and `GenericModel`."""

    allows_padded_prefill: bool
    """Whether the layers are known to ignore left padding in a prefill batch."""
    image_inputs: ImageInputs | None
    """Consumed by the next forward pass. Only a `Stage` is given any."""

    def new_cache(self) -> PromptCache:
        """Create an empty KV cache for one request."""

    def forward_tokens(self, tokens: mx.array, cache: PromptCache) -> mx.array:
        """Run tokens [B, L] through the model and return the input for `compute_logits`."""

    def forward_prompt(self, tokens: mx.array, cache: PromptCache) -> mx.array:
        """Like `forward_tokens`, for the last position only."""
        return self.forward_tokens(tokens, cache)[:, -1:]

    def compute_logits(self, hidden: mx.array) -> mx.array:
        """Return the last position's logits [B, V]."""


class GenericModel(ModelAdapter):
    """A `ModelAdapter` for any mlx-lm architecture, treated as a black box."""

    allows_padded_prefill = False
    image_inputs: ImageInputs | None = None

    def __init__(self, model: Any, new_cache: Any, workspace_bytes: int | None = None) -> None:
        self._model = model
        self._new_cache = new_cache
        self._workspace_bytes = workspace_bytes

    def new_cache(self) -> PromptCache:
        return list(self._new_cache(self._model))

    def forward_tokens(self, tokens: mx.array, cache: PromptCache) -> mx.array:
        """Return the logits of all positions, [B, L, V]."""
        limit_memory(self._workspace_bytes)
        with enforcing_cuda_rules():
            logits: mx.array = self._model(tokens, cache=cache)
        return logits

    def compute_logits(self, hidden: mx.array) -> mx.array:
        """Select the last position's logits [B, V]."""
        return hidden[:, -1, :]


def positions_to_rows(hidden: mx.array, start: int = 0) -> mx.array:
    """Reshape [B, L, D] to [B * (L - start), 1, D], so that `compute_logits` covers every position from `start`."""
    return hidden if hidden.shape[1] == 1 else hidden[:, start:].reshape(-1, 1, hidden.shape[2])


def release_prefill_buffers() -> None:
    """Empty a GPU's buffer pool. Each chunk needs larger buffers than the last, so the pool would only grow."""
    if device.on_gpu():
        mx.clear_cache()


class LocalModelRunner:
    """A `ModelRunner` for an unsharded model."""

    num_microbatches, max_chunk_tokens, stage_seconds, step_overhead_tokens = 1, MAX_CHUNK_TOKENS, math.inf, 0.0

    def __init__(self, model: ModelAdapter, *, eager: bool = False) -> None:
        """Wrap a full model. `eager` means that its kernels compute immediately."""
        self._model = model
        self._eager = eager
        self.kv_caches = KVCacheStore(model.new_cache, allows_padded_prefill=model.allows_padded_prefill)
        # Placeholders are the caches of other ranks' layers, and an unsharded model has none.
        self.rank_cache = RankCache(self.kv_caches, get_placeholders=lambda: frozenset())
        self._steps = 0
        # With only one rank, these `ModelRunner` methods are plain calls to the local caches.
        self.fork = self.kv_caches.fork
        self.trim = self.kv_caches.trim
        self.add_to_batch = self.kv_caches.add_to_batch
        self.remove_from_batch = self.kv_caches.remove_from_batch
        self.drop = self.kv_caches.drop
        self.save_checkpoint = self.kv_caches.save_checkpoint
        self.restore_checkpoint = self.kv_caches.restore_checkpoint
        self.clear = self.rank_cache.clear  # This clears `kv_caches`, and also the prefix cache's eviction plan.
        self.available_bytes = device.available_bytes

    @property
    def is_lazy(self) -> bool:
        return not self._eager

    def broadcast(self, method: RankMethod, *args: Any) -> None:
        self.rank_cache.call(method, *args)

    def gather(self, method: RankMethod, *args: Any) -> list[Any]:
        return [self.rank_cache.call(method, *args)]

    def set_image_inputs(self, inputs: ImageInputs | None) -> None:
        self._model.image_inputs = inputs

    def prefill(self, cache_id: int, tokens: mx.array, return_logits: bool) -> LogitsFuture | None:
        cache = self.kv_caches.get(cache_id)
        hidden = self._model.forward_prompt(tokens, cache)
        if return_logits:
            logits = self._model.compute_logits(hidden)
            mx.eval(logits)  # An error here fails only these prompts, and not the batch that they would join.
            return lambda: logits
        mx.eval(cache_state(cache))  # Without logits, only the cache has to be computed.
        del hidden  # Return its buffers to the pool before that is emptied.
        release_prefill_buffers()
        return None

    def prefill_hidden(self, cache_id: int, tokens: mx.array) -> mx.array:
        """Prefill a chunk [1, L] and return every position's hidden state [L, 1, D], the input of `compute_logits`."""
        cache = self.kv_caches.get(cache_id)
        hidden = positions_to_rows(self._model.forward_tokens(tokens, cache))  # [1, L, D] -> [L, 1, D]
        mx.eval(hidden, cache_state(cache))
        release_prefill_buffers()
        return hidden

    def compute_logits(self, hidden: mx.array) -> mx.array:
        return self._model.compute_logits(hidden)

    def decode(self, tokens: mx.array, batch: int, n_tentative: int = 0, n_recomputed: int = 0) -> LogitsFuture:
        """Start a step of the decode batch with index `batch`, and return a function that computes its logits.

        The last `n_tentative` positions are speculative, so `trim` may discard them. The first `n_recomputed` of the
        tokens [B, L] only rebuild the cache after a rollback, and get no logits.
        """
        self.kv_caches.prepare_decode(batch, tokens.shape[1], n_tentative)
        cache = self.kv_caches.batch_cache(batch)
        hidden = self._model.forward_tokens(tokens, cache)
        self._steps += 1
        if self._steps % _EVALUATE_CACHE_EVERY_STEPS == 0:  # Cache arrays that no output reads would grow the graph.
            mx.async_eval(cache_state(cache))  # type: ignore[no-untyped-call]  # its stub has no types
        if self.is_lazy:  # So far MLX has only built the graph. Start computing it while the caller does other work.
            mx.async_eval(hidden)  # type: ignore[no-untyped-call]  # its stub has no types
        return lambda: self._model.compute_logits(positions_to_rows(hidden, start=n_recomputed))

    def finish_tasks(self, tasks: int) -> None:
        mx.clear_cache()


@dataclass(frozen=True, slots=True)
class StageSpec:
    """The layers that a rank owns. The first rank also owns all weights outside the layers."""

    layers: range
    is_first_rank: bool = True
    is_split: bool = False
    """Whether there are other ranks. If not, an unlisted architecture runs as a black box."""


class Stage(ModelAdapter):
    """One rank's layers of a model. Stages exchange frames [B, L, W], which usually hold just the hidden states.

    Every rank runs the model's own forward pass, and a `PartialPass` skips the layers that are not needed. Only rank 0
    has the real embedding, final norm and LM head. On other ranks, these modules are stand-ins that return zeros.
    `hidden_size` is the W that this rank receives. `placeholders` holds the indexes of other ranks' layer caches.
    """

    def __init__(self, model: Any, stage_spec: StageSpec, workspace_bytes: int | None = None) -> None:
        """Wrap a loaded model that `prune_to_stage` has pruned to `stage_spec`. A pass may take `workspace_bytes`."""
        layers = stage_spec.layers
        self._model = model
        self._local_layers = layers
        self._workspace_bytes = workspace_bytes
        self.image_inputs: ImageInputs | None = None
        dataflow = get_dataflow(model)
        n_layers = len(dataflow.layers)
        # The activations that enter the first local layer, that leave the last local layer, and that enter the LM head.
        layer_inputs = dataflow.list_live(layers.start)
        layer_outputs = dataflow.list_live(layers.stop)
        head_inputs = dataflow.list_live(n_layers)
        # These two passes run the local layers, starting either from tokens or from another rank's frame.
        self._token_pass = PartialPass(model, layers, incoming=[], outgoing=layer_outputs)
        self._frame_pass = PartialPass(model, layers, incoming=layer_inputs, outgoing=layer_outputs)
        # Rank 0 has two more passes: from tokens to the first local layer's inputs, and through the LM head.
        no_layers = range(0)
        self._embedding_pass = PartialPass(model, no_layers, incoming=[], outgoing=layer_inputs)
        self._head_pass = PartialPass(model, no_layers, incoming=head_inputs, outgoing=[])

        received = head_inputs if stage_spec.is_first_rank else layer_inputs  # The last stage sends back to rank 0.
        self.hidden_size = sum(activation.width for activation in received)  # The width of a received frame.
        owners = enumerate(dataflow.cache_owners)  # For each cache, the index of the layer that owns it.
        self.placeholders = frozenset(index for index, owner in owners if owner is not None and owner not in layers)
        self.allows_padded_prefill = _is_known_to_ignore_padding(model)
        self._stand_ins = list_outer_stand_ins(model)  # The list is empty on rank 0.
        self._compute_dtype = _find_norm_dtype(model.layers[layers.start])
        # A GPU stage casts its input down to `_compute_dtype`, or float32 from a CPU stage would double the KV cache.
        self._downcasts_input = layers.start > 0 and device.on_gpu()

    def new_cache(self) -> list[Any]:
        return list(import_model_module("cache").make_prompt_cache(self._model))

    def forward_tokens(self, tokens: mx.array, cache: list[Any]) -> mx.array:
        """Run tokens [B, L] through the embedding and the local layers, and return a frame."""
        return self._run_layers(self._token_pass, tokens, cache, {}, **self._embed_images(tokens))

    def embed(self, tokens: mx.array) -> mx.array:
        """Return the frame that enters the first layer (first rank only)."""
        arrays = self._embedding_pass.run_layers(tokens, None, {}, **self._embed_images(tokens))
        return pack_frame(self._embedding_pass.outgoing, arrays)

    def forward_hidden(self, hidden: mx.array, cache: list[Any]) -> mx.array:
        """Run the received frame `hidden` [B, L, W] through the local layers, and return the outgoing frame."""
        arrays = self._unpack(self._frame_pass, hidden, casts_to_compute_dtype=self._downcasts_input)
        # The model derives the dtype of its masks and scales from the embeddings. Here the embedding may be a stand-in
        # that returns zeros, so give the stand-ins the dtype of the received hidden states.
        # Each key describes its array. `key.dtype` is None for hidden states, which have no fixed dtype.
        hidden_dtypes = (array.dtype for key, array in arrays.items() if key.dtype is None)
        hidden_dtype = next(hidden_dtypes, hidden.dtype)
        for module in self._stand_ins:
            module.dtype = hidden_dtype
        # The model's forward pass requires tokens, but the layers get `arrays` in place of the tokens' embeddings.
        dummy_tokens = mx.zeros(hidden.shape[:2], mx.int32)
        return self._run_layers(self._frame_pass, dummy_tokens, cache, arrays)

    def compute_logits(self, hidden: mx.array) -> mx.array:
        """Return the logits [B, V] for the last position of the last layer's frame (first rank only)."""
        arrays = self._unpack(self._head_pass, hidden[:, -1:, :], casts_to_compute_dtype=False)
        return self._head_pass.run_head(mx.zeros((len(hidden), 1), mx.int32), arrays)[:, -1, :]

    def _unpack(self, partial_pass: PartialPass, frame: mx.array, *, casts_to_compute_dtype: bool) -> Arrays:
        """Unpack a frame. Cast it down to the compute dtype if asked to, or if it was widened for mixed types."""
        was_widened = any(each.dtype is not None for each in partial_pass.incoming)
        dtype = self._compute_dtype if casts_to_compute_dtype or was_widened else None
        return unpack_frame(partial_pass.incoming, frame, dtype)

    def _embed_images(self, tokens: mx.array) -> dict[str, mx.array]:
        """Return the model's keyword argument for the embeddings of a pass with images."""
        if self.image_inputs is None or self.image_inputs.embeddings is None:
            return {}
        parts = get_model_parts(self._model)
        embedding = getattr(parts.backbone, parts.architecture.embedding_name)
        return {"input_embeddings": self.image_inputs.merge_embeddings(embedding(tokens))}

    def _run_layers(
        self, partial_pass: PartialPass, tokens: mx.array, cache: PromptCache, arrays: Arrays, **options: mx.array
    ) -> mx.array:
        """Run a partial pass with the pending image inputs, which it consumes, and return the outgoing frame."""
        images = self.image_inputs
        self.image_inputs = None
        limit_memory(self._workspace_bytes)
        with enforcing_cuda_rules():
            if not images:
                return pack_frame(partial_pass.outgoing, partial_pass.run_layers(tokens, cache, arrays, **options))
            with images.applied_to(get_model_parts(self._model).backbone.layers, self._local_layers):
                return pack_frame(partial_pass.outgoing, partial_pass.run_layers(tokens, cache, arrays, **options))


def prune_to_stage(model: Any, stage_spec: StageSpec) -> None:
    """Replace other ranks' modules with stand-ins. Call this before evaluating the weights. Raises EngineError."""
    prune_layers(model, stage_spec.layers)
    if not stage_spec.is_first_rank:
        prune_outer_modules(model)


def _is_known_to_ignore_padding(model: Any) -> bool:
    """Return whether left padding is known to leave a model's results unchanged."""
    if not is_listed(model):  # The architecture is not in exo's table of supported architectures.
        return False
    # Latent attention (MLA) masks a score with the most negative float. In a padded position, that can turn into NaN.
    uses_mla = hasattr(get_model_parts(model).language_model.args, "kv_lora_rank")
    return not uses_mla


def _find_norm_dtype(layer: Any) -> mx.Dtype | None:
    """Return the dtype of a layer's norms, which is that of its activations, or None if there is no single one.

    The layer's direct children decide. Only if none is a norm, as with hyper-connections, do nested norms count.
    """
    for modules in (layer.values(), layer.modules()):
        dtypes = {module.weight.dtype for module in modules if "Norm" in type(module).__name__ and "weight" in module}
        if dtypes:
            return dtypes.pop() if len(dtypes) == 1 else None
    return None
