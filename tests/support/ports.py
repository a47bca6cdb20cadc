"""Loopback ports for tests.

A port is not reserved: a node binds it later, and again after a restart. The workers of a run therefore draw from
separate parts of the range, which is rotated for each run and stays below the ephemeral ports.
"""

import os
import socket
import zlib
from contextlib import suppress
from itertools import cycle, islice

_BLOCKS = range(12000, 32000, 4)


def _first_block() -> int:
    run_id = os.environ.get("PYTEST_XDIST_TESTRUNUID", str(os.getpid()))
    worker = int(os.environ.get("PYTEST_XDIST_WORKER", "gw0").removeprefix("gw"))
    n_workers = int(os.environ.get("PYTEST_XDIST_WORKER_COUNT", "1"))
    return (zlib.crc32(run_id.encode()) + worker * len(_BLOCKS) // n_workers) % len(_BLOCKS)


_NEXT_BLOCKS = islice(cycle(_BLOCKS), _first_block(), None)


def free_port() -> int:
    """Return the first of four consecutive free ports. Each call returns a different block."""
    for port in islice(_NEXT_BLOCKS, len(_BLOCKS)):
        with suppress(OSError):
            for number in range(port, port + _BLOCKS.step):
                with socket.socket() as probe:
                    probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
                    probe.bind(("127.0.0.1", number))
            return port
    raise AssertionError("no free ports")
