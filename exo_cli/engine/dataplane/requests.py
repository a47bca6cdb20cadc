"""Admission of generation requests, and streaming of their output between nodes.

The rank 0 node of a ready instance admits requests without involving the master. Prompts and output travel point to
point and are never logged. Text and image requests share this path.
"""

import itertools
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable, Iterator
from contextlib import contextmanager, nullcontext

import trio

from exo_cli.engine.core.chunks import STREAMS_AT_ONCE, Finish, FinishReason, Frame
from exo_cli.engine.core.consensus.effects import EndTask, Input, TaskAdmitted, TaskCancelled, TaskEnded
from exo_cli.engine.core.errors import BadStateError, FailedError, UnavailableError
from exo_cli.engine.core.protocol.messages import Admit, CancelChat, Fine, Frames, Message, Next, OpenChat, Refusal
from exo_cli.engine.core.runners import SERVING
from exo_cli.engine.core.shards import Instance
from exo_cli.engine.core.state import State
from exo_cli.engine.core.tasks import KINDS, GenerationParams, GenerationTask, TaskStatus
from exo_cli.engine.dataplane.streams import Stream, Streams, frames_of, merged
from exo_cli.engine.runner.protocol import Done, Step, StepImage, StepText

POLL_SECONDS = 2.0
LOST_SECONDS = 6.0
CATCH_UP_SECONDS = 5.0
JOIN_SECONDS = 0.05
STEP_SECONDS = 0.016
"""The minimum time between polls, so that fast output arrives several tokens at a time."""

AskNode = Callable[[str, Message, float], Awaitable[Message]]


class Elsewhere:
    """Starts and cancels requests on other nodes, and long-polls their output.

    Polling continues however slow the local reader is. Otherwise, the remote node would treat the stream as abandoned.
    """

    def __init__(self, ask: AskNode, nursery: trio.Nursery) -> None:
        """Reach peers' data sockets with `send_request(address, message, timeout)`, and poll in `nursery`."""
        self._ask, self._nursery = ask, nursery
        self._sources: dict[tuple[str, str | int], _Source] = {}

    async def open(self, address: str, opening: OpenChat) -> None:
        """Submit a request to rank 0's node. Raises UnavailableError or BadStateError."""
        deadline = trio.current_time() + CATCH_UP_SECONDS
        while isinstance(response := await self._ask_rank_0(address, opening), Refusal):
            # That node's state may lag ours and not show all runners as ready yet.
            if response.code != "not_ready" or trio.current_time() > deadline:
                raise BadStateError(response.reason, response.hint or "exo runners", code=response.code)
            await trio.sleep(0.1)

    async def _ask_rank_0(self, address: str, opening: OpenChat) -> Message:
        try:
            return await self._ask(address, opening, 10.0)
        except (trio.BrokenResourceError, trio.TooSlowError):
            raise UnavailableError(f"rank 0's node at {address} cannot be reached", "exo node list") from None

    async def cancel(self, task_id: str, address: str) -> None:
        """Cancel a remote task. Raises UnavailableError if the cancellation is not confirmed."""
        try:
            response = await self._ask(address, CancelChat(task_id=task_id), 5.0)
        except (trio.BrokenResourceError, trio.TooSlowError):
            error_message = f"the node at {address}, which is running {task_id}, cannot be reached"
            raise UnavailableError(error_message, "exo node list") from None
        if isinstance(response, Refusal):
            raise _refused(address, response)

    @contextmanager
    def fetched(self, task_id: str, address: str, *, alone: bool = False) -> Iterator[Stream]:
        """Yield a local stream that mirrors a remote task's output until the context exits.

        A `dedicated` stream is polled separately, so that its large frames do not delay others.
        """
        group = self._source(address, [task_id] if alone else itertools.count())
        stream = group.join(task_id)
        try:
            yield stream
        finally:
            group.leave(task_id)

    def _source(self, address: str, groups: Iterable[str | int]) -> "_Source":
        for group_id in groups:
            group = self._sources.get((address, group_id))
            if group is None:
                group = self._sources[address, group_id] = _Source(address)
                self._nursery.start_soon(self._fetch, (address, group_id), group)
            if len(group.streams) < STREAMS_AT_ONCE:
                return group
        raise AssertionError("no poll group has capacity")

    async def _fetch(self, key: tuple[str, str | int], source: "_Source") -> None:
        """Poll a group's streams together until none remain."""
        while source.streams:
            try:
                with source.asking():
                    source.take(await self._pull(source))
            except Exception as error:  # Any error must reach the waiting readers.
                source.fail(error)
            await trio.sleep_until(source.asked_at + STEP_SECONDS)
        del self._sources[key]

    async def _pull(self, source: "_Source") -> Frames:
        """Long-poll rank 0's node for frames, retrying until it has been unreachable for the timeout."""
        while True:
            message = Next(after=source.after, wait_seconds=POLL_SECONDS)
            try:
                response = await self._ask(source.address, message, POLL_SECONDS + 3.0)
            except (trio.BrokenResourceError, trio.TooSlowError):
                if trio.current_time() > source.heard_at + LOST_SECONDS:
                    error_message = f"the node at {source.address} serving this request cannot be reached"
                    raise UnavailableError(error_message, "exo node list", code="node_lost") from None
                await trio.sleep(0.2)
                continue
            if not isinstance(response, Frames):
                raise _refused(source.address, response)
            return response


