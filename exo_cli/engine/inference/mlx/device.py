"""What mlx can run on here, and how much memory there is. It knows no model.

mlx is imported inside the functions: only the runner child calls them.
"""

import ctypes
import platform
import sys
import time
from functools import cache
from importlib.util import find_spec

from exo_cli.engine.inference import EngineError
from exo_cli.engine.system.installation import backend_install_command

_GLIBC_NEEDED = (2, 35)
_READS, _READ_NUMBERS = 5, 1 << 23


def backends() -> list[str]:
    """The backends that work here, the one that mlx uses by itself first."""
    try:
        import mlx.core as mx

        mx.eval(mx.zeros((1,)) + 1)
    except (ImportError, RuntimeError, OSError) as error:
        raise EngineError(_why_not(error), "no_backend") from error
    found = ["mlx_cpu"]
    if sys.platform == "darwin" and mx.metal.is_available():
        found.insert(0, "mlx_metal")
    elif mx.cuda.is_available():
        found.insert(0, "mlx_cuda")
    return found


def bytes_per_second() -> int:
    """How fast mlx reads memory where it computes, which is what decides how fast it writes tokens."""
    import mlx.core as mx

    # Of a processor its own time counts: neighbours that are busy right now are no part of the machine.
    clock = time.perf_counter if on_gpu() else time.process_time
    numbers = mx.ones(_READ_NUMBERS)
    mx.eval(numbers)
    taken: list[float] = []
    for _ in range(_READS):
        began = clock()
        mx.eval(mx.sum(numbers))
        taken.append(clock() - began)
    return int(numbers.nbytes / max(min(taken), 1e-6))


def on_gpu() -> bool:
    """Whether arrays live on a GPU by default."""
    import mlx.core as mx

    return bool(mx.default_device() == mx.Device(mx.gpu))


def working_set_bytes() -> int:
    """What Metal recommends at most; 0 where there is no such figure."""
    import mlx.core as mx

    return int(mx.device_info().get("max_recommended_working_set_size", 0))


def keep_resident() -> None:
    """Let Metal keep weights where they are; without it macOS may page out what was not used for a moment."""
    import mlx.core as mx

    if sys.platform == "darwin" and mx.metal.is_available() and working_set_bytes():
        mx.set_wired_limit(working_set_bytes())


def openblas_preloaded() -> bool:
    """Whether this process has an OpenBLAS in place of the reference BLAS that comes with mlx."""
    return _openblas("openblas_set_num_threads") is not None


@cache
def has_kernels() -> bool:
    """Whether a processor computes matrices as `products` says."""
    return not on_gpu() and openblas_preloaded() and find_spec("llvmlite") is not None


def set_blas_threads(threads: int) -> None:
    """Give the preloaded OpenBLAS, if there is one, so many threads; it read the environment before we could."""
    if function := _openblas("openblas_set_num_threads"):
        function(ctypes.c_int(threads))


def _openblas(symbol: str) -> "ctypes._NamedFuncPointer | None":
    if sys.platform != "linux":
        return None
    try:
        return ctypes.CDLL(None)[symbol]
    except AttributeError:
        return None


def _why_not(error: Exception) -> str:
    """One line: what is missing, and what to do about it."""
    machine, release = platform.machine(), platform.mac_ver()[0]
    if sys.platform == "darwin" and (machine != "arm64" or int(release.partition(".")[0] or 0) < 14):
        return f"mlx needs a Mac with Apple silicon and macOS 14 or newer (this is {machine}, macOS {release})"
    library, version = platform.libc_ver()
    if sys.platform == "linux":
        if library != "glibc" or tuple(map(int, version.split(".")[:2])) < _GLIBC_NEEDED:
            return f"mlx needs glibc 2.35 or newer (this system has {library or 'another libc'} {version})".rstrip()
        return f"mlx has no backend here ({type(error).__name__}: {error}): {backend_install_command()}"
    return f"mlx cannot be used here ({type(error).__name__}: {error})"
