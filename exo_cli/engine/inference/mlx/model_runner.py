"""The scheduler's interface for forward passes, its single-rank implementation, and pipeline stages.

Shapes: B = batch size, L = sequence length of the call, D = hidden size, V = vocabulary size.
"""

import copy
import itertools
import math
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Protocol

import mlx.core as mx

from exo_cli.engine.core.placement.runtime_memory import MAX_CHUNK_TOKENS
from exo_cli.engine.inference.mlx import device
from exo_cli.engine.inference.mlx.kv_cache import KVCacheStore, PromptCache, cache_state, iter_leaf_caches
from exo_cli.engine.inference.mlx.rank_cache import RankCache, RankMethod, advance_placeholders
from exo_cli.engine.inference.mlx.vision.inputs import ImageInputs
from exo_cli.engine.inference.mlx_lm_imports import ModelParts, get_model_parts, import_model_module

LogitsFuture = Callable[[], mx.array]
"""Blocks until a decode step's logits [B, V] are available."""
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

    def prefill(self, cache_id: int, tokens: mx.array, return_logits: bool) -> mx.array | None:
        """Prefill a chunk [B, L] into a detached cache, optionally returning the last position's logits [B, V]."""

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

    def __init__(self, model: Any, new_cache: Any) -> None:
        self._model, self._new_cache = model, new_cache

    def new_cache(self) -> PromptCache:
        return list(self._new_cache(self._model))

    def forward_tokens(self, tokens: mx.array, cache: PromptCache) -> mx.array:
        """Return the logits of all positions, [B, L, V]."""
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

    num_microbatches, max_chunk_tokens, stage_seconds = 1, MAX_CHUNK_TOKENS, math.inf

    def __init__(self, model: ModelAdapter, *, eager: bool = False) -> None:
        """Wrap a full model. `eager` means that its kernels compute immediately."""
        self._model, self._eager = model, eager
        self.kv_caches = KVCacheStore(model.new_cache, allows_padded_prefill=model.allows_padded_prefill)
        self.rank_cache = RankCache(self.kv_caches, frozenset)
        self._steps = 0
        self.fork, self.trim = self.kv_caches.fork, self.kv_caches.trim
        self.add_to_batch, self.remove_from_batch = self.kv_caches.add_to_batch, self.kv_caches.remove_from_batch
        self.drop, self.clear = self.kv_caches.drop, self.rank_cache.clear
        self.save_checkpoint = self.kv_caches.save_checkpoint
        self.restore_checkpoint = self.kv_caches.restore_checkpoint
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

    def prefill(self, cache_id: int, tokens: mx.array, return_logits: bool) -> mx.array | None:
        """Prefill a chunk [B, L], optionally returning the last position's logits [B, V]."""
        cache = self.kv_caches.get(cache_id)
        hidden = self._model.forward_prompt(tokens, cache)
        if return_logits:
            return self._model.compute_logits(hidden)
        mx.eval(cache_state(cache))
        del hidden
        release_prefill_buffers()
        return None

    def decode(self, tokens: mx.array, batch: int, n_tentative: int = 0, n_recomputed: int = 0) -> LogitsFuture:
        self.kv_caches.prepare_decode(batch, tokens.shape[1], n_tentative)
        cache = self.kv_caches.batch_cache(batch)
        hidden = self._model.forward_tokens(tokens, cache)
        self._steps += 1
        if self._steps % _EVALUATE_CACHE_EVERY_STEPS == 0:
            mx.async_eval(cache_state(cache))  # type: ignore[no-untyped-call]  # its stub has no types
        if self.is_lazy:
            mx.async_eval(hidden)  # type: ignore[no-untyped-call]  # its stub has no types
        return lambda: self._model.compute_logits(positions_to_rows(hidden, n_recomputed))

    def finish_tasks(self, tasks: int) -> None:
        mx.clear_cache()


