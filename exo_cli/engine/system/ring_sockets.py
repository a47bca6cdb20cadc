"""Mutually authenticated TCP connections between ranks, for tensor parallelism and llama.cpp's RPC.

An all-reduce cannot afford the thread handoffs of nng, so these are plain sockets. A TLS 1.3 handshake authenticates
both ends with the hop's pre-shared key, and delivers a session key.
"""

import secrets
import socket
import ssl
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import NamedTuple

from exo_cli.engine.core.protocol.secret import SECRET_BYTES, Secret

CONNECT_SECONDS = 60.0
_HANDSHAKE_SECONDS, _RETRY_SECONDS = 10.0, 0.05
# The server's error, and the alerts that different versions of OpenSSL send the client.
_KEY_MISMATCHES = ("BINDER_DOES_NOT_VERIFY", "TLSV1_ALERT_DECRYPT_ERROR", "SSLV3_ALERT_ILLEGAL_PARAMETER")


class Connection(NamedTuple):
    """A non-blocking socket, and a fresh key that only its two ends know."""

    socket: socket.socket
    session_key: Secret


def listen(address: tuple[str, int]) -> socket.socket:
    """Open a listener on an IPv4 or IPv6 address. Raises OSError."""
    return socket.create_server(address, family=socket.AF_INET6 if ":" in address[0] else socket.AF_INET)


def connect_neighbors(
    listener: socket.socket,
    following: tuple[str, int],
    rank: int,
    size: int,
    keys: tuple[Secret, Secret],
    is_interrupted: Callable[[], bool] = lambda: False,
) -> tuple[Connection, Connection]:
    """Accept the previous rank of a ring of `size` ranks, dial the next at `following`, and return both connections.

    `keys` authenticate the incoming and the outgoing hop. A peer without the key is disconnected, and the wait
    continues. Raises OSError.
    """
    incoming_key, outgoing_key = keys
    accept = partial(accept_peer, listener, "the previous rank", incoming_key, is_interrupted)
    dial = partial(dial_peer, following, "the next rank", outgoing_key, is_interrupted)
    if size == 2:  # Both neighbors are the same rank. Sharing one connection lets TCP piggyback its ACKs on the data.
        shared = accept() if rank == 1 else dial()
        return shared, shared
    with ThreadPoolExecutor(1) as pool:
        outgoing = pool.submit(dial)
        return accept(), outgoing.result()


def accept_peer(listener: socket.socket, peer: str, key: Secret, is_interrupted: Callable[[], bool]) -> Connection:
    """Return the first connection from a holder of `key`. `peer` describes it in errors. Raises OSError."""
    listener.settimeout(_RETRY_SECONDS)
    return _connect_with_retries(listener, listener.getsockname()[:2], peer, key, is_interrupted)


def dial_peer(address: tuple[str, int], peer: str, key: Secret, is_interrupted: Callable[[], bool]) -> Connection:
    """Dial until a holder of `key` answers. `peer` describes it in errors. Raises OSError."""
    return _connect_with_retries(None, address, peer, key, is_interrupted)


def _connect_with_retries(
    listener: socket.socket | None,
    address: tuple[str, int],
    peer: str,
    key: Secret,
    is_interrupted: Callable[[], bool],
) -> Connection:
    """Accept on `listener`, or dial `address` if there is none, until a handshake succeeds. Raises TimeoutError."""
    deadline = time.monotonic() + CONNECT_SECONDS
    is_server = listener is not None
    context = _create_context(key, is_server=is_server)
    handshake_error: OSError | None = None
    while time.monotonic() < deadline and not is_interrupted():
        tcp_socket = None
        try:
            if listener:
                tcp_socket, _ = listener.accept()
            else:
                tcp_socket = socket.create_connection(address, _HANDSHAKE_SECONDS)
            return _shake_hands(tcp_socket, context, is_server=is_server)
        except OSError as error:
            # Keep the latest handshake error for the message, unless an earlier one was a key mismatch.
            failed_in_handshake = tcp_socket is not None
            if failed_in_handshake and not _is_key_mismatch(handshake_error):
                handshake_error = error
            time.sleep(0 if is_server else _RETRY_SECONDS)
    cause = _explain_failure(handshake_error, f"TCP port {address[1]} on {address[0]}")
    raise TimeoutError(f"no authenticated connection to {peer} within {CONNECT_SECONDS:g} s; {cause}")


def _is_key_mismatch(error: OSError | None) -> bool:
    return isinstance(error, ssl.SSLError) and getattr(error, "reason", None) in _KEY_MISMATCHES


def _explain_failure(handshake_error: OSError | None, port_label: str) -> str:
    """Name the likely cause of a failure to connect. `handshake_error` is None if no TCP connection was ever made."""
    if handshake_error is None:
        return f"a firewall may block {port_label}"
    if _is_key_mismatch(handshake_error):
        return f"{port_label} is open, but the two ends have different keys: check that both nodes have the same secret"
    return f"a connection on {port_label} failed its handshake: {handshake_error}"


def _shake_hands(connection: socket.socket, context: ssl.SSLContext, *, is_server: bool) -> Connection:
    """Authenticate with TLS, pass a session key from server to client, then drop TLS."""
    try:
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        connection.settimeout(_HANDSHAKE_SECONDS)
        secured = context.wrap_socket(connection, server_side=is_server)
        connection = secured  # It has taken over the descriptor, so an error must close this one.
        if is_server:
            key = secrets.token_bytes(SECRET_BYTES)
            secured.sendall(key)
        else:
            key = secured.recv(SECRET_BYTES)
            if len(key) != SECRET_BYTES:
                raise ConnectionError("the peer left after the handshake")
        connection = socket.socket(fileno=secured.unwrap().detach())
    except OSError:
        connection.close()
        raise
    connection.setblocking(False)
    return Connection(connection, Secret(key))


def _create_context(key: Secret, *, is_server: bool) -> ssl.SSLContext:
    """Return a TLS context in which only `key` authenticates: it has no certificate, and trusts none."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER if is_server else ssl.PROTOCOL_TLS_CLIENT)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.check_hostname = False
    if is_server:
        context.num_tickets = 0  # Sessions are never resumed.
        context.set_psk_server_callback(lambda _identity: key.key)
    else:  # PROTOCOL_TLS_CLIENT verifies certificates, so a server cannot ignore the key and present one instead.
        context.set_psk_client_callback(lambda _hint: ("exo", key.key))
    return context
