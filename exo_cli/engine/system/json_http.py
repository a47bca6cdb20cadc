"""One JSON request per HTTP connection, with a response that is read like a file."""

import io
import logging
import socket
import ssl
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from functools import cache
from typing import Any, NamedTuple

from pydantic_core import to_json

from exo_cli.engine.core.lib.json_values import parse_untrusted_json

_CONNECTED_EVENTS = frozenset({"connection.connect_tcp.complete", "connection.start_tls.complete"})

logging.getLogger("httpx2").setLevel(logging.WARNING)  # It would put every request in the node's log.


class Response(NamedTuple):
    """An HTTP status, and a body that arrives as it is read."""

    status: int
    body: io.BufferedReader


@contextmanager
def send_request(
    url: str,
    body: Mapping[str, object] | None = None,
    *,
    connect_seconds: float,
    read_seconds: float,
    key: str | None = None,
    uses_proxy: bool = False,
    follows_redirects: bool = False,
    on_connect: Callable[[socket.socket], None] = lambda _: None,
) -> Iterator[Response]:
    """POST `body`, or else GET, yield the response and close the connection. This and reading raise OSError.

    `on_connect` gets the socket, through which another thread can hang up. With TLS, it then gets the wrapped one.
    """
    import httpx2  # Slow to import, and most nodes send no request.

    def trace(event: str, info: dict[str, Any]) -> None:
        if event in _CONNECTED_EVENTS:
            on_connect(info["return_value"].get_extra_info("socket"))

    # A compressed body could expand beyond the reader's limit.
    headers = {"Accept-Encoding": "identity", "Content-Type": "application/json", "Connection": "close"}
    if key:
        headers["Authorization"] = f"Bearer {key}"
    tls = _create_tls_context(has_roots=follows_redirects or url.startswith("https:"))
    timeout = httpx2.Timeout(read_seconds, connect=connect_seconds)
    with (
        _translate_errors(),
        httpx2.Client(verify=tls, timeout=timeout, trust_env=uses_proxy, follow_redirects=follows_redirects) as client,
        client.stream(
            "GET" if body is None else "POST",
            url,
            content=None if body is None else to_json(body),
            headers=headers,
            extensions={"trace": trace},
        ) as response,
    ):
        yield Response(response.status_code, io.BufferedReader(_ChunkStream(response.iter_raw())))


@cache
def _create_tls_context(*, has_roots: bool) -> ssl.SSLContext:
    """Loading the root certificates takes 25 ms, and httpx2 wants a context even for plain HTTP."""
    return ssl.create_default_context() if has_roots else ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)


@contextmanager
def _translate_errors() -> Iterator[None]:
    """Raise the socket's own error instead of httpx2's, or else ConnectionError. No message quotes a header."""
    import httpx2

    try:
        yield
    except (httpx2.HTTPError, httpx2.InvalidURL) as error:
        for cause in error.__cause__.args if error.__cause__ else ():
            if isinstance(cause, OSError):
                raise cause from None
        if isinstance(error, httpx2.ProtocolError):
            raise ConnectionError("the response is incomplete, or is not HTTP") from None
        raise ConnectionError(str(error)) from None


class _ChunkStream(io.RawIOBase):
    """A response's chunks as a file, whose `read` and `readline` take a limit."""

    def __init__(self, chunks: Iterator[bytes]) -> None:
        self._chunks = chunks
        self._unread = b""

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: bytearray | memoryview) -> int:  # type: ignore[override]
        with _translate_errors():
            chunk = self._unread or next(self._chunks, b"")
        n = min(len(buffer), len(chunk))
        buffer[:n] = chunk[:n]
        self._unread = chunk[n:]
        return n


def parse_object(data: bytes) -> dict[str, Any]:
    """Parse a response or one of its events. Raises ConnectionError unless it is a JSON object."""
    with suppress(ValueError, RecursionError):
        value = parse_untrusted_json(data.decode(errors="replace"))
        if isinstance(value, dict):
            return value
    raise ConnectionError("the response is not a JSON object")
