"""What is remembered of requests, while they are at work and after: within what memory, and who may begin with it.

It knows numbers of caches (see `rows`) and how large they get; `prefixes` decides what is worth keeping. What is kept
of requests that are over always makes way for those at work.

What a model has read of conversations, on disk from the end of one runner to the start of the next.

One file a conversation, named after its tokens, in a folder that only this user can enter: whoever reads such a file
can tell what was said. Files of a model whose weights or libraries have changed are never read again; whatever was used
last is kept, of all models together, within a limit of bytes. A file that cannot be read is nothing but missing.

Which requests that are over begin like a new one, so that what is the same is not read again.

It knows tokens, numbers of caches (see `rows`) and their bytes, and decides what is kept: what was used last, within
a limit of bytes. It computes nothing; forgetting is for whoever it names the numbers to.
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

from exo_cli.engine.inference.mlx.kv_cache import Cache
from exo_cli.engine.inference.mlx.model_runner import Forward
from exo_cli.engine.inference.mlx.request import Request
from exo_cli.engine.inference.mlx_lm_imports import model_module
from exo_cli.engine.system.files import atomic_path

LEAST_TOKENS = 8
"""Less in common is read again sooner than it is copied."""


@dataclass(frozen=True, slots=True)
class _Entry:
    tokens: list[int]
    size_bytes: int
    trims: bool


class Prefixes:
    """What is kept, the one used last at the end."""

    def __init__(self, limit_bytes: int) -> None:
        """Keep no more than `limit_bytes`."""
        self._limit_bytes = limit_bytes
        self._entries: dict[int, _Entry] = {}

    @property
    def size_bytes(self) -> int:
        """What all of it holds."""
        return sum(entry.size_bytes for entry in self._entries.values())

    def find(self, tokens: list[int]) -> tuple[int, int]:
        """(number, length) of the longest beginning that is known; (0, 0) if there is none worth it.

        At least one token is left to be read: without it there is nothing to tell the next one from.
        """
        best, longest = 0, LEAST_TOKENS - 1
        for number, entry in self._entries.items():
            length = min(common(entry.tokens, tokens), len(tokens) - 1)
            if length > longest and (entry.trims or length == len(entry.tokens)):
                best, longest = number, length
        if best == 0:
            return 0, 0
        self._entries[best] = self._entries.pop(best)
        return best, longest

    def add(self, number: int, tokens: list[int], size_bytes: int, *, trims: bool) -> list[int]:
        """Keep one more; the numbers that are to be forgotten for it, itself perhaps among them."""
        covered = [
            old
            for old, entry in self._entries.items()
            if len(entry.tokens) <= len(tokens) and trims and common(entry.tokens, tokens) == len(entry.tokens)
        ]
        for old in covered:
            del self._entries[old]
        self._entries[number] = _Entry(tokens, size_bytes, trims)
        return [*covered, *self.shrink(self._limit_bytes)]

    def shrink(self, limit_bytes: int) -> list[int]:
        """Hold no more than so much; the numbers that are to be forgotten."""
        gone: list[int] = []
        held = self.size_bytes
        while held > max(0, limit_bytes):
            oldest = next(iter(self._entries))
            held -= self._entries.pop(oldest).size_bytes
            gone.append(oldest)
        return gone

    def latest(self) -> list[tuple[int, list[int]]]:
        """(number, tokens) of each, what was used last first."""
        return [(number, entry.tokens) for number, entry in reversed(self._entries.items())]

    def clear(self) -> None:
        """Know nothing any more."""
        self._entries.clear()


def common(one: Sequence[int], other: Sequence[int]) -> int:
    """How many tokens at the beginning are the same."""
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
"""Which of two was used later shows in the times of their files: so little that none seems older than earlier ones."""


class Saved:
    """The files of one model in `folder`, which those of other models share."""

    def __init__(self, folder: Path, model: Path, how: str, limit_bytes: int) -> None:
        """`how` says in which numbers the model computes; what that or the files of `model` change is another model."""
        self._folder, self._limit_bytes = folder, limit_bytes
        self._own = folder / _identity(model, how)

    def read(self) -> Iterator[tuple[list[int], Cache]]:
        """The tokens and the cache of each, the one used last at the end. Its numbers are read when they are used."""
        for file in _by_age(self._own):
            if _DRAFT in file.name:
                continue  # Of a runner that is just ending; one that a crash has left goes by its age.
            try:
                cache, facts = model_module("cache").load_prompt_cache(str(file), return_metadata=True)
                tokens = [int(token) for token in json.loads(facts["tokens"])]
            except Exception:  # Whatever is wrong with it, it is of no use.
                file.unlink(missing_ok=True)
                continue
            yield tokens, cache

    def write(self, known: Iterable[tuple[list[int], Cache]]) -> None:
        """Keep these, the one used last first: there may be little time. The oldest of all models' make way.

        Raises:
            OSError: there is no room, or no right to write.
        """
        self._own.mkdir(mode=0o700, parents=True, exist_ok=True)
        now = time.time_ns()
        for place, (tokens, cache) in enumerate(known):
            age = now - place * _APART_NANOSECONDS
            os.utime(self._written(tokens, cache), ns=(age, age))
            self._shrink()

    def _written(self, tokens: list[int], cache: Cache) -> Path:
        words = json.dumps(tokens)
        target = self._own / (hashlib.sha256(words.encode()).hexdigest()[:32] + _SUFFIX)
        if not target.exists():
            draft = target.with_name(f"{os.getpid()}{_DRAFT}{_SUFFIX}")
            with atomic_path(target, draft):
                model_module("cache").save_prompt_cache(str(draft), list(map(_filled, cache)), {"tokens": words})
        return target

    def _shrink(self) -> None:
        left = self._limit_bytes
        for file, size in reversed(_by_age(self._folder).items()):
            if size > left:
                file.unlink(missing_ok=True)
            else:
                left -= size


def _filled(entry: Any) -> Any:
    """The same without the room for hundreds of positions more that a plain cache has."""
    plain = model_module("cache").KVCache
    if type(entry) is not plain:
        return entry
    (keys, values, length), filled = entry.state, plain()
    filled.state = keys[..., :length, :], values[..., :length, :], length
    return filled


def _by_age(folder: Path) -> dict[Path, int]:
    """All files below a folder and their bytes, the one used last at the end. Others may take some away meanwhile."""
    found = []
    for file in folder.rglob(f"*{_SUFFIX}"):
        with suppress(FileNotFoundError):
            facts = file.stat()
            found.append((facts.st_mtime_ns, file, facts.st_size))
    return {file: size for _, file, size in sorted(found)}


def _identity(model: Path, how: str) -> str:
    """A name for what determines the numbers: weights, as their files look from outside, and libraries."""
    facts = [(file.name, file.stat().st_size, file.stat().st_mtime_ns) for file in sorted(model.glob("*.*"))]
    libraries = [version(name) for name in ("mlx", "mlx-lm")]
    return hashlib.sha256(json.dumps([facts, libraries, how]).encode()).hexdigest()[:32]


GROWTH_TOKENS = 256
"""Caches grow by so many positions at a time."""


class Keeper:
    """Numbers for caches, and what lies under them.

    `cache_bytes` is what the instance was placed with for caches: of one request that fills its context of
    `context_tokens`, or of several shorter ones. `spare_bytes` tells what the machine has left now. `begins_together`:
    whether several requests can begin as rows of one cache.
    """

    def __init__(self, forward: Forward, context_tokens: int, cache_bytes: int, spare_bytes: Callable[[], int]) -> None:
        """Nothing is kept yet."""
        self._forward, self._spare_bytes = forward, spare_bytes
        self._context_tokens, self._cache_bytes = context_tokens, cache_bytes
        self._prefixes = Prefixes(cache_bytes)
        self._numbers = itertools.count(1)
        self.begins_together = forward.rows.can_begin_together()

    def number(self) -> int:
        """One that nothing lies under."""
        return next(self._numbers)

    def unread(self, request: Request) -> int:
        """How much of its prompt is not known already."""
        return len(request.tokens) - self._prefixes.find(request.tokens)[1]

    def open(self, requests: list[Request]) -> None:
        """Give new requests a cache, with as much of their prompts as is known already.

        Several are rows of one, and as much of each is left to read: some read a little of what is known again, and one
        that is shorter than that begins later.
        """
        number = self.number()
        found = [self._prefixes.find(each.tokens) for each in requests]
        longest = max(len(each.tokens) - known for each, (_, known) in zip(requests, found, strict=True))
        for each, (source, _) in zip(requests, found, strict=True):
            length = len(each.tokens)
            each.number, each.at = number, max(0, length - longest)
            each.cached_tokens = min(each.at, len(each.prompt))
            self._forward.fork(number, source if each.at else 0, each.at or longest - length)

    def close(self, request: Request) -> None:
        """Remember how this one went, for those that begin the same way."""
        if request.number:
            self._keep(request.number, request.tokens[: request.at])
            request.number = 0

    def gain(self, request: Request, reader: Request) -> int:
        """How much less of a new request there is to read when `reader` has read all of its own."""
        shared = common(request.tokens, reader.tokens)
        return shared + self.unread(request) - len(request.tokens) if shared >= LEAST_TOKENS else 0

    def note(self, request: Request, waiting: Iterable[Request]) -> None:
        """Remember it as it is now, if that cannot be had from what it will be, or somebody waits for it."""
        if not self._forward.rows.trims(request.number) or any(self.gain(each, request) > 0 for each in waiting):
            twin = self.number()
            self._forward.fork(twin, request.number, request.at)
            self._keep(twin, request.tokens[: request.at])

    def has_room(self, request: Request, others: Iterable[Request]) -> bool:
        """Whether one more may begin beside `others`. One alone always may."""
        lengths = [len(each.tokens) for each in (request, *others)]
        return len(lengths) == 1 or self.fits(lengths)

    def fits(self, lengths: list[int]) -> bool:
        """Whether rows of such lengths may go on growing. The longest is what each of them takes."""
        positions = (max(lengths) + GROWTH_TOKENS) * len(lengths)
        wanted = positions * self._cache_bytes // self._context_tokens
        self._forget(self._prefixes.shrink(self._cache_bytes - wanted))
        return wanted <= self._cache_bytes or wanted - self._cache_bytes < self._spare_bytes() // 2

    def drop(self, request: Request) -> None:
        """Forget one."""
        self._forget([request.number])

    def recall(self, saved: Saved) -> None:
        """Know what an earlier runner knew."""
        for tokens, cache in saved.read():
            number = self.number()
            self._forward.rows.put(number, cache)
            self._keep(number, tokens)

    def save(self, saved: Saved) -> None:
        """Leave what is known to a later runner."""
        saved.write((tokens, self._forward.rows.at_rest(number)) for number, tokens in self._prefixes.latest())

    def clear(self) -> None:
        """Forget everything, of everybody."""
        self._prefixes.clear()
        self._forward.clear()

    def _keep(self, number: int, tokens: list[int]) -> None:
        rows = self._forward.rows
        self._forget(self._prefixes.add(number, tokens, rows.bytes_of(number), trims=rows.trims(number)))

    def _forget(self, numbers: Iterable[int]) -> None:
        for number in numbers:
            self._forward.drop(number)
