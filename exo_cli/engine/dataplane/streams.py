"""Buffered output streams of generation tasks. Every stream ends with exactly one terminal frame.

Frames have per-task sequence numbers. Reading after frame n acknowledges and frees all frames up to n, which provides
backpressure and lets a remote reader recover from lost responses. Unread text frames are coalesced to keep memory
proportional to the output. Images are never coalesced.
"""

from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, field

import trio

from exo_cli.engine.core.cache_misses import CacheMiss, PreviousTurn
from exo_cli.engine.core.chunks import (
    CallChunk,
    Embeddings,
    Finish,
    FinishReason,
    Frame,
    GeneratedToken,
    ImageChunk,
    PrefillProgress,
    ProgressChunk,
    PromptChunk,
    SampledTokenLogprob,
    TextKind,
    TokenChunk,
    Usage,
)
from exo_cli.engine.core.images import Image, ImageProgress
from exo_cli.engine.core.lib.frozen import copy_with
from exo_cli.engine.core.prompt_checksums import PromptChecksums
from exo_cli.engine.core.tools import ToolCall

# The worst case for JSON-escaped text. Base64 needs no escaping.
MAX_JSON_BYTES_PER_CHAR = 6
# The size of a logprob entry's keys and numbers, excluding its text.
LOGPROB_OVERHEAD_BYTES = 80
GENERATED_TOKEN_OVERHEAD_BYTES = 24
# The limit on characters, logprobs and tokens in a coalesced frame, since each merge copies them.
MAX_COALESCED_LENGTH = 4096


def coalesce_frames(frames: Iterable[Frame]) -> Iterator[Frame]:
    """Yield the frames with adjacent text chunks merged, up to `MAX_COALESCED_LENGTH`."""
    pending: Frame | None = None  # The latest frame, held back because the next one may be merged into it.
    for frame in frames:
        merged = merge_chunks(pending, frame, frame.sequence) if isinstance(frame, TokenChunk) else None
        if merged is not None:
            pending = merged
            continue
        if pending is not None:
            yield pending
        pending = frame
    if pending is not None:
        yield pending


def merge_chunks(previous: Frame | None, chunk: TokenChunk, sequence: int) -> TokenChunk | None:
    """Return `previous` extended by `chunk` and numbered `sequence`, or None if it is full or of another kind."""
    if not isinstance(previous, TokenChunk) or previous.kind != chunk.kind:
        return None
    if len(previous.text) + len(previous.logprobs) + len(previous.generated) >= MAX_COALESCED_LENGTH:
        return None
    text = previous.text + chunk.text
    logprobs = previous.logprobs + chunk.logprobs
    generated = previous.generated + chunk.generated
    return copy_with(chunk, {"text": text, "logprobs": logprobs, "generated": generated, "sequence": sequence})


def estimate_frame_bytes(frame: Frame) -> int:
    """Estimate the serialized size of a frame's payload, erring high."""
    if isinstance(frame, TokenChunk):
        size = estimate_text_bytes(frame.text, frame.logprobs)
        for token in frame.generated:
            logprobs = () if token.logprob is None else (token.logprob,)
            size += GENERATED_TOKEN_OVERHEAD_BYTES + estimate_text_bytes(token.text, logprobs)
        return size
    if isinstance(frame, ImageChunk):
        return len(frame.image.data)
    if isinstance(frame, CallChunk):
        return MAX_JSON_BYTES_PER_CHAR * len(frame.call.arguments)
    if isinstance(frame, Finish) and frame.embeddings:
        return sum(map(len, frame.embeddings.vectors))
    return 0


def estimate_text_bytes(text: str, logprobs: tuple[SampledTokenLogprob, ...]) -> int:
    """Estimate the serialized size of text and its logprobs, erring high."""
    size = MAX_JSON_BYTES_PER_CHAR * len(text)
    for sampled in logprobs:
        for entry in (sampled, *sampled.top):
            size += LOGPROB_OVERHEAD_BYTES + MAX_JSON_BYTES_PER_CHAR * len(entry.text)
    return size


# A stream's whole buffer, plus one more image, must fit in one message to a remote reader.
MAX_BUFFERED_BYTES = 48 << 20
# The size budget of a response that carries several streams.
MAX_BATCH_BYTES = 1 << 20
COALESCE_THRESHOLD_FRAMES = 64
# A stream is abandoned if its remote reader has not polled for this long.
READER_TIMEOUT_SECONDS = 15.0
# A healthy runner ends a canceled task and reports its usage within this time.
CANCEL_GRACE_SECONDS = 2.0
# How long a finished stream is kept for its reader.
RETENTION_SECONDS = 60.0
# A remote reader does not confirm the last frame, so the newest streams are kept in case that response was lost.
MAX_DELIVERED_STREAMS = 128


