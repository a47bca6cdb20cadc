"""Blocking access to a node at HOST:PORT over the peer transport: control requests and connectivity probes.

Neither needs a local node. This module imports pynng and pydantic, so callers import it lazily.
"""

import os
import socket
import time
from contextlib import closing, suppress
from typing import cast

from exo_cli import __version__
from exo_cli.engine.client.endpoint import (
    ANSWER_SECONDS,
    CONNECT_SECONDS,
    CONTROL_VERSION,
    SILENCE_SECONDS,
    Answering,
    Endpoint,
    Message,
    error_of,
    unavailable,
)
from exo_cli.engine.core.errors import AuthError, ExoError, UnavailableError, UsageError, error_for
from exo_cli.engine.core.lib.json_values import paired
from exo_cli.engine.core.limits import check_size, check_structure
from exo_cli.engine.core.protocol import messages
from exo_cli.engine.core.protocol.secret import Secret
from exo_cli.engine.net.addresses import BLOCK, CONTROL, DATA, PUBLISHED, join_address, split_address
from exo_cli.engine.net.blocking import BlockingRequester, WrongSecretError
from exo_cli.engine.system.cluster_files import read_secret
from exo_cli.engine.system.paths import find_paths

TCP_CONNECT_SECONDS = 3.0
WELL = "well"
PARTS = ((CONTROL, "control"), (PUBLISHED, "events"), (DATA, "data"))
_ASKED: dict[int, tuple[messages.Message, type]] = {
    CONTROL: (messages.Control(method="node"), messages.ControlReply),
    DATA: (messages.Next(after={}, wait_seconds=0.0), messages.Frames),
}


def reached(address: str, secret: Secret | None) -> list[Message]:
    """Probe a node's three ports and return a result for each. Raises ValueError for an invalid address."""
    host, port = split_address(address)
    items = list[Message]()
    for port_offset, role in PARTS:
        state, detail, seconds = _at(host, port, port_offset)
        if state == WELL and port_offset in _ASKED:
            state, detail, seconds = _greeted(address, port_offset, secret)
        items.append(
            {
                "peer": address,
                "port": port + port_offset,
                "part": role,
                "state": state,
                "round_trip_ms": None if seconds is None else round(seconds * 1000, 2),
                "detail": detail,
            }
        )
    return items


def why_not(address: str) -> str:
    """Return the reason a TCP connection to a node's control port fails, or "" if it succeeds."""
    try:
        state, detail, _ = _at(*split_address(address), CONTROL)
    except ValueError as error:
        return str(error)
    return "" if state == WELL else f"{state} ({detail})"


def _at(host: str, port: int, which: int) -> tuple[str, str | None, float | None]:
    """Try a TCP connection and return (state, detail, round-trip seconds)."""
    start = time.monotonic()
    try:
        socket.create_connection((host, port + which), timeout=TCP_CONNECT_SECONDS).close()
    except socket.gaierror as error:
        return "unknown name", f"{host}: {error.strerror}", None
    except ConnectionRefusedError:
        return "nobody there", "the host is up, but nothing is listening on this port", None
    except TimeoutError:
        return "blocked", f"timed out: the host is down or firewalled (open TCP {port} to {port + 2})", None
    except OSError as error:
        return "unreachable", error.strerror or str(error), None
    return WELL, None, time.monotonic() - start


def _greeted(address: str, which: int, secret: Secret | None) -> tuple[str, str | None, float | None]:
    message, response_type = _ASKED[which]
    request = messages.pack(messages.Envelope(source=f"command-{os.getpid()}", version=__version__, body=message))
    try:
        with closing(BlockingRequester(address, secret)) as requester:
            response = messages.unpack(requester.request(request, TCP_CONNECT_SECONDS, which == DATA))
            start = time.monotonic()
            requester.request(request, TCP_CONNECT_SECONDS, which == DATA)
            seconds = time.monotonic() - start
    except WrongSecretError as error:
        return "other secret", str(error), None
    except messages.ForeignMessageError as error:
        return ("other version" if error.reason == "protocol" else "no node"), str(error), None
    except TimeoutError:
        return "silent", "the request was accepted but got no response", None
    except OSError as error:
        return "no node", str(error), None
    body = response.body
    if isinstance(body, messages.Refusal) and body.code == "protocol":
        return "other version", f"{body.reason} (exo {response.version})", None
    if not isinstance(body, response_type):
        return "no node", "unexpected response", None
    return WELL, f"node {response.source}, exo {response.version}", seconds


NEXT_SECONDS = 2.0
LOST_SECONDS = 2.0
_WHO = messages.Control(method="node")


