"""Interleave a runner's memory across NUMA nodes, as `numactl --interleave` does.

One thread loads the weights, so they would fill its node, and all threads would share that node's memory bandwidth.
"""

import ctypes
import os
import platform
import sys
from collections.abc import Sequence
from pathlib import Path

from exo_cli.engine.system.machine.cpu_threads import read_id_list
from exo_cli.engine.system.machine.resources import ROOT, allowed_cpus

_MPOL_DEFAULT, _MPOL_INTERLEAVE, _MPOL_MF_MOVE = 0, 3, 2
_MAX_NODES = 1024
_SYSCALLS = {
    "x86_64": {"set_mempolicy": 238, "get_mempolicy": 239, "move_pages": 279},
    "aarch64": {"set_mempolicy": 237, "get_mempolicy": 236, "move_pages": 239},
}
"""libc has no wrappers for these."""


def list_numa_nodes(root: Path = ROOT) -> list[int]:
    """Return the NUMA nodes that have memory and a CPU on which this process may run."""
    folder = root / "sys/devices/system/node"
    cpus = allowed_cpus()
    nodes = sorted(read_id_list(folder / "has_memory"))
    return [node for node in nodes if cpus & read_id_list(folder / f"node{node}/cpulist")]


def interleave_memory(root: Path = ROOT) -> None:
    """Interleave the future allocations of this thread, and of threads and children it starts, across NUMA nodes.

    Do nothing if there is only one node, or if the thread already has a memory policy.
    """
    nodes = list_numa_nodes(root)
    if len(nodes) < 2:
        return
    try:
        mode, _ = _read_policy()
        if mode == _MPOL_DEFAULT:
            mask = sum(1 << node for node in nodes).to_bytes(_MAX_NODES // 8, "little")
            _call("set_mempolicy", _MPOL_INTERLEAVE, mask, _MAX_NODES)
    except OSError as error:
        sys.stderr.write(f"note: memory is not interleaved across {len(nodes)} NUMA nodes: {error.strerror}\n")


def spread_pages(addresses: Sequence[int]) -> None:
    """Move the pages at `addresses` to the NUMA nodes round-robin, if this thread's memory policy is to interleave."""
    try:
        mode, nodes = _read_policy()
    except OSError:
        return  # On a machine with several nodes, `interleave_memory` has already reported this error.
    if mode != _MPOL_INTERLEAVE:
        return
    count = len(addresses)
    pages = (ctypes.c_void_p * count)(*addresses)
    statuses = (ctypes.c_int * count)()
    target_nodes = (ctypes.c_int * count)(*(nodes[index % len(nodes)] for index in range(count)))
    try:
        _call("move_pages", 0, count, pages, target_nodes, statuses, _MPOL_MF_MOVE)  # PID 0 is this process.
    except OSError as error:
        sys.stderr.write(f"note: huge pages are not interleaved across NUMA nodes: {error.strerror}\n")


def _read_policy() -> tuple[int, list[int]]:
    """Return this thread's memory policy and its nodes. Raises OSError."""
    mode = ctypes.c_int()
    mask = ctypes.create_string_buffer(_MAX_NODES // 8)
    _call("get_mempolicy", ctypes.byref(mode), mask, _MAX_NODES, 0, 0)
    bits = int.from_bytes(mask.raw, "little")
    return mode.value, [node for node in range(bits.bit_length()) if bits >> node & 1]


def _call(name: str, *arguments: object) -> None:
    """Make a Linux system call by name. Raises OSError."""
    numbers = _SYSCALLS.get(platform.machine())
    if platform.system() != "Linux" or numbers is None:
        raise OSError(0, "unsupported platform")
    c_arguments = [ctypes.c_long(value) if isinstance(value, int) else value for value in (numbers[name], *arguments)]
    if ctypes.CDLL(None, use_errno=True).syscall(*c_arguments) < 0:
        code = ctypes.get_errno()
        raise OSError(code, os.strerror(code))
