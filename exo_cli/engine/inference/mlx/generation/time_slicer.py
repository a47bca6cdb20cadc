"""The division of an engine's time between prefill and decode, and of prefill between clients.

Only rank 0 decides, so its clock is the only one that matters. The caller measures the times.
"""

from collections.abc import Collection

from exo_cli.engine.core.fair_share import DECODE_SECONDS_PER_PREFILL_SECOND, ClientId, ClientRotation

_CHUNKS_PER_BUBBLE = 5
"""Each switch to decode drains a pipeline, which idles for one chunk per further stage. This keeps that to a sixth."""


class TimeSlicer:
    """Alternates slices of prefill and decode.

    A prefill slice is a chunk's worth of tokens. A decode slice is one step, which gives the highest throughput, plus a
    credit of time that decode earns whenever a prefill delays the streams of other clients.
    """

    def __init__(self, n_stages: int) -> None:
        self._n_stages = n_stages
        self._prefill_slice_tokens = self._n_pipelined_chunks = self._n_draining_steps = 0
        self._decode_credit_seconds = 0.0

    def allows_prefill(self, chunk_tokens: int, *, is_decoding: bool) -> bool:
        """Return whether the next step may be a prefill. It always may if nothing is decoding."""
        if not is_decoding:
            self._n_pipelined_chunks = 0
            self._n_draining_steps = 0
            self._decode_credit_seconds = 0.0
            return True
        is_decode_slice = self._prefill_slice_tokens == 0
        if is_decode_slice:  # It lasts until its credit is spent and the pipeline has drained.
            return self._decode_credit_seconds <= 0 and self._n_draining_steps == 0
        # A prefill slice is running. In a pipeline it lasts several chunks, to amortize the bubble at its end.
        max_pipelined_chunks = _CHUNKS_PER_BUBBLE * (self._n_stages - 1)
        is_filling_pipeline = 0 < self._n_pipelined_chunks < max_pipelined_chunks
        return self._prefill_slice_tokens < chunk_tokens or is_filling_pipeline

    def record_prefill(self, n_tokens: int, seconds: float, *, delays_others: bool, is_last: bool) -> None:
        """Record a prefill pass of `n_tokens` that took `seconds` on this rank.

        `delays_others` means that other clients are decoding. `is_last` marks a prompt's final chunk; any other chunk
        is still running on the later stages of a pipeline.
        """
        self._prefill_slice_tokens += n_tokens
        if delays_others:
            self._decode_credit_seconds += seconds * DECODE_SECONDS_PER_PREFILL_SECOND
        is_pipelined = delays_others and not is_last and self._n_stages > 1
        if is_pipelined:
            self._n_pipelined_chunks += 1
            # The decode passes that are already in flight return first, and the next one waits behind the chunks.
            self._n_draining_steps = self._n_stages + 1
        else:
            self._n_pipelined_chunks = self._n_draining_steps = 0

    def record_decode(self, seconds: float) -> None:
        """Record a decode step, which spends credit. A step that waits behind prefill chunks earns credit instead."""
        self._prefill_slice_tokens = self._n_pipelined_chunks = 0
        if self._n_draining_steps:
            self._n_draining_steps -= 1
            self._decode_credit_seconds += seconds * DECODE_SECONDS_PER_PREFILL_SECOND
        elif self._decode_credit_seconds > 0:
            self._decode_credit_seconds -= seconds


class PrefillTurns:
    """Round robin among the clients that have prompts. A turn lasts `turn_tokens`, however many passes that takes."""

    def __init__(self, turn_tokens: int) -> None:
        self._turn_tokens = turn_tokens
        self._rotation = ClientRotation()
        self.rank = self._rotation.rank
        self._client: ClientId | None = None
        self._n_tokens = 0

    def update(self, clients: Collection[ClientId]) -> None:
        """Set the clients that have prompts, and move the current client to the back if its turn is over.

        A turn ends after `turn_tokens`, or as soon as a new client arrives, who then goes ahead of the current one.
        """
        is_over = self._n_tokens >= self._turn_tokens or any(client not in self._rotation for client in clients)
        self._rotation.update(clients, self._client if is_over else None)
        if is_over:
            self._n_tokens = 0

    def record(self, client: ClientId, n_tokens: int) -> None:
        if client != self._client:
            self._n_tokens = 0
        self._n_tokens += n_tokens
        self._client = client
