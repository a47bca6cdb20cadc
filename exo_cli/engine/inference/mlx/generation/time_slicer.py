"""The division of an engine's time between prefill and decode, and of prefill between clients.

Only rank 0 decides, so its clock is the only one that matters. The caller measures the times.
"""

from collections.abc import Collection

from exo_cli.engine.core.fair_share import DECODE_SECONDS_PER_PREFILL_SECOND, ClientId, ClientRotation

_MAX_CHUNKS_IN_SLICE_PER_EXTRA_STAGE = 5
"""Each switch to decode drains a pipeline, which idles for one chunk per further stage. This keeps that to a sixth."""


class TimeSlicer:
    """Alternates slices of prefill and decode.

    A prefill slice is a chunk's worth of tokens. A decode slice is one step, which gives the highest throughput, plus a
    credit of time that decode earns whenever a prefill delays the streams of other clients.

    In a pipeline, a chunk is still running on the later stages when rank 0 starts the next step. If such chunks delay
    other clients, `_n_chunks_in_slice` counts those of the current prefill slice, and `_n_decode_steps_until_drained`
    counts the decode steps that may still have to wait for the chunks.
    """

    def __init__(self, n_stages: int) -> None:
        self._n_stages = n_stages
        self._prefill_tokens_since_decode = self._n_chunks_in_slice = self._n_decode_steps_until_drained = 0
        self._seconds_owed_to_decode = 0.0

    def allows_prefill(self, chunk_tokens: int, *, is_decoding: bool) -> bool:
        """Return whether the next step may be a prefill. If nothing is decoding, also forget what decode was owed."""
        if not is_decoding:
            self._n_chunks_in_slice = self._n_decode_steps_until_drained = 0
            self._seconds_owed_to_decode = 0.0
            return True
        is_in_decode_slice = self._prefill_tokens_since_decode == 0
        if is_in_decode_slice:
            is_decode_owed_time = self._seconds_owed_to_decode > 0
            has_pipeline_drained = self._n_decode_steps_until_drained == 0
            return has_pipeline_drained and not is_decode_owed_time
        return self._has_room_in_prefill_slice(chunk_tokens)

    def _has_room_in_prefill_slice(self, chunk_tokens: int) -> bool:
        if self._prefill_tokens_since_decode < chunk_tokens:  # Several short prompts may share one slice.
            return True
        # Switching to decode leaves pipeline stages idle, so a long prompt may send several chunks in a row.
        is_prompt_in_pipeline = self._n_chunks_in_slice > 0
        max_chunks = _MAX_CHUNKS_IN_SLICE_PER_EXTRA_STAGE * (self._n_stages - 1)
        return is_prompt_in_pipeline and self._n_chunks_in_slice < max_chunks

    def record_prefill(self, n_tokens: int, seconds: float, *, delays_others: bool, is_last: bool) -> None:
        """Record a prefill pass of `n_tokens` that took `seconds` on this rank.

        `delays_others` means that other clients are decoding. `is_last` marks a prompt's final chunk.
        """
        self._prefill_tokens_since_decode += n_tokens
        if delays_others:  # The other clients get decode time in return for the delay.
            self._seconds_owed_to_decode += seconds * DECODE_SECONDS_PER_PREFILL_SECOND
        if delays_others and self._n_stages > 1:
            self._n_chunks_in_slice = 0 if is_last else self._n_chunks_in_slice + 1
            # Up to `_n_stages` decode steps are ahead of this chunk in the pipeline, and one more will wait behind it.
            self._n_decode_steps_until_drained = self._n_stages + 1
        else:  # Either there is no pipeline, or the chunk delays no other client.
            self._n_chunks_in_slice = self._n_decode_steps_until_drained = 0

    def record_decode(self, seconds: float) -> None:
        """Record a decode step that took `seconds`, and update the time that decode is owed for delays by prefill."""
        self._prefill_tokens_since_decode = self._n_chunks_in_slice = 0  # A decode step ends the prefill slice.
        was_delayed_by_prefill = self._n_decode_steps_until_drained > 0
        if was_delayed_by_prefill:  # The step waited for chunks on later stages, so its time counts as prefill time.
            self._n_decode_steps_until_drained -= 1
            self._seconds_owed_to_decode += seconds * DECODE_SECONDS_PER_PREFILL_SECOND
        elif self._seconds_owed_to_decode > 0:  # A step that was not delayed pays off the debt.
            self._seconds_owed_to_decode -= seconds


class PrefillTurns:
    """Round robin among the clients that have prompts. A turn lasts `turn_tokens`, however many passes that takes."""

    def __init__(self, turn_tokens: int) -> None:
        self._turn_tokens = turn_tokens
        self._rotation = ClientRotation()
        self._client: ClientId | None = None  # The client that has the current turn.
        self._n_tokens = 0  # The tokens that this client has prefilled so far in the current turn.

    def rank(self, client: ClientId) -> tuple[int, int]:
        """Return a client's sort key. The client with the lowest key prefills next."""
        return self._rotation.rank(client)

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
