"""Chats: admission at rank 0, the streams that clients read, and what other nodes are told of them.

A chat is admitted by the node of rank 0 of a ready instance, from any client that reaches it; no master is needed.
Prompts and chunks go point to point and are in no log. Every stream gets exactly one terminal frame.

An image request is a chat whose answer is images: but for its params, its chunks and the name of its task nothing here
knows the difference.

Chats that other nodes answer: having them begin there, and fetching what they say.

It knows the data sockets of other nodes, and no chat of this one. Law: as long as somebody reads here, the other
node is asked for more, however slowly he does: else he would seem to be gone.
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
"""From one question to the next, at least: what is written faster than anybody reads comes some tokens at a time."""

AskNode = Callable[[str, Message, float], Awaitable[Message]]


class Elsewhere:
    """See the module."""

    def __init__(self, ask: AskNode, nursery: trio.Nursery) -> None:
        """`ask(address, message, timeout)` reaches another node's data socket; the nursery fetches what is said."""
        self._ask, self._nursery = ask, nursery
        self._sources: dict[tuple[str, str | int], _Source] = {}

    async def open(self, address: str, opening: OpenChat) -> None:
        """Have rank 0's node admit a chat. Raises UnavailableError or BadStateError."""
        deadline = trio.current_time() + CATCH_UP_SECONDS
        while isinstance(said := await self._ask_rank_0(address, opening), Refusal):
            # That node may be a moment behind this one in hearing that all runners are ready.
            if said.code != "not_ready" or trio.current_time() > deadline:
                raise BadStateError(said.reason, said.hint or "exo runners", code=said.code)
            await trio.sleep(0.1)

    async def _ask_rank_0(self, address: str, opening: OpenChat) -> Message:
        try:
            return await self._ask(address, opening, 10.0)
        except (trio.BrokenResourceError, trio.TooSlowError):
            raise UnavailableError(f"rank 0's node at {address} cannot be reached", "exo node list") from None

    async def cancel(self, task_id: str, address: str) -> None:
        """Have a task end there. Raises UnavailableError: nobody knows whether it does."""
        try:
            said = await self._ask(address, CancelChat(task_id=task_id), 5.0)
        except (trio.BrokenResourceError, trio.TooSlowError):
            lost = f"the node at {address}, which works on {task_id}, cannot be reached"
            raise UnavailableError(lost, "exo node list") from None
        if isinstance(said, Refusal):
            raise _refused(address, said)

    @contextmanager
    def fetched(self, task_id: str, address: str, *, alone: bool = False) -> Iterator[Stream]:
        """A stream of another node, as far as it has come, for as long as somebody reads it.

        `alone`: it has parts so large that others should not wait for them.
        """
        source = self._source(address, [task_id] if alone else itertools.count())
        stream = source.join(task_id)
        try:
            yield stream
        finally:
            source.leave(task_id)

    def _source(self, address: str, groups: Iterable[str | int]) -> "_Source":
        for group in groups:
            source = self._sources.get((address, group))
            if source is None:
                source = self._sources[address, group] = _Source(address)
                self._nursery.start_soon(self._fetch, (address, group), source)
            if len(source.streams) < STREAMS_AT_ONCE:
                return source
        raise AssertionError("there is always another group")

    async def _fetch(self, key: tuple[str, str | int], source: "_Source") -> None:
        """Take what another node says as it comes, for all readers in one go."""
        while source.streams:
            try:
                with source.asking():
                    source.take(await self._pull(source))
            except Exception as error:  # Whatever it is, readers are waiting.
                source.fail(error)
            await trio.sleep_until(source.asked_at + STEP_SECONDS)
        del self._sources[key]

    async def _pull(self, source: "_Source") -> Frames:
        """Ask the node that samples for more; it may be away for a few seconds, then the streams are lost."""
        while True:
            message = Next(after=source.after, wait_seconds=POLL_SECONDS)
            try:
                said = await self._ask(source.address, message, POLL_SECONDS + 3.0)
            except (trio.BrokenResourceError, trio.TooSlowError):
                if trio.current_time() > source.heard_at + LOST_SECONDS:
                    lost = f"the node at {source.address} that was answering cannot be reached"
                    raise UnavailableError(lost, "exo node list", code="node_lost") from None
                await trio.sleep(0.2)
                continue
            if not isinstance(said, Frames):
                raise _refused(source.address, said)
            return said


