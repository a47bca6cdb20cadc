"""The requests that decode together: their forward passes in flight, sampling, and the verification of drafts."""

import math
from collections import deque
from collections.abc import Iterator, Sequence
from typing import Any, cast

import mlx.core as mx

from exo_cli.engine.core.chunks import FinishReason
from exo_cli.engine.core.failure_causes import NON_FINITE_LOGITS
from exo_cli.engine.inference import EngineError, EngineOutput
from exo_cli.engine.inference.mlx import device
from exo_cli.engine.inference.mlx.caches.kv_cache_manager import KVCacheManager
from exo_cli.engine.inference.mlx.generation.request import Request
from exo_cli.engine.inference.mlx.generation.sampling_ops import Array, concatenate, localize, to_mlx
from exo_cli.engine.inference.mlx.model_runner import LogitsFuture, ModelRunner
from exo_cli.engine.inference.mlx.spec_decode.rollback import BatchRunner

SampledTokens = tuple[mx.array, mx.array]
"""Token IDs [B] and normalizers [B, 1]. A non-finite normalizer marks a row with invalid logits."""


def sample_batch(requests: list[Request], logits: Array) -> SampledTokens:
    """Sample each request's next token from `logits` [B, V] and start evaluating asynchronously."""
    if all(request.sampler.is_pure_greedy for request in requests):  # One argmax serves all rows.
        sampled = requests[0].sampler.sample(logits, 0)
    else:
        rows = localize(logits)
        sampled = concat_samples(
            *(_sample_request(request, rows[index : index + 1]) for index, request in enumerate(requests))
        )
    if device.on_gpu():
        mx.async_eval(*sampled)  # type: ignore[no-untyped-call]  # its stub has no types
    return sampled


def concat_samples(*sampled: SampledTokens) -> SampledTokens:
    """Concatenate samples along the batch axis."""
    tokens, normalizers = zip(*sampled, strict=True)
    return concatenate(tokens), concatenate(normalizers)


def _sample_window(request: Request, logits: mx.array, draft: Sequence[int]) -> list[SampledTokens]:
    """Sample every position of `logits` [L, V] in one evaluation, as if all earlier draft tokens were accepted.

    Return an empty list if the request has a grammar, whose state could not be rolled back after a rejection.
    """
    if request.has_grammar:
        return []
    n_emitted = len(request.output_tokens)
    samples = []
    for index in range(len(logits)):
        samples.append(_sample_request(request, logits[index : index + 1]))
        request.output_tokens += draft[index : index + 1]  # Temporarily, because the penalties read this list.
    del request.output_tokens[n_emitted:]
    mx.eval(samples)
    return samples


def _sample_request(request: Request, logits: Array) -> SampledTokens:
    """Sample one request's token. On failure, store the error on the request and return a NaN normalizer."""
    try:
        return request.sampler.sample(logits, len(request.output_tokens))
    except Exception as error:  # Fail only this request.
        request.error = error
        return mx.zeros(1, mx.uint32), mx.full((1, 1), math.nan)


