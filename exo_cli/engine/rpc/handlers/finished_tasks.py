"""The RPC handler that lists finished requests, by reading this node's event log backwards."""

from collections.abc import AsyncGenerator
from contextlib import aclosing

from exo_cli.engine.core.errors import NotFoundError, UsageError
from exo_cli.engine.core.events import InstanceCreated, Record, TaskCreated, TaskStatusUpdated
from exo_cli.engine.core.protocol import rpc
from exo_cli.engine.core.protocol.task_json import find_model_and_nodes, finished_task_item
from exo_cli.engine.core.state import State
from exo_cli.engine.core.tasks import ACTIVE_TASK_STATUSES, GenerationTask
from exo_cli.engine.rpc.context import RpcContext

_WINDOW_RECORDS = 256
_TaskEnd = tuple[TaskStatusUpdated, Record]


class FinishedTaskHandlers:
    """Lists the requests of the whole cluster that have left the state."""

    def __init__(self, node: RpcContext) -> None:
        self._node = node

    async def list_finished(self, params: rpc.FinishedTasksParams, _emit: object) -> rpc.ListResult[rpc.FinishedTask]:
        """List the `last` finished requests, oldest first. A `note` says if older records are compressed or gone."""
        limit = params.get("last", rpc.DEFAULT_FINISHED_TASKS)
        state = self._node.state.copy()
        if not 1 <= limit <= rpc.MAX_FINISHED_TASKS:
            raise UsageError(f"last must be between 1 and {rpc.MAX_FINISHED_TASKS}", "exo tasks --help")
        task_ids = set(params["task_ids"]) if "task_ids" in params else None
        task_ends, tasks = await self._scan_log(state, limit, task_ids)
        items = list[rpc.FinishedTask]()
        for task_id, (end, record) in reversed(task_ends.items()):
            if task_id in tasks:
                model, node_ids = find_model_and_nodes(state, tasks[task_id].instance_id)
                hosts = [state.name_of(key) for key in node_ids]
                items.append(finished_task_item(tasks[task_id], end, record.at, model, hosts))
        response: rpc.ListResult[rpc.FinishedTask] = {"revision": state.index, "items": items}
        n_wanted = limit if task_ids is None else min(limit, len(task_ids))
        if len(items) < n_wanted and (first_index := self._node.event_log.first_index):
            response["note"] = (
                f"requests before record {first_index} are not listed: this node has archived or never had them"
            )
        return response

    async def _scan_log(
        self, state: State, limit: int, task_ids: set[str] | None
    ) -> tuple[dict[str, _TaskEnd], dict[str, GenerationTask]]:
        """Find the last `limit` finished tasks in the log. Add their deleted instances back to `state`, a scratch copy.

        Return two dicts keyed by task ID. The first has the event that ended each task, newest first. The second has
        the tasks themselves, and lacks any task whose `TaskCreated` event is no longer in the log.
        With `task_ids`, only those tasks count, and the scan goes no further back than it needs for them.
        """
        task_ends = dict[str, _TaskEnd]()
        tasks = dict[str, GenerationTask]()
        instance_ids_to_restore = set[str]()
        unseen_ids = set(task_ids or ())
        # Going backwards, the scan meets a task's end, then its `TaskCreated`, and then its `InstanceCreated`.
        async with aclosing(self._read_backwards(state.index)) as records:
            async for record in records:
                event = record.event
                if task_ids is not None and isinstance(event, TaskStatusUpdated) and event.task_id not in task_ids:
                    continue
                if isinstance(event, TaskCreated):
                    unseen_ids.discard(event.task_id)
                match event:
                    case TaskStatusUpdated() if event.task_status not in ACTIVE_TASK_STATUSES:
                        if len(task_ends) < limit:
                            task_ends.setdefault(event.task_id, (event, record))
                    case TaskCreated(task=task) if event.task_id in task_ends and isinstance(task, GenerationTask):
                        tasks[event.task_id] = task
                        model, _ = find_model_and_nodes(state, task.instance_id)
                        if model is None:  # The instance was deleted so long ago that the state has forgotten it.
                            instance_ids_to_restore.add(task.instance_id)
                    case InstanceCreated(instance=instance) if instance.instance_id in instance_ids_to_restore:
                        instance_ids_to_restore.remove(instance.instance_id)
                        state.instances[instance.instance_id] = instance
                    case _:
                        pass
                has_seen_all = task_ids is not None and not unseen_ids
                if (len(tasks) == limit or has_seen_all) and not instance_ids_to_restore:
                    break
        return task_ends, tasks

    async def _read_backwards(self, last_index: int) -> AsyncGenerator[Record]:
        """Yield the log's records from `last_index` down, reading them forwards in windows."""
        while last_index >= self._node.event_log.first_index:
            start = max(self._node.event_log.first_index, last_index + 1 - _WINDOW_RECORDS)
            n_records = last_index + 1 - start
            window = list[Record]()
            try:
                while len(window) < n_records:
                    batch = await self._node.read_records(start + len(window))
                    if not batch:
                        break
                    window += batch
            except NotFoundError:  # The log has rotated meanwhile.
                return
            for record in reversed(window[:n_records]):
                yield record
            last_index = start - 1