class _Source:
    """Streams of another node that are read here, and asked for together."""

    def __init__(self, address: str) -> None:
        self.address = address
        self.streams: dict[str, Stream] = {}
        self.heard_at = self.asked_at = trio.current_time()
        self._asking = trio.CancelScope()

    @property
    def after(self) -> dict[str, int]:
        """What is here already, by stream."""
        return {task_id: stream.last for task_id, stream in self.streams.items()}

    @contextmanager
    def asking(self) -> Iterator[None]:
        """Around a question, which may be given up. Only asking for what follows lets go of it, so nothing is lost."""
        self.asked_at = trio.current_time()
        with trio.CancelScope() as self._asking:
            yield

    def join(self, task_id: str) -> Stream:
        """One more, which has just been opened there: it is soon asked for with the others."""
        self.heard_at = trio.current_time()
        # Not at once: else nobody would get anything while many come.
        self._asking.deadline = min(self._asking.deadline, self.asked_at + JOIN_SECONDS)
        stream = self.streams[task_id] = Stream(task_id, "")
        return stream

    def leave(self, task_id: str) -> None:
        """Its reader is gone."""
        if self.streams.pop(task_id, None) is not None and not self.streams:
            self._asking.cancel()

    def take(self, said: Frames) -> None:
        """Give everybody his own."""
        self.heard_at = trio.current_time()
        for task_id in said.unknown:
            self._end(
                task_id, FailedError("the stream was lost: the node that was answering started anew", "exo runners")
            )
        for task_id, frames in said.frames.items():
            if (stream := self.streams.get(task_id)) is None:
                continue
            stream.put_fetched(frames)
            if isinstance(frames[-1], Finish):
                del self.streams[task_id]
            elif stream.is_overfull:
                self._end(task_id, FailedError("the rest is lost: nothing was read of megabytes", "exo chat --help"))

    def fail(self, error: Exception) -> None:
        """Nobody gets more."""
        for task_id in list(self.streams):
            self._end(task_id, error)

    def _end(self, task_id: str, error: Exception) -> None:
        if (stream := self.streams.pop(task_id, None)) is not None:
            stream.fail(error)


def _refused(address: str, said: Message) -> UnavailableError:
    why = said.reason if isinstance(said, Refusal) else "it answers something else"
    return UnavailableError(f"the node at {address} refused: {why}", "exo node list")


_STATUS: dict[FinishReason, TaskStatus] = {
    "stop": TaskStatus.COMPLETE,
    "length": TaskStatus.COMPLETE,
    "cancelled": TaskStatus.CANCELLED,
    "error": TaskStatus.FAILED,
}

_LOSSES = frozenset({"runner_failed", "group_lost", "node_lost"})
"""What ends a chat though neither its words nor its reader are at fault: then it is told how far it was."""

Feed = Callable[[Input], Awaitable[None]]