class RemoteLink:
    """A control connection over nng. A request returns a result or a stream that is long-polled on the data socket."""

    def __init__(self, endpoint: Endpoint) -> None:
        """Connect with the local cluster secret, if any, and build `hello` from the node's status."""
        self._endpoint, secret = endpoint, read_secret(find_paths().secret)
        try:
            self._requester = BlockingRequester(endpoint.address, secret)
        except ValueError as error:
            raise UsageError(f"{error} (from {endpoint.source})", "exo node list") from None
        try:
            reply = self._request(_WHO, CONNECT_SECONDS)
        except AuthError:
            self.close()
            raise
        except ExoError as error:
            self.close()
            # The port is open but speaks another protocol, so it may be a node's events or data port.
            is_listening = not isinstance(error, UnavailableError) or type(error.__context__) is ConnectionError
            if is_listening and (address := _node_of(self._requester.address, secret)):
                hint = f"exo node show --endpoint {address}"
                raise UnavailableError(f"the node is listening at {address}, not at {endpoint}", hint) from None
            raise
        if not isinstance(reply, messages.ControlReply):
            raise unavailable(endpoint, "a service that is not an exo node responded", "foreign")
        item = cast("Message", (reply.result or {}).get("item") or {})
        identity = {key: item.get(key) for key in ("node_id", "name", "version", "pid")}
        self.hello: Message = {**identity, "control": CONTROL_VERSION, "solo": False}

    def ask(self, method: str, params: Message, deadline_seconds: float | None) -> Answering:
        """Send a request on the control socket, yield its events from the data socket and return its result."""
        deadline = None if deadline_seconds is None else time.monotonic() + deadline_seconds
        # The node checks too, but a request far beyond the limits cannot be encoded or delivered.
        check_structure(params)
        request = messages.Control(method=method, params=paired(params))
        check_size(len(_packed(request)))
        reply = self._request(request, deadline_seconds or ANSWER_SECONDS)
        if not isinstance(reply, messages.ControlReply):
            raise unavailable(self._endpoint, "a service that is not an exo node responded", "foreign")
        if reply.stream_id is None:
            return reply.result or {}
        return (yield from self._follow(reply.stream_id, deadline))

    def close(self) -> None:
        """Close the sockets."""
        self._requester.close()

    def _follow(self, stream_id: str, end: float | None) -> Answering:
        received, finished = 0, False
        try:
            while True:
                if end is not None and time.monotonic() > end:
                    raise unavailable(self._endpoint, "the node is not responding", "hung")
                poll = messages.Next(after={stream_id: received - 1}, wait_seconds=NEXT_SECONDS)
                reply = self._next(poll)
                if not isinstance(reply, messages.Frames) or stream_id in reply.unknown:
                    raise unavailable(self._endpoint, "the node lost the stream", "lost")
                for frame in reply.control.get(stream_id, ()):
                    received += 1
                    if "event" in frame:
                        yield cast("Message", frame["event"])
                        continue
                    finished = True
                    if "error" in frame:
                        raise error_of(cast("Message", frame["error"]))
                    return cast("Message", frame.get("result") or {})
        finally:
            if not finished:
                with suppress(ExoError):
                    self._request(messages.Control(method="cancel", params={"stream_id": stream_id}), CONNECT_SECONDS)

    def _next(self, asked: messages.Next) -> messages.Message:
        """Fetch the next frames. After a disconnect, reread the secret, which may have been rotated, and retry."""
        deadline: float | None = None  # starts at the first failure, since a long poll may idle before that
        while True:
            try:
                return self._request(asked, NEXT_SECONDS + SILENCE_SECONDS, data=True)
            except (AuthError, UnavailableError) as error:
                deadline = deadline or time.monotonic() + LOST_SECONDS
                if error.details.get("reason") == "hung" or time.monotonic() > deadline:
                    raise
            time.sleep(0.1)
            self._requester.close()
            self._requester = BlockingRequester(self._endpoint.address, read_secret(find_paths().secret))

    def _request(self, body: messages.Message, timeout_seconds: float, *, data: bool = False) -> messages.Message:
        try:
            payload = self._requester.request(_packed(body), max(0.001, timeout_seconds), data)
            response = messages.unpack(payload).body
        except TimeoutError:
            raise unavailable(self._endpoint, "the node is not responding", "hung") from None
        except WrongSecretError as error:
            raise AuthError(f"the secret does not match at {self._endpoint}: {error}", "exo cluster show") from None
        except OSError as error:
            raise self._absent(error) from None
        except messages.ForeignMessageError as error:
            raise unavailable(self._endpoint, f"unexpected response ({error})", "foreign") from None
        if isinstance(response, messages.Refusal):
            raise error_for(response)
        return response

    def _absent(self, error: OSError) -> UnavailableError:
        return unavailable(self._endpoint, f"cannot reach a node ({error})", "absent")


def _packed(body: messages.Message) -> bytes:
    return messages.pack(messages.Envelope(source=f"command-{os.getpid()}", version=__version__, body=body))


def _node_of(address: str, secret: Secret | None) -> str | None:
    """Return a node's control address if `address` is its events or data port, else None."""
    host, port = split_address(address)
    for base_port in range(max(1, port - BLOCK + 1), port):
        requester = BlockingRequester(join_address(host, base_port), secret)
        try:
            if isinstance(
                messages.unpack(requester.request(_packed(_WHO), CONNECT_SECONDS)).body, messages.ControlReply
            ):
                return requester.address
        except (OSError, messages.ForeignMessageError):
            continue
        finally:
            requester.close()
    return None
