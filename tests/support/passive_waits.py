"""Let a forked rank sleep while it waits for another, as OMP_WAIT_POLICY=passive does for llama.cpp.

Ranks poll, because each normally has a machine to itself. Parallel tests oversubscribe the cores, where a polling rank
takes CPU time from the one that it waits for. Ranks that are executed normally keep polling.
"""

import os
import socket
import struct
import sys
from contextlib import suppress
from importlib.machinery import PathFinder
from pathlib import Path

_CHANNELS_MODULE = "exo_cli.engine.inference.mlx.parallel.channels"
_POLL_SECONDS = 0.001


class _PatchingFinder:
    """Patches the channels once they are imported. Importing them earlier would load MLX into every process."""

    def find_spec(self, name, path, _target=None):
        if name != _CHANNELS_MODULE:
            return None
        spec = PathFinder.find_spec(name, path)
        execute = spec.loader.exec_module

        def execute_and_patch(module):
            execute(module)
            _patch_channels(module)

        spec.loader.exec_module = execute_and_patch
        return spec


def install():
    if sys.platform == "linux":
        sys.meta_path.insert(0, _PatchingFinder())


def _patch_channels(channels):
    init_tcp_group = channels.init_tcp_group

    def init_blocking_group(addresses, rank):
        """MLX retries `recv` and `send` without a pause. On a socket with a timeout, each call sleeps instead."""
        earlier_sockets = _list_sockets()
        group = init_tcp_group(addresses, rank)
        timeout = struct.pack("ll", 0, round(_POLL_SECONDS * 1e6))
        for fd in _list_sockets() - earlier_sockets:
            with socket.socket(fileno=os.dup(fd)) as connection:
                connection.setsockopt(socket.SOL_SOCKET, socket.SO_RCVTIMEO, timeout)
                connection.setsockopt(socket.SOL_SOCKET, socket.SO_SNDTIMEO, timeout)
                connection.setblocking(True)
        return group

    channels.init_tcp_group = init_blocking_group
    channels._CPU_SPIN_SECONDS = min(channels._CPU_SPIN_SECONDS, _POLL_SECONDS)


def _list_sockets():
    fds = set()
    for entry in Path("/proc/self/fd").iterdir():
        with suppress(OSError):
            if entry.is_socket():
                fds.add(int(entry.name))
    return fds