class _Source:
    """Streams from one remote node that share a long poll."""

    def __init__(self, address: str) -> None:
        self.address = address
        self.streams: dict[str, Stream] = {}
        self.heard_at = self.asked_at = trio.current_time()
        self._asking = trio.CancelScope()

    @property
    def after(self) -> dict[str, int]:
        """The last sequence number received for each task."""
        return {task_id: stream.last for task_id, stream in self.streams.items()}

    @contextmanager
    def asking(self) -> Iterator[None]:
        """Run a poll in a cancel scope. Canceling loses no frames, since only the next poll acknowledges them."""
        self.asked_at = trio.current_time()
        with trio.CancelScope() as self._asking:
            yield

    def join(self, task_id: str) -> Stream:
        """Add a stream, and cut the current poll short so that the next one includes it."""
        self.heard_at = trio.current_time()
        # Canceling immediately would starve all readers during a burst of new requests.
        self._asking.deadline = min(self._asking.deadline, self.asked_at + JOIN_SECONDS)
        stream = self.streams[task_id] = Stream(task_id, "")
        return stream

    def leave(self, task_id: str) -> None:
        """Remove a stream, and cancel the poll if it was the last."""
        if self.streams.pop(task_id, None) is not None and not self.streams:
            self._asking.cancel()

    def take(self, said: Frames) -> None:
        """Deliver a poll response to its streams, and drop those that finished or failed."""
        self.heard_at = trio.current_time()
        for task_id in said.unknown:
            self._end(task_id, FailedError("the stream was lost: the serving node restarted", "exo runners"))
        for task_id, frames in said.frames.items():
            if (stream := self.streams.get(task_id)) is None:
                continue
            stream.put_fetched(frames)
            if isinstance(frames[-1], Finish):
                del self.streams[task_id]
            elif stream.is_overfull:
                self._end(
                    task_id, FailedError("stream buffer overflow: the client reads too slowly", "exo chat --help")
                )

    def fail(self, error: Exception) -> None:
        """Fail every stream in the group with `error`."""
        for task_id in list(self.streams):
            self._end(task_id, error)

    def _end(self, task_id: str, error: Exception) -> None:
        if (stream := self.streams.pop(task_id, None)) is not None:
            stream.fail(error)


def _refused(address: str, said: Message) -> UnavailableError:
    reason = said.reason if isinstance(said, Refusal) else "unexpected response"
    return UnavailableError(f"the node at {address} rejected the request: {reason}", "exo node list")


_STATUS: dict[FinishReason, TaskStatus] = {
    "stop": TaskStatus.COMPLETE,
    "length": TaskStatus.COMPLETE,
    "cancelled": TaskStatus.CANCELLED,
    "error": TaskStatus.FAILED,
}

_LOSSES = frozenset({"runner_failed", "group_lost", "node_lost"})
"""Failures not caused by the request or its client. Their messages name the phase that was interrupted."""

Feed = Callable[[Input], Awaitable[None]]


