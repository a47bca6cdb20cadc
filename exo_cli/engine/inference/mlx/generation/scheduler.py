"""Continuous batching with chunked prefill, on rank 0.

Each step runs either one prefill chunk (part of a long prompt, or several short ones) or one decode pass per batch.
While both have work, `time_slicer.py` divides the time. The last prefill chunk yields the first token, so no position
is computed twice. A request *is scoring* while it computes the logprobs of its prompt.
"""

import math
import time
from collections import Counter, deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from itertools import cycle, islice
from typing import TYPE_CHECKING

import mlx.core as mx

from exo_cli.engine.core.chunks import PrefillProgress, Usage
from exo_cli.engine.core.fair_share import ClientId, select_excess
from exo_cli.engine.core.models.layout import ModelLayout
from exo_cli.engine.core.placement.runtime_memory import CACHE_GROWTH_TOKENS, CacheBudget
from exo_cli.engine.core.sampling import Sampling
from exo_cli.engine.core.tasks import ChatMessage, ChatParams
from exo_cli.engine.inference import Cancelled, EngineError, EngineOutput, GenerationResult, GroupLostError, TextDelta
from exo_cli.engine.inference.mlx.caches.kv_cache_manager import KVCacheManager
from exo_cli.engine.inference.mlx.generation.decode_batch import DecodeBatch, finish_request
from exo_cli.engine.inference.mlx.generation.prompt_logprobs import MAX_SCORED_CHUNK_TOKENS
from exo_cli.engine.inference.mlx.generation.request import Request
from exo_cli.engine.inference.mlx.generation.time_slicer import PrefillTurns, TimeSlicer
from exo_cli.engine.inference.mlx.model_runner import LogitsFuture, ModelRunner
from exo_cli.engine.inference.mlx.spec_decode.rollback import BatchRunner
from exo_cli.engine.inference.mlx.spec_decode.speculation import Drafter, SpeculationConfig
from exo_cli.engine.inference.mlx.vision.prompt import PromptImages
from exo_cli.engine.inference.text.tokenizer import ModelTokenizer
from exo_cli.engine.inference.text.turn_boundaries import TurnBoundaries, append_reply, find_turn_boundaries

if TYPE_CHECKING:
    from exo_cli.engine.inference.mlx.vision.encoder import VisionEncoder

_MIN_PIPELINE_CHUNK_TOKENS = 32
_MAX_WASTED_TOKENS = 10
"""The padding or repeated prefix that a prompt may add to a prefill batch, rather than take a pass of its own."""
_MAX_PREFILL_BATCH_CHUNKS = 2
"""Size limit for a batch of short prompts. Batching is faster overall, but every prompt waits for the whole batch."""


def count_steps_per_weight_read(layout: ModelLayout) -> float:
    """Return how many decode steps read as many weights as one prefill chunk, which uses every expert."""
    weight_bytes = sum(spec.weight_bytes for spec in layout.layers)
    return max(1.0, weight_bytes / max(1, sum(spec.active_bytes for spec in layout.layers)))


def select_pipeline_chunk(n_tokens: int, n_stages: int, overhead_tokens: float) -> int:
    """Return the chunk size, a power of two, with which a pipeline prefills `n_tokens` soonest.

    Stages overlap only between chunks, so the time is (n_tokens / chunk + n_stages - 1) * (chunk + overhead_tokens).
    """
    best = math.sqrt(n_tokens * overhead_tokens / (n_stages - 1))
    return 1 << round(math.log2(max(best, _MIN_PIPELINE_CHUNK_TOKENS)))


