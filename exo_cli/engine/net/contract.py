"""The transport interface, and the constants and request handling that its implementations share.

An empty response signals that the handler failed. Real responses are JSON, which is never empty.
"""

import logging
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Protocol

if TYPE_CHECKING:
    import trio

    from exo_cli.engine.core.protocol.secret import Secret

_log = logging.getLogger(__name__)

TOPICS = ("events", "gossip")
CONTROL_WORKERS = 32
DATA_WORKERS = 64  # each long poll or chat occupies a worker until it ends

DIAL_TIMEOUT_SECONDS = 2.0  # after this, a peer counts as unreachable
SECRET_MISMATCH = "secret mismatch"
FAILED_RESPONSE = b""

Handler = Callable[[bytes], Awaitable[bytes]]


class TopicMessage(tuple[str, bytes]):
    """A published `(topic, payload)`. `address` is the subscribed address that it came from, or "" if unknown."""

    address: str

    def __new__(cls, topic: str, payload: bytes, address: str = "") -> TopicMessage:
        message = super().__new__(cls, (topic, payload))
        message.address = address
        return message


class Transport(Protocol):
    """Node-to-node messaging: lossy publish/subscribe and at-most-once request/response.

    An address is `host:port`, where `port` is the first of a node's three consecutive ports.
    """

    address: str

    @property
    def rejection_counts(self) -> dict[str, int]:
        """Connections and messages rejected since startup, by reason. Counts are best effort."""

    async def serve(self, handler: Handler, data_handler: Handler, *, task_status: trio.TaskStatus[None]) -> None:
        """Serve requests until canceled, at least 16 concurrently. `data_handler` serves the data socket.

        If a handler raises, the requester gets BrokenResourceError and serving continues.
        """

    async def request(self, address: str, payload: bytes, *, timeout_seconds: float, data: bool = False) -> bytes:
        """Send a request to `address`, without retries, and return the response.

        With `data=True`, the request goes to the peer's data socket, which serves long-running requests such as long
        polls. Otherwise it goes to the peer's control socket.

        Raises:
            trio.BrokenResourceError: the peer is unreachable, or disconnected before responding.
            trio.TooSlowError: no response arrived within `timeout_seconds`.
            trio.ClosedResourceError: this transport was closed.
        """

    def publish(self, topic: str, payload: bytes) -> None:
        """Send a message to the subscribers of `topic` (`events` or `gossip`). Never blocks; may drop the message."""

    def subscribe(self, address: str, topic: str) -> None:
        """Subscribe to a topic of the node at `address`, reconnecting indefinitely while that node is down."""

    def unsubscribe(self, address: str, topic: str) -> None:
        """Unsubscribe from a topic of the node at `address`."""

    async def receive(self) -> list[TopicMessage]:
        """Wait for published messages and return all that are ready. Cancellation loses no messages."""

    def reconnect(self) -> None:
        """Re-establish all outgoing connections. In-flight requests fail with BrokenResourceError."""

    def rekey(self, secret: Secret) -> None:
        """Switch to a new cluster secret and re-establish all connections.

        In-flight requests fail with BrokenResourceError.
        """

    async def aclose(self) -> None:
        """Close all sockets. Pending calls raise ClosedResourceError."""


async def invoke_handler(handler: Handler, request: bytes) -> bytes:
    """Return the handler's response, or FAILED_RESPONSE if it raises, so one bad request cannot stop the server."""
    try:
        response = await handler(request)
    except Exception:
        _log.exception("handler failed on a request of %d bytes", len(request))
        return FAILED_RESPONSE
    if not response:
        _log.error("handler returned an empty response to a request of %d bytes", len(request))
    return response
