"""Linux calls that give a forked process what it would have got from its real parent and from exec."""

import ctypes
import os
import platform
import resource
import struct
import sys
from contextlib import contextmanager
from pathlib import Path

_LIBC = ctypes.CDLL(None, use_errno=True)
_PR_SET_MM, _PR_SET_MM_MAP, _PR_SET_MM_MAP_SIZE = 35, 14, 15
_PR_SET_CHILD_SUBREAPER = 36
_MM_MAP = struct.Struct("12QIi")
"""`struct prctl_mm_map`: eleven addresses, the auxiliary vector and its size, and the executable's descriptor."""
_command_line_buffers = []


def _check(result):
    if result != 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))


def _prctl(option, *arguments):
    padded = (*arguments, 0, 0, 0)[:4]
    return _LIBC.prctl(option, *(ctypes.c_ulong(each) if isinstance(each, int) else each for each in padded))


def can_set_command_line():
    """Return whether `set_command_line` works. It needs CONFIG_CHECKPOINT_RESTORE, but no privilege."""
    return sys.platform == "linux" and _prctl(_PR_SET_MM, _PR_SET_MM_MAP_SIZE, ctypes.byref(ctypes.c_uint())) == 0


def set_command_line(argv, environment):
    """Set the command line and the environment that /proc reports for this process."""
    bounds = []
    for words in (argv, map("=".join, environment.items())):
        data = b"".join(os.fsencode(word) + b"\0" for word in words)
        buffer = ctypes.create_string_buffer(data)
        _command_line_buffers.append(buffer)  # The kernel keeps only the addresses.
        bounds += [ctypes.addressof(buffer), ctypes.addressof(buffer) + len(data)]
    _, _, after_name = Path("/proc/self/stat").read_bytes().rpartition(b")")
    stat = dict(enumerate(after_name.split(), 3))  # numbered as in proc(5)
    *code_and_data, heap_start, stack_start = (int(stat[field]) for field in (26, 27, 45, 46, 47, 28))
    _LIBC.sbrk.restype = ctypes.c_void_p
    heap_end = _LIBC.sbrk(ctypes.c_long(0))
    layout = _MM_MAP.pack(*code_and_data, heap_start, heap_end, stack_start, *bounds, 0, 0, -1)
    _check(_prctl(_PR_SET_MM, _PR_SET_MM_MAP, layout, len(layout)))


@contextmanager
def adopt_orphans():
    """Become the parent of every descendant that is orphaned within the block."""
    _check(_prctl(_PR_SET_CHILD_SUBREAPER, 1))
    try:
        yield
    finally:
        _check(_prctl(_PR_SET_CHILD_SUBREAPER, 0))


def copy_limits(pid):
    """Take over the CPU affinity and the resource limits of a process."""
    os.sched_setaffinity(0, os.sched_getaffinity(pid))
    for name, limit in vars(resource).items():
        if name.startswith("RLIMIT_"):
            resource.setrlimit(limit, resource.prlimit(pid, limit))


def enter_namespaces(pid):
    """Take over the network, host name, mounts and working directory of a process. This needs root."""
    directory = Path(f"/proc/{pid}/cwd").readlink()
    for name in ("net", "uts", "mnt"):
        with Path(f"/proc/{pid}/ns/{name}").open() as namespace:
            _check(_LIBC.setns(namespace.fileno(), 0))
    os.chdir(directory)
    platform._uname_cache = None  # It has the old host name.
