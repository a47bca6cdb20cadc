"""Continuous batching with chunked prefill, on rank 0.

Each step runs either one prefill chunk (part of a long prompt, or several short ones) or one decode pass per batch.
Prefill and decode alternate while both have work. The last prefill chunk yields the first token, so no position is
computed twice.
"""

import math
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any, cast

import mlx.core as mx

from exo_cli.engine.core.chunks import FinishReason, PrefillProgress, Usage
from exo_cli.engine.core.placement.runtime_memory import CACHE_GROWTH_TOKENS, CacheBudget
from exo_cli.engine.core.sampling import Sampling
from exo_cli.engine.core.tasks import ChatMessage, ChatParams
from exo_cli.engine.inference import Cancelled, EngineError, EngineOutput, GenerationResult, GroupLostError, TextDelta
from exo_cli.engine.inference.mlx import device
from exo_cli.engine.inference.mlx.kv_cache_manager import KVCacheManager
from exo_cli.engine.inference.mlx.model_runner import LogitsFuture, ModelRunner
from exo_cli.engine.inference.mlx.request import Request
from exo_cli.engine.inference.mlx.rollback import BatchRunner
from exo_cli.engine.inference.mlx.sampling_ops import Array, concatenate, localize, to_mlx
from exo_cli.engine.inference.mlx.speculation import Drafter, SpeculationConfig
from exo_cli.engine.inference.mlx.vision.prompt import PromptImages
from exo_cli.engine.inference.text.tokenizer import ModelTokenizer
from exo_cli.engine.inference.text.turn_boundaries import find_turn_boundaries

if TYPE_CHECKING:
    from exo_cli.engine.inference.mlx.vision.encoder import VisionEncoder

SampledTokens = tuple[mx.array, mx.array]
"""Token IDs [B] and normalizers [B, 1]. A non-finite normalizer marks a row with invalid logits."""


def sample_batch(requests: list[Request], logits: mx.array) -> SampledTokens:
    """Sample each request's next token from `logits` [B, V] and start evaluating asynchronously."""
    if all(request.sampler.is_pure_greedy for request in requests):
        sampled = requests[0].sampler.sample(logits, 0)
    else:
        rows = localize(logits)
        sampled = concat_samples(*(_sample_request(row, rows[index : index + 1]) for index, row in enumerate(requests)))
    if device.on_gpu():
        mx.async_eval(*sampled)  # type: ignore[no-untyped-call]  # its stub has no types
    return sampled


def concat_samples(*sampled: SampledTokens) -> SampledTokens:
    """Concatenate samples along the batch axis."""
    tokens, normalizers = zip(*sampled, strict=True)
    return concatenate(tokens), concatenate(normalizers)


def _sample_request(request: Request, logits: Array) -> SampledTokens:
    """Sample one request's token. On failure, store the error on the request and return a NaN normalizer."""
    try:
        return request.sampler.sample(logits, len(request.output_tokens))
    except Exception as error:  # Fail only this request.
        request.error = error
        return mx.zeros(1, mx.uint32), mx.full((1, 1), math.nan)


_FORWARD_OVERHEAD_TOKENS = 10
"""The fixed cost of a forward pass, in prefill tokens."""
_MAX_PREFILL_BATCH_CHUNKS = 2
"""Size limit for a batch of short prompts. Batching is faster overall, but every prompt waits for the whole batch."""


def select_prefill_batch(
    prefill_queue: deque[Request], decoding: Sequence[Request], cache_manager: KVCacheManager, chunk_tokens: int
) -> list[Request]:
    """Select, round-robin, either one partly prefilled request or a batch of new requests that fit in memory.

    A new request waits if another request will finish computing their shared prefix sooner than it could.
    """
    prefilling = [other for other in prefill_queue if other.cache_id]
    running = [*prefilling, *decoding]
    for _ in range(len(prefill_queue)):
        request = prefill_queue[0]
        prefill_queue.rotate(-1)
        if request.cache_id:
            return [request]
        if any(
            len(other.tokens) - other.num_computed_tokens <= cache_manager.count_reusable_tokens(request, other)
            for other in prefilling
        ):
            continue
        if cache_manager.can_admit(request, running):
            cache_manager.restore_from_disk(request)
            return _extend_prefill_batch(request, prefill_queue, running, cache_manager, chunk_tokens)
    return []


