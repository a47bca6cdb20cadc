"""Follows a generation request, so that it can say at any time what the request is waiting for."""

from itertools import takewhile

from exo_cli.engine.core.chunks import Frame, PrefillProgress, ProgressChunk, PromptChunk
from exo_cli.engine.core.images import ImageProgress
from exo_cli.engine.core.instance import Instance
from exo_cli.engine.core.lib.units import format_count
from exo_cli.engine.core.protocol import rpc
from exo_cli.engine.core.protocol.instance_json import describe_compiling
from exo_cli.engine.core.runners import SERVING
from exo_cli.engine.core.tasks import ACTIVE_TASK_STATUSES, GENERATION_TYPES
from exo_cli.engine.rpc.context import RpcContext
from exo_cli.engine.rpc.wait_notices import WaitNotifier, format_notice, require_enabled

_UNDISPLAYED_EVENTS = frozenset({"started", "prompt", "prompt_logprobs"})


class RequestProgress:
    """Passes a request's events to its client, and adds `waiting` events when there are none.

    This node's state is *stale* if a health problem keeps the node from applying the cluster's event log. A request
    has *unreported progress* if its runner has sent something since the user last saw an event.
    """

    def __init__(self, node: RpcContext, emit: rpc.Emit[rpc.GenerationEvent]) -> None:
        self._node = node
        self.notifier = WaitNotifier(emit, self._report_silence)
        self._status = "looking for an instance of the model"
        self._instance: Instance | None = None
        self._task_id: str | None = None
        self._frame: Frame | None = None
        self._has_output = False
        self._has_unreported_progress = False

    async def emit(self, event: rpc.GenerationEvent) -> None:
        """Send an event to the client, and update the facts from which the periodic `waiting` notices are built.

        Clients do not display every event. Only an event that they display postpones the next notice.
        """
        event_type = event["type"]
        if event_type == "waiting":  # The request is waiting for an instance, so it has no running task.
            self._status = event["text"]
            self._task_id = None
            self._instance = self._find_instance(event.get("instance_id", "")) or self._instance
        is_prefill_after_output = event_type == "prefill" and self._has_output
        is_displayed = event_type not in _UNDISPLAYED_EVENTS and not is_prefill_after_output
        if is_displayed:
            if event_type not in {"waiting", "prefill"}:
                self._has_output = True
            self._has_unreported_progress = False
            self.notifier.reset()
        await self.notifier.send(event)

    def start_task(self, task_id: str, instance: Instance) -> None:
        self._task_id = task_id
        self._instance = instance
        self._frame = None

    def add_frame(self, frame: Frame) -> None:
        if not isinstance(frame, PromptChunk):
            self._frame = frame
            self._has_unreported_progress = True

    def _find_instance(self, instance_id: str) -> Instance | None:
        state = self._node.state
        pending = (item.instance for item in state.pending_placements.values())
        return state.instances.get(instance_id) or next((i for i in pending if i.instance_id == instance_id), None)

    def _report_silence(self, seconds: float) -> rpc.GenerationEvent:
        """Return a `waiting` event that says why the request has been silent for `seconds`. Raise if it is stuck."""
        needs_state_updates = not self._has_unreported_progress and not self._can_finish_on_stale_state()
        if needs_state_updates:
            require_enabled(self._node)  # This raises UnavailableError if the state is stale.
        status = self._status
        if self._instance and self._task_id:
            status = self._describe_task(self._instance)
        self._has_unreported_progress = False  # This event reports the progress.
        instances = [self._instance] if self._instance else []
        return {"type": "waiting", "text": format_notice(self._node, status, seconds, instances)}

    def _can_finish_on_stale_state(self) -> bool:
        """Return whether the request's task can finish even if this node's view of the cluster is stale."""
        if self._instance is None or self._task_id is None:
            return False  # The task has not started.
        if self._node.node_id not in self._instance.node_ids:
            return True  # The task runs entirely on other nodes.
        if len(self._instance.shards) > 1:
            return False  # The other nodes treat a stale node as lost, which interrupts a model that is split with it.
        # The whole model runs on this node. The task can finish if the runner process has already received it.
        local_runners = self._node.replica.reconciler.local.runners
        runner = local_runners.get(self._instance.runner_ids[0])
        return runner is not None and runner.status_name in SERVING and self._task_id in runner.forwarded

    def _describe_task(self, instance: Instance) -> str:
        """Say what the task is doing, judging by the last frame that its runner sent."""
        if compiling := describe_compiling(self._node.state, instance):
            return compiling
        hosts = ", ".join(self._node.state.name_of(node_id) for node_id in instance.node_ids)
        match self._frame:
            case ProgressChunk(progress=PrefillProgress(prefilled_tokens=done, prompt_tokens=total)):
                return f"prefilling {done}/{total} tokens on {hosts}"
            case ProgressChunk(progress=ImageProgress(step=step, steps=steps)):
                return f"at step {step}/{steps} on {hosts}"
            case None if n_ahead := self._count_earlier_tasks(instance):
                return f"waiting behind {format_count(n_ahead, 'earlier request')} on {hosts}"
            case None:
                return f"no output from {hosts} yet"
            case _ if self._has_unreported_progress:
                return f"generating on {hosts}, with nothing to show yet"
            case _:
                return f"no further output from {hosts}"

    def _count_earlier_tasks(self, instance: Instance) -> int:
        """Count the instance's active requests that were created before this one, and that it does not overtake."""
        overtakes_background = not _is_background(self._node.state.tasks.get(self._task_id or ""))
        earlier = takewhile(lambda task: task.task_id != self._task_id, self._node.state.tasks.values())
        return sum(
            task.instance_id == instance.instance_id
            and task.task_status in ACTIVE_TASK_STATUSES
            and type(task) in GENERATION_TYPES
            and not (overtakes_background and _is_background(task))
            for task in earlier
        )


def _is_background(task: object) -> bool:
    routing = getattr(task, "routing", None)  # Only generations have one.
    return routing is not None and routing.is_background