@dataclass(slots=True)
class Stream:
    """The buffered frames of one task, produced locally or fetched from another node.

    `polled_at` is the last poll by a remote reader, or None if the reader is local. `tokens` counts generated tokens.
    `first_token_at` is None while the task is queued or in prefill. `failure` is the error that ended a remote fetch.
    """

    task_id: str
    instance_id: str
    finished_at: float | None = None
    polled_at: float | None = None
    started_at: float = 0.0
    load_seconds: float = 0.0
    previous_turn: PreviousTurn | None = None
    first_token_at: float | None = None
    canceled_at: float | None = None
    tokens: int = 0
    prefill: PrefillProgress | None = None
    failure: Exception | None = None
    buffered_bytes: int = 0
    on_update: Callable[[], None] | None = None
    _frames: deque[Frame] = field(default_factory=deque[Frame])
    _next_sequence: int = 0
    _delivered_sequence: int = -1
    _readers: trio.lowlevel.ParkingLot = field(default_factory=trio.lowlevel.ParkingLot)

    @property
    def is_open(self) -> bool:
        return self.finished_at is None

    @property
    def is_delivered(self) -> bool:
        """Whether the terminal frame has been handed to a reader."""
        return not self.is_open and self._delivered_sequence == self.last_sequence

    @property
    def last_sequence(self) -> int:
        """The sequence number of the newest frame, or -1 before the first."""
        return self._next_sequence - 1

    @property
    def is_over_limit(self) -> bool:
        """Whether the reader is so far behind that the task should be canceled."""
        return self.buffered_bytes > MAX_BUFFERED_BYTES

    def count_tokens(self, tokens: int, now: float) -> None:
        if tokens:
            self.tokens += tokens
            self.first_token_at = self.first_token_at or now

    def put_text(
        self,
        text: str,
        kind: TextKind = "text",
        logprobs: tuple[SampledTokenLogprob, ...] = (),
        generated: tuple[GeneratedToken, ...] = (),
    ) -> None:
        """Append generated text, merging it into the last undelivered frame if the reader is behind."""
        if not self.is_open or not (text or logprobs or generated):
            return
        chunk = TokenChunk(
            task_id=self.task_id,
            sequence=self._next_sequence,
            text=text,
            kind=kind,
            logprobs=logprobs,
            generated=generated,
            total_tokens=0 if generated else self.tokens,
        )
        is_reader_behind = len(self._frames) > COALESCE_THRESHOLD_FRAMES
        is_merged = is_reader_behind and self._try_merge_into_last_frame(chunk)
        if not is_merged:
            self._put(chunk)
        self._notify_readers()

    def _try_merge_into_last_frame(self, chunk: TokenChunk) -> bool:
        last = self._frames[-1]
        if last.sequence <= self._delivered_sequence:  # A frame that a reader has received must not change.
            return False
        merged = merge_chunks(last, chunk, last.sequence)
        if merged is None:
            return False
        self._frames[-1] = merged
        self.buffered_bytes += estimate_frame_bytes(chunk)
        return True

    def put_prompt_usage(self, usage: Usage) -> None:
        self._put_if_open(PromptChunk(task_id=self.task_id, sequence=self._next_sequence, usage=usage))

    def put_tool_call(self, call: ToolCall) -> None:
        self._put_if_open(CallChunk(task_id=self.task_id, sequence=self._next_sequence, call=call))

    def put_progress(self, progress: ImageProgress | PrefillProgress) -> None:
        if isinstance(progress, PrefillProgress):
            self.prefill = progress
        self._put_if_open(ProgressChunk(task_id=self.task_id, sequence=self._next_sequence, progress=progress))

    def put_image(self, image: Image) -> None:
        self._put_if_open(ImageChunk(task_id=self.task_id, sequence=self._next_sequence, image=image))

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
        generated_text: str = "",
        embeddings: Embeddings | None = None,
        prompt_checksums: PromptChecksums | None = None,
        cache_miss: CacheMiss | None = None,
    ) -> bool:
        """Append the terminal frame. Return False if the stream was already finished."""
        if not self.is_open:
            return False
        self.finished_at = now
        self._put(
            Finish(
                task_id=self.task_id,
                sequence=self._next_sequence,
                reason=reason,
                error=error,
                code=code,
                usage=usage or Usage(),
                seed=seed,
                stopped_by=stopped_by,
                generated_text=generated_text,
                embeddings=embeddings,
                prompt_checksums=prompt_checksums,
                cache_miss=cache_miss,
            )
        )
        self._notify_readers()
        return True

    def put_frames(self, frames: tuple[Frame, ...]) -> None:
        """Append frames fetched from another node."""
        for frame in frames:
            self._put(frame)
        self._notify_readers()

    def fail(self, failure: Exception) -> None:
        """Set the error that `read` raises once the buffer is drained."""
        self.failure = failure
        self._notify_readers()

    def _put_if_open(self, frame: Frame) -> None:
        if self.is_open:
            self.put_frames((frame,))

    def _put(self, frame: Frame) -> None:
        self._frames.append(frame)
        self.buffered_bytes += estimate_frame_bytes(frame)
        self._next_sequence += 1

    def _notify_readers(self) -> None:
        if self._readers:
            self._readers.unpark_all()
        if self.on_update is not None:
            self.on_update()

    def read_nowait(self, after: int) -> tuple[Frame, ...]:
        """Free the frames up to sequence number `after` and return the rest."""
        while self._frames and self._frames[0].sequence <= after:
            self.buffered_bytes -= estimate_frame_bytes(self._frames.popleft())
        if self._frames:
            self._delivered_sequence = self._frames[-1].sequence
        return tuple(self._frames)

    async def read(self, after: int) -> tuple[Frame, ...]:
        """Wait for frames beyond sequence number `after`. Raise `failure` if it is set and none remain."""
        while not (frames := self.read_nowait(after)):
            if self.failure is not None:
                raise self.failure
            await self._readers.park()
        return frames