def _extend_prefill_batch(
    request: Request,
    prefill_queue: deque[Request],
    running: list[Request],
    cache_manager: KVCacheManager,
    chunk_tokens: int,
) -> list[Request]:
    """Batch other new requests with `request` when the padding costs less than separate forward passes."""
    if not cache_manager.supports_batched_prefill or request.images:
        return [request]
    candidates = [request]
    for other in prefill_queue:
        if (
            other is request
            or other.cache_id
            or other.images
            or cache_manager.count_reusable_tokens(other, request) > _FORWARD_OVERHEAD_TOKENS
        ):
            continue
        if cache_manager.can_admit(other, running + candidates):
            candidates.append(other)
    # Count uncached tokens only now, because admission may have evicted prefixes.
    prefill_batch, lengths = [request], [cache_manager.count_uncached_tokens(request)]
    for other in candidates[1:]:
        new_lengths = [*lengths, cache_manager.count_uncached_tokens(other)]
        rows, width = len(new_lengths), max(new_lengths)
        limit = min(_MAX_PREFILL_BATCH_CHUNKS * chunk_tokens, sum(new_lengths) + _FORWARD_OVERHEAD_TOKENS * (rows - 1))
        kv_len = max(len(row.tokens) for row in (*prefill_batch, other))
        if rows * width <= limit and cache_manager.fits_workspace(rows, width, kv_len):
            prefill_batch, lengths = [*prefill_batch, other], new_lengths
    return prefill_batch


_NON_FINITE_LOGITS_MESSAGE = "the model produced NaN or infinite logits"