@dataclass(frozen=True, slots=True)
class StageSpec:
    """The layers that a rank owns. The first rank also owns the embedding and LM head."""

    layers: range
    is_first_rank: bool = True


class Stage(ModelAdapter):
    """One rank's layers of a natively supported model.

    Running the stages in order matches the full model bit for bit. Placeholders stand in for other ranks' layers,
    because some architectures select masks by layer index, and masks and RoPE offsets come from those layers' caches.
    After the first forward pass, `placeholders` holds the indexes of those leaf caches.
    """

    def __init__(self, model: Any, stage_spec: StageSpec) -> None:
        """Wrap a loaded model that `prune_to_stage` has pruned to `stage_spec`."""
        self._model, self._local_layers = model, stage_spec.layers
        self.image_inputs: ImageInputs | None = None
        self.placeholders, self._has_run = frozenset[int](), False
        parts = get_model_parts(model)
        self._backbone = parts.backbone
        self.hidden_size = int(parts.language_model.args.hidden_size)
        # MLA applies its mask to the scores as the most negative float, which can overflow to NaN in a padded position.
        self.allows_padded_prefill = not hasattr(parts.language_model.args, "kv_lora_rank")
        self._embedding = getattr(self._backbone, parts.architecture.embedding_name)
        # The final norm runs with the LM head on rank 0, whichever rank has the last layer.
        self._norm = getattr(self._backbone, parts.architecture.norm_name) if stage_spec.is_first_rank else None
        setattr(self._backbone, parts.architecture.norm_name, _identity)
        self._head = _extract_lm_head(parts) if stage_spec.is_first_rank else None
        first_layer = self._backbone.layers[stage_spec.layers.start]
        # A CPU stage sends float32, which would double the KV cache of a GPU stage after it.
        self._input_dtype = _find_norm_dtype(first_layer) if stage_spec.layers.start and device.on_gpu() else None
        self._input_layer = _InputLayer(first_layer)
        self._backbone.layers[stage_spec.layers.start] = self._input_layer

    def new_cache(self) -> list[Any]:
        return list(import_model_module("cache").make_prompt_cache(self._model))

    def forward_tokens(self, tokens: mx.array, cache: list[Any]) -> mx.array:
        """Run tokens [B, L] through the embedding and local layers. Return [B, L, D] before the final norm."""
        inputs, self.image_inputs = self.image_inputs, None
        if inputs is None:
            hidden: mx.array = self._backbone(tokens, cache=cache)
        else:
            embeddings = inputs.merge_embeddings(self._embedding(tokens))
            with inputs.applied_to(self._backbone.layers, self._local_layers):
                hidden = self._backbone(tokens, cache=cache, input_embeddings=embeddings)
        if not self._has_run:
            # Not every layer has a cache, so only the model's own loop knows which cache belongs to which layer.
            marks = (hasattr(leaf, "is_placeholder") for leaf in iter_leaf_caches(cache))
            self.placeholders, self._has_run = frozenset(itertools.compress(itertools.count(), marks)), True
        return hidden

    def embed(self, tokens: mx.array) -> mx.array:
        """Embed tokens [B, L] as [B, L, D] (first rank only)."""
        hidden: mx.array = self._embedding(tokens)
        return hidden if self.image_inputs is None else self.image_inputs.merge_embeddings(hidden)

    def forward_hidden(self, hidden: mx.array, cache: list[Any]) -> mx.array:
        """Run hidden states [B, L, D] from another rank through the local layers."""
        if self._input_dtype is not None and hidden.dtype.size > self._input_dtype.size:
            limit = mx.finfo(self._input_dtype).max
            hidden = mx.clip(hidden, -limit, limit).astype(self._input_dtype)
        self._input_layer.incoming = hidden
        if isinstance(self._embedding, _PlaceholderEmbedding):
            self._embedding.dtype = hidden.dtype
        try:
            return self.forward_tokens(mx.zeros(hidden.shape[:2], mx.int32), cache)
        finally:
            self._input_layer.incoming = None

    def compute_logits(self, hidden: mx.array) -> mx.array:
        """Apply the final norm and LM head to the last position: [B, L, D] to [B, V] (first rank only)."""
        assert self._norm is not None, "norm and head are on the first rank"
        assert self._head is not None, "norm and head are on the first rank"
        logits: mx.array = self._head(self._norm(hidden[:, -1:, :]))
        return logits[:, -1, :]