def select_prefill_batch(
    prefill_queue: deque[Request],
    decoding: Sequence[Request],
    cache_manager: KVCacheManager,
    chunk_tokens: int,
    turns: PrefillTurns,
) -> list[Request]:
    """Select what to prefill next: one partly prefilled request, a batch of new requests, or nothing.

    Clients are considered in the round-robin order of `turns`. Each request that is considered moves to the back of
    `prefill_queue`, even if it is skipped, so that the requests of one client take turns too.
    """
    prefilling = [other for other in prefill_queue if other.is_prefilling]
    running = [*prefilling, *decoding]
    turns.update([request.client_id for request in prefill_queue])
    blocked_clients: set[ClientId] = set()  # These may not start a new request in this step.
    for request in sorted(prefill_queue, key=lambda request: turns.rank(request.client_id)):
        prefill_queue.remove(request)
        prefill_queue.append(request)
        if request.is_prefilling:  # The request already has its memory.
            return [request]
        if request.client_id in blocked_clients:
            continue
        if any(_should_wait_for_prefix(request, other, cache_manager) for other in prefilling):
            continue
        if not cache_manager.can_admit(request, running):
            # The request must wait for memory. Clients with more running requests must not take that memory first.
            blocked_clients |= _find_busier_clients(request.client_id, running)
            continue
        cache_manager.restore_from_disk(request)
        # Each prompt that joins the batch delays this request. So clients with more requests in total may not join.
        blocked_clients |= _find_busier_clients(request.client_id, [*prefill_queue, *decoding])
        batchable = [other for other in prefill_queue if other.client_id not in blocked_clients]
        return _extend_prefill_batch(request, batchable, running, cache_manager, chunk_tokens)
    return []


def _find_busier_clients(client_id: ClientId, requests: Sequence[Request]) -> set[ClientId]:
    """Return the clients that own more of `requests` than the given client does."""
    n_requests = Counter(request.client_id for request in requests)
    return {other_id for other_id, count in n_requests.items() if count > n_requests[client_id]}


def _should_wait_for_prefix(request: Request, prefilling: Request, cache_manager: KVCacheManager) -> bool:
    """Return whether waiting to reuse the shared prefix of `prefilling` is faster than computing it again.

    The two requests would take turns, so computing the prefix takes as long as prefilling twice its tokens.
    """
    remaining_tokens = len(prefilling.tokens) - prefilling.num_computed_tokens
    return remaining_tokens <= 2 * cache_manager.count_reusable_tokens(request, prefilling)


def _extend_prefill_batch(
    request: Request,
    prefill_queue: Sequence[Request],
    running: list[Request],
    cache_manager: KVCacheManager,
    chunk_tokens: int,
) -> list[Request]:
    """Batch other new requests with `request` when the padding costs less than separate forward passes."""
    if not cache_manager.supports_batched_prefill or request.images or request.is_scoring:
        return [request]
    candidates = [request]
    for other in prefill_queue:
        if other is request or other.is_prefilling or other.images or other.is_scoring:
            continue
        # In the same batch, `other` would compute a shared prefix again. By waiting, it can reuse the prefix instead.
        wasted_tokens = cache_manager.count_reusable_tokens(other, prefilling=request)
        if wasted_tokens > _MAX_WASTED_TOKENS:
            continue
        if cache_manager.can_admit(other, running + candidates):  # This may evict cached prefixes to make room.
            candidates.append(other)
    # An eviction can lengthen the uncached part of a prompt, so compare the lengths only after the loop.
    return _select_similar_lengths(candidates, cache_manager, max_tokens=_MAX_PREFILL_BATCH_CHUNKS * chunk_tokens)


def _select_similar_lengths(candidates: list[Request], cache_manager: KVCacheManager, max_tokens: int) -> list[Request]:
    """Build a prefill batch greedily, starting with the first candidate. All rows are padded to the longest.

    A candidate is skipped if the padded batch would exceed `max_tokens`, have too much padding, or not fit in memory.
    """
    prefill_batch = [candidates[0]]
    lengths = [cache_manager.count_uncached_tokens(candidates[0])]
    for other in candidates[1:]:
        other_length = cache_manager.count_uncached_tokens(other)
        rows = len(prefill_batch) + 1
        width = max(*lengths, other_length)
        padding_tokens = rows * width - sum(lengths) - other_length
        max_padding_tokens = _MAX_WASTED_TOKENS * (rows - 1)  # Each row after the first gets this allowance.
        if rows * width > max_tokens or padding_tokens > max_padding_tokens:
            continue
        kv_len = max(len(row.tokens) for row in (*prefill_batch, other))
        if cache_manager.fits_workspace(rows, width, kv_len):
            prefill_batch.append(other)
            lengths.append(other_length)
    return prefill_batch


