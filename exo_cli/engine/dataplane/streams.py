"""Buffered output streams of generation tasks. Every stream ends with exactly one terminal frame.

Frames have per-task sequence numbers. Reading after frame n acknowledges and frees all frames up to n, which provides
backpressure and lets a remote reader recover from lost responses. Unread text frames are coalesced to keep memory
proportional to the output. Images are never coalesced.
"""

from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, field

import trio

from exo_cli.engine.core.chunks import (
    CallChunk,
    Chosen,
    Finish,
    FinishReason,
    Frame,
    ImageChunk,
    TextKind,
    TokenChunk,
    Usage,
)
from exo_cli.engine.core.images import Image
from exo_cli.engine.core.tools import ToolCall

# The worst case for JSON-escaped text. Base64 needs no escaping.
CHARACTER_BYTES = 6
# The size of a logprob entry's keys and numbers, excluding its text.
CHANCE_BYTES = 80
# The limit on characters plus logprobs in a coalesced frame, since each merge copies them.
MERGED_AT_MOST = 4096


def merged(frames: Iterable[Frame]) -> Iterator[Frame]:
    """Yield the frames with adjacent text chunks merged, up to `MAX_COALESCED_LENGTH`."""
    pending: Frame | None = None
    for frame in frames:
        combined = longer(pending, frame, frame.sequence) if isinstance(frame, TokenChunk) else None
        if pending is not None and combined is None:
            yield pending
        pending = combined or frame
    if pending is not None:
        yield pending


def longer(before: Frame | None, chunk: TokenChunk, sequence: int) -> TokenChunk | None:
    """Concatenate two text chunks. Return None if their kinds differ or `previous` is full."""
    if not isinstance(before, TokenChunk) or before.kind != chunk.kind:
        return None
    if len(before.text) + len(before.logprobs) >= MERGED_AT_MOST:
        return None
    combined = {"text": before.text + chunk.text, "logprobs": before.logprobs + chunk.logprobs}
    return before.model_copy(update={**combined, "sequence": sequence})


def size_bytes(frame: Frame) -> int:
    """Estimate the serialized size of a frame's payload, erring high."""
    if isinstance(frame, ImageChunk):
        return len(frame.image.data)
    if isinstance(frame, CallChunk):
        return CHARACTER_BYTES * len(frame.call.arguments)
    return text_bytes(frame.text, frame.logprobs) if isinstance(frame, TokenChunk) else 0


def text_bytes(text: str, logprobs: tuple[Chosen, ...]) -> int:
    """Estimate the serialized size of text and its logprobs, erring high."""
    entries = (entry for sampled in logprobs for entry in (sampled, *sampled.top))
    return CHARACTER_BYTES * len(text) + sum(CHANCE_BYTES + CHARACTER_BYTES * len(entry.text) for entry in entries)


# A stream's whole buffer, plus one more image, must fit in one message to a remote reader.
LIMIT_BYTES = 48 << 20
# The size budget of a response that carries several streams.
SHARED_BYTES = 1 << 20
MERGE_BEYOND = 64
# A stream is abandoned if its remote reader has not polled for this long.
LEFT_SECONDS = 15.0
# A healthy runner ends a canceled task and reports its usage within this time.
CALLED_OFF_SECONDS = 2.0
# How long a finished stream is kept for its reader.
KEPT_SECONDS = 60.0


