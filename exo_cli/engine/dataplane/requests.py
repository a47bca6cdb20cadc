"""Admission of generation requests, and streaming of their output between nodes.

The rank 0 node of a ready instance admits requests without involving the master. Prompts and output travel point to
point and are never logged. Text and image requests share this path.
"""

import itertools
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable, Iterator
from contextlib import contextmanager, nullcontext

import trio

from exo_cli.engine.core.chunks import MAX_STREAMS_PER_POLL, Finish, FinishReason, Frame
from exo_cli.engine.core.consensus.effects import EndTask, Input, TaskAdmitted, TaskCancelled, TaskEnded
from exo_cli.engine.core.errors import BadStateError, FailedError, UnavailableError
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
from exo_cli.engine.core.runners import SERVING
from exo_cli.engine.core.shards import Instance
from exo_cli.engine.core.state import State
from exo_cli.engine.core.tasks import GENERATION_TYPES_BY_KIND, GenerationParams, GenerationTask, TaskStatus
from exo_cli.engine.dataplane.streams import Stream, StreamRegistry, coalesce_frames, collect_frames
from exo_cli.engine.runner.protocol import Done, Step, StepImage, StepText

POLL_SECONDS = 2.0
UNREACHABLE_TIMEOUT_SECONDS = 6.0
CATCH_UP_SECONDS = 5.0
REPOLL_DELAY_SECONDS = 0.05
MIN_POLL_INTERVAL_SECONDS = 0.016
"""The minimum time between polls, so that fast output arrives several tokens at a time."""

PeerRequester = Callable[[str, Message, float], Awaitable[Message]]


class RemoteRequests:
    """Starts and cancels requests on other nodes, and long-polls their output.

    Polling continues however slow the local reader is. Otherwise, the remote node would treat the stream as abandoned.
    """

    def __init__(self, send_request: PeerRequester, nursery: trio.Nursery) -> None:
        """Reach peers' data sockets with `send_request(address, message, timeout)`, and poll in `nursery`."""
        self._send_request, self._nursery = send_request, nursery
        self._poll_groups: dict[tuple[str, str | int], _PollGroup] = {}

    async def open(self, address: str, request: StartGeneration) -> None:
        """Submit a request to rank 0's node. Raises UnavailableError or BadStateError."""
        deadline = trio.current_time() + CATCH_UP_SECONDS
        while isinstance(response := await self._request_admission(address, request), ErrorResponse):
            # That node's state may lag ours and not show all runners as ready yet.
            if response.code != "not_ready" or trio.current_time() > deadline:
                raise BadStateError(response.reason, response.hint or "exo runners", code=response.code)
            await trio.sleep(0.1)

    async def _request_admission(self, address: str, request: StartGeneration) -> Message:
        try:
            return await self._send_request(address, request, 10.0)
        except (trio.BrokenResourceError, trio.TooSlowError):
            raise UnavailableError(f"rank 0's node at {address} cannot be reached", "exo node list") from None

    async def cancel(self, task_id: str, address: str) -> None:
        """Cancel a remote task. Raises UnavailableError if the cancellation is not confirmed."""
        try:
            response = await self._send_request(address, CancelGeneration(task_id=task_id), 5.0)
        except (trio.BrokenResourceError, trio.TooSlowError):
            error_message = f"the node at {address}, which is running {task_id}, cannot be reached"
            raise UnavailableError(error_message, "exo node list") from None
        if isinstance(response, ErrorResponse):
            raise _rejection_error(address, response)

    @contextmanager
    def subscribe(self, task_id: str, address: str, *, dedicated: bool = False) -> Iterator[Stream]:
        """Yield a local stream that mirrors a remote task's output until the context exits.

        A `dedicated` stream is polled separately, so that its large frames do not delay others.
        """
        group = self._get_poll_group(address, [task_id] if dedicated else itertools.count())
        stream = group.add_stream(task_id)
        try:
            yield stream
        finally:
            group.remove_stream(task_id)

    def _get_poll_group(self, address: str, group_ids: Iterable[str | int]) -> "_PollGroup":
        for group_id in group_ids:
            group = self._poll_groups.get((address, group_id))
            if group is None:
                group = self._poll_groups[address, group_id] = _PollGroup(address)
                self._nursery.start_soon(self._run_poll_loop, (address, group_id), group)
            if len(group.streams) < MAX_STREAMS_PER_POLL:
                return group
        raise AssertionError("no poll group has capacity")

    async def _run_poll_loop(self, key: tuple[str, str | int], group: "_PollGroup") -> None:
        """Poll a group's streams together until none remain."""
        while group.streams:
            try:
                with group.poll_scope():
                    group.dispatch_frames(await self._poll_frames(group))
            except Exception as error:  # Any error must reach the waiting readers.
                group.fail_all(error)
            await trio.sleep_until(group.polled_at + MIN_POLL_INTERVAL_SECONDS)
        del self._poll_groups[key]

    async def _poll_frames(self, group: "_PollGroup") -> PollResponse:
        """Long-poll rank 0's node for frames, retrying until it has been unreachable for the timeout."""
        while True:
            message = PollRequest(after=group.last_sequences, wait_seconds=POLL_SECONDS)
            try:
                response = await self._send_request(group.address, message, POLL_SECONDS + 3.0)
            except (trio.BrokenResourceError, trio.TooSlowError):
                if trio.current_time() > group.last_contact_at + UNREACHABLE_TIMEOUT_SECONDS:
                    error_message = f"the node at {group.address} serving this request cannot be reached"
                    raise UnavailableError(error_message, "exo node list", code="node_lost") from None
                await trio.sleep(0.2)
                continue
            if not isinstance(response, PollResponse):
                raise _rejection_error(group.address, response)
            return response


