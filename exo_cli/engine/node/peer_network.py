"""Peer messaging over every link: encodes envelopes, and applies the `RouteTable` to the transport."""

from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from itertools import count

import trio
from pydantic import ValidationError

from exo_cli.engine.core.consensus.effects import Publish, Subscribe
from exo_cli.engine.core.consensus.replica import Replica
from exo_cli.engine.core.consensus.routes import RouteTable, is_idempotent
from exo_cli.engine.core.lib.frozen import copy_with
from exo_cli.engine.core.protocol.commands import ReportRefusal
from exo_cli.engine.core.protocol.messages import (
    PROTOCOL_VERSION,
    Envelope,
    InvalidMessageError,
    Message,
    decode_peer_envelope,
    encode_envelope,
)
from exo_cli.engine.net.contract import SECRET_MISMATCH, TopicMessage, Transport

_LINK_ERRORS = (trio.BrokenResourceError, trio.ClosedResourceError, trio.TooSlowError, InvalidMessageError)
_RESELECT_SECONDS = 0.1
_MAX_REFUSALS = 64
_REFUSAL_SECONDS = 90.0
"""How long a refused peer counts as running. A master probes one lost address at least every 10 seconds."""


class PeerNetwork:
    """Publishes, receives and sends requests for one node. `refusals` has the peers of another protocol version."""

    def __init__(self, replica: Replica, transport: Transport) -> None:
        self._replica = replica
        self._transport = transport
        self.routes = RouteTable()
        self._sequence = count()
        self.refusals: dict[str, ReportRefusal] = {}
        self._refusal_times: dict[str, float] = {}
        self.mismatched_addresses = set[str]()  # where a peer has another secret

    @property
    def refused_protocols(self) -> dict[str, int]:
        """The protocol version of each peer that was recently refused for it."""
        since = trio.current_time() - _REFUSAL_SECONDS
        return {key: refusal.protocol for key, refusal in self.refusals.items() if self._refusal_times[key] > since}

    def publish(self, publish: Publish) -> None:
        envelope = copy_with(self._replica.build_envelope(publish.message), {"sequence": next(self._sequence)})
        self._transport.publish(publish.topic, encode_envelope(envelope))

    def subscribe(self, subscription: Subscribe) -> None:
        self.routes.set_subscription(subscription)
        self.sync()

    def sync(self) -> None:
        """Update the subscriptions if this node's addresses or those of a peer have changed."""
        replica = self._replica
        for change in self.routes.sync(replica.state, replica.node_id, replica.facts):
            if change.enabled:
                self._transport.subscribe(change.address, change.topic)
            else:
                self._transport.unsubscribe(change.address, change.topic)

    def learn(self, envelope: Envelope) -> None:
        """Record the addresses in a peer's handshake."""
        self.routes.learn(envelope, self._replica.node_id)

    def accept(self, message: TopicMessage) -> Envelope | None:
        """Decode a published message, or return None for a duplicate. Raises InvalidMessageError."""
        topic, payload = message
        envelope = self._decode(payload)
        is_new = self.routes.accept(envelope, topic, message.address, trio.current_time())
        return envelope if is_new else None

    def record_refusal(self, node_id: str, protocol: int) -> None:
        """Remember that a peer was refused for its protocol version. Invalid and excess entries are ignored."""
        if node_id in self.refusals or len(self.refusals) < _MAX_REFUSALS:
            with suppress(ValidationError):
                self.refusals[node_id] = ReportRefusal(
                    node_id=node_id, protocol=protocol, own_protocol=PROTOCOL_VERSION
                )
                self._refusal_times[node_id] = trio.current_time()

    def _decode(self, payload: bytes) -> Envelope:
        """Decode an envelope, and keep `refusals` up to date on whether its sender uses another protocol version.

        Raises InvalidMessageError if the envelope is malformed or has another protocol version.
        """
        try:
            envelope = decode_peer_envelope(payload)
        except InvalidMessageError as error:
            if error.sender:  # This is set only if the protocol version differs.
                node_id, protocol_version = error.sender
                self.record_refusal(node_id, protocol_version)
            raise
        # A newer node answers requests in this node's version, so only a published message shows that versions match.
        is_published = envelope.sequence is not None  # Requests and responses have no sequence number.
        if is_published:
            self.refusals.pop(envelope.source, None)
            self._refusal_times.pop(envelope.source, None)
        return envelope

    async def request_at(self, address: str, message: Message, seconds: float, *, data: bool = False) -> Envelope:
        """Send a request to exactly this address, and return the response. Raises the errors of `request`.

        `seconds` is the timeout. If `data` is true, use the peer's data socket instead of its control socket.
        """
        payload = encode_envelope(self._replica.build_envelope(message))
        try:
            reply = await self._transport.request(address, payload, timeout_seconds=seconds, data=data)
        except trio.BrokenResourceError as error:
            if str(error) == SECRET_MISMATCH:
                self.mismatched_addresses.add(address)
            else:
                self.mismatched_addresses.discard(address)
            raise
        self.mismatched_addresses.discard(address)
        response = self._decode(reply)
        self.learn(response)  # If the response is a handshake, remember the peer addresses that it lists.
        return response

    async def request(self, name: str, message: Message, seconds: float, *, data: bool = False) -> Envelope:
        """Send a request to a peer over the best link that works. A peer's `name` is the address that it advertises.

        If `data` is true, use the peer's data socket, which is for long-running requests, not its control socket.

        Raises:
            trio.BrokenResourceError, trio.TooSlowError: the peer is unreachable, or did not respond within `seconds`.
            InvalidMessageError: the response is malformed or uses another protocol.
        """
        addresses = self.routes.candidates(self._replica.state, self._replica.node_id, name, message)  # One per link.
        if not addresses:  # The route table leaves out only the addresses that lead back to this node.
            raise trio.BrokenResourceError("this is the node's own address")
        send_to = partial(self.request_at, message=message, seconds=seconds, data=data)
        has_other_links = addresses != [name]
        if has_other_links and is_idempotent(message):  # A hedged request may arrive twice.
            with trio.fail_after(seconds):
                return await _HedgedRequest(self.routes, name, addresses, send_to).run()
        working_addresses = self.routes.select(name, addresses, trio.current_time())  # The best link comes first.
        return await send_to(working_addresses[0])


