"""KV cache management: the memory budget, an LRU prefix cache, and its persistence across runner restarts.

A full-attention cache can be trimmed to any prefix. Sliding windows and recurrent states cannot, so prefill saves them
as checkpoints. A sequence can then be rewound to a checkpoint without holding its full-attention layers twice.
"""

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
from weakref import WeakKeyDictionary

from exo_cli.engine.core.placement.runtime_memory import MAX_CHECKPOINTS, CacheBudget
from exo_cli.engine.inference.mlx.kv_cache import PromptCache
from exo_cli.engine.inference.mlx.model_runner import ModelRunner
from exo_cli.engine.inference.mlx.request import Request
from exo_cli.engine.inference.mlx_lm_imports import import_model_module
from exo_cli.engine.system.files import atomic_path

MIN_PREFIX_TOKENS = 8
"""Shorter prefixes are faster to recompute than to copy."""
_SUPERSEDED_FRACTION = 0.75
"""An entry is evicted first once a request has copied this much of it."""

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

    def __init__(self, folder: Path, model: Path, compute_mode: str, limit_bytes: int) -> None:
        """Key the cache by the model's files, the library versions and `compute_mode`.

        The fast kernels start from the exact kernels' cache, but never write to it.
        """
        self._folder, self._limit_bytes = folder, limit_bytes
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
    return hashlib.sha256(json.dumps([file_stats, libraries, compute_mode]).encode()).hexdigest()[:32]


