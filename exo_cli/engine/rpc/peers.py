"""RPC calls to one peer or to all peers, with short timeouts and sanitized responses."""

from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any, cast

import trio

from exo_cli.engine.core.errors import ExoError, UnavailableError, rejection_to_error
from exo_cli.engine.core.protocol import rpc
from exo_cli.engine.core.protocol.messages import ControlRequest, ControlResponse, ErrorResponse, InvalidMessageError
from exo_cli.engine.core.protocol.rpc.validation import sanitize_item
from exo_cli.engine.rpc.context import ModelHost, RpcContext

PEER_TIMEOUT_SECONDS = 5.0


def peer_address(node: ModelHost, node_id: str) -> str:
    """Return a peer's address. Raises UnavailableError if it is unknown, e.g. because the node was lost."""
    peer = node.state.nodes.get(node_id)
    if peer is None or not peer.facts.addresses:
        raise UnavailableError(f"node {node_id} has no known address", "exo node list")
    return peer.facts.addresses[0]


async def call_peer[ResultT](
    node: RpcContext, address: str, request: rpc.Request[ResultT, Any], seconds: float = PEER_TIMEOUT_SECONDS
) -> ResultT:
    """Call an RPC method on the node at `address` and return its result, which is not validated.

    Raises:
        UnavailableError: no valid response arrived. The message is only the reason; the caller names the node.
        ExoError: the peer rejected the call.
    """
    message = ControlRequest(method=request.method.name, params=request.params)
    try:
        reply = await node.request_peer(address, message, seconds)
    except (trio.BrokenResourceError, trio.TooSlowError, InvalidMessageError) as error:
        raise UnavailableError(str(error) or "no response", "exo node list") from None
    match reply.body:
        case ControlResponse(result=dict(result)):
            return cast("ResultT", result)
        case ErrorResponse():
            raise rejection_to_error(reply.body)
        case _:
            raise UnavailableError("unexpected response", "exo node list")


async def gather_items[ItemT](
    node: RpcContext,
    nodes: list[rpc.Node],
    request: rpc.Request[rpc.ListResult[ItemT], Any],
    local_handler: Callable[[Any, object], Awaitable[rpc.ListResult[ItemT]]],
    item_type: type,
) -> dict[str, list[ItemT]]:
    """Call a listing method on all `nodes` concurrently and return their items by node ID.

    Unresponsive nodes are omitted. `local_handler` serves this node. Peer items are reduced to `item_type`.
    """
    items_by_node = dict[str, list[ItemT]]()

    async def query_peer(node_id: str, address: str) -> None:
        with suppress(ExoError):
            response = await call_peer(node, address, request)
            items = response.get("items")
            if isinstance(items, list):
                sanitized = (sanitize_item(item_type, item) for item in items)
                items_by_node[node_id] = list(filter(None, sanitized))

    # Call the local handler outside the nursery, which would wrap its errors in an ExceptionGroup.
    if any(member["node_id"] == node.node_id for member in nodes):
        items_by_node[node.node_id] = (await local_handler(request.params, None))["items"]
    async with trio.open_nursery() as nursery:
        for member in nodes:
            if member["node_id"] != node.node_id and member["addresses"]:
                nursery.start_soon(query_peer, member["node_id"], member["addresses"][0])
    return items_by_node
