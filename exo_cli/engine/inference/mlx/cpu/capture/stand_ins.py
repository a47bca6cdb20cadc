"""What a model sees in place of its caches during a trace.

They expose no length or position as a Python value, so no such value can end up fixed in a program. A model that needs
one raises an exception, and keeps the ordinary path.
"""

import copy
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any

import mlx.core as mx

from exo_cli.engine.inference import patches
from exo_cli.engine.inference.mlx.caches.kv_cache import PromptCache
from exo_cli.engine.inference.mlx.caches.quantized_cache import get_plain_cache
from exo_cli.engine.inference.mlx.kernels import CacheBinding, CaptureError, set_states

KV_CACHE_TYPES = ("KVCache", "BatchKVCache", "RotatingKVCache", "BatchRotatingKVCache", "ChunkedKVCache")


@dataclass(frozen=True, slots=True)
class CausalMask:
    """A mask that shows each query the last `window` positions up to its own. Only attention accepts it."""

    window: int | None
    is_chunked: bool = False


@dataclass(frozen=True, slots=True, eq=False)
class CachedArray:
    """All keys or all values of a cache, of which only the `new` ones are known. Only attention accepts it."""

    cache: TracedKVCache
    new: mx.array

    @property
    def dtype(self) -> mx.Dtype:
        return self.new.dtype

    def astype(self, dtype: mx.Dtype) -> CachedArray:
        """Accept a conversion to float32, in which attention is computed anyway."""
        if dtype != mx.float32:
            raise CaptureError(f"a cache is converted to {dtype}")
        return self


class TracedKVCache:
    """Stands in for `real`, the KV cache at `index` among the layers' caches. `offset` is an input of the trace.

    Before each replay, the real cache must be advanced by the new positions. If the trace *binds* an operation such as
    attention to this cache, that operation advances it. A layer that runs on another rank uses `defer` instead.
    """

    is_trimmable = None  # Marks a cache among a layer's arguments.

    def __init__(self, real: Any, index: int, offset: mx.array) -> None:
        self.cache_type = type(get_plain_cache(real))
        self.index = index
        self.offset = offset
        self.level_bits = getattr(real, "level_bits", 0)  # The quantization's bit width, or 0 if unquantized.
        if self.cache_type.__name__ not in KV_CACHE_TYPES:
            raise CaptureError(f"{self.cache_type.__name__} is not supported")
        self.deferred: list[CacheBinding] = []  # The callbacks that `defer` has registered.
        self.fetched: tuple[CachedArray, CachedArray] | None = None  # What `update_and_fetch` returned, once called.
        self.is_bound = False  # Whether the trace has bound an operation to this cache.

    def make_mask(self, _length: int, window_size: int | None = None, **_options: Any) -> CausalMask:
        return CausalMask(window_size)

    def update_and_fetch(self, keys: mx.array, values: mx.array) -> tuple[CachedArray, CachedArray]:
        if self.fetched is not None:
            raise CaptureError("a cache is updated twice")
        self.offset = self.offset + keys.shape[2]
        self.fetched = CachedArray(self, keys), CachedArray(self, values)
        return self.fetched

    def defer(self, function: Callable[[Any, int], None]) -> None:
        """Bind `function` to the real cache; see `CacheBinding`."""
        self.deferred.append(CacheBinding(self.index, function))


def create_recurrent_stand_in(real: Any, states: list[mx.array | None], on_store: Callable[[Any], None]) -> Any:
    """Return a copy of an `ArraysCache` that holds `states`, and reports each array that the model stores in it."""
    stand_in: Any = object.__new__(type(real))  # Make a shallow copy without running a constructor.
    vars(stand_in).update(vars(real))
    stand_in.on_store = on_store  # `_report_and_store` calls it.
    patches.override_method(stand_in, "__setitem__", _report_and_store)
    set_states(stand_in, states)
    return stand_in


def _report_and_store(self: Any, inner: patches.Method, index: int, state: Any) -> None:
    self.on_store(state)
    inner(index, state)


def replace_leaves(caches: PromptCache, leaves: Iterator[Any]) -> PromptCache:
    """Return a copy of nested caches in which each innermost cache is replaced by the next of `leaves`."""
    result = []
    for layer_cache in caches:
        if hasattr(layer_cache, "caches"):
            group = copy.copy(layer_cache)
            group.caches = replace_leaves(layer_cache.caches, leaves)
            result.append(group)
        else:
            result.append(next(leaves))
    return result