class DecodeBatch:
    """Requests that decode together, in KV cache row order. A sampling error fails only its own request.

    `_sampled` holds each row's next token, and the first `_num_emitted` rows have emitted theirs. `_in_flight` is the
    pending step of an eager runner; `_next_logits` is the step that a lazy runner queues while tokens are emitted.
    """

    def __init__(self, model_runner: ModelRunner, cache_manager: KVCacheManager, batch_id: int) -> None:
        self._model_runner, self._cache_manager = model_runner, cache_manager
        self._batch_runner = BatchRunner(model_runner, batch_id)
        self.requests: list[Request] = []
        self._sampled: SampledTokens | None = None
        self._num_emitted = 0
        self._next_logits: mx.array | None = None
        self._in_flight: LogitsFuture | None = None
        self._num_unverified = 0

    def __len__(self) -> int:
        return len(self.requests)

    def add_requests(self, requests: list[Request], sampled: SampledTokens) -> None:
        """Add prefilled requests that share a cache ID, with their first tokens. No step may be in flight."""
        self._batch_runner.add(requests[0].cache_id, len(requests))
        for request in requests:
            request.cache_id = 0
        self.requests += requests
        self._sampled = sampled if self._sampled is None else concat_samples(self._sampled, sampled)

    def decode(self) -> Iterator[tuple[str, EngineOutput]]:
        """Start the next decode step and emit the tokens already sampled."""
        if self._model_runner.is_lazy:
            # Queue the next step before waiting for tokens, so that the device never idles.
            is_last_step = not self._num_emitted and all(request.is_last_step for request in self.requests)
            self._next_logits = None if is_last_step else self._start_forward()()
            if self._next_logits is not None:
                mx.async_eval(self._next_logits)  # type: ignore[no-untyped-call]  # its stub has no types
            yield from self.emit_tokens()
            self._sampled = None if self._next_logits is None else sample_batch(self.requests, self._next_logits)
            self._next_logits, self._num_emitted = None, 0
            return
        yield from self.synchronize()
        yield from self.emit_tokens()
        if self.requests:
            self._in_flight = self._start_forward()

    def speculate(self, draft: list[int]) -> Iterator[tuple[str, EngineOutput]]:
        """Verify a draft for the only request, whose tokens must all be emitted, in one forward pass.

        Each position is sampled and emitted as in plain decoding, up to the first token that differs from the draft.
        """
        [request] = self.requests
        logits = self._forward(mx.array([[request.output_tokens[-1], *draft]]), len(draft))()
        request.draft_tokens += len(draft)
        for index, draft_token in enumerate([*draft, None]):
            request.num_computed_tokens += 1
            self._num_unverified = len(draft) - index
            self._sampled, self._num_emitted = sample_batch(self.requests, logits[index : index + 1]), 0
            is_accepted = self._sampled[0].item() == draft_token
            request.accepted_draft_tokens += is_accepted
            yield from self.emit_tokens()
            if not is_accepted or not self.requests:
                break
        self._discard_unverified()

    def _discard_unverified(self) -> None:
        if self._num_unverified:
            self._batch_runner.discard(self._num_unverified)
            self._num_unverified = 0

    def synchronize(self) -> Iterator[tuple[str, EngineOutput]]:
        """Wait for the in-flight step, if any, and emit its tokens."""
        if self._in_flight is not None:
            logits_future, self._in_flight = self._in_flight, None
            self._sampled, self._num_emitted = sample_batch(self.requests, logits_future()), 0
            yield from self.emit_tokens()

    def emit_tokens(self) -> Iterator[tuple[str, EngineOutput]]:
        """Wait for sampled tokens not yet emitted, yield their output, and remove finished requests."""
        if self._num_emitted == len(self.requests):
            return
        assert self._sampled is not None, "the batch is not empty"
        tokens, normalizers = (cast("list[Any]", localize(part).reshape(-1).tolist()) for part in self._sampled)
        finished_rows = []
        for index, request in enumerate(self.requests[self._num_emitted :], self._num_emitted):
            try:
                if not math.isfinite(normalizers[index]):
                    raise request.error or EngineError(_NON_FINITE_LOGITS_MESSAGE)
                for output in request.append_token(tokens[index]):
                    yield request.task_id, output
            except Exception as error:  # Fail only this request.
                yield request.task_id, error
                # Its KV cache may be corrupt, so keep it out of the prefix cache.
                request.num_computed_tokens = 0
                finished_rows.append(index)
            else:
                if request.finish_reason is not None:
                    yield from finish_request(request, request.finish_reason)
                    finished_rows.append(index)
        self._num_emitted = len(self.requests)
        self._release_rows(finished_rows)

    def finish_cancelled(self) -> Iterator[tuple[str, EngineOutput]]:
        if any(request.cancelled() for request in self.requests):
            yield from self.synchronize()
            finished_rows = [index for index, request in enumerate(self.requests) if request.cancelled()]
            for index in finished_rows:
                yield from finish_request(self.requests[index], "cancelled")
            self._release_rows(finished_rows)

    def preempt_last(self) -> Request:
        """Remove the newest request and discard its KV cache, to be recomputed later. No step may be in flight."""
        request = self.requests[-1]
        request.num_computed_tokens = 0
        self._release_rows([len(self) - 1])
        return request

    def steal_request(self, source: "DecodeBatch") -> None:
        """Move the last request of `source` here. Both batches must be synchronized, with all tokens emitted."""
        assert source._sampled is not None, "the batch is not empty"
        tokens, normalizers = source._sampled
        self.add_requests([source._detach_row(len(source) - 1)], (tokens[-1:], normalizers[-1:]))
        self._num_emitted += 1

    def _release_rows(self, finished_rows: Sequence[int]) -> None:
        """Remove finished rows and move their KV caches into the prefix cache."""
        for index in reversed(finished_rows):
            self._cache_manager.release(self._detach_row(index))

    def _detach_row(self, index: int) -> Request:
        """Remove a row and its queued results. Return its request, with the KV cache detached under a new ID."""
        self._discard_unverified()
        remaining_rows = mx.array([row for row in range(len(self)) if row != index], mx.int32)
        request = self.requests.pop(index)
        request.cache_id = self._cache_manager.next_cache_id() if request.num_computed_tokens else 0
        self._batch_runner.remove(index, request.cache_id)
        self._num_emitted -= index < self._num_emitted
        self._next_logits = (
            None if self._next_logits is None or not self.requests else self._next_logits[remaining_rows]
        )
        if self._sampled is not None:
            self._sampled = (
                (self._sampled[0][remaining_rows], self._sampled[1][remaining_rows]) if self.requests else None
            )
        return request

    def _start_forward(self) -> LogitsFuture:
        assert self._sampled is not None, "the batch is not empty"
        logits_future = self._forward(to_mlx(localize(self._sampled[0])[:, None]))
        for request in self.requests:
            request.num_computed_tokens += 1
        return logits_future

    def _forward(self, tokens: mx.array, n_tentative: int = 0) -> LogitsFuture:
        positions = None
        if any(request.rope_position != request.num_computed_tokens for request in self.requests):
            positions = mx.array([[[request.rope_position]] for request in self.requests], mx.float32)
        return self._batch_runner.decode(tokens, n_tentative, positions)


