"""Blocking control requests to a node at HOST:PORT over the peer transport, without a local node.

This module imports pynng and pydantic, so callers import it lazily.
"""

import math
import os
import time
from contextlib import closing, suppress
from typing import cast

from exo_cli import __version__
from exo_cli.engine.client.endpoint import (
    CONNECT_TIMEOUT_SECONDS,
    RESPONSE_TIMEOUT_SECONDS,
    Endpoint,
    ResponseStream,
    decode_error,
    foreign_service_error,
    unavailable_error,
)
from exo_cli.engine.core.errors import AuthError, ExoError, UnavailableError, UsageError, rejection_to_error
from exo_cli.engine.core.hints import quote
from exo_cli.engine.core.lib.json_values import JsonObject, replace_lone_surrogates
from exo_cli.engine.core.limits import check_size, check_structure
from exo_cli.engine.core.protocol import messages, rpc
from exo_cli.engine.core.protocol.secret import Secret
from exo_cli.engine.net.addresses import PORTS_PER_NODE, join_address, split_address
from exo_cli.engine.net.blocking import BlockingRequester, WrongSecretError
from exo_cli.engine.system.home.cluster_files import load_node_secret
from exo_cli.engine.system.home.paths import find_paths

LONG_POLL_SECONDS = 2.0
RECONNECT_TIMEOUT_SECONDS = 2.0
_NODE_INFO_REQUEST = messages.ControlRequest(method=rpc.node.name)