def prune_to_stage(model: Any, stage_spec: StageSpec) -> None:
    """Replace other ranks' modules with placeholders. Call this before evaluating the weights."""
    parts = get_model_parts(model)
    backbone, architecture = parts.backbone, parts.architecture
    backbone.layers = [
        layer if index in stage_spec.layers else _PlaceholderLayer(layer, architecture.layer_outputs)
        for index, layer in enumerate(backbone.layers)
    ]
    if not stage_spec.is_first_rank:
        setattr(backbone, architecture.embedding_name, _PlaceholderEmbedding(parts.language_model.args.hidden_size))
        setattr(backbone, architecture.norm_name, _identity)
        parts.language_model.pop("lm_head", None)


def _identity(hidden: mx.array) -> mx.array:
    return hidden


def _find_norm_dtype(layer: Any) -> mx.Dtype | None:
    """Return the dtype of a layer's norms, which is that of its activations, or None if there is no single one."""
    dtypes = {module.weight.dtype for name, module in layer.items() if name.endswith("norm") and "weight" in module}
    return dtypes.pop() if len(dtypes) == 1 else None


def _extract_lm_head(parts: ModelParts) -> Any:
    """Return whatever the architecture applies after its final norm, by replacing the backbone with an identity."""
    head = copy.copy(parts.language_model)
    setattr(head, parts.architecture.backbone_name, _IdentityBackbone(parts.backbone))
    return head


class _IdentityBackbone:
    """A backbone proxy that returns its input unchanged."""

    def __init__(self, backbone: Any) -> None:
        self._backbone = backbone

    def __call__(self, inputs: mx.array, *_args: Any, **_options: Any) -> mx.array:
        return inputs

    def __getattr__(self, name: str) -> Any:
        return getattr(self._backbone, name)


class _PlaceholderEmbedding:
    """A weightless embedding that returns zeros, for ranks that receive hidden states."""

    def __init__(self, hidden_size: int) -> None:
        self._hidden_size = hidden_size
        self.dtype = mx.float32  # Models derive the dtype of masks and scales from the embeddings.

    def __call__(self, tokens: mx.array) -> mx.array:
        return mx.zeros((*tokens.shape, self._hidden_size), self.dtype)


class _PlaceholderLayer:
    """Replaces another rank's layer, and only advances the cache offset."""

    def __init__(self, layer: Any, n_outputs: int) -> None:
        # Models read layer attributes, such as the sliding-window flag, on every rank.
        attributes = {name: value for name, value in vars(layer).items() if isinstance(value, bool | int | float | str)}
        self.__dict__.update(attributes)
        self._extra_outputs = (None,) * (n_outputs - 1)

    def __call__(self, hidden: mx.array, *args: Any, **kwargs: Any) -> Any:
        caches = iter_leaf_caches(arg for arg in (*args, *kwargs.values()) if hasattr(arg, "is_trimmable"))
        advance_placeholders(caches, *hidden.shape[:2])
        return (hidden, *self._extra_outputs) if self._extra_outputs else hidden


class _InputLayer:
    """Wraps a rank's first layer and substitutes the `incoming` hidden states for its input, if set."""

    def __init__(self, layer: Any) -> None:
        self._layer = layer
        self.incoming: mx.array | None = None

    def __call__(self, hidden: mx.array, *args: Any, **kwargs: Any) -> Any:
        return self._layer(hidden if self.incoming is None else self.incoming, *args, **kwargs)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._layer, name)