@dataclass(slots=True)
class Stream:
    """The buffered frames of one task, produced locally or fetched from another node.

    `polled_at` is the last poll by a remote reader, or None if the reader is local. `tokens` counts generated tokens.
    `first_token_at` is None while the task is queued or in prefill. `failure` is the error that ended a remote fetch.
    """

    task_id: str
    instance_id: str
    finished_at: float | None = None
    asked_at: float | None = None
    began_at: float = 0.0
    wrote_at: float | None = None
    called_off_at: float | None = None
    tokens: int = 0
    failure: Exception | None = None
    held_bytes: int = 0
    on_news: Callable[[], None] | None = None
    _frames: deque[Frame] = field(default_factory=deque[Frame])
    _sequence: int = 0
    _given: int = -1
    _news: trio.Event = field(default_factory=trio.Event)

    @property
    def is_open(self) -> bool:
        """Whether the stream has no terminal frame yet."""
        return self.finished_at is None

    @property
    def last(self) -> int:
        """The sequence number of the newest frame, or -1 before the first."""
        return self._sequence - 1

    @property
    def is_overfull(self) -> bool:
        """Whether the reader is so far behind that the task should be canceled."""
        return self.held_bytes > LIMIT_BYTES

    def count(self, tokens: int, now: float) -> None:
        """Add to the generated token count and record the time of the first token."""
        if tokens:
            self.tokens += tokens
            self.wrote_at = self.wrote_at or now

    def put_text(self, text: str, kind: TextKind = "text", logprobs: tuple[Chosen, ...] = ()) -> None:
        """Append generated text, merging it into the last undelivered frame if the reader is behind."""
        if not self.is_open or not (text or logprobs):
            return
        chunk = TokenChunk(task_id=self.task_id, sequence=self._sequence, text=text, kind=kind, logprobs=logprobs)
        last = self._frames[-1] if len(self._frames) > MERGE_BEYOND else None
        combined = longer(last, chunk, last.sequence) if last is not None and last.sequence > self._given else None
        if combined is None:
            self._put(chunk)
        else:
            self._frames[-1] = combined
            self.held_bytes += text_bytes(text, logprobs)
        self._wake()

    def put_call(self, call: ToolCall) -> None:
        """Append a tool call frame."""
        if self.is_open:
            self._put(CallChunk(task_id=self.task_id, sequence=self._sequence, call=call))
            self._wake()

    def put_image(self, image: Image) -> None:
        """Append an image frame."""
        if self.is_open:
            self._put(ImageChunk(task_id=self.task_id, sequence=self._sequence, image=image))
            self._wake()

    def finish(
        self,
        now: float,
        reason: FinishReason,
        *,
        error: str | None = None,
        code: str | None = None,
        usage: Usage | None = None,
        seed: int | None = None,
        stopped_by: str | None = None,
    ) -> bool:
        """Append the terminal frame. Return False if the stream was already finished."""
        if not self.is_open:
            return False
        self.finished_at = now
        self._put(
            Finish(
                task_id=self.task_id,
                sequence=self._sequence,
                reason=reason,
                error=error,
                code=code,
                usage=usage or Usage(),
                seed=seed,
                stopped_by=stopped_by,
            )
        )
        self._wake()
        return True

    def put_fetched(self, frames: tuple[Frame, ...]) -> None:
        """Append frames fetched from another node."""
        for frame in frames:
            self._put(frame)
        self._wake()

    def fail(self, failure: Exception) -> None:
        """Set the error that `read` raises once the buffer is drained."""
        self.failure = failure
        self._wake()

    def _put(self, frame: Frame) -> None:
        self._frames.append(frame)
        self.held_bytes += size_bytes(frame)
        self._sequence += 1

    def _wake(self) -> None:
        self._news.set()
        self._news = trio.Event()
        if self.on_news is not None:
            self.on_news()

    def ready(self, after: int) -> tuple[Frame, ...]:
        """Free the frames up to sequence number `after` and return the rest."""
        while self._frames and self._frames[0].sequence <= after:
            self.held_bytes -= size_bytes(self._frames.popleft())
        if self._frames:
            self._given = self._frames[-1].sequence
        return tuple(self._frames)

    async def take(self, after: int) -> tuple[Frame, ...]:
        """Wait for frames beyond sequence number `after`. Raise `failure` if it is set and none remain."""
        while not (frames := self.ready(after)):
            if self.failure is not None:
                raise self.failure
            await self._news.wait()
        return frames


def frames_of(streams: Mapping[str, Stream], after: Mapping[str, int]) -> dict[str, tuple[Frame, ...]]:
    """Batch the unread frames of several streams within `MAX_BATCH_BYTES`. The first stream may exceed it."""
    batch, remaining_bytes = dict[str, tuple[Frame, ...]](), SHARED_BYTES
    for task_id, stream in streams.items():
        frames = stream.ready(after[task_id])
        if frames and (not batch or stream.held_bytes <= remaining_bytes):
            batch[task_id] = frames
            remaining_bytes -= stream.held_bytes
    return batch


class Streams:
    """A node's streams, keyed by task ID."""

    def __init__(self) -> None:
        """Start with no streams."""
        self._streams: dict[str, Stream] = {}
        self._news = trio.Event()

    def open(self, task_id: str, instance_id: str) -> Stream:
        """Create the stream for a new task ID."""
        assert task_id not in self._streams, f"task {task_id} has a stream already"
        stream = Stream(task_id, instance_id, on_news=self._wake)
        self._streams[task_id] = stream
        return stream

    def _wake(self) -> None:
        self._news.set()
        self._news = trio.Event()

    def ask(self, streams: Mapping[str, Stream], now: float) -> None:
        """Mark streams as polled by a remote reader, superseding any earlier long poll."""
        for stream in streams.values():
            stream.asked_at = now
        self._wake()

    async def wait_news(self, streams: Mapping[str, Stream], after: Mapping[str, int], asked_at: float) -> bool:
        """Wait until any stream has frames beyond `after`. Return False if a newer poll supersedes this one."""
        while not any(stream.ready(after[task_id]) for task_id, stream in streams.items()):
            await self._news.wait()
            if any(stream.asked_at != asked_at for stream in streams.values()):
                return False
        return True

    def find(self, task_id: str) -> Stream | None:
        """Return a task's stream, or None if it is unknown or expired."""
        return self._streams.get(task_id)

    def close(self, task_id: str) -> None:
        """Remove a stream whose reader has finished or disconnected."""
        self._streams.pop(task_id, None)

    @property
    def open_count(self) -> int:
        """The number of unfinished streams."""
        return sum(stream.is_open for stream in self._streams.values())

    def open_ids(self) -> list[str]:
        """Return the task IDs of unfinished streams."""
        return [task_id for task_id, stream in self._streams.items() if stream.is_open]

    def left_ids(self, now: float) -> list[str]:
        """Return the task IDs of open streams whose remote reader has stopped polling."""
        return [
            task_id
            for task_id, stream in self._streams.items()
            if stream.is_open and stream.asked_at is not None and now - stream.asked_at > LEFT_SECONDS
        ]

    def finish_called_off(self, now: float) -> None:
        """Finish canceled streams after the grace period, so that readers do not wait for a long runner step."""
        for stream in self._streams.values():
            if stream.called_off_at is not None and now - stream.called_off_at > CALLED_OFF_SECONDS:
                stream.finish(now, "cancelled", usage=Usage(tokens=stream.tokens))

    def forget_old(self, now: float) -> None:
        """Remove streams that finished more than `RETENTION_SECONDS` ago."""
        for task_id, stream in list(self._streams.items()):
            if stream.finished_at is not None and now - stream.finished_at > KEPT_SECONDS:
                del self._streams[task_id]