class Chats:
    """Manages the generation requests that run on this node, as rank 0 or as a worker rank."""

    def __init__(
        self, node_id: str, feed: Feed, ask: AskNode, state: Callable[[], State], nursery: trio.Nursery
    ) -> None:
        """Pass inputs to the replica with `submit_input`. See `RemoteRequests` for `send_request` and `nursery`."""
        self.streams = Streams()
        self.params: dict[str, GenerationParams] = {}
        self._tasks: dict[str, GenerationTask] = {}
        self._node_id, self._feed, self._ask, self._state = node_id, feed, ask, state
        self.elsewhere = Elsewhere(ask, nursery)

    # Admission ---------------------------------------------------------------------------------------------------

    async def admit(self, task_id: str, instance_id: str, params: GenerationParams, client: str | None) -> Stream:
        """Admit a request as rank 0 and return its output stream.

        Raises:
            BadStateError: The instance is not ready, or its rank 0 is not on this node.
        """
        state = self._state()
        instance = state.instances.get(instance_id)
        if instance is None or instance.shards[0].node_id != self._node_id or not is_ready(state, instance):
            raise BadStateError(
                f"instance {instance_id} is not ready to serve requests on this node", "exo runners", code="not_ready"
            )
        stream = self.streams.open(task_id, instance_id)
        stream.began_at = trio.current_time()
        kind = KINDS[params.kind]
        task = kind(task_id=task_id, instance_id=instance_id, client=client, sampling=params.sampling)
        self.params[task_id], self._tasks[task_id] = params, task
        try:
            await self._feed(TaskAdmitted(task, is_owner=True))
        except trio.Cancelled:
            # The replica never received the task, so roll back the admission.
            del self.params[task_id], self._tasks[task_id]
            self.streams.close(task_id)
            raise
        return stream

    async def follow_rank_0(self, admit: Admit) -> None:
        """Admit a task for which this node runs a rank other than 0."""
        task = KINDS[admit.kind](task_id=admit.task_id, instance_id=admit.instance_id)
        self._tasks[admit.task_id] = task
        await self._feed(TaskAdmitted(task, is_owner=False))

    async def tell_other_ranks(self, task: GenerationTask, instance: Instance) -> bool:
        """Admit a task on all other ranks. If any fails, abort the task and return False."""
        message = Admit(task_id=task.task_id, instance_id=task.instance_id, kind=task.type)
        for shard in instance.shards[1:]:
            if error := await self._fault_of(shard.node_id, message):
                await self.end(EndTask(task.task_id, "node_lost", f"node {shard.node_id} {error}"))
                return False
        return True

    async def _fault_of(self, node_id: str, message: Admit) -> str:
        """Send `Admit` to a worker rank's node. Return an error description, or "" on success."""
        node = self._state().nodes.get(node_id)
        if node is None or not node.facts.addresses:
            return "is lost"
        try:
            response = await self._ask(node.facts.addresses[0], message, 5.0)
        except (trio.BrokenResourceError, trio.TooSlowError):
            return "cannot be reached"
        return f"rejected the request: {response.reason}" if isinstance(response, Refusal) else ""

    # Progress ----------------------------------------------------------------------------------------------------

    async def step(self, step: Step) -> None:
        """Write a runner step's output to the streams, and cancel tasks whose buffers overflow."""
        outputs: tuple[StepText | StepImage, ...] = (*step.texts, *step.images)
        for output in outputs:
            stream = self.streams.find(output.task_id)
            if stream is None:
                continue
            if isinstance(output, StepText):
                stream.count(output.tokens, trio.current_time())
                stream.put_text(output.text, output.kind, output.logprobs)
                if output.call is not None:
                    stream.put_call(output.call)
            else:
                stream.put_image(output.image)
            if stream.is_overfull:
                await self.cancel(output.task_id)

    async def done(self, done: Done, rank: int) -> None:
        """Handle a runner's completion of a task. Only rank 0 finishes the stream."""
        if rank == 0:
            # An engine error may quote the prompt, so the client gets the message and the log only the code.
            await self._finish(done, done.code)
        elif (task := self._tasks.pop(done.task_id, None)) is not None:
            await self._feed(TaskEnded(task))

    async def end(self, end: EndTask) -> None:
        """Finish a task that the replica aborted or that lost a worker rank."""
        reason: FinishReason = "cancelled" if end.code == "cancelled" else "error"
        await self._finish(Done(task_id=end.task_id, reason=reason, error=end.error, code=end.code), end.error)

    async def _finish(self, done: Done, logged_error: str | None) -> None:
        task, _ = self._tasks.pop(done.task_id, None), self.params.pop(done.task_id, None)
        usage, error = done.usage, done.error
        if (stream := self.streams.find(done.task_id)) is not None:
            if error and done.code in _LOSSES and " while " not in error:  # watchdog errors name the phase
                error += f", while {'prefilling' if stream.wrote_at is None else 'decoding'}"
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
        status = TaskStatus.CANCELLED if done.code == "instance_deleted" else _STATUS[done.reason]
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
        await self._feed(TaskEnded(finished_task))

    @property
    def open(self) -> list[tuple[GenerationTask, Stream]]:
        """The running tasks that this node admitted as rank 0, with their streams."""
        streams = ((task, self.streams.find(task_id)) for task_id, task in self._tasks.items())
        return [(task, stream) for task, stream in streams if stream is not None]

    async def cancel(self, task_id: str) -> None:
        """Request cancellation of a task. Unknown IDs are ignored."""
        if task_id in self._tasks:
            if (stream := self.streams.find(task_id)) is not None and stream.called_off_at is None:
                stream.called_off_at = trio.current_time()
            await self._feed(TaskCancelled(task_id))

    async def tidy(self) -> None:
        """Cancel abandoned tasks, finish overdue cancellations and remove expired streams."""
        for task_id in self.streams.left_ids(trio.current_time()):
            await self.cancel(task_id)
        self.streams.finish_called_off(trio.current_time())
        self.streams.forget_old(trio.current_time())

    # Between nodes -----------------------------------------------------------------------------------------------

    async def answer(self, body: Message) -> Message:
        """Handle a peer's request to admit, cancel or poll a task."""
        match body:
            case OpenChat():
                try:
                    stream = await self.admit(body.task_id, body.instance_id, body.params, body.client)
                    stream.asked_at = trio.current_time()
                except BadStateError as error:
                    return Refusal(code=error.code, reason=error.message, exit_code=int(error.exit_code))
            case Admit():
                await self.follow_rank_0(body)
            case CancelChat():
                await self.cancel(body.task_id)
            case Next():
                return await self._next(body)
            case _:
                return Refusal(code="unexpected", reason=f"{body.type} is not a data plane request")
        return Fine()

    async def _next(self, body: Next) -> Frames:
        streams = {task_id: stream for task_id in body.after if (stream := self.streams.find(task_id)) is not None}
        unknown = tuple(task_id for task_id in body.after if task_id not in streams)
        self.streams.ask(streams, now := trio.current_time())
        if streams and not unknown:
            with trio.move_on_after(body.wait_seconds):
                if not await self.streams.wait_news(streams, body.after, now):
                    return Frames()
        return Frames(frames=frames_of(streams, body.after), unknown=unknown)

    async def read(self, task_id: str, address: str | None, *, alone: bool = False) -> AsyncGenerator[Frame, None]:
        """Yield a task's frames through the terminal one, from the node at `address` or locally if it is None.

        See `RemoteRequests.subscribe` for `dedicated`.
        """
        after = -1
        # Hold a reference, since the registry may expire the stream before a slow reader finishes.
        local_stream = self.streams.find(task_id)
        with (
            nullcontext(local_stream)
            if address is None
            else self.elsewhere.fetched(task_id, address, alone=alone) as stream
        ):
            assert stream is not None, "a stream must be opened before it is read"
            while True:
                for frame in merged(await stream.take(after)):
                    after = frame.sequence
                    if isinstance(frame, Finish):
                        # Close first: the caller may not resume the generator after the terminal frame.
                        self.streams.close(task_id)
                        yield frame
                        return
                    yield frame


def is_ready(state: State, instance: Instance) -> bool:
    """Return whether every runner of an instance can serve requests."""
    runners = [state.runners.get(runner_id) for runner_id in instance.runner_ids]
    return all(runner is not None and runner.status.type in SERVING for runner in runners)
