"""Others: asking other nodes what this one answers itself, one of them or all at the same time.

None is waited for long. What they tell is judged here: of an answer nothing is taken but what it is to have.
"""

from collections.abc import Iterator, Mapping
from contextlib import suppress
from typing import cast

import trio

from exo_cli.engine.core.errors import ExoError, UnavailableError, error_for
from exo_cli.engine.core.protocol.messages import Control, ControlReply, ForeignMessageError, Refusal
from exo_cli.engine.core.protocol.views import Item
from exo_cli.engine.rpc.context import PeerClient, StateReader
from exo_cli.engine.rpc.server import Method, Params, tell_nobody

ASK_SECONDS = 5.0


def address_of(node: StateReader, node_id: str) -> str:
    """Where another node can be asked. Raises UnavailableError: nobody knows, as when the cluster has lost it."""
    known = node.state.nodes.get(node_id)
    if known is None or not known.facts.addresses:
        raise UnavailableError(f"node {node_id} has no known address", "exo node list")
    return known.facts.addresses[0]


async def answer_of(node: PeerClient, address: str, method: str, params: Params) -> Item:
    """What the node at an address answers to a method of its own.

    Raises:
        UnavailableError: nothing that is a result. The message is the reason alone, for a sentence that names the node.
        ExoError: what it refuses with.
    """
    try:
        reply = await node.request_peer(address, Control(method=method, params=params), ASK_SECONDS)
    except (trio.BrokenResourceError, trio.TooSlowError, ForeignMessageError) as error:
        raise UnavailableError(str(error) or "it does not answer", "exo node list") from None
    match reply.body:
        case ControlReply(result=dict(result)):
            return result
        case Refusal():
            raise error_for(reply.body)
        case _:
            raise UnavailableError("it answers something else", "exo node list")


async def told_by_all(
    node: PeerClient, nodes: list[Item], method: str, params: Params, own: Method, kinds: Mapping[str, type]
) -> dict[str, list[Item]]:
    """The items that each node answers a method with, by node; those that do not answer in time are left out.

    This one answers with `own`. Of the others' items nothing is taken but what `kinds` has, its first key always.
    """
    told = dict[str, list[Item]]()

    async def ask(node_id: str, address: str) -> None:
        with suppress(ExoError):
            items = (await answer_of(node, address, method, params)).get("items")
            if isinstance(items, list):
                told[node_id] = list(_judged_items(cast("list[object]", items), kinds))

    if any(each["node_id"] == node.node_id for each in nodes):  # not in the nursery, which would hide what is wrong
        told[node.node_id] = cast("list[Item]", (await own(params, tell_nobody))["items"])
    async with trio.open_nursery() as nursery:
        for each in nodes:
            if each["node_id"] != node.node_id and (addresses := cast("list[str]", each["addresses"])):
                nursery.start_soon(ask, str(each["node_id"]), addresses[0])
    return told


def _judged_items(items: list[object], kinds: Mapping[str, type]) -> Iterator[Item]:
    for each in items:
        if isinstance(each, dict) and (item := judged(cast("Item", each), kinds))[next(iter(kinds))]:
            yield item


def judged(item: Item, kinds: Mapping[str, type]) -> Item:
    """What another node tells of a thing, without what is not of the kind that it has to be."""
    return {key: value if isinstance(value := item.get(key), kind) else None for key, kind in kinds.items()}
