"""Disconnecting unauthenticated peers that have exhausted the node's file descriptors."""

import os
import resource
import socket
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager

import pytest

from exo_cli.engine.net import handshakes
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


def test_oldest_pending_handshakes_over_the_limit_are_closed_and_logged_once(monkeypatch, caplog) -> None:
    monkeypatch.setattr(handshakes, "MAX_PENDING_HANDSHAKES", 2)
    with socket.create_server(("127.0.0.1", 0)) as listener, ExitStack() as stack:
        reaper, clients, accepted = HandshakeReaper([listener.getsockname()[1]]), [], []
        for n in range(6):
            clients.append(stack.enter_context(socket.create_connection(listener.getsockname(), timeout=30)))
            accepted.append(stack.enter_context(listener.accept()[0]))
            authenticated_port = clients[0].getsockname()[1]
            assert reaper.reap([authenticated_port], n / 10) == (n > 2)
            if n > 2:
                assert clients[n - 2].recv(1) == b""
                accepted[n - 2].close()
    assert caplog.text.count("closing connections from 127.0.0.1") == 1


def test_busy_host_does_not_displace_another_hosts_handshake() -> None:
    crowd = [(7101, "10.0.0.9", port) for port in range(handshakes.MAX_PENDING_HANDSHAKES + 2)]
    assert sorted(handshakes._select_excess([(7101, "10.0.0.2", 1), *crowd])) == crowd[:3]
