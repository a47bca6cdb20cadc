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

from exo_cli.engine.inference.mlx.kv_cache import Cache
from exo_cli.engine.inference.mlx.model_runner import Forward
from exo_cli.engine.inference.mlx.request import Request
from exo_cli.engine.inference.mlx_lm_imports import model_module
from exo_cli.engine.system.files import atomic_path

LEAST_TOKENS = 8
"""Shorter prefixes are faster to recompute than to copy."""


@dataclass(frozen=True, slots=True)
class _Entry:
    tokens: list[int]
    size_bytes: int
    trims: bool


class Prefixes:
    """A size-limited LRU index from token prefixes to cache IDs. The caller frees evicted caches."""

    def __init__(self, limit_bytes: int) -> None:
        self._limit_bytes = limit_bytes
        self._entries: dict[int, _Entry] = {}

    @property
    def size_bytes(self) -> int:
        """Total size of the indexed caches."""
        return sum(entry.size_bytes for entry in self._entries.values())

    def find(self, tokens: list[int]) -> tuple[int, int]:
        """Return (cache ID, length) of the longest usable prefix, or (0, 0) on a miss.

        At least one token is left to prefill, because sampling needs its logits.
        """
        best, longest = 0, LEAST_TOKENS - 1
        for cache_id, entry in self._entries.items():
            length = min(common(entry.tokens, tokens), len(tokens) - 1)
            if length > longest and (entry.trims or length == len(entry.tokens)):
                best, longest = cache_id, length
        if best == 0:
            return 0, 0
        self._entries[best] = self._entries.pop(best)
        return best, longest

    def add(self, number: int, tokens: list[int], size_bytes: int, *, trims: bool) -> list[int]:
        """Index a cache and return the IDs it supersedes or evicts, which may include its own."""
        superseded = [
            old_id
            for old_id, entry in self._entries.items()
            if len(entry.tokens) <= len(tokens) and trims and common(entry.tokens, tokens) == len(entry.tokens)
        ]
        for old_id in superseded:
            del self._entries[old_id]
        self._entries[number] = _Entry(tokens, size_bytes, trims)
        return [*superseded, *self.shrink(self._limit_bytes)]

    def shrink(self, limit_bytes: int) -> list[int]:
        """Evict least recently used entries down to `limit_bytes` and return their IDs."""
        evicted: list[int] = []
        total_bytes = self.size_bytes
        while total_bytes > max(0, limit_bytes):
            oldest = next(iter(self._entries))
            total_bytes -= self._entries.pop(oldest).size_bytes
            evicted.append(oldest)
        return evicted

    def latest(self) -> list[tuple[int, list[int]]]:
        """List (cache ID, tokens) pairs, most recently used first."""
        return [(cache_id, entry.tokens) for cache_id, entry in reversed(self._entries.items())]

    def clear(self) -> None:
        """Remove all entries."""
        self._entries.clear()


def common(one: Sequence[int], other: Sequence[int]) -> int:
    """Return the number of leading tokens that two sequences share."""
    low, high = 0, min(len(one), len(other))
    # Comparing slices is far quicker than a loop over tokens.
    while low < high:
        middle = (low + high + 1) // 2
        if one[low:middle] == other[low:middle]:
            low = middle
        else:
            high = middle - 1
    return low


_SUFFIX = ".safetensors"
_DRAFT = ".draft"
_APART_NANOSECONDS = 1_000
"""File mtimes encode LRU order. The step is small so that new files never appear older than earlier saves."""


