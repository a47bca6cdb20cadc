"""An LRU prefix cache, and its persistence across runner restarts.

A full-attention cache can be trimmed to any prefix. Sliding windows and recurrent states cannot, so prefill saves them
as checkpoints. A sequence can then be rewound to a checkpoint without holding its full-attention layers twice.
"""

import hashlib
import json
import os
import time
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from importlib.metadata import version
from pathlib import Path
from typing import Any

from exo_cli.engine.core.models.settings_support import may_need_correction
from exo_cli.engine.inference.mlx.kv_cache import PromptCache
from exo_cli.engine.inference.mlx_lm_imports import import_model_module
from exo_cli.engine.inference.model_files import load_optional_model_json
from exo_cli.engine.system.files import atomic_path

_CORRECTIONS_VERSION = "corrections 1"
"""Change this when `model_config` or `mlx_lm_fixes` changes what a model computes, so that saved prefixes expire."""
MIN_PREFIX_TOKENS = 8
"""Shorter prefixes are faster to recompute than to copy."""

Checkpoints = dict[int, int]
"""Checkpoint IDs by position. Sequences with a common prefix share the checkpoints within it."""


@dataclass(frozen=True, slots=True)
class PrefixEntry:
    """A cached sequence."""

    tokens: list[int]
    is_trimmable: bool
    checkpoints: Checkpoints

    def usable_length(self, limit: int) -> int:
        """Return the longest prefix, up to `limit`, to which the cache can be rewound."""
        if self.is_trimmable or limit == len(self.tokens):
            return limit
        return max((position for position in self.checkpoints if position <= limit), default=0)


class PrefixIndex:
    """Cached sequences by cache ID, in eviction order (LRU). The caller frees the caches of removed entries."""

    def __init__(self) -> None:
        self.entries: dict[int, PrefixEntry] = {}

    def find_longest(self, tokens: list[int]) -> tuple[int, int]:
        """Return (cache ID, length) of the longest usable prefix, or (0, 0) on a miss.

        At least one token is left to prefill, because sampling needs its logits.
        """
        best, longest = 0, MIN_PREFIX_TOKENS - 1
        for cache_id, entry in self.entries.items():
            length = entry.usable_length(min(common_prefix_length(entry.tokens, tokens), len(tokens) - 1))
            if length > longest:
                best, longest = cache_id, length
        if best == 0:
            return 0, 0
        self.entries[best] = self.entries.pop(best)
        return best, longest

    def find_branch(self, tokens: list[int]) -> int:
        """Return the longest prefix in common with any entry, usable or not."""
        return max((common_prefix_length(entry.tokens, tokens) for entry in self.entries.values()), default=0)

    def add(self, cache_id: int, entry: PrefixEntry) -> list[int]:
        """Index a cache, and remove and return the IDs that it supersedes."""
        superseded = [
            old_id
            for old_id, old in self.entries.items()
            if (entry.is_trimmable or entry.checkpoints) and old.tokens == entry.tokens[: len(old.tokens)]
        ]
        for old_id in superseded:
            del self.entries[old_id]
        self.entries[cache_id] = entry
        return superseded

    def demote(self, cache_id: int) -> None:
        """Make an entry the next to be evicted."""
        self.entries = {cache_id: self.entries[cache_id], **self.entries}

    def evict(self) -> int:
        """Remove the first entry and return its ID."""
        cache_id = next(iter(self.entries))
        del self.entries[cache_id]
        return cache_id


def common_prefix_length(left: Sequence[int], right: Sequence[int]) -> int:
    """Return the number of leading tokens that two sequences share."""
    low, high = 0, min(len(left), len(right))
    # Comparing slices is far quicker than a loop over tokens.
    while low < high:
        middle = (low + high + 1) // 2
        if left[low:middle] == right[low:middle]:
            low = middle
        else:
            high = middle - 1
    return low


_SUFFIX = ".safetensors"
FAST_KERNELS_MODE = ", fast"
"""Marks the compute mode of caches from int8 activations or in float16."""
_TEMP_SUFFIX = ".draft"
_MTIME_STEP_NANOSECONDS = 1_000
"""File mtimes encode LRU order. The step is small so that new files never appear older than earlier saves."""


