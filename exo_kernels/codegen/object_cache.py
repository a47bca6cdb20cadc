"""A disk cache of JIT-compiled object code, which spares each runner the seconds that LLVM takes to compile it."""

import hashlib
import threading
from contextlib import suppress

from exo_kernels.host import get_host

_CHECKSUM_BYTES = 32
_locks_by_key: dict[str, threading.Lock] = {}


class ObjectCacheEntry:
    """The object code for one compiler input. The host decides where it is stored, if at all."""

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
        with suppress(OSError):
            get_host().write_cache_file(self._key, _checksum(self._key, code) + code)

    def point_to(self, target: ObjectCacheEntry) -> None:
        """Store a reference to another entry instead of code, so that builds share the kernels that are equal."""
        self.save(target._key.encode())

    def follow(self) -> bytes | None:
        """Return the code that this entry points to, or None if either entry is missing or damaged."""
        target_key = self.load()
        return _read(target_key.decode()) if target_key else None


def _read(key: str) -> bytes | None:
    """Return the content of a cache file, or None if it is unreadable or fails its checksum."""
    with suppress(OSError):
        data = get_host().read_cache_file(key) or b""
        content = data[_CHECKSUM_BYTES:]
        if data[:_CHECKSUM_BYTES] == _checksum(key, content):
            return content
    return None


def _checksum(key: str, content: bytes) -> bytes:
    return hashlib.sha256(key.encode() + content).digest()
