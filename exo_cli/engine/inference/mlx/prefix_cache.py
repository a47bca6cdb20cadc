"""KV cache management: the memory budget, an LRU prefix cache, and its persistence across runner restarts."""

import hashlib
import itertools
import json
import os
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from importlib.metadata import version
from pathlib import Path
from typing import Any

from exo_cli.engine.inference.mlx.kv_cache import PromptCache
from exo_cli.engine.inference.mlx.model_runner import ModelRunner
from exo_cli.engine.inference.mlx.request import Request
from exo_cli.engine.inference.mlx_lm_imports import import_model_module
from exo_cli.engine.system.files import atomic_path

MIN_PREFIX_TOKENS = 8
"""Shorter prefixes are faster to recompute than to copy."""


@dataclass(frozen=True, slots=True)
class _PrefixEntry:
    tokens: list[int]
    size_bytes: int
    is_trimmable: bool


class PrefixIndex:
    """A size-limited LRU index from token prefixes to cache IDs. The caller frees evicted caches."""

    def __init__(self, limit_bytes: int) -> None:
        self._limit_bytes = limit_bytes
        self._entries: dict[int, _PrefixEntry] = {}

    @property
    def size_bytes(self) -> int:
        """Total size of the indexed caches."""
        return sum(entry.size_bytes for entry in self._entries.values())

    def find_longest(self, tokens: list[int]) -> tuple[int, int]:
        """Return (cache ID, length) of the longest usable prefix, or (0, 0) on a miss.

        At least one token is left to prefill, because sampling needs its logits.
        """
        best, longest = 0, MIN_PREFIX_TOKENS - 1
        for cache_id, entry in self._entries.items():
            length = min(common_prefix_length(entry.tokens, tokens), len(tokens) - 1)
            if length > longest and (entry.is_trimmable or length == len(entry.tokens)):
                best, longest = cache_id, length
        if best == 0:
            return 0, 0
        self._entries[best] = self._entries.pop(best)
        return best, longest

    def add(self, cache_id: int, tokens: list[int], size_bytes: int, *, is_trimmable: bool) -> list[int]:
        """Index a cache and return the IDs it supersedes or evicts, which may include its own."""
        superseded = [
            old_id
            for old_id, entry in self._entries.items()
            if len(entry.tokens) <= len(tokens)
            and is_trimmable
            and common_prefix_length(entry.tokens, tokens) == len(entry.tokens)
        ]
        for old_id in superseded:
            del self._entries[old_id]
        self._entries[cache_id] = _PrefixEntry(tokens, size_bytes, is_trimmable)
        return [*superseded, *self.evict_to(self._limit_bytes)]

    def evict_to(self, limit_bytes: int) -> list[int]:
        """Evict least recently used entries down to `limit_bytes` and return their IDs."""
        evicted: list[int] = []
        total_bytes = self.size_bytes
        while total_bytes > max(0, limit_bytes):
            oldest = next(iter(self._entries))
            total_bytes -= self._entries.pop(oldest).size_bytes
            evicted.append(oldest)
        return evicted

    def most_recent_first(self) -> list[tuple[int, list[int]]]:
        """List (cache ID, tokens) pairs, most recently used first."""
        return [(cache_id, entry.tokens) for cache_id, entry in reversed(self._entries.items())]

    def clear(self) -> None:
        """Remove all entries."""
        self._entries.clear()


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
_TEMP_SUFFIX = ".draft"
_MTIME_STEP_NANOSECONDS = 1_000
"""File mtimes encode LRU order. The step is small so that new files never appear older than earlier saves."""


class DiskPrefixCache:
    """Persists one model's prefix cache, one file per prefix, under an LRU size limit shared by all models.

    The directory is private to the user because the files reveal conversations. Unreadable files count as misses.
    """

    def __init__(self, folder: Path, model: Path, compute_mode: str, limit_bytes: int) -> None:
        """Key the cache by the model's files, the library versions and `compute_mode`."""
        self._folder, self._limit_bytes = folder, limit_bytes
        self._model_cache_dir = folder / _fingerprint_model(model, compute_mode)

    def read(self) -> Iterator[tuple[list[int], PromptCache]]:
        """Yield (tokens, lazily loaded cache) pairs, least recently used first."""
        for file in _list_files_by_mtime(self._model_cache_dir):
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
    return hashlib.sha256(json.dumps([file_stats, libraries, compute_mode]).encode()).hexdigest()[:32]


CACHE_GROWTH_TOKENS = 256
"""The allocation step of mlx-lm's KV caches."""


