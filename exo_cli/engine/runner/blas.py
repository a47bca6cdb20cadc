"""Preload OpenBLAS into runners in place of MLX's reference BLAS, for ten times faster CPU prefill.

This runs in the node and does not import MLX. The scipy-openblas32 wheel prefixes its symbols, so patchelf renames
those that MLX calls in a copy cached per version. The fallback is the system OpenBLAS. On macOS, MLX uses Accelerate.
"""

import ctypes.util
import os
import shutil
import subprocess
import sys
import sysconfig
from importlib.metadata import PackageNotFoundError, version
from importlib.util import find_spec
from pathlib import Path

from exo_cli.engine.system.files import create_once

_PREFIX = "scipy_"
_PACKAGE = "scipy_openblas32"
_PATCHELF_TIMEOUT_SECONDS = 60
_RENAMED_SYMBOLS = (
    *(f"cblas_{kind}{routine}" for kind in "sdcz" for routine in ("gemm", "gemv", "axpy", "scal", "copy")),
    *(f"cblas_{kind}{routine}" for kind in "sd" for routine in ("dot", "ger", "nrm2")),
    "openblas_get_config",
    "openblas_get_num_threads",
    "openblas_set_num_threads",
)


def blas_environment(cache_folder: Path, threads: int) -> dict[str, str]:
    """Return the environment variables that preload OpenBLAS into a runner; empty if it is unavailable."""
    library = find_openblas(cache_folder)
    if library is None:
        return {}
    existing = os.environ.get("LD_PRELOAD")
    preload = f"{library}:{existing}" if existing else str(library)
    return {"LD_PRELOAD": preload, "OPENBLAS_NUM_THREADS": str(threads)}


def find_openblas(cache_folder: Path) -> Path | None:
    """Return an OpenBLAS library to preload, patching one into `cache_folder` if needed, or None."""
    if sys.platform != "linux":
        return None
    try:
        return _patched_wheel_library(cache_folder) or _find_system_library()
    except (OSError, subprocess.SubprocessError):
        # An unusable wheel only costs speed, so it is not an error.
        return _find_system_library()


def _patched_wheel_library(cache_folder: Path) -> Path | None:
    source, patchelf = _find_wheel_library(), _find_patchelf()
    if source is None or patchelf is None:
        return None
    stat = source.stat()
    target = cache_folder / f"openblas-{version(_PACKAGE)}-{stat.st_size}-{int(stat.st_mtime)}" / "libopenblas.so"
    create_once(target.parent, lambda staging: _copy_with_unprefixed_symbols(source, staging, target.name, patchelf))
    return target


def _copy_with_unprefixed_symbols(source: Path, staging: Path, name: str, patchelf: Path) -> None:
    staging.mkdir()
    copy, names = staging / name, staging / "names"
    shutil.copyfile(source, copy)
    names.write_text("".join(f"{_PREFIX}{symbol} {symbol}\n" for symbol in _RENAMED_SYMBOLS))
    # Also change the soname, or the loader would treat the copy and the original as one library.
    for option in (("--rename-dynamic-symbols", str(names)), ("--set-soname", name)):
        subprocess.run([patchelf, *option, copy], check=True, capture_output=True, timeout=_PATCHELF_TIMEOUT_SECONDS)
    copy.chmod(0o755)


def _find_wheel_library() -> Path | None:
    try:
        spec = find_spec(_PACKAGE)
        version(_PACKAGE)
    except (PackageNotFoundError, ValueError):
        return None
    if spec is None or spec.origin is None:
        return None
    libraries = sorted((Path(spec.origin).parent / "lib").glob("lib*openblas*.so*"))
    return libraries[0] if libraries else None


def _find_patchelf() -> Path | None:
    bundled = Path(sysconfig.get_path("scripts")) / "patchelf"
    path = str(bundled) if bundled.is_file() else shutil.which("patchelf")
    return Path(path) if path else None


def _find_system_library() -> Path | None:
    """Return the soname of the system OpenBLAS, whose symbols need no renaming, or None."""
    name = ctypes.util.find_library("openblas")
    return Path(name) if name else None
