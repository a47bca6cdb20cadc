"""Dispatch of requests that arrive over the peer transport.

RPC calls go to the relay, consensus requests to the replica, and generation and model file requests to the data plane.
Messages from another protocol or cluster are rejected and counted.
"""

from collections.abc import Awaitable, Callable
from dataclasses import dataclass

import trio

from exo_cli.engine.core.consensus.effects import JournalEntry
from exo_cli.engine.core.consensus.link_health import LinkHealth
from exo_cli.engine.core.errors import UsageError
from exo_cli.engine.core.lib.frozen import copy_with
from exo_cli.engine.core.limits import check_generation, check_size
from exo_cli.engine.core.protocol.messages import (
    PROTOCOL_VERSION,
    Ack,
    ControlRequest,
    Envelope,
    ErrorResponse,
    Hello,
    InvalidMessageError,
    LinkProbe,
    Message,
    ModelRequest,
    PollRequest,
    PollResponse,
    StartGeneration,
    TransferRequest,
    decode_envelope,
    describe_protocol,
    encode_envelope,
)
from exo_cli.engine.dataplane.requests import RequestManager
from exo_cli.engine.net.bandwidth import BandwidthServer
from exo_cli.engine.node.event_loop import EventLoop
from exo_cli.engine.node.model_sharing import SharingStore
from exo_cli.engine.node.prefix_transfers import PrefixTransfers
from exo_cli.engine.rpc.server import RpcRelay
from exo_cli.engine.store.models import ModelStore


@dataclass(eq=False)
class RequestDispatcher:
    """Request handlers for a node's control and data sockets."""

    _event_loop: EventLoop
    _relay: RpcRelay
    _requests: RequestManager
    _store: ModelStore  # served to peers only if it is a `SharingStore`
    _bandwidth: BandwidthServer
    _link_health: LinkHealth
    _transfers: PrefixTransfers

    async def handle_control(self, payload: bytes) -> bytes:
        return await self._handle(payload, self._dispatch_control)

    async def handle_data(self, payload: bytes) -> bytes:
        return await self._handle(payload, self._dispatch_data)

    async def _handle(self, payload: bytes, dispatch: Callable[[Envelope], Awaitable[Message]]) -> bytes:
        """Decode, check and dispatch one request, and return the encoded response or rejection."""
        version = PROTOCOL_VERSION  # The reply's version if the request cannot be decoded.
        try:
            envelope = decode_envelope(payload)
            version = envelope.v
            if isinstance(envelope.body, ControlRequest):
                check_size(len(payload))
            elif isinstance(envelope.body, StartGeneration):
                check_generation(envelope.body.params)
            # A remote RPC client belongs to no cluster and, unlike a peer, may use another protocol.
            is_client = not envelope.cluster and isinstance(envelope.body, ControlRequest | PollRequest)
            if is_client or version == PROTOCOL_VERSION:
                response = await dispatch(envelope)
            else:
                response = self._reject_older_peer(envelope)
        except UsageError as error:
            response = ErrorResponse(code=error.code, reason=error.message[:2000], exit_code=error.exit_code)
        except InvalidMessageError as error:
            if error.sender:  # The node ID and version of a peer whose protocol this node does not speak.
                self._event_loop.network.record_refusal(*error.sender)
            response = self._reject(error.reason, str(error)[:2000])
        # Reply in the sender's protocol version, so that it can decode even a rejection.
        reply = self._event_loop.replica.build_envelope(response)
        return encode_envelope(copy_with(reply, {"v": version}))

    def _reject_older_peer(self, envelope: Envelope) -> ErrorResponse:
        """Build the rejection of a peer with an older protocol. A rejected handshake is also recorded."""
        hello = envelope.body if isinstance(envelope.body, Hello) else None
        peer_name = hello.facts.name if hello else envelope.source
        own_name = self._event_loop.replica.facts.name
        reason = (
            f"{peer_name} uses {describe_protocol(envelope.v)}, but {own_name} uses {PROTOCOL_VERSION}; "
            f"upgrade exo on {peer_name} and restart its node"
        )
        if hello:
            self._event_loop.network.record_refusal(envelope.source, envelope.v)
            self._event_loop.diagnostics.record(
                JournalEntry("hello refused", {"address": hello.address, "why": reason})
            )
        return self._reject("protocol", reason)

    def _reject(self, reason: str, text: str) -> ErrorResponse:
        self._event_loop.diagnostics.count_dropped(reason)
        return ErrorResponse(code=reason, reason=text)

    async def _dispatch_control(self, envelope: Envelope) -> Message:
        if isinstance(envelope.body, ControlRequest):
            return await self._relay.handle_request(envelope.body)
        return await self._event_loop.handle_peer_request(envelope)

    async def _dispatch_data(self, envelope: Envelope) -> Message:
        """Answer a request on the data socket: a poll, a link probe, a transfer, a model request or a generation."""
        body = envelope.body
        if isinstance(body, PollRequest):
            return await self._answer_poll(envelope, body)
        if isinstance(body, LinkProbe):
            return await self._answer_link_probe(envelope, body)
        if rejection := self._reject_if_other_cluster(envelope):
            return rejection
        if isinstance(body, TransferRequest):
            return await self._transfers.handle_request(body)
        if isinstance(body, ModelRequest) and isinstance(self._store, SharingStore):
            return await self._store.handle_request(envelope.source, body)
        return await self._requests.handle_peer_request(body)

    async def _answer_poll(self, envelope: Envelope, poll: PollRequest) -> Message:
        """Answer a long poll for the new frames of one RPC stream, or of generation streams.

        `poll.after` maps each stream ID to the last frame received. Only this cluster may poll generation streams.
        """
        if len(poll.after) == 1:  # An RPC stream is always polled alone.
            [stream_id] = poll.after
            is_rpc_stream = self._relay.has_stream(stream_id)
            if is_rpc_stream:
                frames = await self._relay.poll(stream_id, poll.after[stream_id], poll.wait_seconds)
                return PollResponse(control={stream_id: frames})  # `control` is the field for RPC frames.
        if envelope.cluster == "":  # A remote RPC client has no cluster ID. Tell it that its stream does not exist.
            return PollResponse(unknown=tuple(poll.after))
        if rejection := self._reject_if_other_cluster(envelope):
            return rejection
        return await self._requests.handle_peer_request(poll)

    async def _answer_link_probe(self, envelope: Envelope, probe: LinkProbe) -> Message:
        """Record a peer's probe as a sign of life, and acknowledge it or offer the bandwidth test that it asks for."""
        # A node that is still joining has no cluster ID. Its probe is rejected, but still shows that the node is alive.
        if envelope.cluster in {"", self._event_loop.replica.state.cluster_id}:
            self._link_health.record_contact(envelope.source, probe, trio.current_time())
        if rejection := self._reject_if_other_cluster(envelope):
            return rejection
        offer = await self._bandwidth.offer(probe.bandwidth_host) if probe.bandwidth_host else None
        return offer or Ack()

    def _reject_if_other_cluster(self, envelope: Envelope) -> ErrorResponse | None:
        cluster_id = self._event_loop.replica.state.cluster_id
        if envelope.cluster == cluster_id:
            return None
        return self._reject("other_cluster", f"this node belongs to cluster {cluster_id}")
