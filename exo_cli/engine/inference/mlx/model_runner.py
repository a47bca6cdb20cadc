"""The scheduler's interface for forward passes, its single-rank implementation, and pipeline stages.

Shapes: B = batch size, L = sequence length of the call, D = hidden size, V = vocabulary size.
"""

import copy
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Protocol

import mlx.core as mx

from exo_cli.engine.inference.mlx.kv_cache import Cache, Rows
from exo_cli.engine.inference.mlx_lm_imports import model_module, parts_of

Answer = Callable[[], mx.array]
"""Blocks until a decode step's logits [B, V] are available."""


class Forward(Protocol):
    """Runs forward passes from rank 0 and keeps the KV caches of all ranks in sync.

    Each parallelism strategy implements this. `kv_caches` is the local store; modify it only through these methods.
    """

    rows: Rows
    batches: int
    """Maximum number of decode batches in flight."""

    @property
    def lazy(self) -> bool:
        """Whether the next `decode` only builds a graph, so that it can be queued behind the previous one."""

    def fork(self, number: int, source: int, length: int) -> None:
        """Fork a cache from a prefix of `source` on every rank; see `KVCacheStore.fork`."""

    def read(self, number: int, tokens: mx.array, wanted: bool) -> mx.array | None:
        """Prefill a chunk [B, L] into a detached cache, optionally returning the last position's logits [B, V]."""

    def join(self, number: int, count: int, batch: int) -> None:
        """Move the `count` rows of a detached cache into a batch with no step in flight."""

    def step(self, tokens: mx.array, batch: int) -> Answer:
        """Start a decode step with one token per row, [B, 1]."""

    def leave(self, row: int, number: int, batch: int) -> None:
        """Detach a row as `cache_id` (0 discards it) from a batch with no step in flight."""

    def drop(self, number: int) -> None:
        """Free a detached cache on every rank."""

    def clear(self) -> None:
        """Free all caches on every rank, which also recovers a rank from a failed forward pass."""

    def end(self, tasks: int) -> None:
        """Notify all ranks that the engine is idle and that their first `tasks` tasks have finished."""


class Part(Protocol):
    """The forward-pass interface shared by `Stage` and `GenericModel`."""

    def new_cache(self) -> Cache:
        """Create an empty KV cache for one request."""

    def cached(self, cache: Cache) -> list[mx.array]:
        """Return the arrays to evaluate in order to materialize `cache`."""

    def from_tokens(self, tokens: mx.array, cache: Cache) -> mx.array:
        """Run tokens [B, L] through the model and return the input for `compute_logits`."""

    def logits(self, hidden: mx.array) -> mx.array:
        """Return the last position's logits [B, V]."""


class Whole:
    """A `ModelAdapter` for any mlx-lm architecture, treated as a black box."""

    def __init__(self, model: Any, new_cache: Any) -> None:
        self._model, self._new_cache = model, new_cache

    def new_cache(self) -> Cache:
        """Create an empty KV cache for one request."""
        return list(self._new_cache(self._model))

    def cached(self, cache: Cache) -> list[mx.array]:
        """Return the state of each layer's cache."""
        return [layer_cache.state for layer_cache in cache]

    def from_tokens(self, tokens: mx.array, cache: Cache) -> mx.array:
        """Return the logits of all positions, [B, L, V]."""
        logits: mx.array = self._model(tokens, cache=cache)
        return logits

    def logits(self, hidden: mx.array) -> mx.array:
        """Select the last position's logits [B, V]."""
        return hidden[:, -1, :]


class Alone:
    """A `ModelRunner` for an unsharded model."""

    batches = 1

    def __init__(self, part: Part, *, at_once: bool = False) -> None:
        """Wrap a full model. `eager` means that its kernels compute single-token inputs immediately."""
        self._part, self._at_once = part, at_once
        self.rows = Rows(part.new_cache)
        self.fork, self.join, self.leave = self.rows.fork, self.rows.join, self.rows.leave
        self.drop, self.clear = self.rows.drop, self.rows.clear

    @property
    def lazy(self) -> bool:
        """Whether the next decode step is evaluated lazily."""
        return not self._at_once or self.rows.count(0) > 1

    def read(self, number: int, tokens: mx.array, wanted: bool) -> mx.array | None:
        """Prefill a chunk [B, L], optionally returning the last position's logits [B, V]."""
        cache = self.rows.at_rest(number)
        hidden = self._part.from_tokens(tokens, cache)
        if wanted:
            return self._part.logits(hidden)
        mx.eval(self._part.cached(cache))
        return None

    def step(self, tokens: mx.array, batch: int) -> Answer:
        """Start a decode step with one token per row, [B, 1]."""
        logits = self._part.logits(self._part.from_tokens(tokens, self.rows.batch(batch)))
        return lambda: logits

    def end(self, tasks: int) -> None:
        """Return unused MLX buffers to the system."""
        mx.clear_cache()


@dataclass(frozen=True, slots=True)
class Share:
    """The layers that a rank owns. The first rank also owns the embedding and LM head."""

    layers: range
    leads: bool = True