def finish_request(request: Request, reason: FinishReason) -> Iterator[tuple[str, EngineOutput]]:
    """Yield a request's buffered output and result, paired with its task ID."""
    for output in request.finish(reason):
        yield request.task_id, output


def _describe_progress(request: Request) -> PrefillProgress:
    return PrefillProgress(
        prefilled_tokens=request.num_computed_tokens,
        prompt_tokens=len(request.tokens),
        cached_tokens=request.cached_tokens,
    )


INTERLEAVED_CHUNK_TOKENS = 512
"""The largest prefill chunk that decoding requests have to wait for."""
_CLEAR_EVERY_STEPS = 256
_WARMUP_TOKENS = 2


@dataclass(frozen=True, slots=True)
class SchedulerConfig:
    """Context length, largest prefill chunk, and the memory limits for `KVCacheManager`."""

    context_tokens: int
    chunk_tokens: int
    budget: CacheBudget
    available_bytes: Callable[[], int]
    speculation: SpeculationConfig | None = None
    vision: "VisionEncoder | None" = None
    uses_disk: bool = False
    interleaved_chunk_tokens: int = INTERLEAVED_CHUNK_TOKENS


class Scheduler:
    """Schedules a prefill queue and one decode batch per microbatch of the model runner."""

    def __init__(self, model_runner: ModelRunner, tokenizer: ModelTokenizer, config: SchedulerConfig) -> None:
        self._model_runner, self._tokenizer, self._config = model_runner, tokenizer, config
        self._cache_manager = KVCacheManager(
            model_runner, config.budget, config.available_bytes, uses_disk=config.uses_disk
        )
        self._uses_checkpoints = model_runner.kv_caches.needs_checkpoints()
        self.import_prefixes = self._cache_manager.import_prefixes
        self.set_spare_bytes, self.prepare_idle = self._cache_manager.set_spare_bytes, self._cache_manager.prepare_idle
        self._prefill_queue: deque[Request] = deque()
        self._count_queue: deque[Request] = deque()
        self._reset_decode_batches()
        self._prefill_tokens_since_decode = 0
        self._steps = 0
        self._speculation = config.speculation
        self._drafter: Drafter | None = None

    @property
    def has_unfinished_requests(self) -> bool:
        return bool(self._prefill_queue or self._count_queue or self._decoding)

    def add_request(self, task_id: str, params: ChatParams, cancelled: Cancelled) -> None:
        """Queue a request for prefill. Raises EngineError if the request is invalid."""
        tokenizer, images = self._tokenizer, None
        if params.images:
            if self._config.vision is None:
                raise EngineError("this model does not support image input", "bad_request")
            images = PromptImages(params, self._config.vision, tokenizer, self._config.context_tokens)
            params, tokenizer = images.params, images.tokenizer
        request = Request(task_id, params, cancelled, tokenizer, self._config.context_tokens, images)
        if self._uses_checkpoints and not params.count_only:
            boundaries = find_turn_boundaries(params, tokenizer, len(request.prompt))
            self._cache_manager.checkpoint_positions[request] = boundaries
        (self._count_queue if params.count_only else self._prefill_queue).append(request)

    def step(self) -> Iterator[tuple[str, EngineOutput]]:
        """Run one prefill or decode step and yield (task ID, output) pairs.

        Raises:
            GroupLostError: A rank was lost.
        """
        while self._count_queue:
            request = self._count_queue.popleft()
            yield request.task_id, GenerationResult("stop", Usage(prompt_tokens=len(request.prompt)))
        prefill_batch: list[Request] = []
        try:
            self._cache_manager.prepare_step()
            yield from self._finish_cancelled()
            prefill_batch = self._schedule_prefill()
            sampled = self._prefill(prefill_batch) if prefill_batch else None
            if prefill_batch and sampled is None:
                yield prefill_batch[0].task_id, TextDelta("", 0, prefill=_describe_progress(prefill_batch[0]))
                return
            # From here on, an error fails all running requests.
            prefilled, prefill_batch = prefill_batch, []
            yield from self._decode() if sampled is None else self._start_decoding(prefilled, sampled)
        except GroupLostError:
            raise
        except Exception as error:  # Keep the scheduler usable for later requests.
            yield from self._fail_requests(error, prefill_batch)

    @property
    def _decoding(self) -> list[Request]:
        return [request for decode_batch in self._decode_batches for request in decode_batch.requests]

    @property
    def _chunk_tokens(self) -> int:
        chunk_tokens = self._config.chunk_tokens
        return min(chunk_tokens, self._config.interleaved_chunk_tokens) if any(self._decode_batches) else chunk_tokens

    def _next_chunk(self, request: Request) -> list[int]:
        """Return the next tokens to prefill: as many as fit in the workspace, up to the next checkpoint."""
        start, tokens = request.num_computed_tokens, request.tokens
        checkpoints = self._cache_manager.checkpoint_positions.get(request, ())
        end = min(position for position in (*checkpoints, len(tokens)) if position > start)
        end = start + self._config.budget.memory.fit_chunk(min(self._chunk_tokens, end - start), start)
        if request.images is None:
            return tokens[start:end]
        return [max(0, token) for token in tokens[start : request.images.align_chunk(start, end)]]

    def _reset_decode_batches(self) -> None:
        self._decode_batches = [
            DecodeBatch(self._model_runner, self._cache_manager, index)
            for index in range(self._model_runner.num_microbatches)
        ]

    def _finish_cancelled(self) -> Iterator[tuple[str, EngineOutput]]:
        for request in [queued for queued in self._prefill_queue if queued.cancelled()]:
            self._prefill_queue.remove(request)
            self._cache_manager.release(request)
            yield from finish_request(request, "cancelled")
        for decode_batch in self._decode_batches:
            yield from decode_batch.finish_cancelled()

    def _schedule_prefill(self) -> list[Request]:
        """Select the next prefill batch, or none if decode has already waited for a chunk's worth of tokens."""
        decoding, chunk_tokens = self._decoding, self._chunk_tokens
        has_budget = not decoding or self._prefill_tokens_since_decode < chunk_tokens
        prefill_batch = (
            select_prefill_batch(self._prefill_queue, decoding, self._cache_manager, chunk_tokens) if has_budget else []
        )
        self._prefill_tokens_since_decode = self._prefill_tokens_since_decode if prefill_batch else 0
        return prefill_batch

    def _prefill(self, prefill_batch: list[Request]) -> SampledTokens | None:
        """Prefill one chunk. After the last chunk, sample and return the first tokens."""
        first = prefill_batch[0]
        if not first.cache_id:
            self._cache_manager.allocate(prefill_batch)
        self._cache_manager.checkpoint_if_due(first)
        chunks = [self._next_chunk(request) for request in prefill_batch]
        longest = max(map(len, chunks))
        is_last = first.num_computed_tokens + len(chunks[0]) == len(first.tokens)
        input_ids = mx.array([[0] * (longest - len(chunk)) + chunk for chunk in chunks])
        if first.images is not None:
            start = first.num_computed_tokens
            self._model_runner.set_image_inputs(first.images.prefill_inputs(start, start + longest))
        logits = self._model_runner.prefill(first.cache_id, input_ids, is_last)
        for request, chunk in zip(prefill_batch, chunks, strict=True):
            request.num_computed_tokens += len(chunk)
        self._prefill_tokens_since_decode += input_ids.size
        sampled = None if logits is None else sample_batch(prefill_batch, logits)
        if len(prefill_batch) == 1:
            self._cache_manager.save_chunk(first, first.num_computed_tokens - longest)
        if sampled is not None and len(prefill_batch) == 1:
            self._cache_manager.snapshot_prompt(
                first, [request for request in self._prefill_queue if not request.cache_id]
            )
        return sampled

    def _start_decoding(
        self, prefill_batch: list[Request], sampled: SampledTokens
    ) -> Iterator[tuple[str, EngineOutput]]:
        """Move prefilled requests to the smallest decode batch."""
        decode_batch = min(self._decode_batches, key=len)
        yield from decode_batch.synchronize()
        decode_batch.add_requests(prefill_batch, sampled)
        for request in prefill_batch:
            self._prefill_queue.remove(request)
        if not self._model_runner.is_lazy:
            yield from decode_batch.emit_tokens()

    def _decode(self) -> Iterator[tuple[str, EngineOutput]]:
        """Decode one token per request, overlapping each batch's forward pass with the output of the others."""
        yield from self._preempt_if_needed()
        yield from self._rebalance()
        busy = [batch for batch in self._decode_batches if batch]
        drafter = self._select_drafter()
        for decode_batch in busy:
            yield from decode_batch.decode() if drafter is None else self._speculate(decode_batch, drafter)
        if len(busy) == 1:
            yield from busy[0].synchronize()
        self._steps += 1
        if self._steps % _CLEAR_EVERY_STEPS == 0:
            mx.clear_cache()

    def _select_drafter(self) -> Drafter | None:
        """Return the drafter of a request that decodes alone, if it is likely to propose a draft.

        A draft needs the latest token. Waiting for that in every step would leave a lazy runner's device idle.
        """
        decoding = self._decoding
        if self._speculation is None or len(decoding) != 1 or not decoding[0].allows_drafts:
            self._drafter = None
            return None
        if self._drafter is None or self._drafter.request is not decoding[0]:
            self._drafter = Drafter(decoding[0], self._speculation)
        return self._drafter if self._drafter.is_promising() else None

    def _speculate(self, decode_batch: DecodeBatch, drafter: Drafter) -> Iterator[tuple[str, EngineOutput]]:
        yield from decode_batch.synchronize()
        yield from decode_batch.emit_tokens()
        if not decode_batch:
            return
        if draft := drafter.propose():
            # The cache grows faster than `_preempt_if_needed` assumes.
            self._cache_manager.reserve_draft(drafter.request.num_computed_tokens + len(draft))
            yield from decode_batch.speculate(draft)
        else:
            yield from decode_batch.decode()

    def _preempt_if_needed(self) -> Iterator[tuple[str, EngineOutput]]:
        """Preempt the newest requests while the KV caches exceed the available memory."""
        if self._steps % CACHE_GROWTH_TOKENS:
            return
        for decode_batch in self._decode_batches:
            yield from decode_batch.synchronize()
        while decoding := self._decoding:
            # A lone request is never preempted, but it still evicts prefixes as it grows.
            fits = self._cache_manager.ensure_capacity([request.num_computed_tokens for request in decoding])
            if fits or len(decoding) == 1:
                return
            # Among batches of equal size, the last one has the newest request.
            self._prefill_queue.append(max(reversed(self._decode_batches), key=len).preempt_last())

    def _rebalance(self) -> Iterator[tuple[str, EngineOutput]]:
        """Move a request from the largest batch to the smallest if their sizes differ by more than one."""
        smallest, largest = min(self._decode_batches, key=len), max(self._decode_batches, key=len)
        if len(largest) - len(smallest) > 1:
            yield from largest.synchronize()
            yield from smallest.synchronize()
            if len(largest) - len(smallest) > 1:
                smallest.steal_request(largest)

    def _fail_requests(self, error: Exception, prefill_batch: list[Request]) -> Iterator[tuple[str, EngineOutput]]:
        """Fail only the prefill batch after a prefill error; otherwise fail all running requests."""
        self._model_runner.set_image_inputs(None)
        if prefill_batch and prefill_batch[0].cache_id and getattr(error, "code", None) != "rank_failed":
            for failed_request in prefill_batch:
                self._prefill_queue.remove(failed_request)
                self._cache_manager.drop(failed_request)
                yield failed_request.task_id, error
            return
        for request in [*self._decoding, *(request for request in self._prefill_queue if request.cache_id)]:
            yield request.task_id, error
        self._reset_decode_batches()
        self._prefill_queue = deque(request for request in self._prefill_queue if not request.cache_id)
        self._cache_manager.clear()