class Saved:
    """Persists one model's prefix cache, one file per prefix, under an LRU size limit shared by all models.

    The directory is private to the user because the files reveal conversations. Unreadable files count as misses.
    """

    def __init__(self, folder: Path, model: Path, how: str, limit_bytes: int) -> None:
        """Key the cache by the model's files, the library versions and `compute_mode`."""
        self._folder, self._limit_bytes = folder, limit_bytes
        self._own = folder / _identity(model, how)

    def read(self) -> Iterator[tuple[list[int], Cache]]:
        """Yield (tokens, lazily loaded cache) pairs, least recently used first."""
        for file in _by_age(self._own):
            if _DRAFT in file.name:
                continue  # Another runner is still writing it; files left by a crash are evicted by age.
            try:
                cache, metadata = model_module("cache").load_prompt_cache(str(file), return_metadata=True)
                tokens = [int(token) for token in json.loads(metadata["tokens"])]
            except Exception:  # Discard a corrupt file.
                file.unlink(missing_ok=True)
                continue
            yield tokens, cache

    def write(self, known: Iterable[tuple[list[int], Cache]]) -> None:
        """Save `entries`, given most recently used first because shutdown may be cut short.

        Raises:
            OSError: The disk is full or the directory is not writable.
        """
        self._own.mkdir(mode=0o700, parents=True, exist_ok=True)
        now = time.time_ns()
        for index, (tokens, cache) in enumerate(known):
            mtime = now - index * _APART_NANOSECONDS
            os.utime(self._written(tokens, cache), ns=(mtime, mtime))
            self._shrink()

    def _written(self, tokens: list[int], cache: Cache) -> Path:
        tokens_json = json.dumps(tokens)
        target = self._own / (hashlib.sha256(tokens_json.encode()).hexdigest()[:32] + _SUFFIX)
        if not target.exists():
            temp_path = target.with_name(f"{os.getpid()}{_DRAFT}{_SUFFIX}")
            with atomic_path(target, temp_path):
                model_module("cache").save_prompt_cache(
                    str(temp_path), list(map(_filled, cache)), {"tokens": tokens_json}
                )
        return target

    def _shrink(self) -> None:
        remaining_bytes = self._limit_bytes
        for file, size in reversed(_by_age(self._folder).items()):
            if size > remaining_bytes:
                file.unlink(missing_ok=True)
            else:
                remaining_bytes -= size


def _filled(entry: Any) -> Any:
    """Return a layer's cache without the positions that `KVCache` preallocates."""
    kv_cache_type = model_module("cache").KVCache
    if type(entry) is not kv_cache_type:
        return entry
    (keys, values, length), trimmed = entry.state, kv_cache_type()
    trimmed.state = keys[..., :length, :], values[..., :length, :], length
    return trimmed


def _by_age(folder: Path) -> dict[Path, int]:
    """Map cache files to their sizes, oldest first, tolerating concurrent deletion."""
    files = []
    for file in folder.rglob(f"*{_SUFFIX}"):
        with suppress(FileNotFoundError):
            stat = file.stat()
            files.append((stat.st_mtime_ns, file, stat.st_size))
    return {file: size for _, file, size in sorted(files)}


def _identity(model: Path, how: str) -> str:
    """Hash what determines KV values: model file metadata, library versions and the compute mode."""
    file_stats = [(file.name, file.stat().st_size, file.stat().st_mtime_ns) for file in sorted(model.glob("*.*"))]
    libraries = [version(name) for name in ("mlx", "mlx-lm")]
    return hashlib.sha256(json.dumps([file_stats, libraries, how]).encode()).hexdigest()[:32]


GROWTH_TOKENS = 256
"""The allocation step of mlx-lm's KV caches."""


