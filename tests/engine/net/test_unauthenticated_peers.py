"""Disconnecting unauthenticated peers that have exhausted the node's file descriptors."""

import os
import resource
import socket
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from exo_cli.engine.net.handshakes import HANDSHAKE_TIMEOUT_SECONDS, HandshakeReaper


@contextmanager
def exhaust_file_descriptors(highest_fd: int) -> Iterator[None]:
    """Occupy every descriptor through `highest_fd` and lower the limit so that no more can be opened."""
    fds = [os.dup(0)]
    while fds[-1] < highest_fd:
        fds.append(os.dup(0))
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (fds[-1] + 1, hard))
    try:
        with pytest.raises(OSError, match="Too many open files"):
            os.dup(0)
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))
        for fd in fds:
            os.close(fd)


def test_reaper_closes_connections_without_free_descriptors() -> None:
    with (
        socket.create_server(("127.0.0.1", 0)) as listener,
        socket.create_connection(listener.getsockname()) as client,
        listener.accept()[0] as accepted,
        exhaust_file_descriptors(accepted.fileno()),
    ):
        reaper = HandshakeReaper([listener.getsockname()[1]])
        assert reaper.reap((), 0.0) == 0
        assert reaper.reap((), HANDSHAKE_TIMEOUT_SECONDS) == 1
        assert client.recv(1) == b""
