"""The requests at work on rank 0: prompts are read in turn, a chunk each, and answers are written together.

Each step is one go through the model, of each batch where there are several: a token for everybody who writes, or a
chunk of prompts, which is a part of a long one or some short ones beside one another. While there is both, they take
turns. It knows who is at work; it does not know where the layers are (`Forward`), and nothing of pipes.

The prompt's last chunk gives the first token, so no position is computed twice or alone. When the model fails, all that
are in it do.

Requests that write together, as the rows of one batch: a token for each of them at a time.

It knows nobody who reads. A request that fails fails alone as long as its own numbers are at fault.

Whose prompts are read next: what takes least time for all, with nobody left out. It reads nothing itself.

The next tokens of some requests, each picked by its own rules. It knows logits and requests, and nobody's caches.
"""

import math
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any, cast

import mlx.core as mx

from exo_cli.engine.core.chunks import FinishReason
from exo_cli.engine.core.tasks import ChatMessage, ChatParams, Sampling
from exo_cli.engine.inference import Cancelled, EngineError, GroupLostError, Made, Piece
from exo_cli.engine.inference.mlx.model_runner import Answer, Forward
from exo_cli.engine.inference.mlx.prefix_cache import GROWTH_TOKENS, Keeper
from exo_cli.engine.inference.mlx.request import Request
from exo_cli.engine.inference.text.tokenizer import Vocabulary

Picked = tuple[mx.array, mx.array]
"""A token for each row [B], and for each a number that is finite if its logits made sense [B, 1]."""


def pick(rows: list[Request], logits: mx.array) -> Picked:
    """What each request says next to its row of `logits` [B, vocabulary]; it is computed from now on."""
    if all(each.sampler.is_plain for each in rows):
        picked = rows[0].sampler.pick(logits, 0)
    else:
        picked = beside(*(_picked(row, logits[at : at + 1]) for at, row in enumerate(rows)))
    mx.async_eval(*picked)  # type: ignore[no-untyped-call]  # its stub has no types
    return picked


def beside(*picked: Picked) -> Picked:
    """The rows of all."""
    tokens, totals = zip(*picked, strict=True)
    return mx.concatenate(list(tokens)), mx.concatenate(list(totals))


def _picked(request: Request, logits: mx.array) -> Picked:
    """What one request picks. One that cannot has no token, keeps its row for now, and its fault for later."""
    try:
        return request.sampler.pick(logits, len(request.written))
    except Exception as error:  # Whatever it is, it is this request's alone.
        request.fault = error
        return mx.zeros(1, mx.uint32), mx.full((1, 1), math.nan)


_GO_TOKENS = 10
"""A go through the model takes as long as that of so many more positions in another one."""
_CHUNKS = 2
"""So large a go may short ones make together: they would take longer one after another, and all wait for the last."""


def next_readers(
    reading: deque[Request], writing: Sequence[Request], keeper: Keeper, chunk_tokens: int
) -> list[Request]:
    """One who has begun, or new ones for whom there is memory, several if that is quicker. `reading` is in turn.

    A new one waits where somebody else will have read its beginning sooner than it would itself.
    """
    begun = [each for each in reading if each.number]
    at_work = [*begun, *writing]
    for _ in range(len(reading)):
        request = reading[0]
        reading.rotate(-1)
        if request.number:
            return [request]
        if any(len(each.tokens) - each.at <= keeper.gain(request, each) for each in begun):
            continue
        if keeper.has_room(request, at_work):
            return _with_others(request, reading, at_work, keeper, chunk_tokens)
    return []


def _with_others(
    request: Request, reading: deque[Request], at_work: list[Request], keeper: Keeper, chunk_tokens: int
) -> list[Request]:
    """Other new ones too, if it takes less to read them in one go, in which all are as long as the longest."""
    if not keeper.begins_together:
        return [request]
    new = [request]
    for other in reading:
        if other is request or other.number or keeper.gain(other, request) > _GO_TOKENS:
            continue
        if keeper.has_room(other, at_work + new):
            new.append(other)
    # Only now: what was known may have made way for them.
    readers, lengths = [request], [keeper.unread(request)]
    for other in new[1:]:
        every = [*lengths, keeper.unread(other)]
        if max(every) * len(every) <= min(_CHUNKS * chunk_tokens, sum(every) + _GO_TOKENS * len(lengths)):
            readers, lengths = [*readers, other], every
    return readers


