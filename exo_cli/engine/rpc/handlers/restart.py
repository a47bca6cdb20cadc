"""RPC handlers that restart a node, or make it last."""

import os

import trio

from exo_cli.engine.client.on_demand import separate_node_error
from exo_cli.engine.core.diagnostics import DATA_MISSING
from exo_cli.engine.core.errors import ConflictError, NotFoundError, UnavailableError
from exo_cli.engine.core.hints import Hint
from exo_cli.engine.core.lib.json_values import JsonObject
from exo_cli.engine.core.protocol import rpc
from exo_cli.engine.core.state import State
from exo_cli.engine.rpc.context import RpcContext
from exo_cli.engine.rpc.names import resolve_node
from exo_cli.engine.rpc.node_json import node_items
from exo_cli.engine.rpc.peers import PEER_TIMEOUT_SECONDS, call_peer, peer_address
from exo_cli.engine.system.home.remembered_options import merge_options

_REQUESTS_SECONDS = 30.0
_WAKE_SECONDS = 5.0
_POLL_SECONDS = 0.05


def _is_waking(state: State) -> bool:
    is_on_demand = any(node.facts.is_on_demand for node in state.nodes.values())
    is_unplaced = any(each.unplaced_ids and not each.obstacle for each in state.declarations.values())
    return is_on_demand or is_unplaced or any(each.holds_requests for each in state.pending_placements.values())


class RestartHandlers:
    """Any member may restart a node. Only its own machine may change its options, some of which run programs."""

    def __init__(self, node: RpcContext) -> None:
        self._node = node

    async def restart(self, params: rpc.NodeParams, _emit: object) -> rpc.Restarting:
        """Begin to restart `node_id` (ID or name; default: this node) with the same options."""
        node = self._node
        query = params.get("node_id")
        hint = Hint.advice("run this command on that machine")
        members = node_items(node)
        lost_names = node.discovery.known_peers.lost_names
        if query in {*lost_names, *lost_names.values()} - {member["name"] for member in members}:
            raise NotFoundError(f"node {query!a} is not in contact", hint)
        node_id = node.node_id if query is None or query == node.node_id else resolve_node(query, members)["node_id"]
        if node_id == node.node_id:
            return await self._restart_with(node.given_options)
        seconds = rpc.RESTART_CHECK_SECONDS + PEER_TIMEOUT_SECONDS
        try:
            return await call_peer(node, peer_address(node, node_id), rpc.restart_node(), seconds)
        except UnavailableError as error:
            raise UnavailableError(f"cannot reach node {node_id}: {error.message}", hint) from None

    async def reconfigure(self, params: rpc.ReconfigureParams, _emit: object) -> rpc.Restarting:
        """Begin to restart this node with `options`, which are added to its current ones unless `reset` is set."""
        current = {} if params.get("reset") else self._node.given_options
        return await self._restart_with(merge_options(current, params.get("options") or {}))

    async def keep(self, params: rpc.KeepParams, _emit: object) -> rpc.Stopping:
        """Make an on-demand node last, and wait until the parked replicas have taken their memory. Or hand over."""
        node = self._node
        hands_over = params.get("hand_over", False)
        if not node.options.is_separate:
            await node.make_lasting(only_in_log=hands_over)
            with trio.move_on_after(_WAKE_SECONDS):
                while _is_waking(node.state):
                    await node.wait_changed(_POLL_SECONDS)
        elif not hands_over:
            raise separate_node_error()
        if hands_over:
            with trio.move_on_after(_REQUESTS_SECONDS):
                await node.wait_until_quiet()
            node.request_stop()
        return {"pid": os.getpid()}

    async def _restart_with(self, options: JsonObject) -> rpc.Restarting:
        """Begin to restart this node with `options`, and return its identity from before the restart."""
        node = self._node
        if node.temporary:
            raise ConflictError("the node runs on demand, and cannot restart itself", "exo node start --detach")
        for file in (node.paths.secret, node.paths.node_id):
            if node.has_cluster_secret and not file.exists():
                message = f"the node keeps running, because it could not rejoin without {file}"
                raise ConflictError(message, DATA_MISSING.fill(host=node.name).remedy)
        # `--peer` applies to one start only, but a node that has not joined its cluster yet needs the addresses again.
        if node.options.peers and not node.replica.is_member:
            options = {"peer": list(node.options.peers), **options}
        await node.request_restart(options)
        return {"node_id": node.node_id, "incarnation": node.replica.context.incarnation, "pid": os.getpid()}