class RemoteConnection:
    """A control connection over nng. A request returns a result or a stream that is long-polled on the data socket."""

    def __init__(self, endpoint: Endpoint, handshake_seconds: float = RESPONSE_TIMEOUT_SECONDS) -> None:
        """Connect with the secret of this home's node, and build `hello` from the node's status."""
        self._endpoint = endpoint
        secret = load_node_secret(find_paths())
        try:
            self._requester = BlockingRequester(endpoint.address, secret)
        except ValueError as error:
            raise UsageError(f"{error} (from {endpoint.source})", "exo node list") from None
        try:
            reply = self._round_trip(_NODE_INFO_REQUEST, handshake_seconds)
        except ExoError as error:
            self.close()
            control_address = _find_base_address(self._requester.address, secret) if _may_be_wrong_port(error) else None
            if control_address:
                hint = f"exo node show --endpoint {quote(control_address)}"
                raise UnavailableError(f"the node is listening at {control_address}, not at {endpoint}", hint) from None
            raise
        if not isinstance(reply, messages.ControlResponse):
            self.close()
            raise foreign_service_error(endpoint)
        node_status = cast("JsonObject", (reply.result or {}).get("item") or {})
        identity = cast("rpc.Hello", {key: node_status.get(key) for key in ("node_id", "name", "version", "pid")})
        self.hello: rpc.Hello = {**identity}

    def request(self, method: str, params: JsonObject, deadline_seconds: float | None) -> ResponseStream:
        """Send a request on the control socket, yield its events from the data socket and return its result."""
        deadline = None if deadline_seconds is None else time.monotonic() + deadline_seconds
        # The node checks too, but a request far beyond the limits cannot be encoded or delivered.
        check_structure(params)
        request = messages.ControlRequest(method=method, params=replace_lone_surrogates(params))
        check_size(len(_encode_request(request)))
        reply = self._round_trip(request, deadline_seconds or RESPONSE_TIMEOUT_SECONDS)
        if not isinstance(reply, messages.ControlResponse):
            raise foreign_service_error(self._endpoint)
        if reply.stream_id is None:
            return reply.result or {}
        return (yield from self._read_stream(reply.stream_id, deadline))

    def close(self) -> None:
        self._requester.close()

    def _read_stream(self, stream_id: str, deadline: float | None) -> ResponseStream:
        """Long-poll a stream, yield its events and return its result. Leaving early cancels it on the node."""
        last_sequence = -1  # Frames are numbered from 0.
        has_final_frame = False
        try:
            while True:
                remaining = math.inf if deadline is None else deadline - time.monotonic()
                if remaining < 0:
                    raise unavailable_error(self._endpoint, "the node is not responding", "hung")
                poll = messages.PollRequest(after={stream_id: last_sequence}, wait_seconds=LONG_POLL_SECONDS)
                reply = self._poll_frames(poll, LONG_POLL_SECONDS + min(remaining, RESPONSE_TIMEOUT_SECONDS))
                if not isinstance(reply, messages.PollResponse) or stream_id in reply.unknown:
                    raise unavailable_error(self._endpoint, "the node lost the stream", "lost")
                for frame in reply.control.get(stream_id, ()):
                    last_sequence += 1
                    if "event" in frame:
                        yield cast("JsonObject", frame["event"])
                        continue
                    has_final_frame = True
                    if "error" in frame:
                        raise decode_error(cast("JsonObject", frame["error"]))
                    return cast("JsonObject", frame.get("result") or {})
        finally:
            if not has_final_frame:
                cancel = messages.ControlRequest(method="cancel", params={"stream_id": stream_id})
                with suppress(ExoError):
                    self._round_trip(cancel, CONNECT_TIMEOUT_SECONDS)

    def _poll_frames(self, poll: messages.PollRequest, timeout_seconds: float) -> messages.Message:
        """Send a poll. After a disconnect, reread the secret, which may have been rotated, and retry for a while."""
        retry_deadline: float | None = None
        while True:
            try:
                return self._round_trip(poll, timeout_seconds, data=True)
            except (AuthError, UnavailableError) as error:
                if error.details.get("reason") == "hung":  # The poll timed out, which is not a disconnect.
                    raise
                if retry_deadline is None:  # Count from the first failure, since a long poll may idle before that.
                    retry_deadline = time.monotonic() + RECONNECT_TIMEOUT_SECONDS
                if time.monotonic() > retry_deadline:
                    raise
            time.sleep(0.1)
            self._requester.close()
            self._requester = BlockingRequester(self._endpoint.address, load_node_secret(find_paths()))

    def _round_trip(self, body: messages.Message, timeout_seconds: float, *, data: bool = False) -> messages.Message:
        """Send a message to the control or `data` port and return the reply. Failures are raised as an ExoError."""
        try:
            payload = self._requester.request(_encode_request(body), max(0.001, timeout_seconds), data)
            response = messages.decode_envelope(payload).body
        except TimeoutError:
            raise unavailable_error(self._endpoint, "the node is not responding", "hung") from None
        except WrongSecretError as error:
            raise AuthError(f"the secret does not match at {self._endpoint}: {error}", "exo cluster show") from None
        except OSError as error:
            raise unavailable_error(self._endpoint, f"cannot reach a node ({error})", "absent") from None
        except messages.InvalidMessageError as error:
            raise unavailable_error(self._endpoint, f"unexpected response ({error})", "foreign") from None
        if isinstance(response, messages.ErrorResponse):
            raise rejection_to_error(response)
        return response


def _encode_request(body: messages.Message) -> bytes:
    source = f"command-{os.getpid()}"
    envelope = messages.Envelope(v=messages.CLIENT_PROTOCOL_VERSION, source=source, version=__version__, body=body)
    return messages.encode_envelope(envelope)


def _may_be_wrong_port(error: ExoError) -> bool:
    """Return whether a failed first request may have reached a node's events or data port, not its control port."""
    if isinstance(error, AuthError):
        return False
    if isinstance(error, UnavailableError):
        # A closed port causes a subclass of ConnectionError. An open one with another protocol causes the class itself.
        return type(error.__context__) is ConnectionError
    return True


def _find_base_address(address: str, secret: Secret) -> str | None:
    """Return a node's control address if `address` is its events or data port, else None. Try the ports below it."""
    host, port = split_address(address)
    for base_port in range(max(1, port - PORTS_PER_NODE + 1), port):
        with (
            closing(BlockingRequester(join_address(host, base_port), secret)) as requester,
            suppress(OSError, messages.InvalidMessageError),
        ):
            payload = requester.request(_encode_request(_NODE_INFO_REQUEST), CONNECT_TIMEOUT_SECONDS)
            if isinstance(messages.decode_envelope(payload).body, messages.ControlResponse):
                return requester.address
    return None
