"""Pipeline: consecutive layers on consecutive ranks, hidden states along the ring.

For each step rank 0 tells the next rank what comes, and each rank computes and passes on; the last one gives the last
positions back to rank 0, which is its neighbour in the ring.

Requests that write are as many batches as there are ranks, so that each rank has one to work on while the others have
theirs.

A rank that cannot compute says FAILED in place of its result and keeps step until CLEAR, so that nobody waits for ever.
"""

from collections import deque
from typing import Any

import mlx.core as mx

from exo_cli.engine.inference import EngineError
from exo_cli.engine.inference.mlx.kv_cache import Cache
from exo_cli.engine.inference.mlx.model_runner import Answer, Stage
from exo_cli.engine.inference.mlx.parallel.ring import Following, Header, Leading, Op, Ring


def cut(_model: Any, _ring: Ring) -> None:
    """Layers stay whole."""


class Lead(Leading):
    """Rank 0, with the first layers. `_awaited`: a place for each answer that is on its way, in their order."""

    def __init__(self, stage: Stage, ring: Ring) -> None:
        """Nothing is on its way."""
        super().__init__(stage, ring)
        self.batches = ring.size
        self._awaited: deque[list[mx.array | EngineError]] = deque()

    def clear(self) -> None:
        """As `Rows.clear`, on all ranks, when all that was on its way is here."""
        while self._awaited:
            self._hear()
        super().clear()

    def _compute(self, tokens: mx.array, cache: Cache, header: Header) -> Answer:
        hidden = self._stage.from_tokens(tokens, cache)
        mx.eval(hidden, self._stage.counted(cache))
        self._ring.send(header, hidden)
        mine: list[mx.array | EngineError] = []
        if header.wanted:
            self._awaited.append(mine)

        def logits() -> mx.array:
            while not mine:
                self._hear()
            if isinstance(mine[0], EngineError):
                raise mine[0]
            return self._stage.logits(mine[0])

        return logits

    def _hear(self) -> None:
        """What the last layer makes of the first that is still on its way, [B, 1, D]."""
        answer = self._ring.receive()
        self._awaited.popleft().append(
            self._ring.receive_hidden(answer, self._stage.hidden_size)
            if answer.op is Op.COMPUTE
            else EngineError(f"rank {answer.number} cannot compute its layers (its own log says why)", "rank_failed")
        )


class Follower(Following):
    """Any other rank."""

    def _pass_on(self, header: Header) -> None:
        """Compute what came, and give the result to the next rank, or to rank 0 if it wants it."""
        answer, hidden = header, None
        if header.op is Op.COMPUTE:
            incoming = self._ring.receive_hidden(header, self._stage.hidden_size)
            try:
                hidden = None if self._failure else self._compute(incoming, header)
            except Exception as error:  # Whatever it is, the other ranks are waiting.
                self._failure = error
            if self._failure is not None:
                answer = Header(Op.FAILED, self._ring.rank, wanted=header.wanted)
        if not self._to_lead:
            self._ring.send(answer, hidden)
        elif header.wanted:
            # Rank 0 may be about to send something itself: if both waited for the other to read, none would.
            self._ring.send(answer if hidden is None else header.last_position(), hidden, waits=False)

    def _compute(self, incoming: mx.array, header: Header) -> mx.array:
        """This rank's layers: all positions for the next rank, the last ones for rank 0."""
        cache = self._cache(header)
        hidden = self._stage.from_hidden(incoming, cache)
        if self._to_lead:
            hidden = hidden[:, -1:, :]
        mx.eval(hidden if header.wanted or not self._to_lead else [], self._stage.cached(cache))
        return hidden
