"""An HTTP client for a llama.cpp server on a Unix socket."""

import http.client
import select
import socket
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from typing import Any

from pydantic_core import to_json

from exo_cli.engine.inference import EngineError
from exo_cli.engine.system.json_http import parse_object

_DRAIN_BYTES = 1 << 15
_BURST_SECONDS, _MAX_BURST_BYTES = 0.1, 8192
_MAX_LAG_FRACTION = 0.25
"""Of a stream's age. What the server generates during the lag is wasted if a stop string or grammar ends the stream."""


class _BurstSocket(socket.socket):
    """Lets a stream's events accumulate between reads, once `first_token_at` is set. Its end is never delayed."""

    first_token_at: float | None = None

    def recv_into(self, *args: Any, **kwargs: Any) -> int:
        if sys.platform == "linux" and self.first_token_at is not None:  # Only Linux can wait for a hang-up alone.
            poller = select.poll()
            poller.register(self, select.POLLIN)
            if not poller.poll(0):
                now = time.monotonic()
                seconds_to_tick = _BURST_SECONDS - now % _BURST_SECONDS  # All streams wake up together.
                poller.modify(self, select.POLLRDHUP)
                poller.poll(1000 * min(seconds_to_tick, _MAX_LAG_FRACTION * (now - self.first_token_at)))
        n_bytes = super().recv_into(*args, **kwargs)
        if n_bytes >= _MAX_BURST_BYTES:  # A fast stream would fill the socket and fall behind, so start without lag.
            self.first_token_at = None
        return n_bytes


class ServerClient:
    """Sends each request on its own connection, since only closing one cancels its request. Thread-safe.

    Methods raise ConnectionError if the server is unreachable or its response is incomplete.
    Set `reads_in_bursts` if the server computes on every CPU, where each wake-up for a token stalls all its threads.
    """

    def __init__(self, socket_path: Path) -> None:
        self.reads_in_bursts = False
        self._socket_path = socket_path
        self._probe: socket.socket | None = None

    def poll_health(self) -> bool:
        """Return False if the previous health request is still unanswered. Otherwise send another and return True.

        This never blocks. The server answers from a spare thread, however long its model takes.
        Only one thread may call this.
        """
        if (previous_probe := self._probe) is not None:
            try:
                previous_probe.recv(_DRAIN_BYTES)
            except BlockingIOError:  # No answer has arrived.
                return False
            except OSError:
                pass  # A broken connection counts as an answer.
            self.close()
        self._send_health_request()
        return True

    def _send_health_request(self) -> None:
        """Send a health request on a non-blocking socket. The next `poll_health` checks that socket for an answer."""
        try:
            probe = self._probe = socket.socket(socket.AF_UNIX)
            probe.setblocking(False)
            probe.connect(str(self._socket_path))
            probe.send(b"GET /health HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n")
        except OSError:  # An unreachable server is reported by the requests that fail on it.
            self.close()  # This closes only the probe socket, and the client stays usable.

    def close(self) -> None:
        """Abandon the request of `poll_health`."""
        probe = self._probe
        self._probe = None
        if probe is not None:
            probe.close()

    def call(self, route: str, body: Mapping[str, object] | None = None) -> dict[str, Any]:
        """POST `body`, or else GET, and return the response, which may be an `error`."""
        with self._request(route, body) as (response, _):
            return parse_object(response.read())

    def stream(self, route: str, body: Mapping[str, object], on_event: Callable[[dict[str, Any]], bool]) -> None:
        """POST `body`, and pass each server-sent event to `on_event` until `on_event` returns True.

        If the HTTP status is an error, `on_event` gets the response's JSON body as the only event.
        On return the server has ended the request, so that the next request can have its slot and KV cache.
        Raises ConnectionError if the stream ends before `on_event` has returned True.
        """
        with self._request(route, body) as (response, connection):
            if response.status != http.client.OK:
                on_event(parse_object(response.read()))
                return
            for line in response:
                if not line.startswith(b"data: "):
                    continue
                event = parse_object(line.removeprefix(b"data: "))
                if self.reads_in_bursts and connection.first_token_at is None and "prompt_progress" not in event:
                    connection.first_token_at = time.monotonic()
                is_done = on_event(event)
                if is_done:
                    connection.first_token_at = None
                    # Hang up, which cancels the request, and block on a read until the server has reacted.
                    with suppress(OSError, http.client.HTTPException):
                        connection.shutdown(socket.SHUT_WR)
                        response.read(_DRAIN_BYTES)
                    return
            raise ConnectionError("the response is incomplete")

    def tokenize(self, parts: str | Sequence[int | str], *, add_special_tokens: bool = False) -> list[int]:
        """Tokenize texts and token IDs as the server does a prompt. It adds special tokens only to a leading text."""
        tokens: list[int] = self._call_tokenizer({"content": parts, "add_special": add_special_tokens})
        return tokens

    def token_bytes(self, tokens: Sequence[int]) -> list[bytes]:
        """Return what each token adds to a text, which may be part of a character."""
        entries = self._call_tokenizer({"content": list(tokens), "with_pieces": True}) if tokens else []
        pieces = (entry["piece"] for entry in entries)
        return [piece.encode() if isinstance(piece, str) else bytes(piece) for piece in pieces]

    def _call_tokenizer(self, body: Mapping[str, object]) -> Any:
        response = self.call("/tokenize", body)
        if "error" in response:
            raise EngineError(f"llama.cpp: {response['error'].get('message')}", "bad_request")
        return response["tokens"]

    @contextmanager
    def _request(
        self, route: str, body: Mapping[str, object] | None
    ) -> Iterator[tuple[http.client.HTTPResponse, _BurstSocket]]:
        """POST `body`, or else GET, on a new connection. Yield the response and the socket, for hanging up early."""
        data = None if body is None else to_json(body)  # `json` is slow on a long prompt's token IDs.
        headers = {"Content-Type": "application/json", "Connection": "close"}
        try:
            with _BurstSocket(socket.AF_UNIX) as connection, closing(http.client.HTTPConnection("localhost")) as client:
                connection.connect(str(self._socket_path))
                client.sock = connection  # The client closes it early, but that waits for the response to close too.
                client.request("GET" if data is None else "POST", route, data, headers)
                with client.getresponse() as response:
                    yield response, connection
        except OSError as error:
            raise ConnectionError(f"{route}: {error}") from error
        except http.client.HTTPException as error:
            raise ConnectionError(f"{route}: the response is incomplete, or is not HTTP") from error
