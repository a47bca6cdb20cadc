"""RPC handlers that list and cancel running requests across the cluster.

Each node knows only the tasks it admitted, so listings query all nodes. They contain counts and timings, never text.
"""

from collections.abc import Mapping
from typing import cast

import trio

from exo_cli.engine.core.protocol.instance_json import Item
from exo_cli.engine.core.tasks import GenerationTask
from exo_cli.engine.dataplane.streams import Stream
from exo_cli.engine.rpc.context import RequestHost
from exo_cli.engine.rpc.names import resolve_item
from exo_cli.engine.rpc.node_json import node_items
from exo_cli.engine.rpc.params import str_param
from exo_cli.engine.rpc.peers import gather_items, peer_address
from exo_cli.engine.rpc.server import Emit, Params, RpcMethod

_TASK_FIELD_TYPES: Mapping[str, type] = {
    "task_id": str, "kind": str, "phase": str, "model": str, "instance_id": str, "tokens": int,
    "tokens_per_second": float, "age_seconds": float, "client": str,
}  # fmt: skip


class TaskHandlers:
    """Handlers for running generation tasks."""

    def __init__(self, node: RequestHost) -> None:
        self._node = node

    def methods(self) -> dict[str, RpcMethod]:
        return {"own_tasks": self.list_local, "tasks": self.list_all, "task": self.show, "cancel_task": self.cancel}

    async def list_local(self, _params: Params, _emit: Emit) -> Item:
        """List the tasks this node admitted. `phase` is `reading` during prefill and `writing` during decode."""
        now = trio.current_time()
        return {"items": [self._task_item(task, stream, now) for task, stream in self._node.requests.running]}

    async def list_all(self, _params: Params, _emit: Emit) -> Item:
        """List the tasks on all nodes; `silent` names the nodes that did not respond."""
        nodes = node_items(self._node)
        items_by_node = await gather_items(self._node, nodes, "own_tasks", {}, self.list_local, _TASK_FIELD_TYPES)
        node_names = ((node["node_id"], node["name"]) for node in nodes)
        items = [
            {**item, "node_id": node_id, "node": name}
            for node_id, name in node_names
            for item in items_by_node.get(str(node_id), [])
        ]
        unresponsive = [node["name"] for node in nodes if node["node_id"] not in items_by_node]
        return {"revision": self._node.state.index, "items": items, "silent": unresponsive}

    async def show(self, params: Params, _emit: Emit) -> Item:
        """Return the task whose ID equals or uniquely starts with `task_id`."""
        listing = await self.list_all({}, _emit)
        items = cast("list[Item]", listing["items"])
        return {
            **listing,
            "item": resolve_item(str_param(params, "task_id") or "", items, ("task_id",), "task", "exo tasks"),
        }

    async def cancel(self, params: Params, _emit: Emit) -> Item:
        """Cancel `task_id` (ID or unique prefix) and return the task as it was before."""
        item = cast("Item", (await self.show(params, _emit))["item"])
        task_id = str(item["task_id"])
        if item["node_id"] == self._node.node_id:
            await self._node.requests.cancel(task_id)
        else:
            await self._node.requests.remote.cancel(task_id, peer_address(self._node, str(item["node_id"])))
        return {"item": item}

    def _task_item(self, task: GenerationTask, stream: Stream, now: float) -> Item:
        instance = self._node.state.instances.get(task.instance_id)
        decode_seconds = now - stream.first_token_at if stream.first_token_at is not None else 0.0
        return {
            "task_id": task.task_id,
            "kind": task.type,
            "phase": "reading" if stream.first_token_at is None else "writing",
            "model": instance.served_card.model_id if instance else None,
            "instance_id": task.instance_id,
            "tokens": stream.tokens,
            "tokens_per_second": round((stream.tokens - 1) / decode_seconds, 1) if decode_seconds > 0 else None,
            "age_seconds": round(now - stream.started_at, 1),
            "client": task.client,
        }