_NO_NUMBERS = "the model computed numbers that are none (NaN or infinite); nothing can be told from them"


class Writers:
    """`requests` are in the order of their rows.

    `_picked` is what each says next, `_told` of how many it is told. `_answer` is to the step that is under way, if one
    is. `_ahead` are the logits of one that is queued while tokens are told.
    """

    def __init__(self, forward: Forward, keeper: Keeper, batch: int) -> None:
        """Nobody writes in the batch of this number."""
        self._forward, self._keeper, self._batch = forward, keeper, batch
        self.requests: list[Request] = []
        self._picked: Picked | None = None
        self._told = 0
        self._ahead: mx.array | None = None
        self._answer: Answer | None = None

    def __len__(self) -> int:
        """So many write."""
        return len(self.requests)

    def join(self, requests: list[Request], picked: Picked) -> None:
        """Those whose prompts are read, under one number, and what they say first. No step may be under way."""
        self._forward.join(requests[0].number, len(requests), self._batch)
        for each in requests:
            each.number = 0
        self.requests += requests
        self._picked = picked if self._picked is None else beside(self._picked, picked)

    def write(self) -> Iterator[tuple[str, Made]]:
        """Begin a step, and tell the tokens that are known."""
        if self._forward.lazy:
            # Queued before the tokens are waited for, so that the device never idles.
            is_over = not self._told and all(each.is_last for each in self.requests)
            self._ahead = None if is_over else self._feed()()
            if self._ahead is not None:
                mx.async_eval(self._ahead)  # type: ignore[no-untyped-call]  # its stub has no types
            yield from self.tell()
            self._picked, self._told = None if self._ahead is None else pick(self.requests, self._ahead), 0
            self._ahead = None
            return
        yield from self.hear()
        yield from self.tell()
        if self.requests:
            self._answer = self._feed()

    def hear(self) -> Iterator[tuple[str, Made]]:
        """Let no step be under way any more: wait for it, and tell its tokens."""
        if self._answer is not None:
            answer, self._answer = self._answer, None
            self._picked, self._told = pick(self.requests, answer()), 0
            yield from self.tell()

    def tell(self) -> Iterator[tuple[str, Made]]:
        """Wait for the tokens that were not told yet, and hand out what they say."""
        if self._told == len(self.requests):
            return
        assert self._picked is not None, "somebody writes"
        tokens, totals = (cast("list[Any]", part.reshape(-1).tolist()) for part in self._picked)
        gone = []
        for at, request in enumerate(self.requests[self._told :], self._told):
            try:
                if not math.isfinite(totals[at]):
                    raise request.fault or EngineError(_NO_NUMBERS)
                for said in request.take(tokens[at]):
                    yield request.task_id, said
            except Exception as error:  # Whatever it is, it is this request's alone.
                yield request.task_id, error
                # What it remembers may be as wrong as what it was about to say.
                request.at = 0
                gone.append(at)
            else:
                if request.reason is not None:
                    yield from closed(request, request.reason)
                    gone.append(at)
        self._told = len(self.requests)
        self._part_with(gone)

    def call_off(self) -> Iterator[tuple[str, Made]]:
        """End those who are cancelled."""
        if any(each.cancelled() for each in self.requests):
            yield from self.hear()
            gone = [at for at, each in enumerate(self.requests) if each.cancelled()]
            for at in gone:
                yield from closed(self.requests[at], "cancelled")
            self._part_with(gone)

    def put_off(self) -> Request:
        """Forget what the last one remembers, so that it can begin anew later. No step may be under way."""
        self.requests[-1].at = 0
        return self._let_go(len(self) - 1)

    def take_over(self, others: "Writers") -> None:
        """Have the last one of others write here. No step may be under way, and all tokens are told."""
        assert others._picked is not None, "somebody writes"
        tokens, totals = others._picked
        self.join([others._let_go(len(others) - 1)], (tokens[-1:], totals[-1:]))
        self._told += 1

    def _part_with(self, gone: Sequence[int]) -> None:
        """Take out those who are through, the last one first, and remember how they went."""
        for at in reversed(gone):
            self._keeper.close(self._let_go(at))

    def _let_go(self, at: int) -> Request:
        """Take a row out of the batch, and of what is queued; what it remembers rests under a number."""
        left = mx.array([row for row in range(len(self)) if row != at], mx.int32)
        request = self.requests.pop(at)
        request.number = self._keeper.number() if request.at else 0
        self._forward.leave(at, request.number, self._batch)
        self._told -= at < self._told
        self._ahead = None if self._ahead is None or not self.requests else self._ahead[left]
        if self._picked is not None:
            self._picked = (self._picked[0][left], self._picked[1][left]) if self.requests else None
        return request

    def _feed(self) -> Answer:
        """What was picked goes through the model."""
        assert self._picked is not None, "somebody writes"
        answer = self._forward.step(self._picked[0][:, None], self._batch)
        for each in self.requests:
            each.at += 1
        return answer


