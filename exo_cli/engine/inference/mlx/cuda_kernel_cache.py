"""The folder in which MLX keeps the CUDA kernels that it compiles at run time.

MLX's default is in the shared temporary folder. Its files hold machine code, but their names omit the card. It also
writes them in place and loads them unchecked, so a process that is killed at the wrong moment breaks all later ones.
"""

import os
import struct
from contextlib import suppress
from pathlib import Path

from exo_cli.engine.system.home.paths import KERNEL_CACHE_VARIABLE, find_paths

_FOLDER_ENV = "MLX_PTX_CACHE_DIR"
_ELF_HEADER = struct.Struct("<4s28xQQ6xHHHH2x")


def configure_kernel_cache(build: str, card: str) -> None:
    """Give this build of MLX a private folder for this card, unless the user has chosen one. Drop damaged kernels."""
    if _FOLDER_ENV in os.environ:
        return
    root = Path(find_paths().kernel_cache_environment()[KERNEL_CACHE_VARIABLE])
    folder = root / f"{build}-{card}"
    try:
        root.mkdir(mode=0o700, parents=True, exist_ok=True)
        folder.mkdir(mode=0o700, exist_ok=True)
        for file in folder.rglob("*.ptx"):
            with suppress(FileNotFoundError):  # Another runner has removed it.
                if not _is_complete(file):
                    file.unlink()
    except OSError:
        os.environ[_FOLDER_ENV] = ""  # MLX then keeps no kernels on disk.
    else:
        os.environ[_FOLDER_ENV] = str(folder)


def _is_complete(file: Path) -> bool:
    """Return whether a kernel has its whole cubin, its symbol names and its source, which MLX writes in that order."""
    companions = (file.with_suffix(".txt"), file.with_suffix(".cu"))
    if not all(each.is_file() and each.stat().st_size for each in companions):
        return False
    with file.open("rb") as stream:
        header = stream.read(_ELF_HEADER.size)
    if len(header) < _ELF_HEADER.size:
        return False
    magic, segments_at, sections_at, segment_bytes, n_segments, section_bytes, n_sections = _ELF_HEADER.unpack(header)
    # A cubin is an ELF file that ends with these two tables.
    end = max(segments_at + n_segments * segment_bytes, sections_at + n_sections * section_bytes)
    return bool(magic == b"\x7fELF" and end <= file.stat().st_size)