@dataclass
class _HedgedRequest:
    """A request that tries another link to a peer whenever a link fails or goes silent. The first response wins."""

    routes: RouteTable
    advertised_address: str
    link_addresses: list[str]  # The best link comes first.
    send_to: Callable[[str], Awaitable[Envelope]]
    _first_response: Envelope | None = None
    _errors: dict[str, Exception] = field(default_factory=dict[str, Exception])  # By address.

    async def run(self) -> Envelope:
        """Return the first response. Without one, raise any InvalidMessageError, or else the best link's error."""
        peer_id = self.routes.owner(self.advertised_address)
        started = set[str]()
        async with trio.open_nursery() as nursery:
            while addresses := self._select_links():
                for address in addresses:
                    if address not in started:
                        started.add(address)
                        nursery.start_soon(self._try_link, address, peer_id, nursery.cancel_scope)
                await trio.sleep(_RESELECT_SECONDS)
            # No link is left to try. Any attempt that still runs is on a silent link, so do not wait for it.
            nursery.cancel_scope.cancel()
        if self._first_response is not None:
            return self._first_response
        for error in self._errors.values():
            if isinstance(error, InvalidMessageError):
                raise error
        raise next(self._errors[address] for address in self.link_addresses if address in self._errors)

    def _select_links(self) -> list[str]:
        """Return the addresses to try now. The result changes as links fail or stop delivering heartbeats."""
        now = trio.current_time()
        return self.routes.select(self.advertised_address, self.link_addresses, now, failed=self._errors)

    async def _try_link(self, address: str, peer_id: str | None, all_attempts: trio.CancelScope) -> None:
        """Record one link's response or error. Cancel `all_attempts` once there is a response or all links failed."""
        try:
            response = await self.send_to(address)
        except _LINK_ERRORS as error:
            self._errors[address] = error
        else:
            # Any node may answer at the advertised address, but every other address must still lead to `peer_id`.
            if address != self.advertised_address and response.source != peer_id:
                self._errors[address] = trio.BrokenResourceError(f"another node answers at {address}")
            elif self._first_response is None:
                self._first_response = response
        if self._first_response is not None or len(self._errors) == len(self.link_addresses):
            all_attempts.cancel()