def _report_prefill(prefill_batch: list[Request], *, is_last_chunk: bool) -> Iterator[tuple[str, EngineOutput]]:
    """Yield the prompt logprobs that a prefill chunk has computed, and the prefill's progress if more chunks follow."""
    for request in prefill_batch:
        for output in request.pop_prompt_logprobs():
            yield request.task_id, output
    if not is_last_chunk:
        request = prefill_batch[0]  # A prompt that needs several chunks is alone in its batch.
        progress = PrefillProgress(
            prefilled_tokens=request.num_computed_tokens,
            prompt_tokens=len(request.tokens),
            cached_tokens=request.cached_tokens,
        )
        yield request.task_id, TextDelta(text="", tokens=0, prefill=progress)  # Progress travels in an empty delta.


INTERLEAVED_CHUNK_TOKENS = 512
"""The largest prefill chunk that decoding requests have to wait for."""
_MIN_IDLE_CHUNK_TOKENS, _CPU_IDLE_CHUNK_TOKENS, _GPU_IDLE_CHUNK_TOKENS = 64, 32, 256
"""A new request waits for one chunk of idle prefill, so that is only large enough to outweigh a pass's fixed cost.

The sizes by device are for a dense model. The GPU's is an estimate.
"""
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
    vision: VisionEncoder | None = None
    uses_disk: bool = False
    interleaved_chunk_tokens: int = INTERLEAVED_CHUNK_TOKENS
    on_gpu: bool = False
    clock: Callable[[], float] = time.perf_counter


