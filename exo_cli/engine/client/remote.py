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
    CONNECT_TIMEOUT_SECONDS,
    CONTROL_VERSION,
    IDLE_PROBE_SECONDS,
    RESPONSE_TIMEOUT_SECONDS,
    Endpoint,
    Message,
    ResponseStream,
    decode_error,
    unavailable_error,
)
from exo_cli.engine.core.errors import AuthError, ExoError, UnavailableError, UsageError, rejection_to_error
from exo_cli.engine.core.lib.json_values import replace_lone_surrogates
from exo_cli.engine.core.limits import check_size, check_structure
from exo_cli.engine.core.protocol import messages
from exo_cli.engine.core.protocol.secret import Secret
from exo_cli.engine.net.addresses import (
    CONTROL_PORT_OFFSET,
    DATA_PORT_OFFSET,
    PORTS_PER_NODE,
    PUBLISH_PORT_OFFSET,
    join_address,
    split_address,
)
from exo_cli.engine.net.blocking import BlockingRequester, WrongSecretError
from exo_cli.engine.system.cluster_files import read_secret
from exo_cli.engine.system.paths import find_paths

TCP_CONNECT_SECONDS = 3.0
PORT_HEALTHY = "well"
PORT_ROLES = ((CONTROL_PORT_OFFSET, "control"), (PUBLISH_PORT_OFFSET, "events"), (DATA_PORT_OFFSET, "data"))
_PROBE_REQUESTS: dict[int, tuple[messages.Message, type]] = {
    CONTROL_PORT_OFFSET: (messages.ControlRequest(method="node"), messages.ControlResponse),
    DATA_PORT_OFFSET: (messages.PollRequest(after={}, wait_seconds=0.0), messages.PollResponse),
}


def probe_node_ports(address: str, secret: Secret | None) -> list[Message]:
    """Probe a node's three ports and return a result for each. Raises ValueError for an invalid address."""
    host, port = split_address(address)
    items = list[Message]()
    for port_offset, role in PORT_ROLES:
        state, detail, seconds = _probe_tcp(host, port, port_offset)
        if state == PORT_HEALTHY and port_offset in _PROBE_REQUESTS:
            state, detail, seconds = _probe_protocol(address, port_offset, secret)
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


def diagnose_address(address: str) -> str:
    """Return the reason a TCP connection to a node's control port fails, or "" if it succeeds."""
    try:
        state, detail, _ = _probe_tcp(*split_address(address), CONTROL_PORT_OFFSET)
    except ValueError as error:
        return str(error)
    return "" if state == PORT_HEALTHY else f"{state} ({detail})"


def _probe_tcp(host: str, port: int, port_offset: int) -> tuple[str, str | None, float | None]:
    """Try a TCP connection and return (state, detail, round-trip seconds)."""
    start = time.monotonic()
    try:
        socket.create_connection((host, port + port_offset), timeout=TCP_CONNECT_SECONDS).close()
    except socket.gaierror as error:
        return "unknown name", f"{host}: {error.strerror}", None
    except ConnectionRefusedError:
        return "nobody there", "the host is up, but nothing is listening on this port", None
    except TimeoutError:
        return "blocked", f"timed out: the host is down or firewalled (open TCP {port} to {port + 2})", None
    except OSError as error:
        return "unreachable", error.strerror or str(error), None
    return PORT_HEALTHY, None, time.monotonic() - start


def _probe_protocol(address: str, port_offset: int, secret: Secret | None) -> tuple[str, str | None, float | None]:
    message, response_type = _PROBE_REQUESTS[port_offset]
    request = messages.encode_envelope(
        messages.Envelope(source=f"command-{os.getpid()}", version=__version__, body=message)
    )
    try:
        with closing(BlockingRequester(address, secret)) as requester:
            response = messages.decode_envelope(
                requester.request(request, TCP_CONNECT_SECONDS, port_offset == DATA_PORT_OFFSET)
            )
            start = time.monotonic()
            requester.request(request, TCP_CONNECT_SECONDS, port_offset == DATA_PORT_OFFSET)
            seconds = time.monotonic() - start
    except WrongSecretError as error:
        return "other secret", str(error), None
    except messages.InvalidMessageError as error:
        return ("other version" if error.reason == "protocol" else "no node"), str(error), None
    except TimeoutError:
        return "silent", "the request was accepted but got no response", None
    except OSError as error:
        return "no node", str(error), None
    body = response.body
    if isinstance(body, messages.ErrorResponse) and body.code == "protocol":
        return "other version", f"{body.reason} (exo {response.version})", None
    if not isinstance(body, response_type):
        return "no node", "unexpected response", None
    return PORT_HEALTHY, f"node {response.source}, exo {response.version}", seconds


LONG_POLL_SECONDS = 2.0
RECONNECT_TIMEOUT_SECONDS = 2.0
_NODE_INFO_REQUEST = messages.ControlRequest(method="node")


