"""Peer messaging over every link: encodes envelopes, and applies the `RouteTable` to the transport."""

from contextlib import suppress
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
from exo_cli.engine.net.contract import TopicMessage, Transport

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
        self._refused_at: dict[str, float] = {}

    @property
    def refused_protocols(self) -> dict[str, int]:
        """The protocol version of each peer that was recently refused for it."""
        since = trio.current_time() - _REFUSAL_SECONDS
        return {key: refusal.protocol for key, refusal in self.refusals.items() if self._refused_at[key] > since}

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
                self._refused_at[node_id] = trio.current_time()

    def _decode(self, payload: bytes) -> Envelope:
        """Decode an envelope, and update `refusals`. Raises InvalidMessageError.

        A sender of another protocol version is added. It is removed once it publishes a message in this version.
        """
        try:
            envelope = decode_peer_envelope(payload)
        except InvalidMessageError as error:
            if error.sender:
                self.record_refusal(*error.sender)
            raise
        # A response proves nothing, because a newer node answers requests in this node's version.
        is_published = envelope.sequence is not None
        if is_published:
            self.refusals.pop(envelope.source, None)
            self._refused_at.pop(envelope.source, None)
        return envelope

    async def request_at(self, address: str, message: Message, seconds: float, *, data: bool = False) -> Envelope:
        """Send a request over one link. Raises the errors of `request`."""
        payload = encode_envelope(self._replica.build_envelope(message))
        response = self._decode(await self._transport.request(address, payload, timeout_seconds=seconds, data=data))
        self.learn(response)
        return response

    async def request(self, name: str, message: Message, seconds: float, *, data: bool = False) -> Envelope:
        """Send a request to a peer over the best link that works. `name` is the address that the peer advertises.

        With `data`, use the peer's socket for long-running requests instead of its control socket.

        Raises:
            trio.BrokenResourceError, trio.TooSlowError: the peer is unreachable, or did not respond within `seconds`.
            InvalidMessageError: the response is malformed or uses another protocol.
        """
        advertised_address = name
        link_addresses = self.routes.candidates(self._replica.state, self._replica.node_id, advertised_address, message)
        if not link_addresses:  # The route table leaves out only the addresses that lead back to this node.
            raise trio.BrokenResourceError("this is the node's own address")
        has_other_links = link_addresses != [advertised_address]
        if has_other_links and is_idempotent(message):  # A hedged request may arrive twice.
            with trio.fail_after(seconds):
                return await self._hedge(advertised_address, link_addresses, message, seconds, data=data)
        best_address = self.routes.select(advertised_address, link_addresses, trio.current_time())[0]
        return await self.request_at(best_address, message, seconds, data=data)

    async def _hedge(
        self, advertised_address: str, link_addresses: list[str], message: Message, seconds: float, *, data: bool
    ) -> Envelope:
        """Send a hedged request: try another link whenever one fails or goes silent. Return the first response.

        `link_addresses` are the peer's addresses, best link first. `data` selects its socket for long-running requests.
        If no attempt succeeds, raise an InvalidMessageError if there was one, or else the error of the best link.
        """
        started = set[str]()
        responses = list[Envelope]()
        errors_by_address = dict[str, Exception]()
        peer_id = self.routes.owner(advertised_address)

        async def attempt(address: str, all_attempts: trio.CancelScope) -> None:
            """Try one link. Cancel `all_attempts` once there is a response or every link has failed."""
            try:
                response = await self.request_at(address, message, seconds, data=data)
            except _LINK_ERRORS as error:
                errors_by_address[address] = error
            else:
                # Any node at the advertised address will do, but another address must still lead to the same peer.
                if address == advertised_address or response.source == peer_id:
                    responses.append(response)
                else:
                    errors_by_address[address] = trio.BrokenResourceError(f"another node answers at {address}")
            if responses or len(errors_by_address) == len(link_addresses):
                all_attempts.cancel()

        def select_links() -> list[str]:
            """Return the links to try now. The result changes as links fail or stop delivering heartbeats."""
            return self.routes.select(advertised_address, link_addresses, trio.current_time(), failed=errors_by_address)

        async with trio.open_nursery() as nursery:
            while selected := select_links():
                for address in selected:
                    if address not in started:
                        started.add(address)
                        nursery.start_soon(attempt, address, nursery.cancel_scope)
                await trio.sleep(_RESELECT_SECONDS)
            # No link is left to try. Any attempt that still runs is on a silent link, so do not wait for it.
            nursery.cancel_scope.cancel()
        if responses:
            return responses[0]
        for error in errors_by_address.values():
            if isinstance(error, InvalidMessageError):
                raise error
        raise next(errors_by_address[address] for address in link_addresses if address in errors_by_address)
