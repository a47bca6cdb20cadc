"""RPC handlers for the measured topology."""

from contextlib import suppress

import trio

from exo_cli.engine.core.errors import ExoError
from exo_cli.engine.core.protocol import rpc
from exo_cli.engine.core.protocol.link_json import link_items
from exo_cli.engine.rpc.context import RpcContext
from exo_cli.engine.rpc.peers import PEER_TIMEOUT_SECONDS, call_peer, peer_address

MEASURE_SECONDS = 20.0


class TopologyHandlers:
    """Handlers that list and measure links."""

    def __init__(self, node: RpcContext) -> None:
        self._node = node

    async def topology(self, params: rpc.TopologyParams, emit: rpc.Emit[rpc.ProgressEvent]) -> rpc.ListResult[rpc.Link]:
        """List the links, after a new measurement if `measure` is set. `silent` names the nodes that did not finish."""
        node = self._node
        silent = list[str]()
        if params.get("measure"):
            # One node at a time, so that they do not compete for a shared medium.
            for node_id, member in list(node.state.nodes.items()):
                await emit({"type": "measuring", "name": member.facts.name})
                if not await self._measure_from(node_id):
                    silent.append(member.facts.name)
        return {"revision": node.state.index, "items": link_items(node.state), "silent": silent}

    async def measure_links(self, _params: rpc.Empty, _emit: object) -> rpc.Revision:
        """Measure this node's outgoing links. `revision` includes the results, and is None after a timeout."""
        with trio.move_on_after(MEASURE_SECONDS):
            await self._node.measure_links()
            return {"revision": self._node.state.index}
        return {"revision": None}

    async def _measure_from(self, node_id: str) -> bool:
        """Have a node measure its links, and return whether the results reached the local state in time."""
        node = self._node
        seconds = MEASURE_SECONDS + PEER_TIMEOUT_SECONDS
        with suppress(ExoError), trio.move_on_after(seconds):
            if node_id == node.node_id:
                reply = await self.measure_links({}, None)
            else:
                reply = await call_peer(node, peer_address(node, node_id), rpc.measure_links(), seconds)
            revision = reply.get("revision")
            if not isinstance(revision, int):
                return False  # The measurement timed out on that node.
            while node.state.index < revision:
                await node.wait_changed(0.2)
            return True
        return False  # The call failed, or the results did not arrive in time.