class _PollGroup:
    """Streams from one remote node that share a long poll."""

    def __init__(self, address: str) -> None:
        self.address = address
        self.streams: dict[str, Stream] = {}
        self.last_contact_at = self.polled_at = trio.current_time()
        self._cancel_scope = trio.CancelScope()

    @property
    def last_sequences(self) -> dict[str, int]:
        """The last sequence number received for each task."""
        return {task_id: stream.last_sequence for task_id, stream in self.streams.items()}

    @contextmanager
    def poll_scope(self) -> Iterator[None]:
        """Run a poll in a cancel scope. Canceling loses no frames, since only the next poll acknowledges them."""
        self.polled_at = trio.current_time()
        with trio.CancelScope() as self._cancel_scope:
            yield

    def add_stream(self, task_id: str) -> Stream:
        """Add a stream, and cut the current poll short so that the next one includes it."""
        self.last_contact_at = trio.current_time()
        # Canceling immediately would starve all readers during a burst of new requests.
        self._cancel_scope.deadline = min(self._cancel_scope.deadline, self.polled_at + REPOLL_DELAY_SECONDS)
        stream = self.streams[task_id] = Stream(task_id, "")
        return stream

    def remove_stream(self, task_id: str) -> None:
        """Remove a stream, and cancel the poll if it was the last."""
        if self.streams.pop(task_id, None) is not None and not self.streams:
            self._cancel_scope.cancel()

    def dispatch_frames(self, response: PollResponse) -> None:
        """Deliver a poll response to its streams, and drop those that finished or failed."""
        self.last_contact_at = trio.current_time()
        for task_id in response.unknown:
            self._fail_stream(task_id, FailedError("the stream was lost: the serving node restarted", "exo runners"))
        for task_id, frames in response.frames.items():
            if (stream := self.streams.get(task_id)) is None:
                continue
            stream.put_frames(frames)
            if isinstance(frames[-1], Finish):
                del self.streams[task_id]
            elif stream.is_over_limit:
                self._fail_stream(
                    task_id, FailedError("stream buffer overflow: the client reads too slowly", "exo chat --help")
                )

    def fail_all(self, error: Exception) -> None:
        """Fail every stream in the group with `error`."""
        for task_id in list(self.streams):
            self._fail_stream(task_id, error)

    def _fail_stream(self, task_id: str, error: Exception) -> None:
        if (stream := self.streams.pop(task_id, None)) is not None:
            stream.fail(error)


def _rejection_error(address: str, response: Message) -> UnavailableError:
    reason = response.reason if isinstance(response, ErrorResponse) else "unexpected response"
    return UnavailableError(f"the node at {address} rejected the request: {reason}", "exo node list")


