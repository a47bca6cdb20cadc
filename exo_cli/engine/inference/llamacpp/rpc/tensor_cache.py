"""The weights that a rank has received, kept on disk as blocks that are named by their SHA-256.

llama.cpp's own cache skips tensors under 10 MiB, has no size limit, and trusts a file that a crash left incomplete.
"""

import fcntl
import hashlib
import os
import re
import shutil
from contextlib import suppress
from pathlib import Path

from exo_cli.engine.core.fallbacks import FallbackKind
from exo_cli.engine.inference.fallbacks import report_fallback
from exo_cli.engine.system.filesystem.files import remove_files

DIGEST_BYTES, BLOCK_BYTES = 32, 4 << 20
MAX_CACHE_BYTES = 100 << 30
_DIGEST_NAME = re.compile(r"[0-9a-f]{64}")


def digest_block(block: bytes) -> bytes:
    """Return the name of a block."""
    return hashlib.sha256(block).digest()


class TensorCache:
    """One model's folder, for the length of a load.

    All folders together take at most `max_bytes`, and at most half of the disk space that is otherwise free. To make
    room, other models go first, least recently used first. A shared lock protects the folder of a running load.
    """

    def __init__(self, root: Path, model_id: str, max_bytes: int = MAX_CACHE_BYTES) -> None:
        """Open the folder. If the disk fails, the cache reports a fallback and stores nothing."""
        self._folder = root / hashlib.sha256(model_id.encode()).hexdigest()[:16]
        self._lock: int | None = None
        self._used_by_this_load: set[str] = set()
        self._evictable: list[Path] = []
        self._room_bytes = 0
        self._has_stopped_storing = False
        try:
            self._folder.mkdir(mode=0o700, parents=True, exist_ok=True)
            self._lock = os.open(self._folder, os.O_RDONLY)
            fcntl.flock(self._lock, fcntl.LOCK_SH)
            os.utime(self._folder)  # Mark it as the most recently used.
            folders = sorted(filter(_is_model_folder, root.iterdir()), key=os.path.getmtime)
            self._evictable = [folder for folder in folders if folder != self._folder]
            used_bytes = sum(map(_count_bytes, folders))
            free_bytes_without_cache = used_bytes + shutil.disk_usage(root).free
            limit_bytes = min(max_bytes, free_bytes_without_cache // 2)
            self._room_bytes = limit_bytes - used_bytes
        except OSError as error:
            self._stop_storing(str(error))

    def list_digests(self) -> list[bytes]:
        with suppress(OSError):
            return [bytes.fromhex(file.name) for file in self._folder.iterdir() if _DIGEST_NAME.fullmatch(file.name)]
        return []

    def read(self, digest: bytes) -> bytes | None:
        """Return a block. If it is missing or damaged, delete the model's folder so that a retry works; return None."""
        self._used_by_this_load.add(digest.hex())
        with suppress(OSError):
            block = (self._folder / digest.hex()).read_bytes()
            if digest_block(block) == digest:
                return block
        with suppress(OSError):
            remove_files(self._folder, _is_block)
        return None

    def store(self, digest: bytes, block: bytes) -> None:
        """Write a block, evicting other models to make room. Once the cache is full or fails, store nothing more."""
        while self._room_bytes < len(block) and self._evictable:
            self._room_bytes += _evict(self._evictable.pop(0))
        if self._room_bytes < len(block):
            self._stop_storing("it is full")
            return
        self._write_atomically(digest, block)
        self._used_by_this_load.add(digest.hex())
        self._room_bytes -= len(block)

    def _write_atomically(self, digest: bytes, block: bytes) -> None:
        """Write a block's file. On a disk error, stop storing blocks instead of raising."""
        partial = self._folder / f"{os.getpid()}.partial"
        try:
            partial.write_bytes(block)
            partial.replace(self._folder / digest.hex())
        except OSError as error:
            self._stop_storing(str(error))  # `close` deletes the partial file.

    def _stop_storing(self, reason: str) -> None:
        report_fallback(FallbackKind.TENSOR_CACHE, f"cannot use {self._folder.parent}: {reason}")
        self._room_bytes = 0
        self._evictable = []
        self._has_stopped_storing = True

    def close(self) -> None:
        """Release the folder's lock. If storing had to stop, first delete the blocks that this load did not use."""
        if (lock := self._lock) is None:
            return
        self._lock = None
        with suppress(OSError):
            if self._has_stopped_storing:
                fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)  # It raises if another load is using the folder.
                for file in self._folder.iterdir():
                    if _is_block(file) and file.name not in self._used_by_this_load:  # Such as an earlier split's.
                        file.unlink()
        os.close(lock)


def _is_model_folder(path: Path) -> bool:
    return bool(re.fullmatch(r"[0-9a-f]{16}", path.name)) and not path.is_symlink()


def _is_block(file: Path) -> bool:
    return bool(_DIGEST_NAME.fullmatch(file.name) or re.fullmatch(r"[0-9]+\.partial", file.name))


def _count_bytes(folder: Path) -> int:
    with suppress(OSError):
        return sum(file.stat().st_size for file in folder.iterdir() if _is_block(file))
    return 0


def _evict(folder: Path) -> int:
    """Delete a model's folder unless a load is using it, and return the bytes freed."""
    with suppress(OSError):
        lock = os.open(folder, os.O_RDONLY)
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            size = _count_bytes(folder)
            remove_files(folder, _is_block)
            return size
        finally:
            os.close(lock)
    return 0
