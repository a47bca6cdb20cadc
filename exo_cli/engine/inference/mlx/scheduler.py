"""Continuous batching with chunked prefill, on rank 0.

Each step runs either one prefill chunk (part of a long prompt, or several short ones) or one decode pass per batch.
Prefill and decode alternate while both have work. The last prefill chunk yields the first token, so no position is
computed twice.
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
"""Token IDs [B] and normalizers [B, 1]. A non-finite normalizer marks a row with invalid logits."""


def pick(rows: list[Request], logits: mx.array) -> Picked:
    """Sample each request's next token from `logits` [B, V] and start evaluating asynchronously."""
    if all(request.sampler.is_plain for request in rows):
        sampled = rows[0].sampler.pick(logits, 0)
    else:
        sampled = beside(*(_picked(row, logits[index : index + 1]) for index, row in enumerate(rows)))
    mx.async_eval(*sampled)  # type: ignore[no-untyped-call]  # its stub has no types
    return sampled


def beside(*sampled: Picked) -> Picked:
    """Concatenate samples along the batch axis."""
    tokens, normalizers = zip(*sampled, strict=True)
    return mx.concatenate(list(tokens)), mx.concatenate(list(normalizers))


def _picked(request: Request, logits: mx.array) -> Picked:
    """Sample one request's token. On failure, store the error on the request and return a NaN normalizer."""
    try:
        return request.sampler.pick(logits, len(request.written))
    except Exception as error:  # Fail only this request.
        request.fault = error
        return mx.zeros(1, mx.uint32), mx.full((1, 1), math.nan)


_GO_TOKENS = 10
"""The fixed cost of a forward pass, in prefill tokens."""
_CHUNKS = 2
"""Size limit for a batch of short prompts. Batching is faster overall, but every prompt waits for the whole batch."""


def next_readers(
    reading: deque[Request], writing: Sequence[Request], keeper: Keeper, chunk_tokens: int
) -> list[Request]:
    """Select, round-robin, either one partly prefilled request or a batch of new requests that fit in memory.

    A new request waits if another request will finish computing their shared prefix sooner than it could.
    """
    prefilling = [other for other in reading if other.number]
    running = [*prefilling, *writing]
    for _ in range(len(reading)):
        request = reading[0]
        reading.rotate(-1)
        if request.number:
            return [request]
        if any(len(other.tokens) - other.at <= keeper.gain(request, other) for other in prefilling):
            continue
        if keeper.has_room(request, running):
            return _with_others(request, reading, running, keeper, chunk_tokens)
    return []


def _with_others(
    request: Request, reading: deque[Request], at_work: list[Request], keeper: Keeper, chunk_tokens: int
) -> list[Request]:
    """Batch other new requests with `request` when the padding costs less than separate forward passes."""
    if not keeper.begins_together:
        return [request]
    candidates = [request]
    for other in reading:
        if other is request or other.number or keeper.gain(other, request) > _GO_TOKENS:
            continue
        if keeper.has_room(other, at_work + candidates):
            candidates.append(other)
    # Count uncached tokens only now, because admission may have evicted prefixes.
    prefill_batch, lengths = [request], [keeper.unread(request)]
    for other in candidates[1:]:
        new_lengths = [*lengths, keeper.unread(other)]
        if max(new_lengths) * len(new_lengths) <= min(
            _CHUNKS * chunk_tokens, sum(new_lengths) + _GO_TOKENS * len(lengths)
        ):
            prefill_batch, lengths = [*prefill_batch, other], new_lengths
    return prefill_batch


_NO_NUMBERS = "the model produced NaN or infinite logits"