class Keeper:
    """Allocates KV caches to requests and reuses prefixes, evicting them when running requests need the memory.

    `cache_bytes` is the reserved budget, enough for `context_tokens` positions. `available_bytes` returns the machine's
    currently available memory.
    """

    def __init__(self, forward: Forward, context_tokens: int, cache_bytes: int, spare_bytes: Callable[[], int]) -> None:
        self._forward, self._spare_bytes = forward, spare_bytes
        self._context_tokens, self._cache_bytes = context_tokens, cache_bytes
        self._prefixes = Prefixes(cache_bytes)
        self._numbers = itertools.count(1)
        self.begins_together = forward.rows.can_begin_together()

    def number(self) -> int:
        """Return an unused cache ID."""
        return next(self._numbers)

    def unread(self, request: Request) -> int:
        """Count the request's tokens that the prefix cache does not cover."""
        return len(request.tokens) - self._prefixes.find(request.tokens)[1]

    def open(self, requests: list[Request]) -> None:
        """Allocate one cache for a prefill batch, seeding each row from the prefix cache.

        All rows must prefill the same length, so some recompute cached tokens and short prompts are left-padded.
        """
        cache_id = self.number()
        matches = [self._prefixes.find(request.tokens) for request in requests]
        longest = max(
            len(request.tokens) - prefix_length for request, (_, prefix_length) in zip(requests, matches, strict=True)
        )
        for request, (source, _) in zip(requests, matches, strict=True):
            length = len(request.tokens)
            request.number, request.at = cache_id, max(0, length - longest)
            request.cached_tokens = min(request.at, len(request.prompt))
            self._forward.fork(cache_id, source if request.at else 0, request.at or longest - length)

    def close(self, request: Request) -> None:
        """Move the request's KV cache into the prefix cache."""
        if request.number:
            self._keep(request.number, request.tokens[: request.at])
            request.number = 0

    def gain(self, request: Request, reader: Request) -> int:
        """Count the prefill tokens that `request` saves by waiting for `prefilling` to finish its prompt."""
        prefix_length = common(request.tokens, reader.tokens)
        return prefix_length + self.unread(request) - len(request.tokens) if prefix_length >= LEAST_TOKENS else 0

    def note(self, request: Request, waiting: Iterable[Request]) -> None:
        """Cache the prompt now if its KV cache cannot be trimmed later or a waiting request shares a prefix."""
        if not self._forward.rows.trims(request.number) or any(self.gain(other, request) > 0 for other in waiting):
            snapshot_id = self.number()
            self._forward.fork(snapshot_id, request.number, request.at)
            self._keep(snapshot_id, request.tokens[: request.at])

    def has_room(self, request: Request, others: Iterable[Request]) -> bool:
        """Whether `request` fits alongside `others`, after evicting prefixes. A lone request always fits."""
        lengths = [len(candidate.tokens) for candidate in (request, *others)]
        return len(lengths) == 1 or self.fits(lengths)

    def fits(self, lengths: list[int]) -> bool:
        """Evict prefixes to let rows of these lengths grow, padded to the longest. Return whether they fit."""
        positions = (max(lengths) + GROWTH_TOKENS) * len(lengths)
        required_bytes = positions * self._cache_bytes // self._context_tokens
        self._forget(self._prefixes.shrink(self._cache_bytes - required_bytes))
        return required_bytes <= self._cache_bytes or required_bytes - self._cache_bytes < self._spare_bytes() // 2

    def drop(self, request: Request) -> None:
        """Free the request's KV cache without caching its prefix."""
        self._forget([request.number])

    def recall(self, saved: Saved) -> None:
        """Load the prefixes that an earlier runner saved."""
        for tokens, cache in saved.read():
            cache_id = self.number()
            self._forward.rows.put(cache_id, cache)
            self._keep(cache_id, tokens)

    def save(self, saved: Saved) -> None:
        """Write the prefix cache to disk."""
        saved.write((tokens, self._forward.rows.at_rest(cache_id)) for cache_id, tokens in self._prefixes.latest())

    def clear(self) -> None:
        """Free all caches, including those of running requests."""
        self._prefixes.clear()
        self._forward.clear()

    def _keep(self, number: int, tokens: list[int]) -> None:
        kv_caches = self._forward.rows
        self._forget(self._prefixes.add(number, tokens, kv_caches.bytes_of(number), trims=kv_caches.trims(number)))

    def _forget(self, numbers: Iterable[int]) -> None:
        for cache_id in numbers:
            self._forward.drop(cache_id)
