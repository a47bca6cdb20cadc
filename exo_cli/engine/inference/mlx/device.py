"""Detect and configure MLX backends. MLX is imported lazily, because only the runner process needs it."""

import ctypes
import os
import platform
import sys
import time
import timeit
from collections.abc import Callable
from contextlib import suppress
from functools import cache
from importlib.util import find_spec

from exo_cli.engine.inference import EngineError
from exo_cli.engine.inference.mlx.blas_symbols import find_blas_function
from exo_cli.engine.inference.mlx.cuda_kernel_cache import configure_kernel_cache
from exo_cli.engine.system.gpu.nvidia import VISIBLE_DEVICES_ENV
from exo_cli.engine.system.machine.macos_memory import keeps_weights_wired
from exo_cli.engine.system.machine.resources import memory_bytes
from exo_cli.engine.system.node_options import CPU_KERNELS_ENV, CPU_ONLY_ENV, MAX_MEMORY_ENV, MLX_CARD_ENV, emulates_gpu
from exo_cli.engine.system.software.installation import find_mlx_cuda_build

_MIN_GLIBC = (2, 35)
_BANDWIDTH_TRIALS, _GPU_READS_PER_EVAL = 5, 8
_BANDWIDTH_BYTES = 128 << 20
"""Larger than last-level caches."""
_WIRED_MARGIN_BYTES = 16 << 20
"""MLX charges the limit for its heap and for Metal's padding of small buffers, which its active memory omits."""
_MIN_WIRED_BUFFER_BYTES = 256
"""Smaller buffers come from MLX's heap."""
_CUDA_GRAPH_LIMITS = {"MLX_MAX_OPS_PER_BUFFER": "50", "MLX_MAX_MB_PER_BUFFER": "256"}
"""The kernels, and the millions of input values, in one CUDA graph: at most the two layers that a workspace holds.

The memory limit in `allocator.py` acts only between graphs, and on some cards MLX would put four layers in one.
"""
_wired_padding: list[object] = []


def configure_backend() -> None:
    """Set up CUDA's kernel cache and graphs. Make the CPU the default device if the node's `--device` says so."""
    cuda_build = find_mlx_cuda_build()
    card = os.environ.get(MLX_CARD_ENV)
    if cuda_build:
        configure_kernel_cache(cuda_build, card or "default")
        for name, value in _CUDA_GRAPH_LIMITS.items():
            os.environ.setdefault(name, value)
    if not os.environ.get(CPU_ONLY_ENV):
        return
    with suppress(ImportError, RuntimeError, OSError):  # `detect_backends` explains a broken installation.
        if cuda_build and card:
            _open_hidden_card(card)
        import mlx.core as mx

        mx.set_default_device(mx.Device(mx.cpu))


def _open_hidden_card(card: str) -> None:
    """Start CUDA on a card that the node hides, because a CUDA build of MLX allocates even the CPU's arrays with it.

    CUDA reads its variable once, so the card is hidden again for subprocesses.
    """
    os.environ[VISIBLE_DEVICES_ENV] = card
    try:
        import mlx.core as mx

        mx.array([0])
    finally:
        os.environ[VISIBLE_DEVICES_ENV] = ""


def detect_backends() -> list[str]:
    """List the working MLX backends, the default first. Raises EngineError if there are none."""
    try:
        import mlx.core as mx

        # CUDA compiles a gather at run time, so missing headers fail here instead of in the first forward pass.
        mx.eval(mx.take(mx.zeros((2,)) + 1, mx.array([1, 0])))
    except (ImportError, RuntimeError, OSError) as error:
        raise EngineError(_explain_backend_error(error), "no_backend") from error
    names = ["mlx_cpu"]
    if os.environ.get(CPU_ONLY_ENV):
        return names
    if sys.platform == "darwin" and mx.metal.is_available():
        names.insert(0, "mlx_metal")
    elif mx.cuda.is_available():
        names.insert(0, "mlx_cuda")
    elif emulates_gpu():  # Like a Mac, it shares the node's memory.
        names.insert(0, "mlx_metal")
    return names


