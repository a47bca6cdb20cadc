"""Admission of generation requests, and streaming of their output between nodes.

The rank 0 node of a ready instance admits requests without involving the master. Prompts and output travel point to
point and are never logged. Text and image requests share this path.
"""

import logging
from collections import deque
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import AbstractContextManager, nullcontext, suppress

import trio

from exo_cli.engine.core.cache_misses import CacheMiss, PreviousTurn
from exo_cli.engine.core.chunks import Finish, FinishReason, Frame
from exo_cli.engine.core.consensus.effects import Input, TaskAdmitted, TaskCancelled, TaskEnded
from exo_cli.engine.core.desired_state import PAUSE_SECONDS
from exo_cli.engine.core.errors import BadStateError, UnavailableError
from exo_cli.engine.core.instance import Instance
from exo_cli.engine.core.protocol.messages import (
    Ack,
    AdmitTask,
    CancelGeneration,
    ErrorResponse,
    Message,
    PollRequest,
    PollResponse,
    StartGeneration,
)
from exo_cli.engine.core.scheduler.runner_reconciler import EndTask
from exo_cli.engine.core.scrubbing import extract_error_phrases
from exo_cli.engine.core.state import State, is_serving
from exo_cli.engine.core.tasks import (
    GENERATION_TYPES_BY_KIND,
    ChatParams,
    GenerationParams,
    GenerationTask,
    Migration,
    RequestTiming,
    Routing,
    TaskStatus,
)
from exo_cli.engine.dataplane.forwarding import PeerRequester, RemoteRequests
from exo_cli.engine.dataplane.streams import Stream, StreamRegistry, coalesce_frames, collect_frames
from exo_cli.engine.dataplane.timing import add_speed_sample, measure_request
from exo_cli.engine.runner.protocol import Done, Step, StepImage, StepText

_STATUS_BY_FINISH_REASON: dict[FinishReason, TaskStatus] = {
    "stop": TaskStatus.COMPLETE,
    "length": TaskStatus.COMPLETE,
    "cancelled": TaskStatus.CANCELLED,
    "error": TaskStatus.FAILED,
}

_RUNNER_ERROR_CODES = frozenset({"runner_failed", "group_lost"})
_INFRASTRUCTURE_ERROR_CODES = _RUNNER_ERROR_CODES | {"node_lost"}
"""Failures not caused by the request or its client. Their messages name the phase that was interrupted."""
_READER_LOST = "lost contact with the node that accepted the request"
_ADMIT_TIMEOUT_SECONDS, _ADMIT_RETRY_SECONDS = PAUSE_SECONDS + 30.0, 0.5
_MAX_LOGGED_ERROR_CHARS = 500
_MAX_REMEMBERED_TASKS = 1024
"""A peer repeats an admission if its link goes silent, and the copy can arrive after the task has ended."""
_LOG = logging.getLogger(__name__)

InputSink = Callable[[Input], Awaitable[None]]