class DiskPrefixCache:
    """Persists one model's prefix cache, one file per prefix, under an LRU size limit shared by all models.

    The directory is private to the user because the files reveal conversations. Unreadable files count as misses.
    """

    def __init__(
        self, folder: Path, model: Path, compute_mode: str, limit_bytes: int, adapter: Path | None = None
    ) -> None:
        """Key the cache by the files of the model and any adapter, the library versions and `compute_mode`.

        The fast kernels start from the exact kernels' cache, but never write to it.
        """
        self._folder, self._limit_bytes = folder, limit_bytes
        if adapter is not None:
            compute_mode += f", adapter {_fingerprint_model(adapter, str(adapter))}"
        self._model_cache_dir = folder / _fingerprint_model(model, compute_mode)
        self._exact_cache_dir = folder / _fingerprint_model(model, compute_mode.replace(FAST_KERNELS_MODE, ""))

    def read(self) -> Iterator[tuple[list[int], PromptCache]]:
        """Yield (tokens, lazily loaded cache) pairs, least recently used first."""
        for file in _list_files_by_mtime(self._model_cache_dir) or _list_files_by_mtime(self._exact_cache_dir):
            if _TEMP_SUFFIX in file.name:
                continue  # Another runner is still writing it; files left by a crash are evicted by age.
            try:
                cache, metadata = import_model_module("cache").load_prompt_cache(str(file), return_metadata=True)
                tokens = [int(token) for token in json.loads(metadata["tokens"])]
            except Exception:  # Discard a corrupt file.
                file.unlink(missing_ok=True)
                continue
            yield tokens, cache

    def write(self, entries: Iterable[tuple[list[int], PromptCache]]) -> None:
        """Save `entries`, given most recently used first because shutdown may be cut short.

        Raises:
            OSError: The disk is full or the directory is not writable.
        """
        self._model_cache_dir.mkdir(mode=0o700, parents=True, exist_ok=True)
        now = time.time_ns()
        for index, (tokens, cache) in enumerate(entries):
            mtime = now - index * _MTIME_STEP_NANOSECONDS
            os.utime(self._write_entry(tokens, cache), ns=(mtime, mtime))
            self._evict_to_limit()

    def _write_entry(self, tokens: list[int], cache: PromptCache) -> Path:
        tokens_json = json.dumps(tokens)
        target = self._model_cache_dir / (hashlib.sha256(tokens_json.encode()).hexdigest()[:32] + _SUFFIX)
        if not target.exists():
            temp_path = target.with_name(f"{os.getpid()}{_TEMP_SUFFIX}{_SUFFIX}")
            with atomic_path(target, temp_path):
                import_model_module("cache").save_prompt_cache(
                    str(temp_path), list(map(_strip_unused_capacity, cache)), {"tokens": tokens_json}
                )
        return target

    def _evict_to_limit(self) -> None:
        remaining_bytes = self._limit_bytes
        for file, size in reversed(_list_files_by_mtime(self._folder).items()):
            if size > remaining_bytes:
                file.unlink(missing_ok=True)
            else:
                remaining_bytes -= size


def _strip_unused_capacity(entry: Any) -> Any:
    """Return a layer's cache without the positions that `KVCache` preallocates."""
    kv_cache_type = import_model_module("cache").KVCache
    if type(entry) is not kv_cache_type:
        return entry
    (keys, values, length), trimmed = entry.state, kv_cache_type()
    trimmed.state = keys[..., :length, :], values[..., :length, :], length
    return trimmed


def _list_files_by_mtime(folder: Path) -> dict[Path, int]:
    """Map cache files to their sizes, oldest first, tolerating concurrent deletion."""
    files = []
    for file in folder.rglob(f"*{_SUFFIX}"):
        with suppress(FileNotFoundError):
            stat = file.stat()
            files.append((stat.st_mtime_ns, file, stat.st_size))
    return {file: size for _, file, size in sorted(files)}


def _fingerprint_model(model: Path, compute_mode: str) -> str:
    """Hash what determines KV values: model file metadata, library versions and the compute mode."""
    file_stats = [(file.name, file.stat().st_size, file.stat().st_mtime_ns) for file in sorted(model.glob("*.*"))]
    libraries = [version(name) for name in ("mlx", "mlx-lm")]
    if may_need_correction(load_optional_model_json(model, "config.json")):
        libraries.append(_CORRECTIONS_VERSION)
    return hashlib.sha256(json.dumps([file_stats, libraries, compute_mode]).encode()).hexdigest()[:32]
