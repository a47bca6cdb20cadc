"""Loopback ports for tests, below the ephemeral ones.

A port is not bound: a node binds it later, and again after a restart. Test processes that run side by side therefore
claim their ports by locking bytes of one file, until they exit.
"""

import fcntl
import os
import socket
import zlib
from contextlib import suppress
from functools import cache
from itertools import cycle, islice

_BLOCKS = range(12000, 32000, 4)
_NEXT_BLOCKS = islice(cycle(_BLOCKS), zlib.crc32(str(os.getpid()).encode()) % len(_BLOCKS), None)


@cache
def _open_lock_file() -> int:
    """Ports belong to the machine, so the file's path does not depend on TMPDIR."""
    return os.open(f"/tmp/exo-test-ports-{os.getuid()}", os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW, 0o600)


def free_port() -> int:
    """Return the first of four consecutive free ports. Each call returns a different block."""
    lock_fd = _open_lock_file()
    for port in islice(_NEXT_BLOCKS, len(_BLOCKS)):
        with suppress(OSError):
            fcntl.lockf(lock_fd, fcntl.LOCK_EX | fcntl.LOCK_NB, _BLOCKS.step, port)
            for number in range(port, port + _BLOCKS.step):
                with socket.socket() as probe:
                    probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
                    probe.bind(("127.0.0.1", number))
            return port
    raise AssertionError("no free ports")