class RequestManager:
    """Manages the generation requests that run on this node, as rank 0 or as a worker rank.

    The *replica* is this node's copy of the consensus state machine. A stream's *reader* is the node that accepted the
    request from its client. A remote reader polls this node for the stream's frames.
    """

    def __init__(
        self,
        node_id: str,
        submit_input: InputSink,
        send_request: PeerRequester,
        state: Callable[[], State],
        nursery: trio.Nursery,
    ) -> None:
        """Pass inputs to the replica with `submit_input`. See `RemoteRequests` for `send_request` and `nursery`."""
        self.streams = StreamRegistry()
        self.params: dict[str, GenerationParams] = {}
        self._tasks: dict[str, GenerationTask] = {}
        self._streams_for_timing: dict[str, Stream] = {}  # The registry drops a stream when its client leaves.
        self._tasks_with_lost_reader: set[str] = set()
        self._speed_sample_task_id: str | None = None  # The task that has run alone since its admission.
        self._recent_task_ids = deque[str](maxlen=_MAX_REMEMBERED_TASKS)
        self.on_abort: Callable[[GenerationTask], None] = lambda _task: None
        self._node_id = node_id
        self._submit_input = submit_input
        self._send_request = send_request
        self._state = state
        self._nursery = nursery
        self.remote = RemoteRequests(send_request, nursery)

    # Admission ---------------------------------------------------------------------------------------------------

    async def admit(
        self,
        task_id: str,
        instance_id: str,
        params: GenerationParams,
        client: str | None,
        migration: Migration | None = None,
        load_seconds: float = 0.0,
        previous_turn: PreviousTurn | None = None,
        routing: Routing | None = None,
    ) -> Stream:
        """Admit a request as rank 0 and return its output stream.

        `load_seconds` is how long the request has waited for the instance to load.

        Raises:
            BadStateError: The instance is not ready, or its rank 0 is not on this node.
        """
        state = self._state()
        instance = state.instances.get(instance_id)
        if instance is None or instance.shards[0].node_id != self._node_id or not is_serving(state, instance):
            raise BadStateError(
                f"instance {instance_id} is not ready to serve requests on this node", "exo runners", code="not_ready"
            )
        self._recent_task_ids.append(task_id)  # A peer's repeat of this admission is ignored, even after a rollback.
        stream = self.streams.open(task_id, instance_id)
        stream.started_at = trio.current_time()
        stream.load_seconds = load_seconds
        stream.previous_turn = previous_turn
        task_class = GENERATION_TYPES_BY_KIND[params.kind]
        task = task_class(
            task_id=task_id,
            instance_id=instance_id,
            client=client,
            sampling=params.sampling,
            migration=migration,
            routing=routing,
        )
        # Only a task that runs alone can serve as a sample of the instance's speed.
        self._speed_sample_task_id = None if self._tasks else task_id
        self.params[task_id] = params
        self._tasks[task_id] = task
        self._streams_for_timing[task_id] = stream
        try:
            await self._submit_input(TaskAdmitted(task, is_owner=True))
        except trio.Cancelled:
            # The replica never received the task, so roll back the admission.
            del self.params[task_id], self._tasks[task_id], self._streams_for_timing[task_id]
            self.streams.close(task_id)
            raise
        return stream

    async def admit_as_worker(self, admit: AdmitTask) -> None:
        """Admit a task that rank 0's node announced. A worker rank has no parameters and no output stream."""
        self._recent_task_ids.append(admit.task_id)
        task_class = GENERATION_TYPES_BY_KIND[admit.kind]
        task = task_class(task_id=admit.task_id, instance_id=admit.instance_id)
        self._tasks[admit.task_id] = task
        self._speed_sample_task_id = None  # Any running task now shares the node, so its speed is not a valid sample.
        await self._submit_input(TaskAdmitted(task, is_owner=False))

    async def notify_worker_ranks(
        self, task: GenerationTask, instance: Instance, should_retry: Callable[[], bool] = lambda: False
    ) -> bool:
        """Send a task to the nodes of all other ranks, and return whether every node received it.

        A failed send aborts the task. The send is still retried, because the ranks stay in step only if every rank gets
        the task. The result can therefore be True for an aborted task. Retries end when a node rejects the task, when
        `should_retry()` returns False, or after `_ADMIT_TIMEOUT_SECONDS`.
        """
        message = AdmitTask(task_id=task.task_id, instance_id=task.instance_id, kind=task.type)
        deadline = trio.current_time() + _ADMIT_TIMEOUT_SECONDS
        for shard in instance.shards[1:]:
            while failure := await self._send_admit(shard.node_id, message):
                error, is_permanent = failure
                await self.abort(EndTask(task.task_id, "node_lost", f"node {shard.node_id} {error}"))
                if is_permanent or not should_retry() or trio.current_time() > deadline:
                    return False
                await trio.sleep(_ADMIT_RETRY_SECONDS)
                if not should_retry():  # The runner may have stopped during the sleep.
                    return False
        return True

    async def _send_admit(self, node_id: str, message: AdmitTask) -> tuple[str, bool] | None:
        """Send `AdmitTask` to a worker rank's node. Return None on success, or else (error, is_permanent)."""
        node = self._state().nodes.get(node_id)
        if node is None or not node.facts.addresses:
            return "is lost", False
        try:
            response = await self._send_request(node.facts.addresses[0], message, 5.0)
        except trio.BrokenResourceError, trio.TooSlowError:
            return "cannot be reached", False
        if isinstance(response, ErrorResponse):
            return f"rejected the request: {response.reason}", True
        return None

    # Progress ----------------------------------------------------------------------------------------------------

    async def handle_step(self, step: Step) -> None:
        """Write a runner step's output to the streams, and cancel tasks whose buffers overflow."""
        outputs: tuple[StepText | StepImage, ...] = (*step.texts, *step.images)
        for output in outputs:
            stream = self.streams.find(output.task_id)
            if stream is None:
                continue
            if isinstance(output, StepText):
                if output.prompt_usage is not None:
                    stream.put_prompt_usage(output.prompt_usage)
                stream.count_tokens(output.tokens, trio.current_time())
                stream.put_text(output.text, output.kind, output.logprobs, output.generated)
                if output.call is not None:
                    stream.put_tool_call(output.call)
                if output.progress is not None:
                    stream.put_progress(output.progress)
            else:
                stream.put_image(output.image)
            if stream.is_over_limit:
                await self.cancel(output.task_id)

    async def handle_done(self, done: Done, rank: int) -> None:
        """Handle a runner's completion of a task. Only rank 0 finishes the stream."""
        if rank != 0:
            task = self._tasks.pop(done.task_id, None)
            if task is not None:
                await self._submit_input(TaskEnded(task))
            return
        stream = self.streams.find(done.task_id)
        if done.reason == "cancelled" and stream is not None and stream.canceled_at is None:
            # Nobody cancelled the task, so the runner was told to stop.
            await self.abort(EndTask(done.task_id, "runner_failed", "the runner was shut down"))
        else:
            # An engine error may quote the prompt, so only the client gets all of it.
            if done.error:
                _LOG.info("request %s failed (%s): %s", done.task_id, done.code, extract_error_phrases(done.error))
            await self._finish_task(done, logged_error=done.code)

    async def abort(self, end: EndTask) -> None:
        """End a task early, because the replica aborted it or it lost a worker rank, and tell `on_abort`."""
        if (task := self._tasks.get(end.task_id)) is not None:
            self.on_abort(task)
        reason: FinishReason = "cancelled" if end.code == "cancelled" else "error"
        await self._finish_task(Done(task_id=end.task_id, reason=reason, error=end.error, code=end.code), end.error)

    async def _finish_task(self, done: Done, logged_error: str | None) -> None:
        """Forget a task, finish its stream, and report its outcome and timing to the replica."""
        task = self._tasks.pop(done.task_id, None)
        params = self.params.pop(done.task_id, None)
        stream = self._streams_for_timing.pop(done.task_id, None)  # A worker rank has no stream.
        if done.task_id in self._tasks_with_lost_reader:  # Losing the reader cancels a task, but counts as a failure.
            self._tasks_with_lost_reader.remove(done.task_id)
            done = done.model_copy(update={"reason": "error"})
            logged_error = _READER_LOST
        timing = measure_request(stream, done, trio.current_time()) if stream else None
        self._finish_client_stream(done, timing)
        if task is None:  # The task's end has been reported already, as after an abort.
            return

        usage = done.usage
        status = self._choose_final_status(task, done)
        if timing and self._is_valid_speed_sample(task, params, status):
            timing = add_speed_sample(self._state(), task.instance_id, timing, usage)
        finished_task = task.model_copy(
            update={
                "task_status": status,
                "tokens": usage.tokens or (stream.tokens if stream else 0),
                "prompt_tokens": usage.prompt_tokens or None,
                "seconds": round(usage.seconds, 3),
                "finish_reason": done.reason,
                "error_message": logged_error[:_MAX_LOGGED_ERROR_CHARS] if logged_error else None,
                "digest": done.digest,
                "timing": timing,
                "is_runner_fault": done.code in _RUNNER_ERROR_CODES,
            }
        )
        await self._submit_input(TaskEnded(finished_task))

    def _finish_client_stream(self, done: Done, timing: RequestTiming | None) -> None:
        """Send a task's terminal frame to its client, unless the client has left."""
        if (stream := self.streams.find(done.task_id)) is not None:
            _finish_stream(stream, done, cache_miss=timing.cache_miss if timing else None)

    def _choose_final_status(self, task: GenerationTask, done: Done) -> TaskStatus:
        """Return the status to log for a finished task. If a user deleted its instance, it counts as cancelled."""
        is_deleted = done.code == "instance_deleted"
        deleted_by_user = is_deleted and not self._state().was_deleted_automatically(task.instance_id)
        return TaskStatus.CANCELLED if deleted_by_user else _STATUS_BY_FINISH_REASON[done.reason]

    def _is_valid_speed_sample(self, task: GenerationTask, params: GenerationParams | None, status: TaskStatus) -> bool:
        """Return whether a task is a valid sample for the speed model: a plain text chat that ran alone to its end."""
        if not isinstance(params, ChatParams):
            return False
        ran_alone = task.task_id == self._speed_sample_task_id
        ran_whole = status is TaskStatus.COMPLETE and not task.migration
        is_plain_text = not params.images and not params.count_only and params.prompt_logprobs is None
        return ran_alone and ran_whole and is_plain_text

    @property
    def running(self) -> list[tuple[GenerationTask, Stream]]:
        """The running tasks that this node admitted as rank 0, with their streams."""
        streams = ((task, self.streams.find(task_id)) for task_id, task in self._tasks.items())
        return [(task, stream) for task, stream in streams if stream is not None]

    async def cancel(self, task_id: str) -> None:
        """Request cancellation of a task. Unknown IDs are ignored."""
        if task_id in self._tasks:
            stream = self.streams.find(task_id)
            if stream is not None and stream.canceled_at is None:
                stream.canceled_at = trio.current_time()
            await self._submit_input(TaskCancelled(task_id))

    def abandon(self, task_id: str, address: str | None) -> None:
        """Cancel, in the background, a request whose client is gone. `address` is its rank 0 node, or None if local."""
        self.streams.close(task_id)
        if address is None:
            self._nursery.start_soon(self._submit_input, TaskCancelled(task_id))
        else:
            self._nursery.start_soon(self._cancel_remote, task_id, address)

    async def _cancel_remote(self, task_id: str, address: str) -> None:
        with suppress(UnavailableError):  # the peer cancels the request itself once polling stops
            await self.remote.cancel(task_id, address)

    async def clean_up(self) -> None:
        """Cancel tasks whose remote reader stopped polling, finish overdue cancellations and remove expired streams."""
        for task_id in self.streams.abandoned_ids(trio.current_time()):
            self._fail_stream_of_lost_reader(task_id)
            await self.cancel(task_id)
        self.streams.finish_canceled(trio.current_time())
        self.streams.remove_expired(trio.current_time())

    def _fail_stream_of_lost_reader(self, task_id: str) -> None:
        """End a stream with an error because its reader stopped polling, and mark its task to be logged as failed."""
        stream = self.streams.find(task_id)
        if stream is None or not stream.is_open:  # The stream has ended since the caller listed it.
            return
        if stream.canceled_at is not None:  # The task is already being cancelled.
            return
        # If the reader polls again after all, the code `node_lost` makes it resume the request in a new attempt.
        stream.finish(trio.current_time(), "error", error=_READER_LOST, code="node_lost")
        self._tasks_with_lost_reader.add(task_id)

    # Between nodes -----------------------------------------------------------------------------------------------

    async def handle_peer_request(self, body: Message) -> Message:
        """Serve another node's request to start, join, cancel or poll a task, and return the response."""
        match body:
            case StartGeneration() | AdmitTask() if body.task_id in self._recent_task_ids:
                pass  # A repeated admission is only acknowledged.
            case StartGeneration():
                try:
                    stream = await self.admit(
                        task_id=body.task_id,
                        instance_id=body.instance_id,
                        params=body.params,
                        client=body.client,
                        migration=body.migration,
                        load_seconds=body.load_seconds,
                        previous_turn=body.previous_turn,
                        routing=body.routing,
                    )
                    # Start the reader's timeout now, so that the task is cancelled even if the peer never polls.
                    stream.polled_at = trio.current_time()
                except BadStateError as error:
                    return ErrorResponse(code=error.code, reason=error.message, exit_code=int(error.exit_code))
            case AdmitTask():
                await self.admit_as_worker(body)
            case CancelGeneration():
                await self.cancel(body.task_id)
            case PollRequest():
                return await self._handle_poll(body)
            case _:
                return ErrorResponse(code="unexpected", reason=f"{body.type} is not a data plane request")
        return Ack()

    async def _handle_poll(self, body: PollRequest) -> PollResponse:
        """Answer a long poll once a stream has new frames, or at once if a stream is unknown."""
        last_received = body.after  # The sequence number of the reader's last frame, by task ID.
        streams = {task_id: stream for task_id in last_received if (stream := self.streams.find(task_id)) is not None}
        unknown = tuple(task_id for task_id in last_received if task_id not in streams)
        now = trio.current_time()
        self.streams.record_poll(streams, now)
        if streams and not unknown:
            with trio.move_on_after(body.wait_seconds):
                has_frames = await self.streams.wait_for_frames(streams, last_received, now)
                if not has_frames:  # A newer poll has superseded this one, and will get the frames.
                    return PollResponse()
        return PollResponse(frames=collect_frames(streams, last_received), unknown=unknown)

    async def read_frames(self, task_id: str, address: str | None, *, dedicated: bool = False) -> AsyncGenerator[Frame]:
        """Yield a task's frames through the terminal one, from the node at `address` or locally if it is None.

        A `dedicated` remote stream is polled separately, so that its large frames do not delay other streams.
        """
        after = -1
        source: AbstractContextManager[Stream | None]
        if address is None:
            # Hold a reference, since the registry may expire the stream before a slow reader finishes.
            source = nullcontext(self.streams.find(task_id))
        else:
            source = self.remote.subscribe(task_id, address, dedicated=dedicated)
        with source as stream:
            assert stream is not None, "a stream must be opened before it is read"
            while True:
                for frame in coalesce_frames(await stream.read(after)):
                    after = frame.sequence
                    if isinstance(frame, Finish):
                        # Close first: the caller may not resume the generator after the terminal frame.
                        self.streams.close(task_id)
                        yield frame
                        return
                    yield frame


def _finish_stream(stream: Stream, done: Done, cache_miss: CacheMiss | None) -> None:
    """Append a task's terminal frame. An infrastructure error gains the phase that it interrupted."""
    error = done.error
    # Watchdog errors already name the phase, as "... while ...".
    if error and done.code in _INFRASTRUCTURE_ERROR_CODES and " while " not in error:
        phase = "prefilling" if stream.first_token_at is None else "decoding"
        error += f", while {phase}"
    stream.finish(
        trio.current_time(),
        done.reason,
        error=error,
        code=done.code,
        usage=done.usage,
        seed=done.seed,
        stopped_by=done.stopped_by,
        generated_text=done.generated_text,
        embeddings=done.embeddings,
        prompt_checksums=done.prompt_checksums,
        cache_miss=cache_miss,
    )