class DecodeBatch:
    """Requests that decode together, in KV cache row order. A sampling error fails only its own request.

    `_sampled` holds each row's next token, and the first `_num_emitted` rows have emitted theirs. `_in_flight` holds
    the passes that have started but are not yet sampled: one decode step, or the windows of a lone request. A window is
    a pass that verifies speculative draft tokens. `unverified` lists the draft tokens of those windows, which follow
    the request's `num_computed_tokens` in the cache.
    """

    def __init__(self, model_runner: ModelRunner, cache_manager: KVCacheManager, batch_runner: BatchRunner) -> None:
        self._model_runner = model_runner
        self._cache_manager = cache_manager
        self._batch_runner = batch_runner
        self.requests: list[Request] = []
        self._sampled: SampledTokens | None = None
        self._num_emitted = 0
        self._in_flight: deque[LogitsFuture] = deque()
        self.unverified: list[int] = []

    def __len__(self) -> int:
        return len(self.requests)

    @property
    def n_in_flight(self) -> int:
        return len(self._in_flight)

    @property
    def n_lost(self) -> int:
        """The number of accepted positions that the next pass has to compute again."""
        return self._batch_runner.n_lost

    def add_requests(self, requests: list[Request], sampled: SampledTokens) -> None:
        """Add prefilled requests that share a cache ID, with their first tokens. No step may be in flight."""
        self._batch_runner.add(requests[0].cache_id, len(requests))
        for request in requests:
            request.cache_id = 0  # Its cache is now a row of the batch.
        self.requests += requests
        self._sampled = sampled if self._sampled is None else concat_samples(self._sampled, sampled)

    def decode(self) -> Iterator[tuple[str, EngineOutput]]:
        """Sample the step in flight, emit its tokens and start the next step."""
        if self._model_runner.is_lazy and not self.unverified:
            # Start the next step before waiting for the tokens, so that the device does not idle during the output.
            if self._in_flight:
                self._sample_step()
            # No step is needed if every row still has a token to emit, and that token reaches its limit.
            are_all_finishing = self._num_emitted == 0 and all(request.is_last_step for request in self.requests)
            if not are_all_finishing:
                self._start_step()
            yield from self.emit_tokens()
            return
        yield from self.synchronize()
        if self.requests:
            self._start_step()

    def synchronize(self) -> Iterator[tuple[str, EngineOutput]]:
        """Wait for the passes in flight and emit their tokens."""
        while self.unverified:
            yield from self.verify_window()
        if self._in_flight:
            self._sample_step()
        yield from self.emit_tokens()

    def start_window(self, draft: list[int]) -> None:
        """Start the forward pass that verifies a draft for the batch's only request.

        The pass queues behind any windows in flight. If there are none, the caller must `synchronize` first, and the
        pass begins with the last emitted token, which is not yet in the KV cache.
        """
        [request] = self.requests
        is_first = not self.unverified
        tokens = [request.output_tokens[-1], *draft] if is_first else draft
        self._start_forward(mx.array([tokens]), len(draft))
        self.unverified += draft
        if is_first:  # The emitted token is final. Draft tokens count only once they are accepted.
            request.num_computed_tokens += 1
        request.draft_tokens += len(draft)

    def verify_window(self) -> Iterator[tuple[str, EngineOutput]]:
        """Sample and emit the oldest window's tokens, up to and including the first that differs from the draft.

        Such a mismatch, or the end of the request, discards the rest of the draft and all later windows.
        """
        [request] = self.requests
        logits = localize(self._in_flight.popleft()())
        # A GPU samples all positions at once, to synchronize only once. A CPU samples each one as it is reached.
        samples = _sample_window(request, logits, self.unverified) if device.on_gpu() else []
        for index in range(len(logits)):
            if samples and not request.has_grammar:  # An emitted token may start a grammar, which `samples` ignored.
                self._sampled = samples[index]
            else:
                self._sampled = sample_batch(self.requests, logits[index : index + 1])
            self._num_emitted = 0
            next_draft = self.unverified[:1]  # It is empty after the end of the draft, and then matches nothing.
            is_accepted = self._sampled[0].tolist() == next_draft
            if is_accepted:
                request.accepted_draft_tokens += 1
            yield from self.emit_tokens()
            has_finished = not self.requests  # `emit_tokens` removes a finished request.
            if has_finished or not is_accepted:
                self._discard_unverified()
                return
            del self.unverified[0]
            request.num_computed_tokens += 1

    def emit_tokens(self) -> Iterator[tuple[str, EngineOutput]]:
        """Wait for sampled tokens not yet emitted, yield their output, and remove finished requests."""
        if self._num_emitted == len(self.requests):
            return
        assert self._sampled is not None, "the batch is not empty"
        # Index Python lists: any operation on the arrays, even a reshape, would queue behind the next step.
        tokens, normalizers = (cast("list[Any]", part.tolist()) for part in self._sampled)
        finished_rows = []
        for index, request in enumerate(self.requests[self._num_emitted :], start=self._num_emitted):
            try:
                if not math.isfinite(normalizers[index][0]):  # Sampling failed, or the logits were invalid.
                    raise request.error or EngineError(NON_FINITE_LOGITS)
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

    def preempt(self, request: Request) -> None:
        """Remove a request and discard its KV cache, to be recomputed later. No step may be in flight."""
        request.num_computed_tokens = 0
        self._release_rows([self.requests.index(request)])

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
        # A failed or preempted request has no computed tokens, and ID 0 discards its cache.
        request.cache_id = self._cache_manager.next_cache_id() if request.num_computed_tokens else 0
        self._batch_runner.remove(index, request.cache_id)
        if index < self._num_emitted:
            self._num_emitted -= 1
        if self.requests and self._sampled is not None:  # Cut the row out of the tokens, normalizers and logits.
            self._sampled = self._sampled[0][remaining_rows], self._sampled[1][remaining_rows]
            self._in_flight = deque(_select_rows(future, remaining_rows) for future in self._in_flight)
        else:
            self._sampled = None
            self._in_flight = deque()
        return request

    def _discard_unverified(self) -> None:
        """Remove the unverified draft positions from the KV caches, and drop their windows without reading logits."""
        if self.unverified:
            self._batch_runner.discard(len(self.unverified))
            self.unverified = []
            self._in_flight = deque()

    def _sample_step(self) -> None:
        self._sampled = sample_batch(self.requests, self._in_flight.popleft()())
        self._num_emitted = 0

    def _start_step(self) -> None:
        assert self._sampled is not None, "the batch is not empty"
        tokens, _ = self._sampled
        self._start_forward(to_mlx(localize(tokens)[:, None]))
        for request in self.requests:
            request.num_computed_tokens += 1

    def _start_forward(self, tokens: mx.array, n_drafted: int = 0) -> None:
        """Start a forward pass on `tokens` [B, L], of which the last `n_drafted` are draft tokens."""
        rope_positions = None
        n_unverified = len(self.unverified)
        # After an image, a row's RoPE position may differ from its cache offset.
        if any(request.rope_position != request.num_computed_tokens for request in self.requests):
            rope_positions = mx.array([[[each.rope_position + n_unverified]] for each in self.requests], mx.float32)
        n_tentative = n_unverified + n_drafted  # A rejected draft token may discard any of these positions.
        self._in_flight.append(self._batch_runner.decode(tokens, n_tentative, rope_positions))


def _select_rows(future: LogitsFuture, rows: mx.array) -> LogitsFuture:
    return lambda: future()[rows]


def finish_request(request: Request, reason: FinishReason) -> Iterator[tuple[str, EngineOutput]]:
    """Yield a request's buffered output and result, paired with its task ID."""
    for output in request.finish(reason):
        yield request.task_id, output
