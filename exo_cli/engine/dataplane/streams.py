"""Streams: what a task said, kept until whoever asked for it has taken it. One terminal frame each, whatever happens.

Frames are numbered within the task. Taking what follows n lets go of everything up to n, which is the back-pressure
and, between nodes, the repair of losses. Text that nobody takes is merged, so that memory is bounded by what was said;
an image stays a frame of its own.

Condensing: text that follows text goes into one frame, as far as that is not long; and what frames take.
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

# What JSON may make of a character of text. Base64 it leaves as it is.
CHARACTER_BYTES = 6
# What the names and numbers of a token's chance take beside its text.
CHANCE_BYTES = 80
# So many characters and chances one frame may have before the next begins: to merge is to copy them.
MERGED_AT_MOST = 4096


def merged(frames: Iterable[Frame]) -> Iterator[Frame]:
    """The same, with text that follows text in one frame as far as that is not long."""
    held: Frame | None = None
    for frame in frames:
        both = longer(held, frame, frame.sequence) if isinstance(frame, TokenChunk) else None
        if held is not None and both is None:
            yield held
        held = both or frame
    if held is not None:
        yield held


def longer(before: Frame | None, chunk: TokenChunk, sequence: int) -> TokenChunk | None:
    """Both in one; None where they do not belong together."""
    if not isinstance(before, TokenChunk) or before.kind != chunk.kind:
        return None
    if len(before.text) + len(before.logprobs) >= MERGED_AT_MOST:
        return None
    both = {"text": before.text + chunk.text, "logprobs": before.logprobs + chunk.logprobs}
    return before.model_copy(update={**both, "sequence": sequence})


def size_bytes(frame: Frame) -> int:
    """What a frame takes in a message, or a little more."""
    if isinstance(frame, ImageChunk):
        return len(frame.image.data)
    if isinstance(frame, CallChunk):
        return CHARACTER_BYTES * len(frame.call.arguments)
    return text_bytes(frame.text, frame.logprobs) if isinstance(frame, TokenChunk) else 0


def text_bytes(text: str, logprobs: tuple[Chosen, ...]) -> int:
    """The same of a text and its chances."""
    chances = (chance for chosen in logprobs for chance in (chosen, *chosen.top))
    return CHARACTER_BYTES * len(text) + sum(CHANCE_BYTES + CHARACTER_BYTES * len(each.text) for each in chances)


# All that is held goes into one message when another node asks for it; with one more image it still has to fit.
LIMIT_BYTES = 48 << 20
# What a message holds of several streams: the others wait for it.
SHARED_BYTES = 1 << 20
MERGE_BEYOND = 64
# A stream that another node no longer asks for has no reader any more.
LEFT_SECONDS = 15.0
# A runner that is well ends what is cancelled sooner, and says how far it came.
CALLED_OFF_SECONDS = 2.0
# A finished stream that nobody comes back for is forgotten after this long.
KEPT_SECONDS = 60.0


@dataclass(slots=True)
class Stream:
    """The frames of one task, on the node that produces them, or as they came from there.

    `asked_at`: when another node last asked for more (None: its reader is on this node). `tokens` were written since
    `began_at`, the first of them at `wrote_at`; None there: its prompt is read, or waits. `called_off_at`: when
    somebody cancelled the task. `failure`: why no more can come from another node.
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
        """Whether its terminal frame has not come yet."""
        return self.finished_at is None

    @property
    def last(self) -> int:
        """The number of the last frame that came, -1 before the first."""
        return self._sequence - 1

    @property
    def is_overfull(self) -> bool:
        """Whether its reader is so far behind that the task should end."""
        return self.held_bytes > LIMIT_BYTES

    def count(self, tokens: int, now: float) -> None:
        """So many more were written."""
        if tokens:
            self.tokens += tokens
            self.wrote_at = self.wrote_at or now

    def put_text(self, text: str, kind: TextKind = "text", logprobs: tuple[Chosen, ...] = ()) -> None:
        """Add what the task said."""
        if not self.is_open or not (text or logprobs):
            return
        chunk = TokenChunk(task_id=self.task_id, sequence=self._sequence, text=text, kind=kind, logprobs=logprobs)
        last = self._frames[-1] if len(self._frames) > MERGE_BEYOND else None
        both = longer(last, chunk, last.sequence) if last is not None and last.sequence > self._given else None
        if both is None:
            self._put(chunk)
        else:
            self._frames[-1] = both
            self.held_bytes += text_bytes(text, logprobs)
        self._wake()

    def put_call(self, call: ToolCall) -> None:
        """Add a call that the task wants made."""
        if self.is_open:
            self._put(CallChunk(task_id=self.task_id, sequence=self._sequence, call=call))
            self._wake()

    def put_image(self, image: Image) -> None:
        """Add an image that the task made."""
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
        """Add the terminal frame; False when there was one already."""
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
        """Add what another node's stream says next."""
        for frame in frames:
            self._put(frame)
        self._wake()

    def fail(self, failure: Exception) -> None:
        """Nothing more can be fetched: whoever reads is told when he has the rest."""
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
        """The frames that follow `after`, now; everything up to it is let go of."""
        while self._frames and self._frames[0].sequence <= after:
            self.held_bytes -= size_bytes(self._frames.popleft())
        if self._frames:
            self._given = self._frames[-1].sequence
        return tuple(self._frames)

    async def take(self, after: int) -> tuple[Frame, ...]:
        """Wait for frames that follow `after`. Raises the `failure` where none will."""
        while not (frames := self.ready(after)):
            if self.failure is not None:
                raise self.failure
            await self._news.wait()
        return frames


