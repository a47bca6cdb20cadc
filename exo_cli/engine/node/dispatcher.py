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
    decode_envelope,
    describe_protocol,
    encode_envelope,
)
from exo_cli.engine.dataplane.requests import RequestManager
from exo_cli.engine.net.bandwidth import BandwidthServer
from exo_cli.engine.node.event_loop import EventLoop
from exo_cli.engine.node.model_sharing import SharingStore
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
            # A remote RPC client belongs to no cluster and, unlike a peer, may use an older protocol.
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
        # Reply in the sender's protocol version, or an older node could not decode and show the rejection.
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
        """Answer a request on the data socket: a poll, a link probe, a model request or a generation request.

        Remote RPC clients and nodes that are still joining send an empty cluster ID. Only polls are served to them.
        """
        body = envelope.body
        cluster_id = self._event_loop.replica.state.cluster_id
        # A poll's `after` maps each stream to the last frame received. An RPC stream is always polled alone.
        if isinstance(body, PollRequest) and len(body.after) == 1:
            [stream_id] = body.after
            if self._relay.has_stream(stream_id):
                frames = await self._relay.poll(stream_id, body.after[stream_id], body.wait_seconds)
                return PollResponse(control={stream_id: frames})
        if isinstance(body, PollRequest) and envelope.cluster == "":
            return PollResponse(unknown=tuple(body.after))  # A client may poll only the relay's streams.
        if isinstance(body, LinkProbe) and envelope.cluster in {"", cluster_id}:
            # A joining node's probe is rejected below, but it still shows that the node is alive.
            self._link_health.record_contact(envelope.source, body, trio.current_time())

        if envelope.cluster != cluster_id:
            return self._reject("other_cluster", f"this node belongs to cluster {cluster_id}")
        if isinstance(body, LinkProbe):
            offer = await self._bandwidth.offer(body.bandwidth_host) if body.bandwidth_host else None
            return offer or Ack()
        if isinstance(body, ModelRequest) and isinstance(self._store, SharingStore):
            return await self._store.handle_request(envelope.source, body)
        return await self._requests.handle_peer_request(body)
