"""Pipeline parallelism: each rank runs consecutive layers and sends its hidden states to the next rank.

The last rank returns the final position to rank 0, its neighbor in the ring. Decoding requests are split into one
micro-batch per rank to keep all ranks busy. A rank that fails sends FAILED instead of a result and keeps following the
protocol until CLEAR, so that no rank blocks forever.
"""

import time
from collections import deque
from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import mlx.core as mx

from exo_cli.engine.inference import EngineError
from exo_cli.engine.inference.mlx.caches.kv_cache import PromptCache, cache_state
from exo_cli.engine.inference.mlx.model_runner import Stage
from exo_cli.engine.inference.mlx.parallel.ring import FollowerRank, FrameHeader, HiddenFuture, LeaderRank, Op, Ring

_MAX_INT32 = (1 << 31) - 1
_MAX_SAMPLES, _MIN_TIMED_CHUNK_TOKENS = 8, 32


def shard_model(_model: Any, _ring: Ring, _shares: Sequence[int] = ()) -> None:
    """Do nothing: pipeline parallelism does not split individual layers."""


def _record_slowest_stage(header: FrameHeader, start_time: float) -> FrameHeader:
    microseconds = min(round((time.perf_counter() - start_time) * 1e6), _MAX_INT32)
    return replace(header, stage_microseconds=max(header.stage_microseconds, microseconds))


class Leader(LeaderRank):
    """Rank 0, which runs the first layers. `_pending_results` is a FIFO of slots for in-flight forward passes."""

    def __init__(self, stage: Stage, ring: Ring) -> None:
        super().__init__(stage, ring)
        self.num_microbatches = ring.size
        self._pending_results: deque[list[mx.array | EngineError]] = deque()
        self._step_seconds = deque[float](maxlen=_MAX_SAMPLES)
        self._prefill_token_seconds = deque[float](maxlen=_MAX_SAMPLES)

    def reset(self) -> None:
        self._pending_results.clear()
        super().reset()

    def _drain_results(self) -> None:
        while self._pending_results:
            self._receive_result()

    def _forward(self, tokens: mx.array, cache: PromptCache, header: FrameHeader) -> HiddenFuture:
        """Run the first layers and send their output on. Return a function that waits for the last rank's result."""
        start_time = time.perf_counter()
        hidden = self._stage.forward_tokens(tokens, cache)
        mx.eval(hidden, cache_state(cache))
        self._record_pass(tokens.size, time.perf_counter() - start_time, is_prefill=header.is_prefill)
        self._ring.send(_record_slowest_stage(header, start_time), hidden)
        result_slot: list[mx.array | EngineError] = []
        if header.needs_logits:
            self._pending_results.append(result_slot)

        def wait_for_hidden() -> mx.array:
            while not result_slot:
                self._receive_result()
            if isinstance(result_slot[0], EngineError):
                raise result_slot[0]
            return result_slot[0]

        return wait_for_hidden

    def _record_pass(self, n_tokens: int, seconds: float, *, is_prefill: bool) -> None:
        """Update `step_overhead_tokens` from this stage's fastest recent passes. Others may have compiled kernels."""
        if n_tokens == 1:
            self._step_seconds.append(seconds)
        elif is_prefill and n_tokens >= _MIN_TIMED_CHUNK_TOKENS:
            self._prefill_token_seconds.append(seconds / n_tokens)
        if self._step_seconds and self._prefill_token_seconds:
            step_tokens = min(self._step_seconds) / min(self._prefill_token_seconds)
            self.step_overhead_tokens = max(0.0, step_tokens - 1)  # The step's own token is not overhead.

    def _receive_result(self) -> None:
        """Receive the final hidden states [B, 1, D], or the error, of the oldest in-flight forward pass."""
        reply = self._ring.receive()
        self.stage_seconds = reply.stage_microseconds / 1e6
        result_slot = self._pending_results.popleft()
        if reply.op is Op.COMPUTE:
            result_slot.append(self._ring.receive_hidden(reply, self._stage.hidden_size))
        else:
            message = f"rank {reply.target} failed to run its layers (see its log for the cause)"
            result_slot.append(EngineError(message, "rank_failed"))


class Follower(FollowerRank):
    """A pipeline stage after rank 0."""

    def _handle_compute(self, header: FrameHeader) -> None:
        """Run this stage and send its result or failure onward. The last rank sends only if rank 0 needs logits."""
        outgoing = header
        hidden = None
        if header.op is Op.COMPUTE:  # Otherwise it is an earlier rank's FAILED, which is passed on.
            incoming = self._ring.receive_hidden(header, self._stage.hidden_size)
            try:
                start_time = time.perf_counter()
                if not self._failure:  # After a failure, this rank only follows the protocol until CLEAR.
                    hidden = self._run_layers(incoming, header)
                outgoing = _record_slowest_stage(header, start_time)
            except Exception as error:  # Send FAILED instead, or the other ranks would block forever.
                self._failure = error
            if self._failure is not None:
                outgoing = FrameHeader(Op.FAILED, self._ring.rank, needs_logits=header.needs_logits)

        if not self._is_last_rank:
            self._ring.send(outgoing, hidden)
        elif header.needs_logits:
            if hidden is not None:  # Only the positions that need logits remain, as [N, 1, D].
                outgoing = replace(outgoing, rows=len(hidden), positions=1)
            # Rank 0 may also be sending, so a blocking send could deadlock.
            self._ring.send(outgoing, hidden, blocking=False)

    def _run_layers(self, incoming: mx.array, header: FrameHeader) -> mx.array:
        """Run this rank's layers and return the hidden states. The last rank returns only those that need logits."""
        cache = self._select_cache(header)
        hidden = self._stage.forward_hidden(incoming, cache)
        if self._is_last_rank:
            hidden = header.select_outputs(hidden)
        is_sent = header.needs_logits or not self._is_last_rank
        mx.eval(hidden if is_sent else [], cache_state(cache))
        return hidden
