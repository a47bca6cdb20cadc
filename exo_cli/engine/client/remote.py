"""The way to a node at HOST:PORT: the route between nodes, asked from a program without an event loop.

A question is a `Control` message; its answer is the result, or a stream whose frames are fetched with `Next` over the
data socket. Imports pynng and pydantic, so it is itself imported only when an endpoint asks for it.

Reaching: what is at an address where a node should be, told apart, so that one knows what to change.

It asks as a command does, and needs no node of its own. Each question has a deadline of a few seconds.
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
    """What is at each of the three ports of a node, for who has this secret. Raises ValueError: that is no address."""
    host, port = split_address(address)
    items = list[Message]()
    for which, part in PARTS:
        state, detail, seconds = _at(host, port, which)
        if state == WELL and which in _ASKED:
            state, detail, seconds = _greeted(address, which, secret)
        items.append(
            {
                "peer": address,
                "port": port + which,
                "part": part,
                "state": state,
                "round_trip_ms": None if seconds is None else round(seconds * 1000, 2),
                "detail": detail,
            }
        )
    return items


def why_not(address: str) -> str:
    """What is wrong with a node at an address; empty: nothing."""
    try:
        state, detail, _ = _at(*split_address(address), CONTROL)
    except ValueError as error:
        return str(error)
    return "" if state == WELL else f"{state} ({detail})"


def _at(host: str, port: int, which: int) -> tuple[str, str | None, float | None]:
    """The state of a port, what to know or do about it, and the round trip in seconds."""
    began = time.monotonic()
    try:
        socket.create_connection((host, port + which), timeout=TCP_CONNECT_SECONDS).close()
    except socket.gaierror as error:
        return "unknown name", f"{host}: {error.strerror}", None
    except ConnectionRefusedError:
        return "nobody there", "the machine answers, and nothing listens at this port", None
    except TimeoutError:
        return "blocked", f"no answer: a firewall (open TCP {port} to {port + 2}), or the machine is off", None
    except OSError as error:
        return "unreachable", error.strerror or str(error), None
    return WELL, None, time.monotonic() - began


def _greeted(address: str, which: int, secret: Secret | None) -> tuple[str, str | None, float | None]:
    message, kind = _ASKED[which]
    question = messages.pack(messages.Envelope(source=f"command-{os.getpid()}", version=__version__, body=message))
    try:
        with closing(BlockingRequester(address, secret)) as requester:
            answer = messages.unpack(requester.request(question, TCP_CONNECT_SECONDS, which == DATA))
            began = time.monotonic()
            requester.request(question, TCP_CONNECT_SECONDS, which == DATA)
            seconds = time.monotonic() - began
    except WrongSecretError as error:
        return "other secret", str(error), None
    except messages.ForeignMessageError as error:
        return ("other version" if error.reason == "protocol" else "no node"), str(error), None
    except TimeoutError:
        return "silent", "something takes the question and does not answer it", None
    except OSError as error:
        return "no node", str(error), None
    body = answer.body
    if isinstance(body, messages.Refusal) and body.code == "protocol":
        return "other version", f"{body.reason} (exo {answer.version})", None
    if not isinstance(body, kind):
        return "no node", "it answers something else", None
    return WELL, f"node {answer.source}, exo {answer.version}", seconds


NEXT_SECONDS = 2.0
LOST_SECONDS = 2.0
_WHO = messages.Control(method="node")


class RemoteLink:
    """Questions and streams over two nng sockets."""

    def __init__(self, endpoint: Endpoint) -> None:
        """Ask the node who it is, in place of a greeting; with the secret of this home, if it has one."""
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
            # Something is there that does not speak as a node does: it may be another socket of one.
            is_there = not isinstance(error, UnavailableError) or type(error.__context__) is ConnectionError
            if is_there and (address := _node_of(self._requester.address, secret)):
                hint = f"exo node show --endpoint {address}"
                raise UnavailableError(f"the node answers at {address}, not at {endpoint}", hint) from None
            raise
        if not isinstance(reply, messages.ControlReply):
            raise unavailable(endpoint, "something that is not an exo node answers", "foreign")
        item = cast("Message", (reply.result or {}).get("item") or {})
        known = {key: item.get(key) for key in ("node_id", "name", "version", "pid")}
        self.hello: Message = {**known, "control": CONTROL_VERSION, "solo": False}

    def ask(self, method: str, params: Message, deadline_seconds: float | None) -> Answering:
        """Ask over the control socket, follow over the data socket."""
        end = None if deadline_seconds is None else time.monotonic() + deadline_seconds
        # The node checks too, but a request far beyond the limits cannot be encoded or delivered.
        check_structure(params)
        request = messages.Control(method=method, params=paired(params))
        check_size(len(_packed(request)))
        reply = self._request(request, deadline_seconds or ANSWER_SECONDS)
        if not isinstance(reply, messages.ControlReply):
            raise unavailable(self._endpoint, "something that is not an exo node answers", "foreign")
        if reply.stream_id is None:
            return reply.result or {}
        return (yield from self._follow(reply.stream_id, end))

    def close(self) -> None:
        """Close the sockets."""
        self._requester.close()

    def _follow(self, stream_id: str, end: float | None) -> Answering:
        received, over = 0, False
        try:
            while True:
                if end is not None and time.monotonic() > end:
                    raise unavailable(self._endpoint, "the node does not answer", "hung")
                asked = messages.Next(after={stream_id: received - 1}, wait_seconds=NEXT_SECONDS)
                reply = self._next(asked)
                if not isinstance(reply, messages.Frames) or stream_id in reply.unknown:
                    raise unavailable(self._endpoint, "the node lost the stream", "lost")
                for frame in reply.control.get(stream_id, ()):
                    received += 1
                    if "event" in frame:
                        yield cast("Message", frame["event"])
                        continue
                    over = True
                    if "error" in frame:
                        raise error_of(cast("Message", frame["error"]))
                    return cast("Message", frame.get("result") or {})
        finally:
            if not over:
                with suppress(ExoError):
                    self._request(messages.Control(method="cancel", params={"stream_id": stream_id}), CONNECT_SECONDS)

    def _next(self, asked: messages.Next) -> messages.Message:
        """What follows. Where the connection is lost it is made anew: the cluster may have another secret by now."""
        end: float | None = None  # counted from the loss: until then the node may just have had nothing to say
        while True:
            try:
                return self._request(asked, NEXT_SECONDS + SILENCE_SECONDS, data=True)
            except (AuthError, UnavailableError) as error:
                end = end or time.monotonic() + LOST_SECONDS
                if error.details.get("reason") == "hung" or time.monotonic() > end:
                    raise
            time.sleep(0.1)
            self._requester.close()
            self._requester = BlockingRequester(self._endpoint.address, read_secret(find_paths().secret))

    def _request(self, body: messages.Message, timeout_seconds: float, *, data: bool = False) -> messages.Message:
        try:
            payload = self._requester.request(_packed(body), max(0.001, timeout_seconds), data)
            answer = messages.unpack(payload).body
        except TimeoutError:
            raise unavailable(self._endpoint, "the node does not answer", "hung") from None
        except WrongSecretError as error:
            raise AuthError(f"the secret does not match at {self._endpoint}: {error}", "exo cluster show") from None
        except OSError as error:
            raise self._absent(error) from None
        except messages.ForeignMessageError as error:
            raise unavailable(self._endpoint, f"something else answers ({error})", "foreign") from None
        if isinstance(answer, messages.Refusal):
            raise error_for(answer)
        return answer

    def _absent(self, error: OSError) -> UnavailableError:
        return unavailable(self._endpoint, f"no node can be reached ({error})", "absent")


def _packed(body: messages.Message) -> bytes:
    return messages.pack(messages.Envelope(source=f"command-{os.getpid()}", version=__version__, body=body))


def _node_of(address: str, secret: Secret | None) -> str | None:
    """The address of the node to which a port belongs that is not the first of its three."""
    host, port = split_address(address)
    for first in range(max(1, port - BLOCK + 1), port):
        requester = BlockingRequester(join_address(host, first), secret)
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