def frames_of(streams: Mapping[str, Stream], after: Mapping[str, int]) -> dict[str, tuple[Frame, ...]]:
    """What there is of several, as far as it is soon sent in one message; at least that of one."""
    found, room_bytes = dict[str, tuple[Frame, ...]](), SHARED_BYTES
    for task_id, stream in streams.items():
        frames = stream.ready(after[task_id])
        if frames and (not found or stream.held_bytes <= room_bytes):
            found[task_id] = frames
            room_bytes -= stream.held_bytes
    return found


class Streams:
    """The streams of a node, by task."""

    def __init__(self) -> None:
        """None yet."""
        self._streams: dict[str, Stream] = {}
        self._news = trio.Event()

    def open(self, task_id: str, instance_id: str) -> Stream:
        """Begin one. The id must be new."""
        assert task_id not in self._streams, f"task {task_id} has a stream already"
        stream = Stream(task_id, instance_id, on_news=self._wake)
        self._streams[task_id] = stream
        return stream

    def _wake(self) -> None:
        self._news.set()
        self._news = trio.Event()

    def ask(self, streams: Mapping[str, Stream], now: float) -> None:
        """Another node asks for these. Whoever waits for it with an earlier question need not any more."""
        for stream in streams.values():
            stream.asked_at = now
        self._wake()

    async def wait_news(self, streams: Mapping[str, Stream], after: Mapping[str, int], asked_at: float) -> bool:
        """Until one of these has more than that; False when they were asked for anew."""
        while not any(stream.ready(after[task_id]) for task_id, stream in streams.items()):
            await self._news.wait()
            if any(stream.asked_at != asked_at for stream in streams.values()):
                return False
        return True

    def find(self, task_id: str) -> Stream | None:
        """The stream of a task, while it is kept."""
        return self._streams.get(task_id)

    def close(self, task_id: str) -> None:
        """Whoever asked has all of it, or is gone."""
        self._streams.pop(task_id, None)

    @property
    def open_count(self) -> int:
        """How many have not seen their terminal frame."""
        return sum(stream.is_open for stream in self._streams.values())

    def open_ids(self) -> list[str]:
        """The tasks whose streams are open."""
        return [task_id for task_id, stream in self._streams.items() if stream.is_open]

    def left_ids(self, now: float) -> list[str]:
        """Open streams of other nodes that nobody asks for any more."""
        return [
            task_id
            for task_id, stream in self._streams.items()
            if stream.is_open and stream.asked_at is not None and now - stream.asked_at > LEFT_SECONDS
        ]

    def finish_called_off(self, now: float) -> None:
        """Let nobody wait for the rest of what is cancelled: its runner may be in the middle of something long."""
        for stream in self._streams.values():
            if stream.called_off_at is not None and now - stream.called_off_at > CALLED_OFF_SECONDS:
                stream.finish(now, "cancelled", usage=Usage(tokens=stream.tokens))

    def forget_old(self, now: float) -> None:
        """Drop finished streams that nobody came back for."""
        for task_id, stream in list(self._streams.items()):
            if stream.finished_at is not None and now - stream.finished_at > KEPT_SECONDS:
                del self._streams[task_id]