def run_warmup(
    model_runner: ModelRunner, tokenizer: ModelTokenizer, config: SchedulerConfig, cancelled: Cancelled
) -> None:
    """Prefill one chunk plus one token, if the context allows, and decode two tokens.

    Raises:
        EngineError: The forward pass failed.
    """
    hello = ChatMessage(role="user", content="hello")
    tokens = tokenizer.encode(hello.content) or [0]
    with suppress(EngineError):  # Compile the template now, but leave its errors to chat requests.
        tokens = tokenizer.apply_chat_template((hello,)) or tokens
    length = max(1, min(config.chunk_tokens + 1, INTERLEAVED_CHUNK_TOKENS + 1, config.context_tokens - 1))
    prompt = (tokens * (length // len(tokens) + 1))[:length]
    scheduler = Scheduler(model_runner, tokenizer.without_eos(), replace(config, uses_disk=False))
    sampling = Sampling(max_tokens=_WARMUP_TOKENS, seed=0)
    params = ChatParams(messages=(hello,), sampling=sampling, raw=True, prompt_token_ids=tuple(prompt))
    scheduler.add_request("warm-up", params, cancelled)
    while scheduler.has_unfinished_requests:
        for _, output in scheduler.step():
            if isinstance(output, Exception):
                raise output
    model_runner.clear()
