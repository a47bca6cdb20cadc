"""Probe the backends, engines and memory available on this machine."""

import sys

from exo_cli.engine.core.rdma import JACCL_BACKEND
from exo_cli.engine.inference import EngineError, available_engines
from exo_cli.engine.inference.mlx.device import (
    detect_backends,
    find_kernel_fault,
    has_jaccl,
    measure_memory_bandwidth,
    working_set_bytes,
)
from exo_cli.engine.system.machine.resources import memory_bytes


def probe_capabilities() -> dict[str, object]:
    """Return the backends, engines and memory figures that `--probe` prints.

    Raises:
        EngineError: No backend works. The message says why.
    """
    engines = available_engines()
    mlx_fault = None
    try:
        backend_names = detect_backends()
    except EngineError as error:
        if "llamacpp" not in engines:
            raise
        from exo_cli.engine.core.engines import engine_profile

        # MLX is unusable, so keep only the engines that need none of its backends.
        mlx_fault = str(error)
        backend_names = []
        engines = [name for name in engines if not engine_profile(name).backends]
    total, available = memory_bytes()
    memory: dict[str, int] = {"total_bytes": total, "available_bytes": available}
    if "mlx_metal" in backend_names:
        memory["working_set_bytes"] = working_set_bytes()
        if has_jaccl():
            backend_names.append(JACCL_BACKEND)
    if backend_names:
        memory["bytes_per_second"] = measure_memory_bandwidth()
    result: dict[str, object] = {"backends": backend_names, "engines": engines, "memory": memory, "fault": mlx_fault}
    uses_linux_cpu = sys.platform == "linux" and backend_names[:1] == ["mlx_cpu"]
    if uses_linux_cpu and (fault := find_kernel_fault()):
        result["kernel_fault"] = fault
    return result