def closed(request: Request, reason: FinishReason) -> Iterator[tuple[str, Made]]:
    """The last words of a request."""
    for made in request.close(reason):
        yield request.task_id, made


CPU_CHUNK, GPU_CHUNK = 64, 512
_CLEAR_EVERY_STEPS = 256
_WARM_TOKENS = 2


@dataclass(frozen=True, slots=True)
class Limits:
    """Positions that a request may use in all, and those of a chunk; for memory see `keeping`."""

    context_tokens: int
    chunk_tokens: int
    cache_bytes: int
    spare_bytes: Callable[[], int]


class Batch:
    """Who reads and who writes; the latter in as many batches as the model has under way at once."""

    def __init__(self, forward: Forward, vocabulary: Vocabulary, limits: Limits) -> None:
        """Nobody is at work."""
        self._forward, self._vocabulary, self._limits = forward, vocabulary, limits
        self._keeper = Keeper(forward, limits.context_tokens, limits.cache_bytes, limits.spare_bytes)
        self.recall, self.save = self._keeper.recall, self._keeper.save
        self._reading: deque[Request] = deque()
        self._begin_writing()
        self._read_tokens = 0
        self._steps = 0

    @property
    def working(self) -> bool:
        """Whether anybody is at work."""
        return bool(self._reading or self._writing)

    def begin(self, task_id: str, params: ChatParams, cancelled: Cancelled) -> None:
        """Take one up.

        Raises:
            EngineError: it is refused.
        """
        self._reading.append(Request(task_id, params, cancelled, self._vocabulary, self._limits.context_tokens))

    def step(self) -> Iterator[tuple[str, Made]]:
        """One go through the model; what came of it, by task.

        Raises:
            GroupLostError: a rank is gone.
        """
        readers: list[Request] = []
        try:
            yield from self._call_off()
            readers = self._next_readers()
            picked = self._read(readers) if readers else None
            if readers and picked is None:
                yield readers[0].task_id, Piece("", 0)
                return
            # From here on a failure is everybody's.
            begun, readers = readers, []
            yield from self._write() if picked is None else self._join(begun, picked)
        except GroupLostError:
            raise
        except Exception as error:  # Whatever it is, others may still come.
            yield from self._fail(error, readers)

    @property
    def _writing(self) -> list[Request]:
        return [request for writers in self._writers for request in writers.requests]

    def _begin_writing(self) -> None:
        self._writers = [Writers(self._forward, self._keeper, at) for at in range(self._forward.batches)]

    def _call_off(self) -> Iterator[tuple[str, Made]]:
        for request in [each for each in self._reading if each.cancelled()]:
            self._reading.remove(request)
            self._keeper.close(request)
            yield from closed(request, "cancelled")
        for writers in self._writers:
            yield from writers.call_off()

    def _next_readers(self) -> list[Request]:
        """Who writes waits for a chunk's worth of prompts: a part of a long one, or some short ones."""
        writing, chunk_tokens = self._writing, self._limits.chunk_tokens
        has_turn = not writing or self._read_tokens < chunk_tokens
        readers = next_readers(self._reading, writing, self._keeper, chunk_tokens) if has_turn else []
        self._read_tokens = self._read_tokens if readers else 0
        return readers

    def _read(self, readers: list[Request]) -> Picked | None:
        """A chunk of prompts; after the last one of them, what comes next."""
        first = readers[0]
        if not first.number:
            self._keeper.open(readers)
        chunks = [each.tokens[each.at : each.at + self._limits.chunk_tokens] for each in readers]
        longest = max(map(len, chunks))
        is_last = first.at + len(chunks[0]) == len(first.tokens)
        rows = mx.array([[0] * (longest - len(chunk)) + chunk for chunk in chunks])
        logits = self._forward.read(first.number, rows, is_last)
        for each, chunk in zip(readers, chunks, strict=True):
            each.at += len(chunk)
        self._read_tokens += rows.size
        if logits is None:
            return None
        picked = pick(readers, logits)
        if len(readers) == 1:
            self._keeper.note(first, [each for each in self._reading if not each.number])
        return picked

    def _join(self, readers: list[Request], picked: Picked) -> Iterator[tuple[str, Made]]:
        """After its prompt a request writes, where the fewest do."""
        writers = min(self._writers, key=len)
        yield from writers.hear()
        writers.join(readers, picked)
        for each in readers:
            self._reading.remove(each)
        if not self._forward.lazy:
            yield from writers.tell()

    def _write(self) -> Iterator[tuple[str, Made]]:
        """A token for everybody who writes. Of several batches each has a step under way while the others are told."""
        yield from self._relieve()
        yield from self._even_out()
        busy = [each for each in self._writers if each]
        for writers in busy:
            yield from writers.write()
        if len(busy) == 1:
            yield from busy[0].hear()
        self._steps += 1
        if self._steps % _CLEAR_EVERY_STEPS == 0:
            mx.clear_cache()

    def _relieve(self) -> Iterator[tuple[str, Made]]:
        """Let the last ones begin anew later, when what all remember outgrows the memory."""
        if self._steps % GROWTH_TOKENS:
            return
        for writers in self._writers:
            yield from writers.hear()
        while len(writing := self._writing) > 1 and not self._keeper.fits([each.at for each in writing]):
            # Of equally many the last ones have who came last.
            self._reading.append(max(reversed(self._writers), key=len).put_off())

    def _even_out(self) -> Iterator[tuple[str, Made]]:
        """Some end sooner than others."""
        least, most = min(self._writers, key=len), max(self._writers, key=len)
        if len(most) - len(least) > 1:
            yield from most.hear()
            yield from least.hear()
            if len(most) - len(least) > 1:
                least.take_over(most)

    def _fail(self, error: Exception, readers: list[Request]) -> Iterator[tuple[str, Made]]:
        """Who was read fails alone. When the model itself fails, nobody knows what it remembers of anybody."""
        if readers and readers[0].number and getattr(error, "code", None) != "rank_failed":
            for reader in readers:
                self._reading.remove(reader)
                self._keeper.drop(reader)
                yield reader.task_id, error
            return
        for each in [*self._writing, *(each for each in self._reading if each.number)]:
            yield each.task_id, error
        self._begin_writing()
        self._reading = deque(each for each in self._reading if not each.number)
        self._keeper.clear()


def warm(forward: Forward, vocabulary: Vocabulary, limits: Limits, cancelled: Cancelled) -> None:
    """Go the path of a request: a chunk of prompt and one more position, if the context holds them; two tokens.

    Raises:
        EngineError: the model cannot compute.
    """
    hello = ChatMessage(role="user", content="hello")
    tokens = vocabulary.prompt((hello,)) or [0]
    length = max(1, min(limits.chunk_tokens + 1, limits.context_tokens - 1))
    prompt = (tokens * (length // len(tokens) + 1))[:length]
    batch = Batch(forward, vocabulary.endless().saying(prompt), limits)
    sampling = Sampling(max_tokens=_WARM_TOKENS, seed=0)
    batch.begin("warm-up", ChatParams(messages=(hello,), sampling=sampling), cancelled)
    while batch.working:
        for _, made in batch.step():
            if isinstance(made, Exception):
                raise made
    forward.clear()
