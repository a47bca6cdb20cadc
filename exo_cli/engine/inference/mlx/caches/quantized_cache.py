"""A full-attention cache of 4 or 8 bits, for one request or a batch."""

import math
from collections.abc import Sequence
from typing import Any

import mlx.core as mx

from exo_cli.engine.inference.mlx import device, kernels
from exo_cli.engine.inference.mlx.caches.quantization import QuantizedArray, pad_axis, quantize
from exo_cli.engine.inference.mlx.caches.quantized_attention import KV_SPLITS, install_quantized_attention
from exo_cli.engine.inference.mlx_lm_imports import import_model_module


def quantize_kv_cache(model: Any, bits: int) -> None:
    """Make `model` create quantized caches for its full-attention layers."""
    install_quantized_attention()
    caches = import_model_module("cache")
    make_cache = getattr(model, "make_cache", lambda: [caches.KVCache() for _ in model.layers])

    def quantize_layer(layer_cache: Any) -> Any:
        if type(layer_cache) is caches.KVCache:
            # One plain cache stores the packed integers (`words`), and a second stores their scales.
            return QuantizedCache(bits, words=layer_cache, scales=caches.KVCache())
        return layer_cache

    model.make_cache = lambda: [quantize_layer(layer_cache) for layer_cache in make_cache()]


def _quantize(x: mx.array, bits: int) -> tuple[mx.array, mx.array]:
    """Quantize keys or values. Return the integers, packed into uint32 words, and their float16 scales."""
    if device.has_cpu_kernels():
        cpu_has_float16_instructions = kernels.converts_float16()
        if cpu_has_float16_instructions:  # The kernel needs them to write the scales.
            return kernels.quantize(x, bits)
    return quantize(x, bits)


def _align_capacity(cache: Any, n_new: int) -> None:
    """Give an mlx-lm cache room for `n_new` more positions, in a buffer whose capacity `KV_SPLITS` divides.

    mlx-lm allocates whole steps at first, but leaves any capacity after it has grown, merged or filtered a cache.
    """
    if cache.empty():
        return
    length, capacity = cache.size(), cache.keys.shape[2]
    if length + n_new <= capacity and capacity % KV_SPLITS == 0:
        return
    capacity = math.ceil((length + n_new) / cache.step) * cache.step
    cache.keys = pad_axis(cache.keys[:, :, :length], capacity, axis=2)
    cache.values = pad_axis(cache.values[:, :, :length], capacity, axis=2)


def _shared_property(name: str) -> Any:
    """Return a `QuantizedCache` property for a field that is equal in its two parts: read from one, set on both."""

    def set_field(self: QuantizedCache, value: object) -> None:
        for part in self.parts:
            setattr(part, name, value)

    return property(lambda self: getattr(self.parts[0], name), set_field)


def _paired_property(name: str) -> Any:
    """Return a `QuantizedCache` property for a field's (words, scales) pair, or None while the cache is empty."""

    def get_field(self: QuantizedCache) -> tuple[mx.array, ...] | None:
        return None if self.empty() else tuple(getattr(part, name) for part in self.parts)

    def set_field(self: QuantizedCache, arrays: Sequence[mx.array]) -> None:
        for part, array in zip(self.parts, arrays, strict=True):
            setattr(part, name, array)

    return property(get_field, set_field)


class QuantizedCache:
    """Has the interface of mlx-lm's `KVCache` or `BatchKVCache`, and delegates to two of them.

    The first of its `parts` holds the words of the keys and values, and the second their scales. It has no attribute
    `bits`, from which mlx-lm would infer its own format.
    """

    keys, values = _paired_property("keys"), _paired_property("values")
    offset, left_padding = _shared_property("offset"), _shared_property("left_padding")

    def __init__(self, level_bits: int, words: Any, scales: Any) -> None:
        self.level_bits = level_bits
        self.parts = (words, scales)

    def update_and_fetch(self, keys: mx.array, values: mx.array) -> tuple[QuantizedArray, QuantizedArray]:
        word_cache, scale_cache = self.parts
        key_words, key_scales = _quantize(keys, self.level_bits)
        value_words, value_scales = _quantize(values, self.level_bits)
        if not device.has_cpu_kernels():
            _align_capacity(word_cache, keys.shape[2])
        all_key_words, all_value_words = word_cache.update_and_fetch(key_words, value_words)
        all_key_scales, all_value_scales = scale_cache.update_and_fetch(key_scales, value_scales)
        all_keys = QuantizedArray(all_key_words, all_key_scales, keys.dtype, buffer=word_cache.keys)
        return all_keys, QuantizedArray(all_value_words, all_value_scales, values.dtype, buffer=word_cache.values)

    def make_mask(self, *args: Any, **kwargs: Any) -> Any:
        return self.parts[0].make_mask(*args, **kwargs)

    def size(self) -> int:
        return int(self.parts[0].size())

    def empty(self) -> bool:
        return bool(self.parts[0].empty())

    @property
    def state(self) -> list[Any]:
        return [part.state for part in self.parts]

    @property
    def nbytes(self) -> int:
        return sum(part.nbytes for part in self.parts)

    def is_trimmable(self) -> bool:
        return True

    def trim(self, count: int) -> None:
        for part in self.parts:
            part.trim(count)

    def merge(self, caches: Sequence[QuantizedCache]) -> QuantizedCache:
        words, scales = zip(*(cache.parts for cache in caches), strict=True)
        return QuantizedCache(self.level_bits, words[0].merge(words), scales[0].merge(scales))

    def extend(self, other: QuantizedCache) -> None:
        for part, new in zip(self.parts, other.parts, strict=True):
            part.extend(new)

    def filter(self, rows: Sequence[int]) -> None:
        for part in self.parts:
            part.filter(rows)

    def extract(self, row: int) -> QuantizedCache:
        return QuantizedCache(self.level_bits, *(part.extract(row) for part in self.parts))


def get_plain_cache(leaf: Any) -> Any:
    """Return the mlx-lm cache that counts a leaf's positions. For an empty leaf, it is the unquantized cache."""
    return leaf.parts[0] if isinstance(leaf, QuantizedCache) else leaf
