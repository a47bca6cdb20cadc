"""Share a llama.cpp server's time among clients by pausing long prefills.

The server fills each batch with the prompt of its first slot that has one, and adds one token per stream. It has no
setting against that. A cancelled request leaves its KV cache behind, though, so sending it again continues the prefill.

On a CPU, a batch takes seconds, and a cancellation would take several. There, a prompt is sent in chunks instead: as
ever longer prefixes, each of which adds one batch. The chunks shrink while another client has work. The end of a
chunk drains a split's pipeline, so a split uses chunks only while another client has work.
"""

import math
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass

from exo_cli.engine.core.fair_share import DECODE_SECONDS_PER_PREFILL_SECOND, ClientId
from exo_cli.engine.inference import Cancelled

SHARED_CHUNK_TOKENS = 120
"""The chunk while others have work. With their streams' tokens, it fills two of ggml's 64-row attention tiles."""
_MIN_SLICE_SECONDS, _MIN_SLICE_BATCHES = 0.5, 2
_CANCEL_BATCHES = 2
"""The server notices a cancellation at its next progress report, when it has begun yet another batch."""
_MAX_WAIT_SLICES = 2
"""How long a paused prefill gives way to other prompts, which may never run out."""
_POLL_SECONDS = 0.01


@dataclass(eq=False, slots=True)
class Prefill:
    """A request's prefill progress. Its time slice is the `n_batches` since `slice_start` while other clients had work.

    If it `is_chunked`, it reports its progress between requests, while the server has none of its batches.
    If it `is_pipelined`, it leaves chunks when it is alone, and returns to them by cancelling its request. The server
    then prefills `unreported_tokens` more, which the next chunk must include, or the server would discard them.
    Once it `is_done`, the request is a stream that decodes.
    """

    client: ClientId
    batch_tokens: int
    cancelled: Cancelled
    may_pause: bool = True
    is_done: bool = False
    processed_tokens: int = 0
    slice_start: float | None = None
    n_batches: int = 0
    batch_seconds: float = 0.0
    is_chunked: bool = False
    is_pipelined: bool = False
    unreported_tokens: int = 0


