"""A disk cache of JIT-compiled object code, which spares each runner the seconds that LLVM takes to compile it."""

import hashlib
import os
import threading
from contextlib import suppress
from pathlib import Path

from exo_cli.engine.system.files import atomic_write
from exo_cli.engine.system.paths import KERNEL_CACHE_VARIABLE

_CHECKSUM_BYTES = 32


class ObjectCacheEntry:
    """The object code for one compiler input. Without a cache directory in the environment, nothing is stored."""

    def __init__(self, *key_parts: str) -> None:
        """Identify the entry by everything that affects the code: source, compiler, options and CPU."""
        self._key = hashlib.sha256(repr(key_parts).encode()).hexdigest()
        directory = os.environ.get(KERNEL_CACHE_VARIABLE)
        self._file = Path(directory, self._key) if directory else None

    def load(self) -> bytes | None:
        """Return the stored code, or None if it is missing or damaged. LLVM would crash on a damaged object."""
        if self._file is not None:
            with suppress(OSError):
                data = self._file.read_bytes()
                if data[:_CHECKSUM_BYTES] == self._checksum(code := data[_CHECKSUM_BYTES:]):
                    return code
        return None

    def save(self, code: bytes) -> None:
        """Store the code. A full or read-only disk only costs another compilation."""
        if self._file is not None:
            with suppress(OSError):
                self._file.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
                temporary = self._file.with_suffix(f".{os.getpid()}-{threading.get_ident()}.tmp")
                atomic_write(self._file, self._checksum(code) + code, temporary=temporary, mode=0o600)

    def _checksum(self, code: bytes) -> bytes:
        return hashlib.sha256(self._key.encode() + code).digest()
