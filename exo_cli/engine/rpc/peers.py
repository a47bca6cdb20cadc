"""RPC calls to one peer or to all peers, with short timeouts and sanitized responses."""

from collections.abc import Iterator, Mapping
from contextlib import suppress
from typing import cast

import trio

from exo_cli.engine.core.errors import ExoError, UnavailableError, rejection_to_error
from exo_cli.engine.core.protocol.instance_json import Item
from exo_cli.engine.core.protocol.messages import ControlRequest, ControlResponse, ErrorResponse, InvalidMessageError
from exo_cli.engine.rpc.context import PeerClient, StateReader
from exo_cli.engine.rpc.server import Params, RpcMethod, discard_event

PEER_TIMEOUT_SECONDS = 5.0


def peer_address(node: StateReader, node_id: str) -> str:
    """Return a peer's address. Raises UnavailableError if it is unknown, e.g. because the node was lost."""
    peer = node.state.nodes.get(node_id)
    if peer is None or not peer.facts.addresses:
        raise UnavailableError(f"node {node_id} has no known address", "exo node list")
    return peer.facts.addresses[0]


async def call_peer(
    node: PeerClient, address: str, method: str, params: Params, seconds: float = PEER_TIMEOUT_SECONDS
) -> Item:
    """Call an RPC method on the node at `address` and return its result.

    Raises:
        UnavailableError: no valid response arrived. The message is only the reason; the caller names the node.
        ExoError: the peer rejected the call.
    """
    try:
        reply = await node.request_peer(address, ControlRequest(method=method, params=params), seconds)
    except (trio.BrokenResourceError, trio.TooSlowError, InvalidMessageError) as error:
        raise UnavailableError(str(error) or "no response", "exo node list") from None
    match reply.body:
        case ControlResponse(result=dict(result)):
            return result
        case ErrorResponse():
            raise rejection_to_error(reply.body)
        case _:
            raise UnavailableError("unexpected response", "exo node list")


async def gather_items(
    node: PeerClient,
    nodes: list[Item],
    method: str,
    params: Params,
    local_handler: RpcMethod,
    field_types: Mapping[str, type],
) -> dict[str, list[Item]]:
    """Call a listing method on all `nodes` concurrently and return their items by node ID.

    Unresponsive nodes are omitted. `local_handler` serves this node. Peer items are reduced to `field_types`, and
    dropped if they lack its first key.
    """
    items_by_node = dict[str, list[Item]]()

    async def query_peer(node_id: str, address: str) -> None:
        with suppress(ExoError):
            items = (await call_peer(node, address, method, params)).get("items")
            if isinstance(items, list):
                items_by_node[node_id] = list(_sanitize_items(cast("list[object]", items), field_types))

    if any(member["node_id"] == node.node_id for member in nodes):  # a nursery would wrap its errors in a group
        items_by_node[node.node_id] = cast("list[Item]", (await local_handler(params, discard_event))["items"])
    async with trio.open_nursery() as nursery:
        for member in nodes:
            if member["node_id"] != node.node_id and (addresses := cast("list[str]", member["addresses"])):
                nursery.start_soon(query_peer, str(member["node_id"]), addresses[0])
    return items_by_node


def _sanitize_items(items: list[object], field_types: Mapping[str, type]) -> Iterator[Item]:
    for raw_item in items:
        if (
            isinstance(raw_item, dict)
            and (item := sanitize_item(cast("Item", raw_item), field_types))[next(iter(field_types))]
        ):
            yield item


def sanitize_item(item: Item, field_types: Mapping[str, type]) -> Item:
    """Keep only the expected fields of a peer's item, replacing missing or mistyped values with None."""
    return {
        key: value if isinstance(value := item.get(key), field_type) else None
        for key, field_type in field_types.items()
    }
