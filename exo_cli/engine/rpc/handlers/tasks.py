"""RPC handlers that list and cancel running requests across the cluster.

Each node knows only the tasks it admitted, so listings query all nodes. They contain counts and timings, never text.
"""

from collections.abc import Mapping
from typing import cast

import trio

from exo_cli.engine.core.protocol.views import Item
from exo_cli.engine.core.tasks import GenerationTask
from exo_cli.engine.dataplane.streams import Stream
from exo_cli.engine.rpc.context import RequestHost
from exo_cli.engine.rpc.params import chosen, text
from exo_cli.engine.rpc.peers import address_of, told_by_all
from exo_cli.engine.rpc.server import Method, Params, Tell
from exo_cli.engine.rpc.views import node_items

_TOLD: Mapping[str, type] = {
    "task_id": str, "kind": str, "phase": str, "model": str, "instance_id": str, "tokens": int,
    "tokens_per_second": float, "age_seconds": float, "client": str,
}  # fmt: skip


class Tasks:
    """Handlers for running generation tasks."""

    def __init__(self, node: RequestHost) -> None:
        self._node = node

    def methods(self) -> dict[str, Method]:
        return {"own_tasks": self.own, "tasks": self.everywhere, "task": self.one, "cancel_task": self.cancel}

    async def own(self, _params: Params, _tell: Tell) -> Item:
        """List the tasks this node admitted. `phase` is `reading` during prefill and `writing` during decode."""
        now = trio.current_time()
        return {"items": [self._item(task, stream, now) for task, stream in self._node.requests.open]}

    async def everywhere(self, _params: Params, _tell: Tell) -> Item:
        """List the tasks on all nodes; `silent` names the nodes that did not respond."""
        nodes = node_items(self._node)
        items_by_node = await told_by_all(self._node, nodes, "own_tasks", {}, self.own, _TOLD)
        node_names = ((node["node_id"], node["name"]) for node in nodes)
        items = [
            {**item, "node_id": node_id, "node": name}
            for node_id, name in node_names
            for item in items_by_node.get(str(node_id), [])
        ]
        unresponsive = [node["name"] for node in nodes if node["node_id"] not in items_by_node]
        return {"revision": self._node.state.index, "items": items, "silent": unresponsive}

    async def one(self, params: Params, _tell: Tell) -> Item:
        """Return the task whose ID equals or uniquely starts with `task_id`."""
        listing = await self.everywhere({}, _tell)
        items = cast("list[Item]", listing["items"])
        return {**listing, "item": chosen(text(params, "task_id") or "", items, ("task_id",), "task", "exo tasks")}

    async def cancel(self, params: Params, _tell: Tell) -> Item:
        """Cancel `task_id` (ID or unique prefix) and return the task as it was before."""
        item = cast("Item", (await self.one(params, _tell))["item"])
        task_id = str(item["task_id"])
        if item["node_id"] == self._node.node_id:
            await self._node.requests.cancel(task_id)
        else:
            await self._node.requests.elsewhere.cancel(task_id, address_of(self._node, str(item["node_id"])))
        return {"item": item}

    def _item(self, task: GenerationTask, stream: Stream, now: float) -> Item:
        instance = self._node.state.instances.get(task.instance_id)
        decode_seconds = now - stream.wrote_at if stream.wrote_at is not None else 0.0
        return {
            "task_id": task.task_id,
            "kind": task.type,
            "phase": "reading" if stream.wrote_at is None else "writing",
            "model": instance.model_card.model_id if instance else None,
            "instance_id": task.instance_id,
            "tokens": stream.tokens,
            "tokens_per_second": round((stream.tokens - 1) / decode_seconds, 1) if decode_seconds > 0 else None,
            "age_seconds": round(now - stream.began_at, 1),
            "client": task.client,
        }