class Scheduler:
    """Schedules a prefill queue and one decode batch per microbatch of the model runner."""

    def __init__(self, model_runner: ModelRunner, tokenizer: ModelTokenizer, config: SchedulerConfig) -> None:
        self._model_runner = model_runner
        self._tokenizer = tokenizer
        self._config = config
        self._cache_manager = KVCacheManager(
            model_runner, config.budget, config.available_bytes, uses_disk=config.uses_disk
        )
        self._uses_checkpoints = model_runner.kv_caches.needs_checkpoints()
        self.portable_cache = self._cache_manager
        self.set_spare_bytes = self._cache_manager.set_spare_bytes
        self.prepare_idle = self._cache_manager.prepare_idle
        self._prefill_queue: deque[Request] = deque()
        self._count_only_queue: deque[Request] = deque()
        self._reset_decode_batches()
        self._time_slicer = TimeSlicer(model_runner.num_microbatches)
        self._turns = PrefillTurns(min(config.chunk_tokens, config.interleaved_chunk_tokens))
        self._steps_per_weight_read = count_steps_per_weight_read(config.budget.memory.layout)
        self._steps = 0
        self._drafter: Drafter | None = None

    @property
    def has_unfinished_requests(self) -> bool:
        return bool(self._prefill_queue or self._count_only_queue or self._decoding)

    def create_request(self, task_id: str, params: ChatParams, cancelled: Cancelled) -> Request:
        """Tokenize a request and propose its checkpoints. Raises EngineError if the request is invalid."""
        request, find_boundaries = self._tokenize_request(task_id, params, cancelled)
        if self._uses_checkpoints and not params.count_only:
            self._cache_manager.checkpoint_positions[request] = find_boundaries().positions
        return request

    def _tokenize_request(
        self, task_id: str, params: ChatParams, cancelled: Cancelled
    ) -> tuple[Request, Callable[[], TurnBoundaries]]:
        """Return a request, and a function that finds its turn boundaries."""
        tokenizer = self._tokenizer
        images = None
        if params.images:
            if self._config.vision is None:
                raise EngineError("this model does not support image input", "bad_request")
            images = PromptImages(params, self._config.vision, tokenizer, self._config.context_tokens)
            params = images.params
            tokenizer = images.tokenizer
        request = Request(task_id, params, cancelled, tokenizer, self._config.context_tokens, images)
        find_boundaries = partial(
            find_turn_boundaries, params, request.prompt_text, tokenizer, tokenizer.encode, len(request.prompt)
        )
        return request, find_boundaries

    def prefill_history(self, params: ChatParams, answer: ChatMessage, cancelled: Cancelled) -> int:
        """See `IdlePrefillEngine`. It saves no checkpoint, which could replace the one that a rewind needs."""
        params = params.model_copy(update={"count_only": True})  # Nothing is sampled.
        old_prompt = self.create_request("idle", params, cancelled).tokens
        request, find_boundaries = self._tokenize_request("idle", append_reply(params, answer), cancelled)
        end = find_boundaries().positions[:2][-1]
        if len(request.tokens) >= self._config.context_tokens or cancelled():
            return 0
        dense_tokens = _GPU_IDLE_CHUNK_TOKENS if self._config.on_gpu else _CPU_IDLE_CHUNK_TOKENS
        chunk_tokens = max(_MIN_IDLE_CHUNK_TOKENS, int(dense_tokens * self._steps_per_weight_read))
        chunk_tokens = min(chunk_tokens, INTERLEAVED_CHUNK_TOKENS, self._effective_chunk_tokens)
        self._cache_manager.prepare_step()
        try:
            if not self._cache_manager.allocate_history(request, end, old_prompt):
                return 0
            while request.num_computed_tokens < end and not cancelled():
                self._prefill([request], min(chunk_tokens, end - request.num_computed_tokens))
            # Other ranks report a failure only in place of logits, which nothing here asks for.
            has_rank_failed = not all(self._model_runner.gather("holds", request.cache_id))
        except GroupLostError:
            raise
        except Exception:
            self._model_runner.set_image_inputs(None)
            self._cache_manager.drop(request)
            raise
        if has_rank_failed:
            self._cache_manager.clear()
            return 0
        self._cache_manager.release(request)
        return request.num_computed_tokens - request.cached_tokens

    def add_request(self, task_id: str, params: ChatParams, cancelled: Cancelled) -> None:
        """Queue a request for prefill. Raises EngineError if the request is invalid."""
        request = self.create_request(task_id, params, cancelled)
        if params.count_only and not request.scorer:  # Counting tokens needs no forward pass.
            self._count_only_queue.append(request)
        else:
            self._prefill_queue.append(request)

    def step(self) -> Iterator[tuple[str, EngineOutput]]:
        """Run one prefill or decode step and yield (task ID, output) pairs.

        Raises:
            GroupLostError: A rank was lost.
        """
        while self._count_only_queue:  # These requests only ask for their prompt's length, and need no forward pass.
            request = self._count_only_queue.popleft()
            yield request.task_id, GenerationResult("stop", Usage(prompt_tokens=len(request.prompt)))
        # An error fails only the requests in this list. While the list is empty, an error fails all running requests.
        unfinished_prefill: list[Request] = []
        try:
            self._cache_manager.prepare_step()
            yield from self._finish_cancelled()
            start_time = self._config.clock()
            prefill_batch = self._schedule_prefill()
            if not prefill_batch:
                yield from self._decode()
                self._time_slicer.record_decode(self._config.clock() - start_time)
                return

            unfinished_prefill = prefill_batch
            client_id = prefill_batch[0].client_id
            is_other_client_decoding = any(request.client_id != client_id for request in self._decoding)
            n_tokens, logits = self._prefill(prefill_batch, self._effective_chunk_tokens)
            is_last = logits is not None  # Only a prompt's last chunk has logits.
            yield from _report_prefill(prefill_batch, is_last_chunk=is_last)
            unfinished_prefill = []
            yield from self._emit_first_tokens()  # Those of earlier prompts, which were ahead of this chunk.
            if logits is not None:
                yield from self._start_decoding(prefill_batch, logits)
            seconds = self._config.clock() - start_time
            self._time_slicer.record_prefill(n_tokens, seconds, delays_others=is_other_client_decoding, is_last=is_last)
            self._turns.record(client_id, n_tokens)  # Clients take turns at prefilling, measured in tokens.
        except GroupLostError:
            raise
        except Exception as error:  # Keep the scheduler usable for later requests.
            yield from self._fail_requests(error, unfinished_prefill)

    @property
    def _decoding(self) -> list[Request]:
        return [request for decode_batch in self._decode_batches for request in decode_batch.requests]

    @property
    def _is_prefilling(self) -> bool:
        """Whether a prefill is under way. In a pipeline, a decode pass then waits behind its latest chunk."""
        return any(request.is_prefilling for request in self._prefill_queue)

    @property
    def _effective_chunk_tokens(self) -> int:
        chunk_tokens = min(self._config.chunk_tokens, self._model_runner.max_chunk_tokens)
        return min(chunk_tokens, self._config.interleaved_chunk_tokens) if any(self._decode_batches) else chunk_tokens

    def _next_chunk(self, request: Request, chunk_tokens: int) -> list[int]:
        """Return the next tokens to prefill: as many as fit in memory, up to the next cache checkpoint."""
        start = request.num_computed_tokens
        tokens = request.input_tokens
        if request.is_scoring:  # Prompt logprobs need every position's hidden state, so such a chunk is kept small.
            chunk_tokens = min(chunk_tokens, MAX_SCORED_CHUNK_TOKENS)
        stops = [*self._cache_manager.list_stops(request), len(tokens)]  # Prefill stops at checkpoints and at the end.
        next_stop = min(stop for stop in stops if stop > start)
        wanted_tokens = min(chunk_tokens, next_stop - start)
        end = start + self._config.budget.fit_chunk(wanted_tokens, position=start)  # This applies the memory limit.
        if request.images is None:
            return tokens[start:end]
        end = request.images.align_chunk(start, end)
        # At an image's positions, `tokens` holds a negative hash for the prefix cache. The model gets token 0 instead.
        return [max(0, token) for token in tokens[start:end]]

    def _reset_decode_batches(self) -> None:
        draft_model = self._config.speculation.draft_model if self._config.speculation else None
        hidden_states = draft_model.hidden_states if draft_model else None
        self._decode_batches = [
            DecodeBatch(self._model_runner, self._cache_manager, BatchRunner(self._model_runner, index, hidden_states))
            for index in range(self._model_runner.num_microbatches)
        ]

    def _finish_cancelled(self) -> Iterator[tuple[str, EngineOutput]]:
        cancelled = [request for request in self._prefill_queue if request.cancelled()]
        for request in cancelled:
            self._prefill_queue.remove(request)
            self._cache_manager.release(request)
            yield from finish_request(request, "cancelled")
        for decode_batch in self._decode_batches:
            yield from decode_batch.finish_cancelled()

    def _schedule_prefill(self) -> list[Request]:
        """Select the next prefill batch. It is empty if no queued request can run, or if it is decode's turn."""
        decoding = self._decoding
        effective_tokens = self._effective_chunk_tokens  # The configured chunk size, or less while requests decode.
        now = time.perf_counter()
        is_prefill_turn = self._time_slicer.allows_prefill(effective_tokens, is_decoding=bool(decoding))
        if not is_prefill_turn or not self._prefill_queue:
            return []
        # A batch of prompts is a single forward pass, which keeps only one pipeline stage busy at a time. A pipeline
        # with more stages therefore gets smaller batches.
        n_stages = self._model_runner.num_microbatches  # There is one microbatch per stage.
        batch_tokens = min(effective_tokens, self._config.chunk_tokens // n_stages)
        prefill_batch = select_prefill_batch(
            self._prefill_queue, decoding, self._cache_manager, batch_tokens, self._turns
        )
        # The prompts will join the smallest decode batch, so take only as many as make that an even share.
        even_rows = math.ceil((len(self._prefill_queue) + len(decoding)) / n_stages)
        del prefill_batch[even_rows - min(map(len, self._decode_batches)) :]
        for request in prefill_batch:
            request.scheduled_at = request.scheduled_at or now
        return prefill_batch

    def _prefill(self, prefill_batch: list[Request], chunk_tokens: int) -> tuple[int, LogitsFuture | None]:
        """Start to prefill one chunk. Return its padded size, and its logits (None before the last chunk).

        Only plain, short prompts are batched. A prompt that needs several chunks, checkpoints, images or prompt
        logprobs is alone in its batch, so the code for those cases looks only at `first`.
        """
        first = prefill_batch[0]
        if not first.is_prefilling:  # This is the first chunk.
            self._cache_manager.allocate(prefill_batch)
        # A checkpoint copies the sliding windows and recurrent states, so that later prompts can reuse this prefix.
        self._cache_manager.checkpoint_if_due(first)

        chunks = self._cut_chunks(prefill_batch, chunk_tokens)
        longest = max(map(len, chunks))
        is_last = first.num_computed_tokens + len(chunks[0]) == len(first.tokens)
        input_ids = mx.array([[0] * (longest - len(chunk)) + chunk for chunk in chunks])  # Left-padded.

        # Run the forward pass, which returns logits only for the last chunk.
        if first.images is not None:
            start = first.num_computed_tokens
            self._model_runner.set_image_inputs(first.images.prefill_inputs(start, start + longest))
        if first.scorer and first.is_scoring:  # The request asked for prompt logprobs, and some are still missing.
            logits = first.scorer.prefill(self._model_runner, first.cache_id, input_ids, is_last)
        else:
            logits = self._model_runner.prefill(first.cache_id, input_ids, is_last)
        for request, chunk in zip(prefill_batch, chunks, strict=True):
            request.num_computed_tokens += len(chunk)

        if len(prefill_batch) == 1:  # Only an unbatched prompt is offered to the prefix cache.
            self._save_for_reuse(first, chunk_length=longest, is_last_chunk=is_last)
        return input_ids.size, logits

    def _save_for_reuse(self, request: Request, chunk_length: int, *, is_last_chunk: bool) -> None:
        """Offer the chunk that was just prefilled to the disk cache, and a complete prompt to the in-memory cache."""
        self._cache_manager.save_chunk(request, start=request.num_computed_tokens - chunk_length)
        if is_last_chunk:
            # A KV cache normally enters the in-memory prefix cache when its request ends. `snapshot_prompt` adds a
            # copy now if a waiting request shares the prefix, or if the KV cache cannot be rewound after decoding.
            waiting = [other for other in self._prefill_queue if not other.is_prefilling]
            self._cache_manager.snapshot_prompt(request, waiting)

    def _cut_chunks(self, prefill_batch: list[Request], chunk_tokens: int) -> list[list[int]]:
        """Return the next chunk of each prompt. In a pipeline, a lone prompt is cut finer, so that stages overlap."""
        n_stages = self._model_runner.num_microbatches
        if n_stages > 1 and len(prefill_batch) == 1:
            n_tokens = len(prefill_batch[0].tokens) - prefill_batch[0].cached_tokens
            overhead_tokens = self._model_runner.step_overhead_tokens * self._steps_per_weight_read
            chunk_tokens = min(chunk_tokens, select_pipeline_chunk(n_tokens, n_stages, overhead_tokens))
        return [self._next_chunk(request, chunk_tokens) for request in prefill_batch]

    def _start_decoding(self, prefill_batch: list[Request], logits: LogitsFuture) -> Iterator[tuple[str, EngineOutput]]:
        """Move requests to the smallest decode batch. In a pipeline, a later step waits for their last chunk."""
        decode_batch = min(self._decode_batches, key=len)
        yield from decode_batch.synchronize()
        decode_batch.add_requests(prefill_batch, logits)
        for request in prefill_batch:
            self._prefill_queue.remove(request)
        self._decode_batches.remove(decode_batch)
        self._decode_batches.append(decode_batch)  # Batches take turns in the order in which their passes will return.
        if self._model_runner.num_microbatches == 1:
            yield from decode_batch.synchronize()

    def _emit_first_tokens(self) -> Iterator[tuple[str, EngineOutput]]:
        """Wait for the prompts whose last chunk is in flight, and yield their first output."""
        for decode_batch in self._decode_batches:
            if decode_batch.is_prefilling:
                yield from decode_batch.synchronize()

    def _decode(self) -> Iterator[tuple[str, EngineOutput]]:
        """Decode one token per request, overlapping each batch's forward pass with the output of the others."""
        newest_batch = self._decode_batches[-1]
        is_alone = not any(self._decode_batches[:-1])
        if newest_batch.is_prefilling and is_alone:  # Nothing can overlap, so report the first tokens without delay.
            yield from newest_batch.synchronize()
            return
        yield from self._preempt_if_needed()
        yield from self._rebalance()
        active_batches = [batch for batch in self._decode_batches if batch]
        drafter = self._select_drafter()
        if len(active_batches) > 1:
            for decode_batch in active_batches:
                yield from decode_batch.decode()
        elif active_batches and drafter is not None:
            yield from self._speculate(active_batches[0], drafter)
        elif active_batches:
            yield from self._decode_without_draft(active_batches[0])
        self._steps += 1
        if self._steps % _CLEAR_EVERY_STEPS == 0:
            mx.clear_cache()

    def _decode_without_draft(self, decode_batch: DecodeBatch) -> Iterator[tuple[str, EngineOutput]]:
        """Run an ordinary decode step for the only batch that has requests."""
        yield from decode_batch.decode()
        if not self._model_runner.is_lazy:  # There is no other batch to overlap with, so emit the tokens now.
            yield from decode_batch.synchronize()

    def _select_drafter(self) -> Drafter | None:
        """Return the drafter of the only decoding request, creating it if needed. Return None to decode plainly."""
        decoding = self._decoding
        config = self._config.speculation
        if config is None or len(decoding) != 1 or not decoding[0].allows_drafts:
            self._drafter = None
        elif self._drafter is None or self._drafter.request is not decoding[0]:
            self._drafter = Drafter(decoding[0], config, recomputes=self._model_runner.kv_caches.recomputes_on_rollback)
        return self._drafter

    def _speculate(self, decode_batch: DecodeBatch, drafter: Drafter) -> Iterator[tuple[str, EngineOutput]]:
        """Run one step of speculative decoding, or an ordinary decode step if no draft would pay off."""
        if decode_batch.unverified:  # Earlier draft tokens are still being verified, so draft what follows them.
            continuation = drafter.propose_window(decode_batch.unverified, decode_batch.n_in_flight)
            yield from self._verify_drafts(decode_batch, drafter, continuation)
            return
        # Drafting has to wait for the latest token, and that wait leaves a GPU idle. So first estimate from the earlier
        # tokens whether a draft is likely to pay off.
        if not drafter.is_promising():
            yield from self._time_decode_without_draft(decode_batch, drafter)  # The drafter needs a baseline time.
            return
        yield from decode_batch.synchronize()  # Waits for the latest token.
        if not decode_batch:  # The request has finished.
            return
        if draft := drafter.propose():
            yield from self._verify_drafts(decode_batch, drafter, draft)
        else:  # Given the latest token, the drafter has nothing to propose after all.
            yield from self._decode_without_draft(decode_batch)

    def _verify_drafts(
        self, decode_batch: DecodeBatch, drafter: Drafter, draft: list[int]
    ) -> Iterator[tuple[str, EngineOutput]]:
        """Start verifying `draft`, unless it is empty. Then finish the oldest window in flight and yield its output.

        A window is one forward pass that verifies a draft. In a pipeline, the drafter may propose further drafts that
        continue `draft`, so that every stage has a window to work on.
        """
        request = drafter.request
        while draft:
            # Drafts grow the cache faster than `_preempt_if_needed` assumes, so each reserves its own memory.
            length = request.num_computed_tokens + len(decode_batch.unverified) + len(draft)
            n_windows = decode_batch.n_in_flight + 1  # Including the new one.
            if not self._cache_manager.reserve_draft(length, n_windows):
                break
            decode_batch.start_window(draft)
            draft = drafter.propose_window(decode_batch.unverified, decode_batch.n_in_flight)

        n_accepted_before = request.accepted_draft_tokens
        yield from decode_batch.verify_window()  # Adds the tokens that it accepts to `request.accepted_draft_tokens`.
        n_accepted = request.accepted_draft_tokens - n_accepted_before
        # While a prefill shares the model, the window's time says nothing about the cost of drafts, so report none.
        stage_seconds = None if self._is_prefilling else self._model_runner.stage_seconds
        n_to_recompute = decode_batch.n_lost  # Rolling back rejected tokens can also undo accepted ones.
        drafter.record_verification(n_accepted, n_to_recompute, stage_seconds)

    def _time_decode_without_draft(
        self, decode_batch: DecodeBatch, drafter: Drafter
    ) -> Iterator[tuple[str, EngineOutput]]:
        """Run an ordinary decode step, and record its time as the baseline that speculative decoding has to beat.

        The time is recorded only if the step emitted a token and did no other work.
        """
        n_to_recompute = decode_batch.n_lost  # Accepted tokens that were rolled back along with a rejected draft.
        has_other_work = self._is_prefilling or n_to_recompute > 0
        n_tokens_before = len(drafter.request.output_tokens)
        start_time = time.perf_counter()
        yield from self._decode_without_draft(decode_batch)
        has_emitted_token = len(drafter.request.output_tokens) > n_tokens_before
        has_finished_request = not decode_batch.requests  # Then the time includes storing the request's KV cache.
        if has_emitted_token and not has_other_work and not has_finished_request:
            drafter.costs.record_step(time.perf_counter() - start_time)

    def _preempt_if_needed(self) -> Iterator[tuple[str, EngineOutput]]:
        """Preempt decoding requests until their KV caches fit in memory, or until only one request is left."""
        if self._steps % CACHE_GROWTH_TOKENS != 0:  # Each check leaves room for this many more tokens.
            return
        for decode_batch in self._decode_batches:
            yield from decode_batch.synchronize()
        while decoding := self._decoding:
            # A lone request is never preempted, but it still evicts prefixes as it grows.
            fits = self._cache_manager.ensure_capacity([request.num_computed_tokens for request in decoding])
            if fits or len(decoding) == 1:
                return
            self._preempt_one_request()

    def _preempt_one_request(self) -> None:
        """Discard the KV cache of one decoding request, and send that request back to the prefill queue.

        The victim belongs to the busiest client of the account with the most decoding requests. Among that client's
        requests, those in a larger decode batch are preempted first. Within a batch, the newest one is preempted first.
        """
        # `select_excess` returns the last of the client's requests in the given order. So list the batches from
        # smallest to largest. Each batch already lists its requests from oldest to newest.
        smallest_first = sorted(self._decode_batches, key=len)
        candidates = [request for batch in smallest_first for request in batch.requests]
        victim = select_excess({request: request.client_id for request in candidates})
        victim_batch = next(batch for batch in smallest_first if victim in batch.requests)
        victim_batch.preempt(victim)
        self._prefill_queue.append(victim)

    def _rebalance(self) -> Iterator[tuple[str, EngineOutput]]:
        """Move requests from the largest batch to the smallest until their sizes differ by at most one."""
        smallest = min(self._decode_batches, key=len)
        largest = max(self._decode_batches, key=len)
        if len(largest) - len(smallest) > 1:
            yield from largest.synchronize()
            yield from smallest.synchronize()
        while len(largest) - len(smallest) > 1:  # Requests may have finished while synchronizing.
            smallest.steal_request(largest)

    def _fail_requests(self, error: Exception, prefill_batch: list[Request]) -> Iterator[tuple[str, EngineOutput]]:
        """Yield `error` for the requests that it affects, and free their KV caches.

        An error in a prefill pass fails only `prefill_batch`. Any other error, or a failed rank, fails all running
        requests. Those that have not started stay queued.
        """
        self._model_runner.set_image_inputs(None)  # The next forward pass must not get the failed pass's images.
        has_rank_failed = getattr(error, "code", None) == "rank_failed"
        failed_in_prefill = bool(prefill_batch) and prefill_batch[0].is_prefilling
        if failed_in_prefill and not has_rank_failed:
            for failed_request in prefill_batch:
                self._prefill_queue.remove(failed_request)
                self._cache_manager.drop(failed_request)
                yield failed_request.task_id, error
            return
        prefilling = [request for request in self._prefill_queue if request.is_prefilling]
        for request in [*self._decoding, *prefilling]:
            yield request.task_id, error
        self._reset_decode_batches()
        self._prefill_queue = deque(request for request in self._prefill_queue if not request.is_prefilling)
        self._cache_manager.clear()


def run_warmup(
    model_runner: ModelRunner,
    tokenizer: ModelTokenizer,
    config: SchedulerConfig,
    cancelled: Cancelled,
    prompt_tokens: int | None = None,
) -> None:
    """Prefill `prompt_tokens`, by default one chunk plus one token, if the context allows, and decode two tokens.

    Raises:
        EngineError: The forward pass failed.
    """
    hello = ChatMessage(role="user", content="hello")
    tokens = tokenizer.encode(hello.content) or [0]
    with suppress(EngineError):  # Compile the template now, but leave its errors to chat requests.
        tokens = tokenizer.apply_chat_template((hello,)) or tokens
    chunk_tokens = min(config.chunk_tokens, INTERLEAVED_CHUNK_TOKENS)
    max_prompt_tokens = config.context_tokens - 1  # Leave room for output.
    length = max(1, min(prompt_tokens or chunk_tokens + 1, max_prompt_tokens))
    prompt = tuple(islice(cycle(tokens), length))
    scheduler = Scheduler(model_runner, tokenizer.without_eos(), replace(config, uses_disk=False))
    sampling = Sampling(max_tokens=_WARMUP_TOKENS, seed=0)
    params = ChatParams(messages=(hello,), sampling=sampling, raw=True, prompt_token_ids=prompt)
    scheduler.add_request("warm-up", params, cancelled)
    while scheduler.has_unfinished_requests:
        for _, output in scheduler.step():
            if isinstance(output, Exception):
                raise output
    model_runner.clear()
