"""Forward generation requests to the node that hosts rank 0, and poll it for their output."""

import itertools
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager

import trio

from exo_cli.engine.core.chunks import MAX_STREAMS_PER_POLL, Finish
from exo_cli.engine.core.errors import BadStateError, FailedError, UnavailableError
from exo_cli.engine.core.protocol.messages import (
    CancelGeneration,
    ErrorResponse,
    Message,
    PollRequest,
    PollResponse,
    StartGeneration,
)
from exo_cli.engine.core.tasks import ChatParams, EmbeddingParams, GenerationParams
from exo_cli.engine.dataplane.streams import Stream

POLL_SECONDS = 2.0
UNREACHABLE_TIMEOUT_SECONDS = 6.0
SLOW_LINK_BYTES_PER_SECOND = 500_000
CATCH_UP_SECONDS = 5.0
REPOLL_DELAY_SECONDS = 0.05
MIN_POLL_INTERVAL_SECONDS = 0.016
"""The minimum time between polls, so that fast output arrives several tokens at a time."""

PeerRequester = Callable[[str, Message, float], Awaitable[Message]]


def _payload_chars(params: GenerationParams) -> int:
    """Return the size of a request's images or embedding inputs."""
    if isinstance(params, ChatParams):
        return sum(len(image.data) for image in params.images)
    if isinstance(params, EmbeddingParams):
        return sum(map(len, params.inputs))
    return len(params.image or "")


class RemoteRequests:
    """Starts and cancels requests on other nodes, and long-polls their output.

    Polling continues however slow the local reader is. Otherwise, the remote node would treat the stream as abandoned.
    """

    def __init__(self, send_request: PeerRequester, nursery: trio.Nursery) -> None:
        """Reach peers' data sockets with `send_request(address, message, timeout)`, and poll in `nursery`."""
        self._send_request = send_request
        self._nursery = nursery
        self._poll_groups: dict[tuple[str, str | int], _PollGroup] = {}

    async def open(self, address: str, request: StartGeneration) -> None:
        """Submit a request to rank 0's node, retrying while it is not ready. Raises UnavailableError, BadStateError."""
        deadline = trio.current_time() + CATCH_UP_SECONDS
        while True:
            response = await self._request_admission(address, request)
            if not isinstance(response, ErrorResponse):
                return
            # That node's state may lag ours and not show all runners as ready yet.
            if response.code != "not_ready" or trio.current_time() > deadline:
                raise BadStateError(response.reason, response.hint or "exo runners", code=response.code)
            await trio.sleep(0.1)

    async def _request_admission(self, address: str, request: StartGeneration) -> Message:
        """Send the request once, with a timeout that allows for uploading its payload over a slow link."""
        upload_seconds = _payload_chars(request.params) / SLOW_LINK_BYTES_PER_SECOND
        try:
            return await self._send_request(address, request, 10.0 + upload_seconds)
        except trio.BrokenResourceError, trio.TooSlowError:
            message = f"rank 0's node at {address} cannot be reached"
            raise UnavailableError(message, "exo node list", code="node_lost") from None

    async def cancel(self, task_id: str, address: str) -> None:
        """Cancel a remote task. Raises UnavailableError if the cancellation is not confirmed."""
        try:
            response = await self._send_request(address, CancelGeneration(task_id=task_id), 5.0)
        except trio.BrokenResourceError, trio.TooSlowError:
            error_message = f"the node at {address}, which is running {task_id}, cannot be reached"
            raise UnavailableError(error_message, "exo node list") from None
        if isinstance(response, ErrorResponse):
            raise _rejection_error(address, response)

    @contextmanager
    def subscribe(self, task_id: str, address: str, *, dedicated: bool = False) -> Iterator[Stream]:
        """Yield a local stream that mirrors a remote task's output until the context exits.

        A `dedicated` stream is polled separately, so that its large frames do not delay others.
        """
        group = self._ensure_poll_group(address, group_id=task_id) if dedicated else self._find_shared_group(address)
        stream = group.add_stream(task_id)
        try:
            yield stream
        finally:
            group.remove_stream(task_id)

    def _find_shared_group(self, address: str) -> _PollGroup:
        """Return the first of a node's numbered poll groups that has room for a stream, which may be a new one."""
        groups = (self._ensure_poll_group(address, number) for number in itertools.count())
        return next(group for group in groups if len(group.streams) < MAX_STREAMS_PER_POLL)

    def _ensure_poll_group(self, address: str, group_id: str | int) -> _PollGroup:
        key = (address, group_id)
        if key not in self._poll_groups:
            self._poll_groups[key] = _PollGroup(address)
            self._nursery.start_soon(self._run_poll_loop, key, self._poll_groups[key])
        return self._poll_groups[key]

    async def _run_poll_loop(self, key: tuple[str, str | int], group: _PollGroup) -> None:
        """Poll for a group's frames and deliver them until it has no streams left, then remove the group."""
        while group.streams:
            try:
                with group.poll_scope():
                    group.dispatch_frames(await self._poll_frames(group))
            except Exception as error:  # Any error must reach the waiting readers.
                group.fail_all(error)
            await trio.sleep_until(group.polled_at + MIN_POLL_INTERVAL_SECONDS)
        del self._poll_groups[key]

    async def _poll_frames(self, group: _PollGroup) -> PollResponse:
        """Long-poll rank 0's node for frames, retrying until it has been unreachable for the timeout."""
        while True:
            message = PollRequest(after=group.last_sequences, wait_seconds=POLL_SECONDS)
            try:
                response = await self._send_request(group.address, message, POLL_SECONDS + 3.0)
            except trio.BrokenResourceError, trio.TooSlowError:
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
        # Let the poll run briefly: canceling it at once would starve all readers during a burst of new requests.
        self._cancel_scope.deadline = min(self._cancel_scope.deadline, self.polled_at + REPOLL_DELAY_SECONDS)
        stream = Stream(task_id, instance_id="")
        self.streams[task_id] = stream
        return stream

    def remove_stream(self, task_id: str) -> None:
        if self.streams.pop(task_id, None) is not None and not self.streams:
            self._cancel_scope.cancel()

    def dispatch_frames(self, response: PollResponse) -> None:
        """Deliver a poll response to its streams, and drop those that finished or failed."""
        self.last_contact_at = trio.current_time()
        for task_id in response.unknown:
            message = "the stream was lost: the serving node restarted"
            self._fail_stream(task_id, FailedError(message, "exo runners", code="node_lost"))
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
        for task_id in list(self.streams):
            self._fail_stream(task_id, error)

    def _fail_stream(self, task_id: str, error: Exception) -> None:
        if (stream := self.streams.pop(task_id, None)) is not None:
            stream.fail(error)


def _rejection_error(address: str, response: Message) -> UnavailableError:
    reason = response.reason if isinstance(response, ErrorResponse) else "unexpected response"
    return UnavailableError(f"the node at {address} rejected the request: {reason}", "exo node list")