class KVCacheManager:
    """Allocates KV caches to requests and reuses prefixes, evicting them when running requests need the memory.

    `cache_bytes` is the reserved budget, enough for `context_tokens` positions. `available_bytes` returns the machine's
    currently available memory.
    """

    def __init__(
        self, model_runner: ModelRunner, context_tokens: int, cache_bytes: int, available_bytes: Callable[[], int]
    ) -> None:
        self._model_runner, self._available_bytes = model_runner, available_bytes
        self._context_tokens, self._cache_bytes = context_tokens, cache_bytes
        self._prefixes = PrefixIndex(cache_bytes)
        self._cache_ids = itertools.count(1)
        self.supports_batched_prefill = model_runner.kv_caches.supports_batched_prefill()

    def next_cache_id(self) -> int:
        """Return an unused cache ID."""
        return next(self._cache_ids)

    def count_uncached_tokens(self, request: Request) -> int:
        """Count the request's tokens that the prefix cache does not cover."""
        return len(request.tokens) - self._prefixes.find_longest(request.tokens)[1]

    def allocate(self, requests: list[Request]) -> None:
        """Allocate one cache for a prefill batch, seeding each row from the prefix cache.

        All rows must prefill the same length, so some recompute cached tokens and short prompts are left-padded.
        """
        cache_id = self.next_cache_id()
        matches = [self._prefixes.find_longest(request.tokens) for request in requests]
        longest = max(
            len(request.tokens) - prefix_length for request, (_, prefix_length) in zip(requests, matches, strict=True)
        )
        for request, (source, _) in zip(requests, matches, strict=True):
            length = len(request.tokens)
            request.cache_id, request.num_computed_tokens = cache_id, max(0, length - longest)
            request.cached_tokens = min(request.num_computed_tokens, len(request.prompt))
            self._model_runner.fork(
                cache_id, source if request.num_computed_tokens else 0, request.num_computed_tokens or longest - length
            )

    def release(self, request: Request) -> None:
        """Move the request's KV cache into the prefix cache."""
        if request.cache_id:
            self._cache_prefix(request.cache_id, request.tokens[: request.num_computed_tokens])
            request.cache_id = 0

    def count_reusable_tokens(self, request: Request, prefilling: Request) -> int:
        """Count the prefill tokens that `request` saves by waiting for `prefilling` to finish its prompt."""
        prefix_length = common_prefix_length(request.tokens, prefilling.tokens)
        return (
            prefix_length + self.count_uncached_tokens(request) - len(request.tokens)
            if prefix_length >= MIN_PREFIX_TOKENS
            else 0
        )

    def snapshot_prompt(self, request: Request, waiting: Iterable[Request]) -> None:
        """Cache the prompt now if its KV cache cannot be trimmed later or a waiting request shares a prefix."""
        if not self._model_runner.kv_caches.is_trimmable(request.cache_id) or any(
            self.count_reusable_tokens(other, request) > 0 for other in waiting
        ):
            snapshot_id = self.next_cache_id()
            self._model_runner.fork(snapshot_id, request.cache_id, request.num_computed_tokens)
            self._cache_prefix(snapshot_id, request.tokens[: request.num_computed_tokens])

    def can_admit(self, request: Request, others: Iterable[Request]) -> bool:
        """Whether `request` fits alongside `others`, after evicting prefixes. A lone request always fits."""
        lengths = [len(candidate.tokens) for candidate in (request, *others)]
        return len(lengths) == 1 or self.ensure_capacity(lengths)

    def ensure_capacity(self, lengths: list[int]) -> bool:
        """Evict prefixes to let rows of these lengths grow, padded to the longest. Return whether they fit."""
        positions = (max(lengths) + CACHE_GROWTH_TOKENS) * len(lengths)
        required_bytes = positions * self._cache_bytes // self._context_tokens
        self._free_caches(self._prefixes.evict_to(self._cache_bytes - required_bytes))
        return required_bytes <= self._cache_bytes or required_bytes - self._cache_bytes < self._available_bytes() // 2

    def drop(self, request: Request) -> None:
        """Free the request's KV cache without caching its prefix."""
        self._free_caches([request.cache_id])

    def restore(self, disk_cache: DiskPrefixCache) -> None:
        """Load the prefixes that an earlier runner saved."""
        for tokens, cache in disk_cache.read():
            cache_id = self.next_cache_id()
            self._model_runner.kv_caches.put(cache_id, cache)
            self._cache_prefix(cache_id, tokens)

    def save(self, disk_cache: DiskPrefixCache) -> None:
        """Write the prefix cache to disk."""
        disk_cache.write(
            (tokens, self._model_runner.kv_caches.get(cache_id))
            for cache_id, tokens in self._prefixes.most_recent_first()
        )

    def clear(self) -> None:
        """Free all caches, including those of running requests."""
        self._prefixes.clear()
        self._model_runner.clear()

    def _cache_prefix(self, cache_id: int, tokens: list[int]) -> None:
        kv_caches = self._model_runner.kv_caches
        self._free_caches(
            self._prefixes.add(
                cache_id, tokens, kv_caches.cache_bytes(cache_id), is_trimmable=kv_caches.is_trimmable(cache_id)
            )
        )

    def _free_caches(self, cache_ids: Iterable[int]) -> None:
        for cache_id in cache_ids:
            self._model_runner.drop(cache_id)
