"""Read the whole-sequence files that 0.1.0 and 0.2.0 saved for unsplit models. The size limit evicts them in time."""

import json
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

from exo_cli.engine.inference.mlx.caches.kv_cache import PromptCache
from exo_cli.engine.inference.mlx.caches.quantization import requantize
from exo_cli.engine.inference.mlx.caches.quantized_cache import QuantizedCache
from exo_cli.engine.inference.mlx.disk_cache.keys import fingerprint_model, identify_legacy_files
from exo_cli.engine.inference.mlx_lm_imports import import_model_module

FAST_KERNELS_MODE = ", fast"
"""Marks the compute mode of caches from int8 activations or in float16."""


def read_legacy_prefixes(
    folder: Path, model: Path, compute_mode: str, adapter: Path | None = None
) -> Iterator[tuple[list[int], PromptCache]]:
    """Yield (tokens, lazily loaded cache) pairs, least recently used first, and delete corrupt files.

    If nothing was saved in a fast `compute_mode`, the files of the same mode with exact kernels are read instead.
    """
    files: list[Path] = []
    exact_mode = compute_mode.replace(FAST_KERNELS_MODE, "")
    for mode in (compute_mode, exact_mode):
        with suppress(OSError):
            directory = folder / fingerprint_model(model, mode, adapter, identify_legacy_files)
            if not files:  # Use the first mode that has any.
                files = sorted(directory.glob("*.safetensors"), key=lambda file: file.stat().st_mtime_ns)
    for file in files:
        try:
            cache, metadata = import_model_module("cache").load_prompt_cache(str(file), return_metadata=True)
            tokens = [int(token) for token in json.loads(metadata["tokens"])]
        except Exception:  # MLX raises several types.
            with suppress(OSError):
                file.unlink()
            continue
        yield tokens, list(map(_upgrade_cache, cache))


def _upgrade_cache(layer_cache: Any) -> Any:
    """Convert mlx-lm's quantized cache to exo's quantization format, at the same bit width. Return others unchanged."""
    caches = import_model_module("cache")
    if type(layer_cache) is not caches.QuantizedKVCache:
        return layer_cache
    # exo's cache wraps two plain caches: one for the packed integers (`words`), and one for their scales.
    upgraded = QuantizedCache(layer_cache.bits, words=caches.KVCache(), scales=caches.KVCache())
    upgraded.keys, upgraded.values = (requantize(old, layer_cache.bits) for old in layer_cache.keys_and_values())
    upgraded.offset = layer_cache.offset
    return upgraded
