"""Dispatch of requests that arrive over the peer transport.

RPC calls go to the relay, consensus requests to the replica, and generation and model file requests to the data plane.
Messages from another protocol or cluster are rejected and counted.
"""

from collections.abc import Awaitable, Callable

from exo_cli.engine.core.errors import UsageError
from exo_cli.engine.core.limits import check_generation, check_size
from exo_cli.engine.core.protocol.messages import (
    Control,
    Envelope,
    ForeignMessageError,
    Frames,
    GetModel,
    GetPiece,
    Message,
    Next,
    OpenChat,
    Refusal,
    pack,
    unpack,
)
from exo_cli.engine.dataplane.requests import Chats
from exo_cli.engine.node.event_loop import Pump
from exo_cli.engine.node.model_sharing import SharingStore
from exo_cli.engine.rpc.server import Relay
from exo_cli.engine.store.models import ModelStore


class Answering:
    """Request handlers for a node's control and data sockets."""

    def __init__(self, pump: Pump, relay: Relay, chats: Chats, store: ModelStore) -> None:
        """Model files are served only if `store` is a `SharingStore`."""
        self._pump, self._relay, self._chats, self._store = pump, relay, chats, store

    async def rpc(self, payload: bytes) -> bytes:
        """Handle a request on the control socket and return the encoded response."""
        return await self._answer(payload, self._answer_control)

    async def data(self, payload: bytes) -> bytes:
        """Handle a request on the data socket and return the encoded response."""
        return await self._answer(payload, self._answer_data)

    async def _answer(self, payload: bytes, answer: Callable[[Envelope], Awaitable[Message]]) -> bytes:
        try:
            envelope = unpack(payload)
            if isinstance(envelope.body, Control):
                check_size(len(payload))
            elif isinstance(envelope.body, OpenChat):
                check_generation(envelope.body.params)
            response = await answer(envelope)
        except UsageError as error:
            response = Refusal(code=error.code, reason=error.message[:2000], exit_code=error.exit_code)
        except ForeignMessageError as error:
            response = self._refuse(error.reason, str(error)[:2000])
        return pack(self._pump.replica.envelope(response))

    def _refuse(self, reason: str, text: str) -> Refusal:
        self._pump.notes.drop(reason)
        return Refusal(code=reason, reason=text)

    async def _answer_control(self, envelope: Envelope) -> Message:
        if isinstance(envelope.body, Control):
            return await self._relay.answer(envelope.body)
        return await self._pump.answer_node(envelope)

    async def _answer_data(self, envelope: Envelope) -> Message:
        body, cluster_id = envelope.body, self._pump.replica.state.cluster_id
        if isinstance(body, Next) and len(body.after) == 1 and self._relay.knows(stream_id := next(iter(body.after))):
            frames = await self._relay.take(stream_id, body.after[stream_id], body.wait_seconds)
            return Frames(control={stream_id: frames})
        if isinstance(body, Next) and envelope.cluster == "":
            return Frames(unknown=tuple(body.after))
        if envelope.cluster != cluster_id:
            return self._refuse("other_cluster", f"this node belongs to cluster {cluster_id}")
        if isinstance(body, GetModel | GetPiece) and isinstance(self._store, SharingStore):
            return await self._store.answer(envelope.source, body)
        return await self._chats.answer(body)