def collect_frames(streams: Mapping[str, Stream], after: Mapping[str, int]) -> dict[str, tuple[Frame, ...]]:
    """Return each stream's frames beyond its sequence number in `after`, by task ID.

    A stream that does not fit in `MAX_BATCH_BYTES` is left out, unless it is the first with frames.
    """
    batch = dict[str, tuple[Frame, ...]]()
    remaining_bytes = MAX_BATCH_BYTES
    for task_id, stream in streams.items():
        frames = stream.read_nowait(after[task_id])
        has_room = not batch or stream.buffered_bytes <= remaining_bytes
        if frames and has_room:
            batch[task_id] = frames
            remaining_bytes -= stream.buffered_bytes
    return batch


class StreamRegistry:
    """A node's streams, keyed by task ID."""

    def __init__(self) -> None:
        self._streams: dict[str, Stream] = {}
        self._readers = trio.lowlevel.ParkingLot()

    def open(self, task_id: str, instance_id: str) -> Stream:
        assert task_id not in self._streams, f"task {task_id} already has a stream"
        stream = Stream(task_id, instance_id, on_update=self._notify_readers)
        self._streams[task_id] = stream
        return stream

    def _notify_readers(self) -> None:
        if self._readers:
            self._readers.unpark_all()

    def record_poll(self, streams: Mapping[str, Stream], now: float) -> None:
        """Mark streams as polled by a remote reader, superseding any earlier long poll."""
        for stream in streams.values():
            stream.polled_at = now
        self._notify_readers()

    async def wait_for_frames(self, streams: Mapping[str, Stream], after: Mapping[str, int], polled_at: float) -> bool:
        """Wait until any stream has frames beyond `after`. Return False if a newer poll supersedes this one."""
        while not any(stream.read_nowait(after[task_id]) for task_id, stream in streams.items()):
            await self._readers.park()
            is_superseded = any(stream.polled_at != polled_at for stream in streams.values())
            if is_superseded:
                return False
        return True

    def find(self, task_id: str) -> Stream | None:
        return self._streams.get(task_id)

    def close(self, task_id: str) -> None:
        """Remove a stream whose reader has finished or disconnected."""
        self._streams.pop(task_id, None)

    def open_ids(self) -> list[str]:
        return [task_id for task_id, stream in self._streams.items() if stream.is_open]

    def abandoned_ids(self, now: float) -> list[str]:
        """Return the task IDs of open streams whose remote reader has stopped polling."""
        return [
            task_id
            for task_id, stream in self._streams.items()
            if stream.is_open and stream.polled_at is not None and now - stream.polled_at > READER_TIMEOUT_SECONDS
        ]

    def finish_canceled(self, now: float) -> None:
        """Finish canceled streams after the grace period, so that readers do not wait for a long runner step."""
        for stream in self._streams.values():
            if stream.canceled_at is not None and now - stream.canceled_at > CANCEL_GRACE_SECONDS:
                stream.finish(now, "cancelled", usage=Usage(tokens=stream.tokens))

    def remove_expired(self, now: float) -> None:
        """Remove finished streams after their retention time, and the oldest delivered ones beyond the limit."""
        delivered = [stream for stream in self._streams.values() if stream.is_delivered]
        oldest_first = sorted(delivered, key=lambda stream: stream.finished_at or now)
        for stream in oldest_first[:-MAX_DELIVERED_STREAMS]:  # All but the newest ones.
            del self._streams[stream.task_id]
        for task_id, stream in list(self._streams.items()):
            if stream.finished_at is not None and now - stream.finished_at > RETENTION_SECONDS:
                del self._streams[task_id]
