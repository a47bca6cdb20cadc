"""Import the inference engines into the fork server, which is more than half of a tiny model's CPU time in a runner.

This applies only to the CPU build of MLX on Linux, because Metal and CUDA do not survive a fork.
"""

import os
import socket
import struct
import sys
from contextlib import suppress
from importlib import import_module, metadata
from pathlib import Path

from exo_cli.engine.inference import import_engine
from exo_cli.engine.system.node_options import CPU_KERNELS_ENV

_ENGINES = ("scripted", "llamacpp", "mlx")
_MLX_MODULES = ("loading.model_check", "parallel.pipeline", "parallel.tensor")
_ENGINE_PACKAGES = ("exo_cli.engine.inference.", "exo_kernels.")
_POLL_SECONDS = 0.001


def import_engines():
    """Import what every runner imports, without starting a thread or binding MLX to a BLAS library."""
    if sys.platform != "linux" or not any(metadata.distributions(name="mlx-cpu")):
        return
    os.environ["OPENBLAS_NUM_THREADS"] = "1"  # for NumPy's own copy
    os.environ[CPU_KERNELS_ENV] = "1"
    flags = sys.getdlopenflags()
    sys.setdlopenflags(os.RTLD_LAZY)  # MLX then finds the OpenBLAS that a runner loads later.
    import_module("mlx.core")
    sys.setdlopenflags(flags)
    for name in _ENGINES:
        import_engine(name)
    for name in _MLX_MODULES:
        import_module(f"exo_cli.engine.inference.mlx.{name}")
    assert len(list(Path("/proc/self/task").iterdir())) == 1, "an import has started a thread"
    _clear_caches()
    _make_ranks_sleep()


def _clear_caches():
    """Forget what the engines have learned from the server's environment, such as whether to use the CPU kernels."""
    modules = [module for name, module in sys.modules.items() if name.startswith(_ENGINE_PACKAGES)]
    for module in modules:
        for value in vars(module).values():
            if hasattr(type(value), "cache_clear"):
                value.cache_clear()


def _make_ranks_sleep():
    """Let a rank sleep while it waits for another, as OMP_WAIT_POLICY=passive does for llama.cpp.

    Ranks poll, because each normally has a machine to itself. Parallel tests oversubscribe the cores, where a polling
    rank takes CPU time from the one that it waits for.
    """
    from exo_cli.engine.inference.mlx.parallel import channels, ring

    ring.init_tcp_group = _init_blocking_group
    channels._CPU_SPIN_SECONDS = min(channels._CPU_SPIN_SECONDS, _POLL_SECONDS)


def _init_blocking_group(addresses, rank):
    """MLX retries `recv` and `send` without a pause. On a blocking socket with a timeout, each call sleeps instead."""
    from exo_cli.engine.inference.mlx.parallel.channels import init_tcp_group

    earlier_sockets = _list_sockets()
    group = init_tcp_group(addresses, rank)
    timeout = struct.pack("ll", 0, round(_POLL_SECONDS * 1e6))
    for fd in _list_sockets() - earlier_sockets:
        with socket.socket(fileno=os.dup(fd)) as connection:
            connection.setsockopt(socket.SOL_SOCKET, socket.SO_RCVTIMEO, timeout)
            connection.setsockopt(socket.SOL_SOCKET, socket.SO_SNDTIMEO, timeout)
            connection.setblocking(True)
    return group


def _list_sockets():
    fds = set()
    for entry in Path("/proc/self/fd").iterdir():
        with suppress(OSError):
            if entry.is_socket():
                fds.add(int(entry.name))
    return fds