class Stage:
    """One rank's layers of a natively supported model.

    Running the stages in order matches the full model bit for bit. Placeholders stand in for other ranks' layers,
    because some architectures select masks by layer index, and masks and RoPE offsets come from those layers' caches.
    """

    def __init__(self, model: Any, share: Share) -> None:
        """Wrap a loaded model that `prune_to_stage` has pruned to `stage_spec`."""
        self._model, self._layers = model, share.layers
        parts = parts_of(model)
        self._inner = parts.inner
        self.hidden_size = int(parts.text.args.hidden_size)
        # The final norm runs with the LM head on rank 0, whichever rank has the last layer.
        self._norm = self._inner.norm if share.leads else None
        self._inner.norm = _passing
        self._head = _head_of(parts.text, self._inner) if share.leads else None
        self._entry = _Entry(self._inner.layers[share.layers.start])
        self._inner.layers[share.layers.start] = self._entry

    def new_cache(self) -> list[Any]:
        """Create an empty KV cache for one request."""
        return list(model_module("cache").make_prompt_cache(self._model))

    def cached(self, cache: list[Any]) -> list[mx.array]:
        """Return the allocated key and value arrays."""
        return [array for layer_cache in cache for array in (layer_cache.keys, layer_cache.values) if array is not None]

    def counted(self, cache: list[Any]) -> list[mx.array]:
        """Return the cache arrays of placeholder layers, which evaluating the output does not evaluate."""
        placeholders = [layer_cache for index, layer_cache in enumerate(cache) if index not in self._layers]
        return self.cached(placeholders)

    def from_tokens(self, tokens: mx.array, cache: list[Any]) -> mx.array:
        """Run tokens [B, L] through the embedding and local layers. Return [B, L, D] before the final norm."""
        hidden: mx.array = self._inner(tokens, cache=cache)
        return hidden

    def embedded(self, tokens: mx.array) -> mx.array:
        """Embed tokens [B, L] as [B, L, D] (first rank only)."""
        hidden: mx.array = self._inner.embed_tokens(tokens)
        return hidden

    def from_hidden(self, hidden: mx.array, cache: list[Any]) -> mx.array:
        """Run hidden states [B, L, D] from another rank through the local layers."""
        self._entry.incoming = hidden
        try:
            return self.from_tokens(mx.zeros(hidden.shape[:2], mx.int32), cache)
        finally:
            self._entry.incoming = None

    def logits(self, hidden: mx.array) -> mx.array:
        """Apply the final norm and LM head to the last position: [B, L, D] to [B, V] (first rank only)."""
        assert self._norm is not None, "norm and head are on the first rank"
        assert self._head is not None, "norm and head are on the first rank"
        logits: mx.array = self._head(self._norm(hidden[:, -1:, :]))
        return logits[:, -1, :]


def narrow(model: Any, share: Share) -> None:
    """Replace other ranks' modules with placeholders. Call this before evaluating the weights."""
    parts = parts_of(model)
    backbone, all_layers = parts.inner, parts.inner.layers
    backbone.layers = [layer if index in share.layers else _Elsewhere(layer) for index, layer in enumerate(all_layers)]
    if not share.leads:
        backbone.embed_tokens = _Blank(int(parts.text.args.hidden_size))
        backbone.norm = _passing
        parts.text.pop("lm_head", None)


def _passing(hidden: mx.array) -> mx.array:
    return hidden


def _head_of(text: Any, inner: Any) -> Any:
    """Return whatever the architecture applies after its final norm, by replacing the backbone with an identity."""
    head = copy.copy(text)
    head.model = _Through(inner)
    return head


class _Through:
    """A backbone proxy that returns its input unchanged."""

    def __init__(self, inner: Any) -> None:
        self._inner = inner

    def __call__(self, hidden: mx.array, *_args: Any, **_options: Any) -> mx.array:
        return hidden

    def __getattr__(self, name: str) -> Any:
        return getattr(self._inner, name)


class _Blank:
    """A weightless embedding that returns zeros, for ranks that receive hidden states."""

    def __init__(self, hidden_size: int) -> None:
        self._hidden_size = hidden_size

    def __call__(self, tokens: mx.array) -> mx.array:
        return mx.zeros((*tokens.shape, self._hidden_size))


class _Elsewhere:
    """Replaces another rank's layer, and only advances the cache offset."""

    def __init__(self, layer: Any) -> None:
        # Models read layer attributes, such as the sliding-window flag, on every rank.
        attributes = {name: value for name, value in vars(layer).items() if isinstance(value, bool | int | float | str)}
        self.__dict__.update(attributes)

    def __call__(self, hidden: mx.array, *args: Any, **kwargs: Any) -> mx.array:
        # Every architecture passes the cache last.
        cache = kwargs["cache"] if "cache" in kwargs else args[-1]
        if cache is not None:
            # One element per position is enough to advance any cache type.
            dummy_kv = mx.zeros((hidden.shape[0], 1, hidden.shape[1], 1))
            cache.update_and_fetch(dummy_kv, dummy_kv)
        return hidden


class _Entry:
    """Wraps a rank's first layer and substitutes the `incoming` hidden states for its input, if set."""

    def __init__(self, layer: Any) -> None:
        self._layer = layer
        self.incoming: mx.array | None = None

    def __call__(self, hidden: mx.array, *args: Any, **kwargs: Any) -> mx.array:
        out: mx.array = self._layer(hidden if self.incoming is None else self.incoming, *args, **kwargs)
        return out

    def __getattr__(self, name: str) -> Any:
        return getattr(self._layer, name)
