"""The requests that decode together: their forward passes in flight, sampling, and the verification of drafts."""

import math
from collections import deque
from collections.abc import Iterator, Sequence
from typing import Any, cast

import mlx.core as mx

from exo_cli.engine.core.chunks import FinishReason
from exo_cli.engine.inference import EngineOutput, NonFiniteLogitsError
from exo_cli.engine.inference.mlx import device
from exo_cli.engine.inference.mlx.caches.kv_cache import NO_CACHE_ID
from exo_cli.engine.inference.mlx.caches.kv_cache_manager import KVCacheManager
from exo_cli.engine.inference.mlx.generation.request import Request
from exo_cli.engine.inference.mlx.generation.sampling_ops import Array, concatenate, localize, to_mlx
from exo_cli.engine.inference.mlx.model_runner import LogitsFuture, ModelRunner
from exo_cli.engine.inference.mlx.spec_decode.rollback import BatchRunner

SampledTokens = tuple[mx.array, mx.array]
"""Token IDs [B] and check values [B, 1]. A non-finite check value marks a row with invalid logits."""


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
    tokens, check_values = zip(*sampled, strict=True)
    return concatenate(tokens), concatenate(check_values)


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
    """Sample one request's next token. Return its ID [1] and a check value [1, 1], which is finite on success.

    If sampling raises, store the error on the request and return NaN as the check value. `emit_tokens` later sees the
    NaN and fails the request.
    """
    try:
        return request.sampler.sample(logits, len(request.output_tokens))
    except Exception as error:  # Fail only this request.
        request.error = error
        dummy_token = mx.zeros(1, mx.uint32)
        return dummy_token, mx.full((1, 1), math.nan)


