"""Tasks: what the nodes work on for somebody, and calling one of it off from anywhere.

Prompts and answers stay where they are: a list has counts and times. Each node knows the tasks that it admitted, so all
are asked; what they tell is judged as in `others`.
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
    """Methods about tasks at work."""

    def __init__(self, node: RequestHost) -> None:
        """The others are asked by this node."""
        self._node = node

    def methods(self) -> dict[str, Method]:
        """By the names that clients ask for."""
        return {"own_tasks": self.own, "tasks": self.everywhere, "task": self.one, "cancel_task": self.cancel}

    async def own(self, _params: Params, _tell: Tell) -> Item:
        """Nothing asked for; the result's items are the tasks that this node admitted."""
        now = trio.current_time()
        return {"items": [self._item(task, stream, now) for task, stream in self._node.requests.open]}

    async def everywhere(self, _params: Params, _tell: Tell) -> Item:
        """Nothing asked for; the result's items are the tasks of all nodes; `silent` are those that told nothing."""
        nodes = node_items(self._node)
        told = await told_by_all(self._node, nodes, "own_tasks", {}, self.own, _TOLD)
        places = ((each["node_id"], each["name"]) for each in nodes)
        items = [
            {**item, "node_id": node_id, "node": name}
            for node_id, name in places
            for item in told.get(str(node_id), [])
        ]
        silent = [each["name"] for each in nodes if each["node_id"] not in told]
        return {"revision": self._node.state.index, "items": items, "silent": silent}

    async def one(self, params: Params, _tell: Tell) -> Item:
        """`task_id`, or a beginning of it that no other has."""
        told = await self.everywhere({}, _tell)
        items = cast("list[Item]", told["items"])
        return {**told, "item": chosen(text(params, "task_id") or "", items, ("task_id",), "task", "exo tasks")}

    async def cancel(self, params: Params, _tell: Tell) -> Item:
        """As `one`; the result's item is the task as it was."""
        item = cast("Item", (await self.one(params, _tell))["item"])
        task_id = str(item["task_id"])
        if item["node_id"] == self._node.node_id:
            await self._node.requests.cancel(task_id)
        else:
            await self._node.requests.elsewhere.cancel(task_id, address_of(self._node, str(item["node_id"])))
        return {"item": item}

    def _item(self, task: GenerationTask, stream: Stream, now: float) -> Item:
        instance = self._node.state.instances.get(task.instance_id)
        wrote_for = now - stream.wrote_at if stream.wrote_at is not None else 0.0
        return {
            "task_id": task.task_id,
            "kind": task.type,
            "phase": "reading" if stream.wrote_at is None else "writing",
            "model": instance.model_card.model_id if instance else None,
            "instance_id": task.instance_id,
            "tokens": stream.tokens,
            "tokens_per_second": round((stream.tokens - 1) / wrote_for, 1) if wrote_for > 0 else None,
            "age_seconds": round(now - stream.began_at, 1),
            "client": task.client,
        }