def measure_memory_bandwidth() -> int:
    """Measure the default device's read bandwidth in bytes per second, which determines decode speed."""
    import mlx.core as mx

    if mx.default_device() == mx.Device(mx.cpu):
        # MLX's CPU reductions are limited by compute, but memchr is not. Process time excludes other processes.
        data = b"\1" * _BANDWIDTH_BYTES
        return _measure_read_rate(lambda: data.find(0), len(data), time.process_time)
    x = mx.ones(_BANDWIDTH_BYTES // 2)  # Twice the bytes, for the larger caches of graphics cards.
    mx.eval(x)

    def read_in_sequence() -> None:
        """One evaluation has a fixed cost that is about as long as one read."""
        total = mx.sum(x)
        for _ in range(_GPU_READS_PER_EVAL - 1):
            total = mx.sum(mx.depends(x, total))
        mx.eval(total)

    return _measure_read_rate(read_in_sequence, _GPU_READS_PER_EVAL * x.nbytes, time.perf_counter)


def _measure_read_rate(read: Callable[[], object], size_bytes: int, clock: Callable[[], float]) -> int:
    best_seconds = min(timeit.repeat(read, timer=clock, repeat=_BANDWIDTH_TRIALS, number=1))
    return int(size_bytes / max(best_seconds, 1e-6))


def has_jaccl() -> bool:
    """Whether MLX was built with its RDMA backend and can load the system's RDMA library."""
    import mlx.core as mx

    return mx.distributed.is_available("jaccl")


def on_gpu() -> bool:
    """Whether to take the GPU code path: 16-bit activations, lazy evaluation and no CPU kernels."""
    import mlx.core as mx

    return bool(mx.default_device() == mx.Device(mx.gpu)) or emulates_gpu()


def read_compute_capability() -> tuple[int, int] | None:
    """Return the compute capability of the default device, or None unless that is an NVIDIA card."""
    import mlx.core as mx

    info = mx.device_info()
    if "compute_capability_major" not in info:
        return None
    return int(info["compute_capability_major"]), int(info["compute_capability_minor"])


def working_set_bytes() -> int:
    """Return Metal's recommended maximum working set size, or 0 on other backends."""
    import mlx.core as mx

    return int(mx.device_info().get("max_recommended_working_set_size", memory_bytes()[0] if emulates_gpu() else 0))


def available_bytes() -> int:
    """Return how much free device memory this runner may take in addition to the memory reserved for it.

    Device memory is VRAM on CUDA, and RAM elsewhere. On Metal, the recommended working set size also limits the result.
    """
    import mlx.core as mx

    if os.environ.get(MAX_MEMORY_ENV):  # On a node with a memory cap, a runner must stay within its reservation.
        return 0
    device_info = mx.device_info()
    _, free_ram_bytes = memory_bytes()
    free_bytes = int(device_info.get("free_memory", free_ram_bytes)) + mx.get_cache_memory()  # MLX reuses its cache.
    if limit_bytes := working_set_bytes():
        return max(0, min(free_bytes, limit_bytes - mx.get_active_memory()))
    return free_bytes


def wire_weights() -> None:
    """Wire the Metal buffers that exist after a load, so that macOS does not page them out, and no later ones.

    MLX's users report kernel panics while caches and temporary buffers enter and leave the wired set. MLX wires any new
    buffer that fits under the limit, so buffers that are never freed fill what is left of the margin.
    """
    import mlx.core as mx

    if keeps_weights_wired() and working_set_bytes():
        mx.synchronize()
        mx.clear_cache()  # Freed buffers would compete with the weights for the limit.
        mx.set_wired_limit(min(mx.get_active_memory() + _WIRED_MARGIN_BYTES, working_set_bytes()))
        size_bytes = _WIRED_MARGIN_BYTES // 2
        while size_bytes >= _MIN_WIRED_BUFFER_BYTES:  # The remainder is unknown, but halving sizes fill any.
            padding = mx.zeros(size_bytes, mx.uint8)
            mx.eval(padding)
            _wired_padding.append(padding)
            size_bytes //= 2


def openblas_preloaded() -> bool:
    """Whether this process has an OpenBLAS in place of the reference BLAS that comes with mlx."""
    return sys.platform == "linux" and hasattr(ctypes.CDLL(None), "openblas_set_num_threads")


def has_cpu_kernels() -> bool:
    """Whether the JIT-compiled kernels of `exo_kernels` can be used."""
    return wants_cpu_kernels() and not on_gpu() and find_kernel_fault() is None


@cache
def wants_cpu_kernels() -> bool:
    """Whether the node started this process to compute with the CPU kernels."""
    return bool(os.environ.get(CPU_KERNELS_ENV))


@cache
def find_kernel_fault() -> str | None:
    """Return why this process cannot compile and run kernels, or None if it can."""
    if find_spec("llvmlite") is None:
        return "llvmlite is not installed"
    try:
        from exo_cli.engine.inference.mlx.kernels import check_jit

        check_jit()
    except (ImportError, OSError, RuntimeError) as error:
        return f"llvmlite does not work ({type(error).__name__}: {' '.join(str(error).split())[:200]})"
    return None


def set_blas_threads(threads: int) -> None:
    """Set the thread count of OpenBLAS, which has already read its environment variables.

    It gets one less than `threads`, because its threads spin without yielding: on two busy cores, time to first token
    was 2 to 10 s with two and 0.4 s with one.
    """
    if wants_cpu_kernels() and (function := find_blas_function("openblas_set_num_threads")):
        function(ctypes.c_int(max(1, threads - 1)))


def _explain_backend_error(error: Exception) -> str:
    """Return why MLX does not work here: an unsupported Mac, an old libc, a hidden card, or else the error itself."""
    if "no CUDA-capable device" in str(error):
        return "this build of mlx needs an NVIDIA card, even to compute on the CPU, and CUDA sees none"
    machine = platform.machine()
    release = platform.mac_ver()[0]
    macos_major = release.partition(".")[0] or 0
    if sys.platform == "darwin" and (machine != "arm64" or int(macos_major) < 14):
        return f"mlx needs a Mac with Apple silicon and macOS 14 or newer (this is {machine}, macOS {release})"
    library, version = platform.libc_ver()
    if sys.platform == "linux":
        has_recent_glibc = library == "glibc" and tuple(map(int, version.split(".")[:2])) >= _MIN_GLIBC
        if not has_recent_glibc:
            return f"mlx needs glibc 2.35 or newer (this system has {library or 'another libc'} {version})".rstrip()
    return f"mlx is unavailable ({type(error).__name__}: {error})"


def release_heap() -> None:
    """Return freed memory to the system. glibc keeps freed blocks of up to 32 MiB on its heap."""
    if malloc_trim := getattr(ctypes.CDLL(None), "malloc_trim", None):
        malloc_trim(ctypes.c_size_t(0))