class Writers:
    """Requests that decode together, in KV cache row order. A sampling error fails only its own request.

    `_sampled` holds each row's next token, and the first `_num_emitted` rows have emitted theirs. `_in_flight` is the
    pending step of an eager runner; `_next_logits` is the step that a lazy runner queues while tokens are emitted.
    """

    def __init__(self, forward: Forward, keeper: Keeper, batch: int) -> None:
        self._forward, self._keeper, self._batch = forward, keeper, batch
        self.requests: list[Request] = []
        self._picked: Picked | None = None
        self._told = 0
        self._ahead: mx.array | None = None
        self._answer: Answer | None = None

    def __len__(self) -> int:
        """Return the batch size."""
        return len(self.requests)

    def join(self, requests: list[Request], picked: Picked) -> None:
        """Add prefilled requests that share a cache ID, with their first tokens. No step may be in flight."""
        self._forward.join(requests[0].number, len(requests), self._batch)
        for request in requests:
            request.number = 0
        self.requests += requests
        self._picked = picked if self._picked is None else beside(self._picked, picked)

    def write(self) -> Iterator[tuple[str, Made]]:
        """Start the next decode step and emit the tokens already sampled."""
        if self._forward.lazy:
            # Queue the next step before waiting for tokens, so that the device never idles.
            is_last_step = not self._told and all(request.is_last for request in self.requests)
            self._ahead = None if is_last_step else self._feed()()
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
        """Wait for the in-flight step, if any, and emit its tokens."""
        if self._answer is not None:
            logits_future, self._answer = self._answer, None
            self._picked, self._told = pick(self.requests, logits_future()), 0
            yield from self.tell()

    def tell(self) -> Iterator[tuple[str, Made]]:
        """Wait for sampled tokens not yet emitted, yield their output, and remove finished requests."""
        if self._told == len(self.requests):
            return
        assert self._picked is not None, "the batch is not empty"
        tokens, normalizers = (cast("list[Any]", part.reshape(-1).tolist()) for part in self._picked)
        finished_rows = []
        for index, request in enumerate(self.requests[self._told :], self._told):
            try:
                if not math.isfinite(normalizers[index]):
                    raise request.fault or EngineError(_NO_NUMBERS)
                for output in request.take(tokens[index]):
                    yield request.task_id, output
            except Exception as error:  # Fail only this request.
                yield request.task_id, error
                # Its KV cache may be corrupt, so keep it out of the prefix cache.
                request.at = 0
                finished_rows.append(index)
            else:
                if request.reason is not None:
                    yield from closed(request, request.reason)
                    finished_rows.append(index)
        self._told = len(self.requests)
        self._part_with(finished_rows)

    def call_off(self) -> Iterator[tuple[str, Made]]:
        """Finish and remove cancelled requests."""
        if any(request.cancelled() for request in self.requests):
            yield from self.hear()
            finished_rows = [index for index, request in enumerate(self.requests) if request.cancelled()]
            for index in finished_rows:
                yield from closed(self.requests[index], "cancelled")
            self._part_with(finished_rows)

    def put_off(self) -> Request:
        """Remove the newest request and discard its KV cache, to be recomputed later. No step may be in flight."""
        self.requests[-1].at = 0
        return self._let_go(len(self) - 1)

    def take_over(self, others: "Writers") -> None:
        """Move the last request of `source` here. Both batches must be synchronized, with all tokens emitted."""
        assert others._picked is not None, "the batch is not empty"
        tokens, normalizers = others._picked
        self.join([others._let_go(len(others) - 1)], (tokens[-1:], normalizers[-1:]))
        self._told += 1

    def _part_with(self, gone: Sequence[int]) -> None:
        """Remove finished rows and move their KV caches into the prefix cache."""
        for index in reversed(gone):
            self._keeper.close(self._let_go(index))

    def _let_go(self, at: int) -> Request:
        """Remove a row and its queued results. Return its request, with the KV cache detached under a new ID."""
        remaining_rows = mx.array([row for row in range(len(self)) if row != at], mx.int32)
        request = self.requests.pop(at)
        request.number = self._keeper.number() if request.at else 0
        self._forward.leave(at, request.number, self._batch)
        self._told -= at < self._told
        self._ahead = None if self._ahead is None or not self.requests else self._ahead[remaining_rows]
        if self._picked is not None:
            self._picked = (self._picked[0][remaining_rows], self._picked[1][remaining_rows]) if self.requests else None
        return request

    def _feed(self) -> Answer:
        """Start a forward pass on the sampled tokens."""
        assert self._picked is not None, "the batch is not empty"
        logits_future = self._forward.step(self._picked[0][:, None], self._batch)
        for request in self.requests:
            request.at += 1
        return logits_future


