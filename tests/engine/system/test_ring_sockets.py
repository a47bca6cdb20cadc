"""Whom a rank accepts, and what it says when it gets no authenticated connection."""

import socket
import ssl
import threading
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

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


@pytest.fixture
def certificate(tmp_path):
    """A file with a self-signed certificate and its private key."""
    key = Ed25519PrivateKey.generate()
    name = x509.Name.from_rfc4514_string("CN=exo")
    validity = datetime(2000, 1, 1, tzinfo=UTC), datetime(9999, 1, 1, tzinfo=UTC)
    signed = x509.CertificateBuilder(name, name, key.public_key(), 1, *validity).sign(key, None)
    file = tmp_path / "certificate.pem"
    file.write_bytes(
        signed.public_bytes(Encoding.PEM) + key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
    )
    return file


def test_both_ends_get_a_fresh_session_key(listener):
    session_keys = {KEY.key}
    for _ in range(2):
        with ThreadPoolExecutor(1) as pool:
            accepting = pool.submit(ring_sockets.accept_peer, listener, "rank 0", KEY, lambda: False)
            dialed = ring_sockets.dial_peer(listener.getsockname(), "rank 1", KEY, lambda: False)
        with dialed.socket, accepting.result().socket:
            assert dialed.session_key.key == accepting.result().session_key.key
        session_keys.add(dialed.session_key.key)
    assert len(session_keys) == 3


def test_server_with_a_certificate_but_no_key_is_refused(listener, certificate, monkeypatch):
    monkeypatch.setenv("SSL_CERT_FILE", str(certificate))  # Not even one that this machine trusts.
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(certificate)
    with ThreadPoolExecutor(1) as pool:
        pool.submit(lambda: ring_sockets._shake_hands(listener.accept()[0], context, is_server=True))
        with pytest.raises(TimeoutError, match="CERTIFICATE_VERIFY_FAILED"):
            ring_sockets.dial_peer(listener.getsockname(), "rank 1", KEY, allow_attempts(1))


@pytest.mark.parametrize("has_certificate", [False, True])
def test_client_without_the_key_is_refused_and_the_wait_continues(listener, certificate, has_certificate):
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    if has_certificate:
        context.load_cert_chain(certificate)
    with ThreadPoolExecutor(1) as pool:
        accepting = pool.submit(ring_sockets.accept_peer, listener, "rank 0", KEY, lambda: False)
        with socket.create_connection(listener.getsockname(), 30) as plain, pytest.raises(ssl.SSLError):
            context.wrap_socket(plain)
        dialed = ring_sockets.dial_peer(listener.getsockname(), "rank 1", KEY, lambda: False)
    with dialed.socket, accepting.result().socket:
        assert dialed.session_key.key == accepting.result().session_key.key