class RemoteConnection:
    """A control connection over nng. A request returns a result or a stream that is long-polled on the data socket."""

    def __init__(self, endpoint: Endpoint) -> None:
        """Connect with the local cluster secret, if any, and build `hello` from the node's status."""
        self._endpoint, secret = endpoint, read_secret(find_paths().secret)
        try:
            self._requester = BlockingRequester(endpoint.address, secret)
        except ValueError as error:
            raise UsageError(f"{error} (from {endpoint.source})", "exo node list") from None
        try:
            reply = self._round_trip(_NODE_INFO_REQUEST, CONNECT_TIMEOUT_SECONDS)
        except AuthError:
            self.close()
            raise
        except ExoError as error:
            self.close()
            # The port is open but speaks another protocol, so it may be a node's events or data port.
            is_listening = not isinstance(error, UnavailableError) or type(error.__context__) is ConnectionError
            if is_listening and (address := _find_base_address(self._requester.address, secret)):
                hint = f"exo node show --endpoint {address}"
                raise UnavailableError(f"the node is listening at {address}, not at {endpoint}", hint) from None
            raise
        if not isinstance(reply, messages.ControlResponse):
            raise unavailable_error(endpoint, "a service that is not an exo node responded", "foreign")
        item = cast("Message", (reply.result or {}).get("item") or {})
        identity = {key: item.get(key) for key in ("node_id", "name", "version", "pid")}
        self.hello: Message = {**identity, "control": CONTROL_VERSION, "solo": False}

    def request(self, method: str, params: Message, deadline_seconds: float | None) -> ResponseStream:
        """Send a request on the control socket, yield its events from the data socket and return its result."""
        deadline = None if deadline_seconds is None else time.monotonic() + deadline_seconds
        # The node checks too, but a request far beyond the limits cannot be encoded or delivered.
        check_structure(params)
        request = messages.ControlRequest(method=method, params=replace_lone_surrogates(params))
        check_size(len(_encode_request(request)))
        reply = self._round_trip(request, deadline_seconds or RESPONSE_TIMEOUT_SECONDS)
        if not isinstance(reply, messages.ControlResponse):
            raise unavailable_error(self._endpoint, "a service that is not an exo node responded", "foreign")
        if reply.stream_id is None:
            return reply.result or {}
        return (yield from self._read_stream(reply.stream_id, deadline))

    def close(self) -> None:
        """Close the sockets."""
        self._requester.close()

    def _read_stream(self, stream_id: str, deadline: float | None) -> ResponseStream:
        received, finished = 0, False
        try:
            while True:
                if deadline is not None and time.monotonic() > deadline:
                    raise unavailable_error(self._endpoint, "the node is not responding", "hung")
                poll = messages.PollRequest(after={stream_id: received - 1}, wait_seconds=LONG_POLL_SECONDS)
                reply = self._poll_frames(poll)
                if not isinstance(reply, messages.PollResponse) or stream_id in reply.unknown:
                    raise unavailable_error(self._endpoint, "the node lost the stream", "lost")
                for frame in reply.control.get(stream_id, ()):
                    received += 1
                    if "event" in frame:
                        yield cast("Message", frame["event"])
                        continue
                    finished = True
                    if "error" in frame:
                        raise decode_error(cast("Message", frame["error"]))
                    return cast("Message", frame.get("result") or {})
        finally:
            if not finished:
                with suppress(ExoError):
                    self._round_trip(
                        messages.ControlRequest(method="cancel", params={"stream_id": stream_id}),
                        CONNECT_TIMEOUT_SECONDS,
                    )

    def _poll_frames(self, poll: messages.PollRequest) -> messages.Message:
        """Fetch the next frames. After a disconnect, reread the secret, which may have been rotated, and retry."""
        deadline: float | None = None  # starts at the first failure, since a long poll may idle before that
        while True:
            try:
                return self._round_trip(poll, LONG_POLL_SECONDS + IDLE_PROBE_SECONDS, data=True)
            except (AuthError, UnavailableError) as error:
                deadline = deadline or time.monotonic() + RECONNECT_TIMEOUT_SECONDS
                if error.details.get("reason") == "hung" or time.monotonic() > deadline:
                    raise
            time.sleep(0.1)
            self._requester.close()
            self._requester = BlockingRequester(self._endpoint.address, read_secret(find_paths().secret))

    def _round_trip(self, body: messages.Message, timeout_seconds: float, *, data: bool = False) -> messages.Message:
        try:
            payload = self._requester.request(_encode_request(body), max(0.001, timeout_seconds), data)
            response = messages.decode_envelope(payload).body
        except TimeoutError:
            raise unavailable_error(self._endpoint, "the node is not responding", "hung") from None
        except WrongSecretError as error:
            raise AuthError(f"the secret does not match at {self._endpoint}: {error}", "exo cluster show") from None
        except OSError as error:
            raise self._unreachable_error(error) from None
        except messages.InvalidMessageError as error:
            raise unavailable_error(self._endpoint, f"unexpected response ({error})", "foreign") from None
        if isinstance(response, messages.ErrorResponse):
            raise rejection_to_error(response)
        return response

    def _unreachable_error(self, error: OSError) -> UnavailableError:
        return unavailable_error(self._endpoint, f"cannot reach a node ({error})", "absent")


def _encode_request(body: messages.Message) -> bytes:
    return messages.encode_envelope(messages.Envelope(source=f"command-{os.getpid()}", version=__version__, body=body))


def _find_base_address(address: str, secret: Secret | None) -> str | None:
    """Return a node's control address if `address` is its events or data port, else None."""
    host, port = split_address(address)
    for base_port in range(max(1, port - PORTS_PER_NODE + 1), port):
        requester = BlockingRequester(join_address(host, base_port), secret)
        try:
            if isinstance(
                messages.decode_envelope(
                    requester.request(_encode_request(_NODE_INFO_REQUEST), CONNECT_TIMEOUT_SECONDS)
                ).body,
                messages.ControlResponse,
            ):
                return requester.address
        except (OSError, messages.InvalidMessageError):
            continue
        finally:
            requester.close()
    return None
