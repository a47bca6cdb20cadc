"""Preload OpenBLAS into runners in place of MLX's reference BLAS, for ten times faster CPU prefill.

This runs in the node and does not import MLX. The scipy-openblas32 wheel prefixes its symbols, so patchelf renames
those that MLX calls in a copy cached per version. The fallback is the system OpenBLAS. On macOS, MLX uses Accelerate.
The CPU kernels do not need the preload: they can call the wheel's library directly.
"""

import ctypes.util
import logging
import os
import re
import shutil
import subprocess
import sys
import sysconfig
from functools import cache
from importlib.metadata import PackageNotFoundError, version
from pathlib import Path

from exo_cli.engine.system.filesystem.files import create_once
from exo_cli.engine.system.node_options import CPU_KERNELS_ENV
from exo_cli.engine.system.software.openblas_wheel import PACKAGE, SYMBOL_PREFIX, find_wheel_library

_LOG = logging.getLogger(__name__)
_PATCHELF_TIMEOUT_SECONDS = 60
_MFD_CLOEXEC = 1
_RENAMED_SYMBOLS = (
    *(f"cblas_{kind}{routine}" for kind in "sdcz" for routine in ("gemm", "gemv", "axpy", "scal", "copy")),
    *(f"cblas_{kind}{routine}" for kind in "sd" for routine in ("dot", "ger", "nrm2")),
    "openblas_get_config",
    "openblas_get_num_threads",
    "openblas_set_num_threads",
)


def blas_environment(cache_folder: Path, threads: int) -> dict[str, str]:
    """Return the environment variables that give a runner the CPU kernels and, if possible, preload OpenBLAS."""
    if sys.platform != "linux":
        return {}
    environment = {CPU_KERNELS_ENV: "1", "OPENBLAS_NUM_THREADS": str(threads)}
    if (library := find_openblas(cache_folder)) is not None:
        existing = os.environ.get("LD_PRELOAD")
        environment["LD_PRELOAD"] = f"{library}:{existing}" if existing else str(library)
    return environment


def find_openblas(cache_folder: Path) -> Path | None:
    """Return an OpenBLAS library to preload, patching one into `cache_folder` if needed, or None."""
    if sys.platform != "linux":
        return None
    try:
        if (source := find_wheel_library()) is not None:
            library = _patch_library(source, cache_folder)
            return library if _can_preload(library) else _copy_to_memory(library)
    except (OSError, subprocess.SubprocessError, PackageNotFoundError) as error:
        _LOG.warning("cannot prepare OpenBLAS in %s: %s", cache_folder, error)  # Runners report the fallback.
    return _find_system_library()


def _patch_library(source: Path, cache_folder: Path) -> Path:
    stat = source.stat()
    target = cache_folder / f"openblas-{version(PACKAGE)}-{stat.st_size}-{int(stat.st_mtime)}" / "libopenblas.so"
    create_once(target.parent, lambda staging: _copy_with_unprefixed_symbols(source, staging, target.name))
    return target


def _can_preload(library: Path) -> bool:
    """Return whether LD_PRELOAD can name a library.

    The loader splits it at spaces and colons, expands `$`, and cannot map a file on a noexec mount.
    """
    return not re.search(r"[\s:$]", str(library)) and os.access(library, os.X_OK)


@cache
def _copy_to_memory(library: Path) -> Path:
    """Copy a library into a memfd, and return a path to it that children can load while this process lives.

    This is for a library whose own path LD_PRELOAD cannot use, such as a path with a space or on a noexec mount.
    """
    content = library.read_bytes()
    # A Python that is built for an old glibc, such as conda's, has no `os.memfd_create`.
    descriptor = ctypes.CDLL(None, use_errno=True).memfd_create(os.fsencode(library.name), _MFD_CLOEXEC)
    if descriptor < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    with open(descriptor, "wb", closefd=False) as copy:
        copy.write(content)
    return Path(f"/proc/{os.getpid()}/fd/{descriptor}")


def _copy_with_unprefixed_symbols(source: Path, staging: Path, name: str) -> None:
    """Copy the library to `staging/name`, and remove the wheel's prefix from the symbols that MLX calls."""
    if (patchelf := _find_patchelf()) is None:
        raise FileNotFoundError("patchelf is not installed")
    staging.mkdir()
    copy = staging / name
    rename_map = staging / "names"
    shutil.copyfile(source, copy)
    rename_map.write_text("".join(f"{SYMBOL_PREFIX}{symbol} {symbol}\n" for symbol in _RENAMED_SYMBOLS))
    # Also change the soname, or the loader would treat the copy and the original as one library.
    for option in (("--rename-dynamic-symbols", str(rename_map)), ("--set-soname", name)):
        subprocess.run([patchelf, *option, copy], check=True, capture_output=True, timeout=_PATCHELF_TIMEOUT_SECONDS)
    copy.chmod(0o755)


def _find_patchelf() -> Path | None:
    bundled = Path(sysconfig.get_path("scripts")) / "patchelf"
    path = str(bundled) if bundled.is_file() else shutil.which("patchelf")
    return Path(path) if path else None


def _find_system_library() -> Path | None:
    """Return the soname of the system OpenBLAS, whose symbols need no renaming, or None."""
    name = ctypes.util.find_library("openblas")
    return Path(name) if name else None