class Chats:
    """The chats of one node: those it admitted as rank 0, and those it follows as another rank."""

    def __init__(
        self, node_id: str, feed: Feed, ask: AskNode, state: Callable[[], State], nursery: trio.Nursery
    ) -> None:
        """`feed` gives an input to the replica; what other nodes answer is asked for as `Elsewhere` says."""
        self.streams = Streams()
        self.params: dict[str, GenerationParams] = {}
        self._tasks: dict[str, GenerationTask] = {}
        self._node_id, self._feed, self._ask, self._state = node_id, feed, ask, state
        self.elsewhere = Elsewhere(ask, nursery)

    # Admission ---------------------------------------------------------------------------------------------------

    async def admit(self, task_id: str, instance_id: str, params: GenerationParams, client: str | None) -> Stream:
        """Take a chat on this node, which must be rank 0's of a ready instance.

        Raises:
            BadStateError: it is not, or no longer.
        """
        state = self._state()
        instance = state.instances.get(instance_id)
        if instance is None or instance.shards[0].node_id != self._node_id or not is_ready(state, instance):
            raise BadStateError(
                f"instance {instance_id} is not ready to begin a chat on this node", "exo runners", code="not_ready"
            )
        stream = self.streams.open(task_id, instance_id)
        stream.began_at = trio.current_time()
        kind = KINDS[params.kind]
        task = kind(task_id=task_id, instance_id=instance_id, client=client, sampling=params.sampling)
        self.params[task_id], self._tasks[task_id] = params, task
        try:
            await self._feed(TaskAdmitted(task, is_owner=True))
        except trio.Cancelled:
            # Nobody heard of it: nothing may be left of it either.
            del self.params[task_id], self._tasks[task_id]
            self.streams.close(task_id)
            raise
        return stream

    async def follow_rank_0(self, admit: Admit) -> None:
        """A task begins in which this node holds another rank."""
        task = KINDS[admit.kind](task_id=admit.task_id, instance_id=admit.instance_id)
        self._tasks[admit.task_id] = task
        await self._feed(TaskAdmitted(task, is_owner=False))

    async def tell_other_ranks(self, task: GenerationTask, instance: Instance) -> bool:
        """Rank 0 has begun: have the other ranks enter. False when one cannot be reached: the group is of no use."""
        message = Admit(task_id=task.task_id, instance_id=task.instance_id, kind=task.type)
        for shard in instance.shards[1:]:
            if fault := await self._fault_of(shard.node_id, message):
                await self.end(EndTask(task.task_id, "node_lost", f"node {shard.node_id} {fault}"))
                return False
        return True

    async def _fault_of(self, node_id: str, message: Admit) -> str:
        """Have another rank's node take its part in a task; what is wrong where it does not."""
        node = self._state().nodes.get(node_id)
        if node is None or not node.facts.addresses:
            return "is lost"
        try:
            said = await self._ask(node.facts.addresses[0], message, 5.0)
        except (trio.BrokenResourceError, trio.TooSlowError):
            return "cannot be reached"
        return f"refused: {said.reason}" if isinstance(said, Refusal) else ""

    # Progress ----------------------------------------------------------------------------------------------------

    async def step(self, step: Step) -> None:
        """What a runner's step made goes to the streams. Who reads nothing of megabytes loses the task."""
        made: tuple[StepText | StepImage, ...] = (*step.texts, *step.images)
        for each in made:
            stream = self.streams.find(each.task_id)
            if stream is None:
                continue
            if isinstance(each, StepText):
                stream.count(each.tokens, trio.current_time())
                stream.put_text(each.text, each.kind, each.logprobs)
                if each.call is not None:
                    stream.put_call(each.call)
            else:
                stream.put_image(each.image)
            if stream.is_overfull:
                await self.cancel(each.task_id)

    async def done(self, done: Done, rank: int) -> None:
        """A runner ended a task. Rank 0's word ends the stream."""
        if rank == 0:
            # What an engine says of a failure may quote the words of the request: the client gets it, the log the code.
            await self._finish(done, done.code)
        elif (task := self._tasks.pop(done.task_id, None)) is not None:
            await self._feed(TaskEnded(task))

    async def end(self, end: EndTask) -> None:
        """A task cannot go on."""
        reason: FinishReason = "cancelled" if end.code == "cancelled" else "error"
        await self._finish(Done(task_id=end.task_id, reason=reason, error=end.error, code=end.code), end.error)

    async def _finish(self, done: Done, logged_error: str | None) -> None:
        task, _ = self._tasks.pop(done.task_id, None), self.params.pop(done.task_id, None)
        usage, error = done.usage, done.error
        if (stream := self.streams.find(done.task_id)) is not None:
            if error and done.code in _LOSSES and " while " not in error:  # the watch says it itself
                error += f", while {'reading its prompt' if stream.wrote_at is None else 'decoding'}"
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
        ended = task.model_copy(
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
        await self._feed(TaskEnded(ended))

    @property
    def open(self) -> list[tuple[GenerationTask, Stream]]:
        """The tasks at work that this node admitted."""
        streams = ((task, self.streams.find(task_id)) for task_id, task in self._tasks.items())
        return [(task, stream) for task, stream in streams if stream is not None]

    async def cancel(self, task_id: str) -> None:
        """Somebody no longer wants it. Unknown ids are ignored."""
        if task_id in self._tasks:
            if (stream := self.streams.find(task_id)) is not None and stream.called_off_at is None:
                stream.called_off_at = trio.current_time()
            await self._feed(TaskCancelled(task_id))

    async def tidy(self) -> None:
        """Cancel what nobody reads any more, and forget what is over."""
        for task_id in self.streams.left_ids(trio.current_time()):
            await self.cancel(task_id)
        self.streams.finish_called_off(trio.current_time())
        self.streams.forget_old(trio.current_time())

    # Between nodes -----------------------------------------------------------------------------------------------

    async def answer(self, body: Message) -> Message:
        """What another node asks of this one's chats."""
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
                return Refusal(code="unexpected", reason=f"{body.type} is not asked here")
        return Fine()

    async def _next(self, body: Next) -> Frames:
        known = {task_id: stream for task_id in body.after if (stream := self.streams.find(task_id)) is not None}
        unknown = tuple(task_id for task_id in body.after if task_id not in known)
        self.streams.ask(known, now := trio.current_time())
        if known and not unknown:
            with trio.move_on_after(body.wait_seconds):
                if not await self.streams.wait_news(known, body.after, now):
                    return Frames()
        return Frames(frames=frames_of(known, body.after), unknown=unknown)

    async def read(self, task_id: str, address: str | None, *, alone: bool = False) -> AsyncGenerator[Frame, None]:
        """The frames of a task in order, up to its terminal one: of this node (address None) or of another.

        `alone`: as `Elsewhere.fetched` says.
        """
        after = -1
        # Kept here: who reads slowly may come back for the rest when the node has forgotten it.
        here = self.streams.find(task_id)
        with nullcontext(here) if address is None else self.elsewhere.fetched(task_id, address, alone=alone) as stream:
            assert stream is not None, "a stream is read by whoever opened it"
            while True:
                for frame in merged(await stream.take(after)):
                    after = frame.sequence
                    if isinstance(frame, Finish):
                        # Before it is given out: whoever reads the last one asks no further.
                        self.streams.close(task_id)
                        yield frame
                        return
                    yield frame


def is_ready(state: State, instance: Instance) -> bool:
    """Whether every runner of an instance would answer."""
    runners = [state.runners.get(runner_id) for runner_id in instance.runner_ids]
    return all(runner is not None and runner.status.type in SERVING for runner in runners)
