"""A disk cache of JIT-compiled object code, which spares each runner the seconds that LLVM takes to compile it."""

import hashlib
import os
import threading
from contextlib import suppress
from pathlib import Path

from exo_cli.engine.system.filesystem.files import atomic_write
from exo_cli.engine.system.home.paths import KERNEL_CACHE_VARIABLE

_CHECKSUM_BYTES = 32
_locks_by_key: dict[str, threading.Lock] = {}


class ObjectCacheEntry:
    """The object code for one compiler input. Without a cache directory in the environment, nothing is stored."""

    def __init__(self, *key_parts: str) -> None:
        """Identify the entry by everything that affects the code: source, compiler, options and CPU."""
        self._key = hashlib.sha256(repr(key_parts).encode()).hexdigest()

    @property
    def lock(self) -> threading.Lock:
        """The lock that this process's threads hold while they look up or fill the entry."""
        return _locks_by_key.setdefault(self._key, threading.Lock())

    def load(self) -> bytes | None:
        """Return the stored code, or None if it is missing or damaged. LLVM would crash on a damaged object."""
        return _read(self._key)

    def save(self, code: bytes) -> None:
        """Store the code. A full or read-only disk only costs another compilation."""
        if directory := os.environ.get(KERNEL_CACHE_VARIABLE):
            with suppress(OSError):
                file = Path(directory, self._key)
                file.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
                temporary = file.with_suffix(f".{os.getpid()}-{threading.get_ident()}.tmp")
                atomic_write(file, _checksum(self._key, code) + code, temporary=temporary, mode=0o600)

    def point_to(self, target: ObjectCacheEntry) -> None:
        """Store a reference to another entry instead of code, so that builds share the kernels that are equal."""
        self.save(target._key.encode())

    def follow(self) -> bytes | None:
        """Return the code that this entry points to, or None if either entry is missing or damaged."""
        target_key = self.load()
        return _read(target_key.decode()) if target_key else None


def _read(key: str) -> bytes | None:
    """Return the content of a cache file, or None if it is unreadable or fails its checksum."""
    if directory := os.environ.get(KERNEL_CACHE_VARIABLE):
        with suppress(OSError):
            data = Path(directory, key).read_bytes()
            content = data[_CHECKSUM_BYTES:]
            if data[:_CHECKSUM_BYTES] == _checksum(key, content):
                return content
    return None


def _checksum(key: str, content: bytes) -> bytes:
    return hashlib.sha256(key.encode() + content).digest()