class KVCacheManager:
    """Allocates KV caches to requests and reuses prefixes, evicting them when running requests need the memory.

    Cached prefixes stay within `budget`. Concurrent requests may exceed it by half of `available_bytes()`, the free
    memory of the rank that has least.
    """

    def __init__(self, model_runner: ModelRunner, budget: CacheBudget, available_bytes: Callable[[], int]) -> None:
        self._model_runner, self._budget, self._available_bytes = model_runner, budget, available_bytes
        self.fits_workspace = budget.memory.fits_workspace
        self._prefixes = PrefixIndex()
        self._running: dict[Request, Checkpoints] = {}
        self.checkpoint_positions = WeakKeyDictionary[Request, list[int]]()
        self._checkpoint_ids: set[int] = set()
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
            self._running[request] = self._inherit_checkpoints(request, source) if request.num_computed_tokens else {}
            self._plan_checkpoints(request)
        self.evict_prefixes([len(request.tokens) for request in self._running])

    def _inherit_checkpoints(self, request: Request, source: int) -> Checkpoints:
        """Finish rewinding the request's copy of `source`, and return the checkpoints within that prefix."""
        entry, length = self._prefixes.entries[source], request.num_computed_tokens
        if not entry.is_trimmable and length < len(entry.tokens):
            self._model_runner.restore_checkpoint(request.cache_id, entry.checkpoints[length])
        if length >= _SUPERSEDED_FRACTION * len(entry.tokens):
            self._prefixes.demote(source)
        return {position: checkpoint for position, checkpoint in entry.checkpoints.items() if position <= length}

    def _plan_checkpoints(self, request: Request) -> None:
        """Thin out the request's checkpoint positions, and add the point where it leaves the cached sequences.

        That point finds shared text inside a message, such as a document followed by different questions.
        """
        if request not in self.checkpoint_positions:
            return
        branch, positions = self._prefixes.find_branch(request.tokens), list[int]()
        is_new_branch = request.num_computed_tokens < branch < len(request.tokens)
        for position in (*self.checkpoint_positions[request], branch * is_new_branch):
            if position > 0 and all(abs(position - other) >= MIN_PREFIX_TOKENS for other in (0, *positions)):
                positions.append(position)
        self.checkpoint_positions[request] = positions[:MAX_CHECKPOINTS]

    def checkpoint_if_due(self, request: Request) -> None:
        """Save a checkpoint if prefill has reached a planned position, replacing an inherited one if necessary."""
        position, checkpoints = request.num_computed_tokens, self._running[request]
        if position not in self.checkpoint_positions.get(request, ()) or position in checkpoints:
            return
        if len(checkpoints) == MAX_CHECKPOINTS:
            del checkpoints[min(checkpoints.keys() - self.checkpoint_positions[request])]
        checkpoints[position] = self.next_cache_id()
        self.evict_prefixes([len(running.tokens) for running in self._running])
        self._model_runner.save_checkpoint(checkpoints[position], request.cache_id)
        self._checkpoint_ids.add(checkpoints[position])

    def release(self, request: Request) -> None:
        """Move the request's KV cache, if it still has one, into the prefix cache."""
        checkpoints = self._running.pop(request, {})
        if request.cache_id and request.is_benchmark:
            self._free_caches([request.cache_id])
        elif request.cache_id:
            self._cache_prefix(request.cache_id, request.tokens[: request.num_computed_tokens], checkpoints)
        request.cache_id = 0
        self._free_unused_checkpoints()

    def count_reusable_tokens(self, request: Request, prefilling: Request) -> int:
        """Count the prefill tokens that `request` saves by waiting for `prefilling` to finish its prompt."""
        prefix_length = common_prefix_length(request.tokens, prefilling.tokens)
        return (
            prefix_length + self.count_uncached_tokens(request) - len(request.tokens)
            if prefix_length >= MIN_PREFIX_TOKENS
            else 0
        )

    def snapshot_prompt(self, request: Request, waiting: Iterable[Request]) -> None:
        """Cache the prompt now if its KV cache cannot be rewound later or a waiting request shares a prefix."""
        if request.is_benchmark:
            return
        checkpoints = dict(self._running[request])
        can_rewind = bool(checkpoints) or self._model_runner.kv_caches.is_trimmable(request.cache_id)
        if not can_rewind or any(self.count_reusable_tokens(other, request) > 0 for other in waiting):
            snapshot_id = self.next_cache_id()
            self._model_runner.fork(snapshot_id, request.cache_id, request.num_computed_tokens)
            self._cache_prefix(snapshot_id, request.tokens[: request.num_computed_tokens], checkpoints)

    def can_admit(self, request: Request, others: Iterable[Request]) -> bool:
        """Whether `request` fits alongside `others`, after evicting prefixes. A lone request always fits."""
        lengths = [len(candidate.tokens) for candidate in (request, *others)]
        return len(lengths) == 1 or self.ensure_capacity(lengths)

    def ensure_capacity(self, lengths: list[int]) -> bool:
        """Evict prefixes to let rows of these lengths grow, padded to the longest. Return whether they fit."""
        excess_bytes = self.evict_prefixes([max(lengths)] * len(lengths))
        return excess_bytes == 0 or excess_bytes < self._available_bytes() // 2

    def drop(self, request: Request) -> None:
        """Free the request's KV cache without caching its prefix."""
        self._free_caches([request.cache_id])
        request.cache_id = 0
        self.release(request)

    def restore(self, disk_cache: DiskPrefixCache) -> None:
        """Load the prefixes that an earlier runner saved."""
        for tokens, cache in disk_cache.read():
            cache_id = self.next_cache_id()
            self._model_runner.kv_caches.put(cache_id, cache)
            self._cache_prefix(cache_id, tokens, {})

    def save(self, disk_cache: DiskPrefixCache) -> None:
        """Write the prefix cache to disk."""
        disk_cache.write(self._export_prefixes())

    def _export_prefixes(self) -> Iterator[tuple[list[int], PromptCache]]:
        """Yield a complete cache for each entry and checkpoint, the most useful first."""
        kv_caches = self._model_runner.kv_caches
        for source, entry in reversed(self._prefixes.entries.items()):
            for position in () if entry.is_trimmable else sorted(entry.checkpoints, reverse=True):
                kv_caches.fork(cache_id := self.next_cache_id(), source, position)
                kv_caches.restore_checkpoint(cache_id, entry.checkpoints[position])
                yield entry.tokens[:position], kv_caches.get(cache_id)
                kv_caches.drop(cache_id)
            yield entry.tokens, kv_caches.get(source)

    def clear(self) -> None:
        """Free all caches, including those of running requests."""
        self._prefixes, self._running, self._checkpoint_ids = PrefixIndex(), {}, set()
        self._model_runner.clear()

    def _cache_prefix(self, cache_id: int, tokens: list[int], checkpoints: Checkpoints) -> None:
        entry = PrefixEntry(tokens, self._model_runner.kv_caches.is_trimmable(cache_id), checkpoints)
        self._free_caches(self._prefixes.add(cache_id, entry))
        self.evict_prefixes([])

    def evict_prefixes(self, running_lengths: list[int]) -> int:
        """Evict prefixes until they fit in the budget beside the running sequences. Return the remaining excess."""
        while True:
            lengths = [len(entry.tokens) for entry in self._prefixes.entries.values()]
            excess_bytes = self._budget.excess_bytes(lengths + running_lengths, len(self._used_checkpoints()))
            if not excess_bytes or not lengths:
                self._free_unused_checkpoints()
                return excess_bytes
            self._free_caches([self._prefixes.evict()])

    def _used_checkpoints(self) -> set[int]:
        owners = (*self._running.values(), *(entry.checkpoints for entry in self._prefixes.entries.values()))
        return {checkpoint for checkpoints in owners for checkpoint in checkpoints.values()}

    def _free_unused_checkpoints(self) -> None:
        unused = self._checkpoint_ids - self._used_checkpoints()
        self._checkpoint_ids -= unused
        self._free_caches(sorted(unused))

    def _free_caches(self, cache_ids: Iterable[int]) -> None:
        for cache_id in cache_ids:
            self._model_runner.drop(cache_id)