_STATUS_BY_FINISH_REASON: dict[FinishReason, TaskStatus] = {
    "stop": TaskStatus.COMPLETE,
    "length": TaskStatus.COMPLETE,
    "cancelled": TaskStatus.CANCELLED,
    "error": TaskStatus.FAILED,
}

_INFRASTRUCTURE_ERROR_CODES = frozenset({"runner_failed", "group_lost", "node_lost"})
"""Failures not caused by the request or its client. Their messages name the phase that was interrupted."""

InputSink = Callable[[Input], Awaitable[None]]


class RequestManager:
    """Manages the generation requests that run on this node, as rank 0 or as a worker rank."""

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
        self._node_id, self._submit_input, self._send_request, self._state = node_id, submit_input, send_request, state
        self.remote = RemoteRequests(send_request, nursery)

    # Admission ---------------------------------------------------------------------------------------------------

    async def admit(self, task_id: str, instance_id: str, params: GenerationParams, client: str | None) -> Stream:
        """Admit a request as rank 0 and return its output stream.

        Raises:
            BadStateError: The instance is not ready, or its rank 0 is not on this node.
        """
        state = self._state()
        instance = state.instances.get(instance_id)
        if instance is None or instance.shards[0].node_id != self._node_id or not is_instance_ready(state, instance):
            raise BadStateError(
                f"instance {instance_id} is not ready to serve requests on this node", "exo runners", code="not_ready"
            )
        stream = self.streams.open(task_id, instance_id)
        stream.started_at = trio.current_time()
        kind = GENERATION_TYPES_BY_KIND[params.kind]
        task = kind(task_id=task_id, instance_id=instance_id, client=client, sampling=params.sampling)
        self.params[task_id], self._tasks[task_id] = params, task
        try:
            await self._submit_input(TaskAdmitted(task, is_owner=True))
        except trio.Cancelled:
            # The replica never received the task, so roll back the admission.
            del self.params[task_id], self._tasks[task_id]
            self.streams.close(task_id)
            raise
        return stream

    async def admit_as_worker(self, admit: AdmitTask) -> None:
        """Admit a task for which this node runs a rank other than 0."""
        task = GENERATION_TYPES_BY_KIND[admit.kind](task_id=admit.task_id, instance_id=admit.instance_id)
        self._tasks[admit.task_id] = task
        await self._submit_input(TaskAdmitted(task, is_owner=False))

    async def notify_worker_ranks(self, task: GenerationTask, instance: Instance) -> bool:
        """Admit a task on all other ranks. If any fails, abort the task and return False."""
        message = AdmitTask(task_id=task.task_id, instance_id=task.instance_id, kind=task.type)
        for shard in instance.shards[1:]:
            if error := await self._send_admit(shard.node_id, message):
                await self.abort(EndTask(task.task_id, "node_lost", f"node {shard.node_id} {error}"))
                return False
        return True

    async def _send_admit(self, node_id: str, message: AdmitTask) -> str:
        """Send `Admit` to a worker rank's node. Return an error description, or "" on success."""
        node = self._state().nodes.get(node_id)
        if node is None or not node.facts.addresses:
            return "is lost"
        try:
            response = await self._send_request(node.facts.addresses[0], message, 5.0)
        except (trio.BrokenResourceError, trio.TooSlowError):
            return "cannot be reached"
        return f"rejected the request: {response.reason}" if isinstance(response, ErrorResponse) else ""

    # Progress ----------------------------------------------------------------------------------------------------

    async def handle_step(self, step: Step) -> None:
        """Write a runner step's output to the streams, and cancel tasks whose buffers overflow."""
        outputs: tuple[StepText | StepImage, ...] = (*step.texts, *step.images)
        for output in outputs:
            stream = self.streams.find(output.task_id)
            if stream is None:
                continue
            if isinstance(output, StepText):
                stream.count_tokens(output.tokens, trio.current_time())
                stream.put_text(output.text, output.kind, output.logprobs)
                if output.call is not None:
                    stream.put_tool_call(output.call)
            else:
                stream.put_image(output.image)
            if stream.is_over_limit:
                await self.cancel(output.task_id)

    async def handle_done(self, done: Done, rank: int) -> None:
        """Handle a runner's completion of a task. Only rank 0 finishes the stream."""
        if rank == 0:
            # An engine error may quote the prompt, so the client gets the message and the log only the code.
            await self._finish_task(done, done.code)
        elif (task := self._tasks.pop(done.task_id, None)) is not None:
            await self._submit_input(TaskEnded(task))

    async def abort(self, end: EndTask) -> None:
        """Finish a task that the replica aborted or that lost a worker rank."""
        reason: FinishReason = "cancelled" if end.code == "cancelled" else "error"
        await self._finish_task(Done(task_id=end.task_id, reason=reason, error=end.error, code=end.code), end.error)

    async def _finish_task(self, done: Done, logged_error: str | None) -> None:
        task, _ = self._tasks.pop(done.task_id, None), self.params.pop(done.task_id, None)
        usage, error = done.usage, done.error
        if (stream := self.streams.find(done.task_id)) is not None:
            if (
                error and done.code in _INFRASTRUCTURE_ERROR_CODES and " while " not in error
            ):  # watchdog errors name the phase
                error += f", while {'prefilling' if stream.first_token_at is None else 'decoding'}"
            stream.finish(
                trio.current_time(),
                done.reason,
                error=error,
                code=done.code,
                usage=usage,
                seed=done.seed,
                stopped_by=done.stopped_by,
            )
        if task is None:
            return
        status = TaskStatus.CANCELLED if done.code == "instance_deleted" else _STATUS_BY_FINISH_REASON[done.reason]
        finished_task = task.model_copy(
            update={
                "task_status": status,
                "tokens": usage.tokens,
                "prompt_tokens": usage.prompt_tokens or None,
                "seconds": round(usage.seconds, 3),
                "finish_reason": done.reason,
                "error_message": (logged_error or "")[:500] or None,
                "digest": done.digest,
            }
        )
        await self._submit_input(TaskEnded(finished_task))

    @property
    def running(self) -> list[tuple[GenerationTask, Stream]]:
        """The running tasks that this node admitted as rank 0, with their streams."""
        streams = ((task, self.streams.find(task_id)) for task_id, task in self._tasks.items())
        return [(task, stream) for task, stream in streams if stream is not None]

    async def cancel(self, task_id: str) -> None:
        """Request cancellation of a task. Unknown IDs are ignored."""
        if task_id in self._tasks:
            if (stream := self.streams.find(task_id)) is not None and stream.canceled_at is None:
                stream.canceled_at = trio.current_time()
            await self._submit_input(TaskCancelled(task_id))

    async def clean_up(self) -> None:
        """Cancel abandoned tasks, finish overdue cancellations and remove expired streams."""
        for task_id in self.streams.abandoned_ids(trio.current_time()):
            await self.cancel(task_id)
        self.streams.finish_canceled(trio.current_time())
        self.streams.remove_expired(trio.current_time())

    # Between nodes -----------------------------------------------------------------------------------------------

    async def handle_peer_request(self, body: Message) -> Message:
        """Handle a peer's request to admit, cancel or poll a task."""
        match body:
            case StartGeneration():
                try:
                    stream = await self.admit(body.task_id, body.instance_id, body.params, body.client)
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
        streams = {task_id: stream for task_id in body.after if (stream := self.streams.find(task_id)) is not None}
        unknown = tuple(task_id for task_id in body.after if task_id not in streams)
        self.streams.record_poll(streams, now := trio.current_time())
        if streams and not unknown:
            with trio.move_on_after(body.wait_seconds):
                if not await self.streams.wait_for_frames(streams, body.after, now):
                    return PollResponse()
        return PollResponse(frames=collect_frames(streams, body.after), unknown=unknown)

    async def read_frames(
        self, task_id: str, address: str | None, *, dedicated: bool = False
    ) -> AsyncGenerator[Frame, None]:
        """Yield a task's frames through the terminal one, from the node at `address` or locally if it is None.

        See `RemoteRequests.subscribe` for `dedicated`.
        """
        after = -1
        # Hold a reference, since the registry may expire the stream before a slow reader finishes.
        local_stream = self.streams.find(task_id)
        with (
            nullcontext(local_stream)
            if address is None
            else self.remote.subscribe(task_id, address, dedicated=dedicated) as stream
        ):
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


def is_instance_ready(state: State, instance: Instance) -> bool:
    """Return whether every runner of an instance can serve requests."""
    runners = [state.runners.get(runner_id) for runner_id in instance.runner_ids]
    return all(runner is not None and runner.status.type in SERVING for runner in runners)