def closed(request: Request, reason: FinishReason) -> Iterator[tuple[str, Made]]:
    """Yield a request's buffered output and result, paired with its task ID."""
    for output in request.close(reason):
        yield request.task_id, output


CPU_CHUNK, GPU_CHUNK = 64, 512
_CLEAR_EVERY_STEPS = 256
_WARM_TOKENS = 2


@dataclass(frozen=True, slots=True)
class Limits:
    """Context length, prefill chunk size, and the memory limits for `KVCacheManager`."""

    context_tokens: int
    chunk_tokens: int
    cache_bytes: int
    spare_bytes: Callable[[], int]


class Batch:
    """Schedules a prefill queue and one decode batch per microbatch of the model runner."""

    def __init__(self, forward: Forward, vocabulary: Vocabulary, limits: Limits) -> None:
        self._forward, self._vocabulary, self._limits = forward, vocabulary, limits
        self._keeper = Keeper(forward, limits.context_tokens, limits.cache_bytes, limits.spare_bytes)
        self.recall, self.save = self._keeper.recall, self._keeper.save
        self._reading: deque[Request] = deque()
        self._begin_writing()
        self._read_tokens = 0
        self._steps = 0

    @property
    def working(self) -> bool:
        """Whether any request is waiting, prefilling or decoding."""
        return bool(self._reading or self._writing)

    def begin(self, task_id: str, params: ChatParams, cancelled: Cancelled) -> None:
        """Queue a request for prefill. Raises EngineError if the request is invalid."""
        self._reading.append(Request(task_id, params, cancelled, self._vocabulary, self._limits.context_tokens))

    def step(self) -> Iterator[tuple[str, Made]]:
        """Run one prefill or decode step and yield (task ID, output) pairs.

        Raises:
            GroupLostError: A rank was lost.
        """
        prefill_batch: list[Request] = []
        try:
            yield from self._call_off()
            prefill_batch = self._next_readers()
            sampled = self._read(prefill_batch) if prefill_batch else None
            if prefill_batch and sampled is None:
                yield prefill_batch[0].task_id, Piece("", 0)
                return
            # From here on, an error fails all running requests.
            prefilled, prefill_batch = prefill_batch, []
            yield from self._write() if sampled is None else self._join(prefilled, sampled)
        except GroupLostError:
            raise
        except Exception as error:  # Keep the scheduler usable for later requests.
            yield from self._fail(error, prefill_batch)

    @property
    def _writing(self) -> list[Request]:
        return [request for decode_batch in self._writers for request in decode_batch.requests]

    def _begin_writing(self) -> None:
        self._writers = [Writers(self._forward, self._keeper, index) for index in range(self._forward.batches)]

    def _call_off(self) -> Iterator[tuple[str, Made]]:
        for request in [queued for queued in self._reading if queued.cancelled()]:
            self._reading.remove(request)
            self._keeper.close(request)
            yield from closed(request, "cancelled")
        for decode_batch in self._writers:
            yield from decode_batch.call_off()

    def _next_readers(self) -> list[Request]:
        """Select the next prefill batch, or none if decode has already waited for a chunk's worth of tokens."""
        decoding, chunk_tokens = self._writing, self._limits.chunk_tokens
        has_budget = not decoding or self._read_tokens < chunk_tokens
        prefill_batch = next_readers(self._reading, decoding, self._keeper, chunk_tokens) if has_budget else []
        self._read_tokens = self._read_tokens if prefill_batch else 0
        return prefill_batch

    def _read(self, readers: list[Request]) -> Picked | None:
        """Prefill one chunk. After the last chunk, sample and return the first tokens."""
        first = readers[0]
        if not first.number:
            self._keeper.open(readers)
        chunks = [request.tokens[request.at : request.at + self._limits.chunk_tokens] for request in readers]
        longest = max(map(len, chunks))
        is_last = first.at + len(chunks[0]) == len(first.tokens)
        input_ids = mx.array([[0] * (longest - len(chunk)) + chunk for chunk in chunks])
        logits = self._forward.read(first.number, input_ids, is_last)
        for request, chunk in zip(readers, chunks, strict=True):
            request.at += len(chunk)
        self._read_tokens += input_ids.size
        if logits is None:
            return None
        sampled = pick(readers, logits)
        if len(readers) == 1:
            self._keeper.note(first, [request for request in self._reading if not request.number])
        return sampled

    def _join(self, readers: list[Request], picked: Picked) -> Iterator[tuple[str, Made]]:
        """Move prefilled requests to the smallest decode batch."""
        decode_batch = min(self._writers, key=len)
        yield from decode_batch.hear()
        decode_batch.join(readers, picked)
        for request in readers:
            self._reading.remove(request)
        if not self._forward.lazy:
            yield from decode_batch.tell()

    def _write(self) -> Iterator[tuple[str, Made]]:
        """Decode one token per request, overlapping each batch's forward pass with the output of the others."""
        yield from self._relieve()
        yield from self._even_out()
        busy = [batch for batch in self._writers if batch]
        for decode_batch in busy:
            yield from decode_batch.write()
        if len(busy) == 1:
            yield from busy[0].hear()
        self._steps += 1
        if self._steps % _CLEAR_EVERY_STEPS == 0:
            mx.clear_cache()

    def _relieve(self) -> Iterator[tuple[str, Made]]:
        """Preempt the newest requests while the KV caches exceed the available memory."""
        if self._steps % GROWTH_TOKENS:
            return
        for decode_batch in self._writers:
            yield from decode_batch.hear()
        while len(decoding := self._writing) > 1 and not self._keeper.fits([request.at for request in decoding]):
            # Among batches of equal size, the last one has the newest request.
            self._reading.append(max(reversed(self._writers), key=len).put_off())

    def _even_out(self) -> Iterator[tuple[str, Made]]:
        """Move a request from the largest batch to the smallest if their sizes differ by more than one."""
        smallest, largest = min(self._writers, key=len), max(self._writers, key=len)
        if len(largest) - len(smallest) > 1:
            yield from largest.hear()
            yield from smallest.hear()
            if len(largest) - len(smallest) > 1:
                smallest.take_over(largest)

    def _fail(self, error: Exception, readers: list[Request]) -> Iterator[tuple[str, Made]]:
        """Fail only the prefill batch after a prefill error; otherwise fail all running requests."""
        if readers and readers[0].number and getattr(error, "code", None) != "rank_failed":
            for failed_request in readers:
                self._reading.remove(failed_request)
                self._keeper.drop(failed_request)
                yield failed_request.task_id, error
            return
        for request in [*self._writing, *(request for request in self._reading if request.number)]:
            yield request.task_id, error
        self._begin_writing()
        self._reading = deque(request for request in self._reading if not request.number)
        self._keeper.clear()


def warm(forward: Forward, vocabulary: Vocabulary, limits: Limits, cancelled: Cancelled) -> None:
    """Prefill one chunk plus one token, if the context allows, and decode two tokens.

    Raises:
        EngineError: The forward pass failed.
    """
    hello = ChatMessage(role="user", content="hello")
    tokens = vocabulary.prompt((hello,)) or [0]
    length = max(1, min(limits.chunk_tokens + 1, limits.context_tokens - 1))
    prompt = (tokens * (length // len(tokens) + 1))[:length]
    scheduler = Batch(forward, vocabulary.endless().saying(prompt), limits)
    sampling = Sampling(max_tokens=_WARM_TOKENS, seed=0)
    scheduler.begin("warm-up", ChatParams(messages=(hello,), sampling=sampling), cancelled)
    while scheduler.working:
        for _, output in scheduler.step():
            if isinstance(output, Exception):
                raise output
    forward.clear()
