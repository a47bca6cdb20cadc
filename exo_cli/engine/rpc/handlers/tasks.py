"""RPC handlers that list and cancel running requests across the cluster.

Each node knows only the tasks it admitted, so listings query all nodes. They contain counts and timings, never text.
"""

from typing import cast

import trio

from exo_cli.engine.core.errors import NotFoundError
from exo_cli.engine.core.hints import Hint, quote
from exo_cli.engine.core.protocol import rpc
from exo_cli.engine.core.tasks import GenerationTask
from exo_cli.engine.dataplane.streams import Stream
from exo_cli.engine.rpc.context import RpcContext
from exo_cli.engine.rpc.names import resolve_item
from exo_cli.engine.rpc.node_json import node_items
from exo_cli.engine.rpc.peers import gather_items, peer_address


class TaskHandlers:
    """Handlers for running generation tasks."""

    def __init__(self, node: RpcContext) -> None:
        self._node = node

    async def list_local(self, _params: rpc.Empty, _emit: object) -> rpc.ListResult[rpc.Task]:
        """List the tasks this node admitted."""
        now = trio.current_time()
        return {"items": [self._task_item(task, stream, now) for task, stream in self._node.requests.running]}

    async def list_all(self, _params: rpc.Empty, _emit: object) -> rpc.ListResult[rpc.Task]:
        """List the tasks on all nodes; `silent` names the nodes that did not respond."""
        nodes = node_items(self._node)
        items_by_node = await gather_items(self._node, nodes, rpc.local_tasks(), self.list_local, rpc.Task)
        items: list[rpc.Task] = [
            {**item, "node_id": node["node_id"], "node": node["name"]}
            for node in nodes
            for item in items_by_node.get(node["node_id"], [])
        ]
        unresponsive = [node["name"] for node in nodes if node["node_id"] not in items_by_node]
        return {"revision": self._node.state.index, "items": items, "silent": unresponsive}

    async def show(self, params: rpc.TaskParams, _emit: object) -> rpc.ItemResult[rpc.Task]:
        """Return the task whose ID equals or uniquely starts with `task_id`."""
        listing = await self.list_all({}, _emit)
        query = params.get("task_id", "")
        try:
            item = resolve_item(query, listing["items"], ("task_id",), "task", "exo tasks")
        except NotFoundError as error:
            error.hints = (*error.hints, Hint(f"exo replay --why {quote(query)}", "if it has finished"))
            raise
        return {**cast("rpc.Revision", listing), "item": item}

    async def cancel(self, params: rpc.TaskParams, _emit: object) -> rpc.ItemResult[rpc.Task]:
        """Cancel `task_id` (ID or unique prefix) and return the task as it was before."""
        item = (await self.show(params, _emit))["item"]
        task_id = item["task_id"]
        if item["node_id"] == self._node.node_id:
            await self._node.requests.cancel(task_id)
        else:
            await self._node.requests.remote.cancel(task_id, peer_address(self._node, item["node_id"]))
        return {"item": item}

    def _task_item(self, task: GenerationTask, stream: Stream, now: float) -> rpc.Task:
        instance = self._node.state.instances.get(task.instance_id)
        decode_seconds = now - stream.first_token_at if stream.first_token_at is not None else 0.0
        decoded_tokens = stream.tokens - 1  # The first token comes from prefill.
        item: rpc.Task = {
            "task_id": task.task_id,
            "kind": task.type,
            "stage": "prefill" if stream.first_token_at is None else "decode",
            "model": instance.served_card.model_id if instance else None,
            "instance_id": task.instance_id,
            "tokens": stream.tokens,
            "tokens_per_second": round(decoded_tokens / decode_seconds, 1) if decode_seconds > 0 else None,
            "age_seconds": round(now - stream.started_at, 1),
            "client": task.client,
        }
        if stream.first_token_at is None and stream.prefill is not None:
            item["prompt_tokens"] = stream.prefill.prompt_tokens
            item["prefilled_tokens"] = stream.prefill.prefilled_tokens
        return item
