"""Pipeline parallelism: each rank runs consecutive layers and sends its hidden states to the next rank.

The last rank returns the final position to rank 0, its neighbor in the ring. Decoding requests are split into one
micro-batch per rank to keep all ranks busy. A rank that fails sends FAILED instead of a result and keeps following the
protocol until CLEAR, so that no rank blocks forever.
"""

from collections import deque
from typing import Any

import mlx.core as mx

from exo_cli.engine.inference import EngineError
from exo_cli.engine.inference.mlx.kv_cache import Cache
from exo_cli.engine.inference.mlx.model_runner import Answer, Stage
from exo_cli.engine.inference.mlx.parallel.ring import Following, Header, Leading, Op, Ring


def cut(_model: Any, _ring: Ring) -> None:
    """Do nothing: pipeline parallelism does not split individual layers."""


class Lead(Leading):
    """Rank 0, which runs the first layers. `_pending_results` is a FIFO of slots for in-flight forward passes."""

    def __init__(self, stage: Stage, ring: Ring) -> None:
        """Start with one micro-batch per rank and no forward pass in flight."""
        super().__init__(stage, ring)
        self.batches = ring.size
        self._awaited: deque[list[mx.array | EngineError]] = deque()

    def clear(self) -> None:
        """Wait for in-flight forward passes, then clear the KV caches on all ranks."""
        while self._awaited:
            self._hear()
        super().clear()

    def _compute(self, tokens: mx.array, cache: Cache, header: Header) -> Answer:
        hidden = self._stage.from_tokens(tokens, cache)
        mx.eval(hidden, self._stage.counted(cache))
        self._ring.send(header, hidden)
        result_slot: list[mx.array | EngineError] = []
        if header.wanted:
            self._awaited.append(result_slot)

        def logits() -> mx.array:
            while not result_slot:
                self._hear()
            if isinstance(result_slot[0], EngineError):
                raise result_slot[0]
            return self._stage.logits(result_slot[0])

        return logits

    def _hear(self) -> None:
        """Receive the final hidden states [B, 1, D], or the error, of the oldest in-flight forward pass."""
        reply = self._ring.receive()
        self._awaited.popleft().append(
            self._ring.receive_hidden(reply, self._stage.hidden_size)
            if reply.op is Op.COMPUTE
            else EngineError(f"rank {reply.number} failed to run its layers (see its log for the cause)", "rank_failed")
        )


class Follower(Following):
    """A pipeline stage after rank 0."""

    def _pass_on(self, header: Header) -> None:
        """Run this stage and send its result or failure onward. The last rank sends only if rank 0 needs logits."""
        reply, hidden = header, None
        if header.op is Op.COMPUTE:
            incoming = self._ring.receive_hidden(header, self._stage.hidden_size)
            try:
                hidden = None if self._failure else self._compute(incoming, header)
            except Exception as error:  # The other ranks block until this one sends something.
                self._failure = error
            if self._failure is not None:
                reply = Header(Op.FAILED, self._ring.rank, wanted=header.wanted)
        if not self._to_lead:
            self._ring.send(reply, hidden)
        elif header.wanted:
            # Rank 0 may also be sending, so a blocking send could deadlock.
            self._ring.send(reply if hidden is None else header.last_position(), hidden, waits=False)

    def _compute(self, incoming: mx.array, header: Header) -> mx.array:
        """Run this rank's layers and return the hidden states. The last rank returns only the final position."""
        cache = self._cache(header)
        hidden = self._stage.from_hidden(incoming, cache)
        if self._to_lead:
            hidden = hidden[:, -1:, :]
        mx.eval(hidden if header.wanted or not self._to_lead else [], self._stage.cached(cache))
        return hidden
