"""What a rank says when it gets no authenticated connection."""

import socket
import ssl
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from exo_cli.engine.core.protocol.secret import Secret
from exo_cli.engine.system import ring_sockets

KEY, OTHER_KEY = Secret(b"\1" * 32), Secret(b"\2" * 32)


def allow_attempts(n_attempts):
    return iter([*[False] * n_attempts, True]).__next__


@pytest.fixture
def listener():
    with ring_sockets.listen(("127.0.0.1", 0)) as listener:
        yield listener


def test_both_ends_report_different_keys(listener):
    has_dialed = threading.Event()
    with ThreadPoolExecutor(1) as pool:
        accepting = pool.submit(ring_sockets.accept_peer, listener, "rank 0", KEY, has_dialed.is_set)
        with pytest.raises(TimeoutError) as dialing:
            ring_sockets.dial_peer(listener.getsockname(), "rank 1", OTHER_KEY, allow_attempts(3))
        has_dialed.set()
    for error in (dialing.value, accepting.exception()):
        assert "different keys" in str(error)
        assert "firewall" not in str(error)


def test_other_handshake_errors_are_quoted(listener):
    with socket.create_connection(listener.getsockname()) as plain:
        plain.sendall(b"GET / HTTP/1.1\r\n\r\n")
        with pytest.raises(TimeoutError, match=r"failed its handshake: .*SSL"):
            ring_sockets.accept_peer(listener, "rank 0", KEY, allow_attempts(2))


def test_handshake_below_tls_1_3_is_refused(listener):
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    context.maximum_version = ssl.TLSVersion.TLSv1_2
    has_dialed = threading.Event()
    with ThreadPoolExecutor(1) as pool, socket.create_connection(listener.getsockname(), 30) as plain:
        pool.submit(ring_sockets.accept_peer, listener, "rank 0", KEY, has_dialed.is_set)
        try:
            with pytest.raises(ssl.SSLError, match="protocol version"):
                context.wrap_socket(plain)
        finally:
            has_dialed.set()


def test_silence_suggests_a_firewall(listener):
    with pytest.raises(TimeoutError, match="a firewall may block TCP port"):
        ring_sockets.accept_peer(listener, "rank 0", KEY, allow_attempts(1))