class PrefillGate:
    """Pauses a long prefill after each time slice, so that other clients can prefill and decode. Thread-safe.

    A prefill is normally paused by cancelling its server request, which takes effect `_CANCEL_BATCHES` batches later.
    A *chunked* prefill sends one request per batch instead, so it can pause at once between two requests.
    Paused prefills wait out two turns, which run at the same time. The *decode turn* is for other clients' decoding
    requests, and the *prefill turn* is for the prefills that are not paused. A turn that nobody uses is skipped.
    """

    def __init__(
        self,
        clock: Callable[[], float] = time.monotonic,
        sleep: Callable[[float], None] = time.sleep,
    ) -> None:
        self._clock = clock
        self._sleep = sleep
        self._lock = threading.Lock()
        self._active: set[Prefill] = set()  # Every request that has work, whether it prefills, decodes or is paused.
        self._paused: list[Prefill] = []  # In the order in which they will resume.
        self._decode_turn_end = -math.inf
        self._prefill_turn_end = -math.inf
        self._prefill_turn_seconds = 0.0

    def enter(self, prefill: Prefill) -> None:
        """Count a request as having work, until it leaves. Idempotent."""
        with self._lock:
            self._active.add(prefill)

    def leave(self, prefill: Prefill) -> None:
        with self._lock:
            self._active.discard(prefill)

    def count_chunk_tokens(self, prefill: Prefill) -> int | None:
        """Return how many tokens a chunked prefill may add next, or None if it should stop using chunks."""
        with self._lock:
            is_contended = bool(self._list_others(prefill))
        unreported_tokens = prefill.unreported_tokens
        prefill.unreported_tokens = 0
        if is_contended:
            return unreported_tokens + min(SHARED_CHUNK_TOKENS, prefill.batch_tokens)
        return None if prefill.is_pipelined else prefill.batch_tokens

    def record_progress(self, prefill: Prefill, processed: int, total: int) -> bool:
        """Record that a prefill has processed `processed` of `total` tokens, and return whether it should pause.

        Each call counts as one batch. It also updates the prefill's time per batch, which sets the length of a pause.
        """
        if prefill.is_done:
            return False
        # If the server lost a paused prompt's cache, another pause might repeat that forever.
        if processed < prefill.processed_tokens:
            prefill.may_pause = False
        prefill.processed_tokens = processed
        now = self._clock()
        with self._lock:
            is_contended = bool(self._list_others(prefill))
        # A time slice counts only while another client has work, so keep restarting the slice until then.
        if prefill.slice_start is None or not is_contended:
            prefill.slice_start = now
            prefill.n_batches = 0
            return False
        prefill.n_batches += 1
        slice_seconds = now - prefill.slice_start
        prefill.batch_seconds = slice_seconds / prefill.n_batches
        is_slice_over = prefill.n_batches >= _MIN_SLICE_BATCHES and slice_seconds >= _MIN_SLICE_SECONDS
        # Cancelling a request is worthwhile only if more than one batch remains when the cancellation takes effect.
        tokens_left_after_cancel = total - processed - _CANCEL_BATCHES * prefill.batch_tokens
        can_stop_in_time = prefill.is_chunked or tokens_left_after_cancel > prefill.batch_tokens
        needs_chunks = prefill.is_pipelined and not prefill.is_chunked
        return prefill.may_pause and (is_slice_over or needs_chunks) and can_stop_in_time

    def pause(self, prefill: Prefill) -> None:
        """Block a prefill whose time slice is over until it may resume, or its request is cancelled."""
        self._begin_pause(prefill)
        while True:
            with self._lock:
                if prefill.cancelled() or self._may_resume(prefill):
                    self._paused.remove(prefill)
                    # End the decode turn, and start a new prefill turn for the prefill that resumes.
                    self._decode_turn_end = min(self._decode_turn_end, self._clock())
                    self._prefill_turn_end = self._clock() + self._prefill_turn_seconds
                    return
            self._sleep(_POLL_SECONDS)

    def _begin_pause(self, prefill: Prefill) -> None:
        """Queue a prefill as paused, and set how long others may decode and prefill, in proportion to its slice."""
        n_batches = prefill.n_batches
        seconds_until_server_is_free = 0.0
        if not prefill.is_chunked:
            # The cancellation lets the server run extra batches. The last of those batches is still running now.
            n_batches += _CANCEL_BATCHES
            seconds_until_server_is_free = prefill.batch_seconds
            if prefill.is_pipelined:
                prefill.is_chunked = True
                prefill.unreported_tokens = _CANCEL_BATCHES * prefill.batch_tokens
        slice_seconds = n_batches * prefill.batch_seconds
        prefill.slice_start = None
        with self._lock:
            self._paused.append(prefill)
            # The others' turn starts when the server is free, and after any decode time left from an earlier pause.
            turn_start = max(self._clock() + seconds_until_server_is_free, self._decode_turn_end)
            self._decode_turn_end = turn_start + DECODE_SECONDS_PER_PREFILL_SECOND * slice_seconds
            self._prefill_turn_seconds = _MAX_WAIT_SLICES * slice_seconds
            self._prefill_turn_end = turn_start + self._prefill_turn_seconds

    def _may_resume(self, prefill: Prefill) -> bool:
        """Whether a paused prefill may resume: no other client has work, or it is first in line after both turns."""
        requests_of_other_clients = self._list_others(prefill)
        now = self._clock()
        if not requests_of_other_clients:
            return True
        # `is_done` refers to the prefill. A request whose prefill is done is decoding.
        is_other_client_decoding = any(request.is_done for request in requests_of_other_clients)
        is_decode_turn = is_other_client_decoding and now < self._decode_turn_end
        # Prefills of the same client count here too, because all prefills compete for the same batches.
        is_any_prefill_running = any(not request.is_done and request not in self._paused for request in self._active)
        is_prefill_turn = is_any_prefill_running and now < self._prefill_turn_end
        return not is_decode_turn and not is_prefill_turn and prefill is self._paused[0]

    def _list_others(self, prefill: Prefill) -> list[Prefill]:
        return [other for other in self._active if other.client != prefill.client]