class DecodeBatch:
    """Requests that decode together, in KV cache row order. A sampling error fails only its own request.

    The passes in flight are one decode step, the last prefill chunk of the newest rows, or the windows of a lone
    request. A window is a pass that verifies draft tokens. In the cache, they follow its `num_computed_tokens`.
    A token is first sampled, and later emitted, which means that its output is yielded. Each sampled token comes with a
    check value, such as the largest logit. A check value that is not finite reveals that sampling has failed.
    """

    def __init__(self, model_runner: ModelRunner, cache_manager: KVCacheManager, batch_runner: BatchRunner) -> None:
        self._model_runner = model_runner
        self._cache_manager = cache_manager
        self._batch_runner = batch_runner
        self.requests: list[Request] = []
        self._sampled: SampledTokens | None = None  # The latest token of each row. None while the batch is empty.
        self._n_emitted_rows = 0  # How many rows, from the first on, have already output their token in `_sampled`.
        self._in_flight: deque[LogitsFuture] = deque()  # Forward passes that have started but are not yet sampled.
        self.is_prefilling = False  # Whether the pass in flight is a prefill chunk.
        self.unverified: list[int] = []  # The IDs of the speculative draft tokens that those passes are verifying.

    def __len__(self) -> int:
        return len(self.requests)

    @property
    def n_in_flight(self) -> int:
        return len(self._in_flight)

    @property
    def n_lost(self) -> int:
        """The number of accepted positions that the next pass has to compute again."""
        return self._batch_runner.n_lost

    def add_requests(self, requests: list[Request], logits: LogitsFuture) -> None:
        """Add requests that share a cache ID, and whose last prefill chunk has started. Call `synchronize` first."""
        self._add_rows(requests)
        self._in_flight.append(logits)
        self.is_prefilling = True

    def _add_rows(self, requests: list[Request]) -> None:
        self._batch_runner.add(requests[0].cache_id, len(requests))
        for request in requests:
            request.cache_id = NO_CACHE_ID  # Its cache is now a row of the batch.
        self.requests += requests

    def _append_sampled(self, sampled: SampledTokens) -> None:
        self._sampled = sampled if self._sampled is None else concat_samples(self._sampled, sampled)

    def decode(self) -> Iterator[tuple[str, EngineOutput]]:
        """Finish the forward passes in flight, emit their tokens, and start the next decode step."""
        has_unverified_drafts = bool(self.unverified)
        # With lazy evaluation, a step can start on tokens that the device has not computed yet.
        if self._model_runner.is_lazy and not has_unverified_drafts:
            if self._in_flight:
                self._sample_step()
            if not self._will_all_finish_on_emit():
                self._start_step()  # Start before emitting, so that the device does not idle during the output.
            yield from self.emit_tokens()
        else:
            yield from self.synchronize()  # This waits for the tokens and emits them.
            if self.requests:
                self._start_step()

    def _will_all_finish_on_emit(self) -> bool:
        """Return whether every request has a sampled token left to emit, and reaches its token limit with it."""
        return self._n_emitted_rows == 0 and all(request.is_last_step for request in self.requests)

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
        """Finish the oldest window (a forward pass that verifies draft tokens), and yield the output of its tokens.

        Tokens are sampled and emitted up to and including the first that differs from the draft. Such a mismatch, or
        the end of the request, discards the rest of the draft and all later windows.
        """
        [request] = self.requests
        logits = localize(self._wait_for_oldest_pass())  # [positions, V]. On a CPU, `localize` converts to NumPy.
        # A GPU samples all positions in advance, to synchronize only once. A CPU samples each one as it is reached.
        presampled = _sample_window(request, logits, self.unverified) if device.on_gpu() else None
        replacements = request.sampler.replacements
        for index in range(len(logits)):
            # An emitted token may activate a grammar or change the replacements, which the presampled tokens miss.
            if presampled and not request.has_grammar and request.sampler.replacements == replacements:
                sampled = presampled[index]
            else:
                sampled = sample_batch(self.requests, logits[index : index + 1])
            self._set_tokens_to_emit(sampled)
            token, _ = sampled
            draft_token = self.unverified[0] if self.unverified else None  # None after the end of the draft.
            is_accepted = token.item() == draft_token
            if is_accepted:
                request.accepted_draft_tokens += 1
            yield from self.emit_tokens()
            has_finished = not self.requests  # `emit_tokens` removes a finished request.
            if has_finished or not is_accepted:
                self._discard_unverified()
                return
            del self.unverified[0]
            request.num_computed_tokens += 1  # Only an accepted token is already in the KV cache.

    def emit_tokens(self) -> Iterator[tuple[str, EngineOutput]]:
        """Wait for sampled tokens not yet emitted, yield their output, and remove finished requests.

        Usually every row has a token to emit. After requests have joined the end of the batch, only their rows do.
        """
        if self._n_emitted_rows == len(self.requests):
            return
        assert self._sampled is not None, "the batch is not empty"
        # Index Python lists: any operation on the arrays, even a reshape, would queue behind the next step.
        tokens, check_values = (cast("list[Any]", part.tolist()) for part in self._sampled)
        finished_rows = []
        for index, request in enumerate(self.requests[self._n_emitted_rows :], start=self._n_emitted_rows):
            try:
                [check_value] = check_values[index]
                if not math.isfinite(check_value):
                    raise request.error or NonFiniteLogitsError()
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
        self._n_emitted_rows = len(self.requests)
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

    def steal_request(self, source: DecodeBatch) -> None:
        """Move the last request of `source` to this batch, together with its KV cache and its latest sampled token.

        Neither batch may have a forward pass in flight, or a sampled token whose output has not been emitted yet.
        """
        tokens, check_values = source._get_sampled()
        self._add_rows([source._detach_row(len(source) - 1)])
        self._append_sampled((tokens[-1:], check_values[-1:]))
        self._n_emitted_rows += 1  # `source` has already emitted the new row's token, so mark the row as emitted.

    def _release_rows(self, finished_rows: Sequence[int]) -> None:
        """Remove finished rows and move their KV caches into the prefix cache."""
        for index in reversed(finished_rows):
            self._cache_manager.release(self._detach_row(index))

    def _detach_row(self, index: int) -> Request:
        """Remove a row from the batch and return its request. Store any KV cache under a new `request.cache_id`."""
        self._discard_unverified()  # Keep speculative draft tokens out of the stored KV cache.
        remaining_rows = mx.array([row for row in range(len(self)) if row != index], mx.int32)
        request = self.requests.pop(index)
        keeps_cache = request.num_computed_tokens > 0  # The count is reset to 0 when a request fails or is preempted.
        request.cache_id = self._cache_manager.next_cache_id() if keeps_cache else NO_CACHE_ID
        self._batch_runner.remove(index, request.cache_id)
        if index < self._n_emitted_rows:  # The rows that have emitted their latest token come first in the batch.
            self._n_emitted_rows -= 1
        if self.requests:  # Cut the row out of the sampled tokens, and out of the logits of the passes in flight.
            tokens, check_values = self._get_sampled()
            self._sampled = tokens[remaining_rows], check_values[remaining_rows]
            self._in_flight = deque(_select_rows(logits, remaining_rows) for logits in self._in_flight)
        else:  # The batch is now empty.
            self._sampled = None
            self._in_flight = deque()
        return request

    def _get_sampled(self) -> SampledTokens:
        """Return the latest sampled token and check value of each row. The batch must not be empty."""
        assert self._sampled is not None, "the batch is not empty"
        return self._sampled

    def _discard_unverified(self) -> None:
        """Remove the unverified draft tokens from the KV caches, and abandon the forward passes that verify them."""
        if self.unverified:
            self._batch_runner.discard(len(self.unverified))
            self.unverified = []
            self._in_flight = deque()  # While there are draft tokens, every pass in flight is one that verifies them.

    def _wait_for_oldest_pass(self) -> mx.array:
        """Remove the oldest forward pass from those in flight, and return its logits."""
        wait_for_logits = self._in_flight.popleft()
        return wait_for_logits()

    def _set_tokens_to_emit(self, sampled: SampledTokens) -> None:
        """Store a new token for every row, for the next `emit_tokens` to output."""
        self._sampled = sampled
        self._n_emitted_rows = 0

    def _sample_step(self) -> None:
        logits = self._wait_for_oldest_pass()
        if self.is_prefilling:
            self.is_prefilling = False
            self._append_sampled(sample_batch(self.requests[self._n_emitted_rows :], logits))
        else:
            self._set_tokens_to_emit(sample_batch(self.requests, logits))

    def _start_step(self) -> None:
        """Start a forward pass that feeds each row its latest sampled token."""
        sampled_ids, _ = self._get_sampled()
        token_ids = localize(sampled_ids)  # On a CPU, this converts to NumPy, which is faster there than MLX.
        self._start_forward(to_mlx(token_ids[:, None]))  # [B] -> [B, 1]
        for request in self.requests:
            request.num_computed_tokens += 1

    def _start_forward(self, tokens: mx.array, n_drafted: int = 0) -> None:
        """Start a forward pass on `tokens` [B, L], of which the last `n_drafted` are speculative draft tokens."""
        # The draft tokens of earlier passes precede `tokens`, but `rope_position` counts them only once verified.
        n_drafted_earlier = len(self.unverified)
        # The model takes RoPE positions from the cache offsets. After an image, they may differ and must be passed.
        rope_positions = None
        if any(request.rope_position != request.num_computed_tokens for request in self.requests):
            start_positions = [request.rope_position + n_drafted_earlier for request in self.requests]
            rope_positions = mx.array([[[position]] for position in start_positions], mx.float32)  # [B, 1, 1]
        n_tentative = n_drafted_earlier + n_drafted  # A rejected draft token may discard any of these positions.
        self._in_flight.append(self._batch_runner.decode(tokens, n_tentative, rope_positions))


def _select_rows(future: LogitsFuture, rows: mx.array) -> LogitsFuture:
    return lambda: future()[rows]


def finish_request(request: Request, reason: FinishReason) -> Iterator[tuple[str, EngineOutput]]:
    """Yield a request's buffered output and result, paired with its task ID."""
    for output in request.finish(reason):
        yield request.task_id, output
